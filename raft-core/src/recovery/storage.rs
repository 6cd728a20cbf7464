//! The optional extension of a storage that a [`Recovery`](super::Recovery) works on.
//!
//! The recovery talks to the other servers, but only the storage can find damage and verify entries. The recovery first
//! calls `diagnose`, and then does one of two things:
//!
//! * A *repair* fills each *gap*, a range of damaged entries. It calls `missing` and `add_entries` until no gap is
//!   left, and then `finish`.
//! * A *reset* replaces the storage by an empty one. It calls `reset`.

use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;

use crate::types::config::FormerMembership;
use crate::types::error::StorageError;
use crate::types::{Entry, Incarnation, LineageId, LogIndex};

/// A closed storage that may be damaged. No other process may open it while this value exists, because a recovery
/// replaces its data.
///
/// A storage that can only be reset implements [`place`](Self::place) and [`reset`](Self::reset). A repair needs the
/// other methods too, and a way to verify fetched entries, such as a hash chain.
///
/// # Errors
/// After [`StorageError::Exhausted`], the recovery begins again. Any other error ends it.
pub trait DamagedStorage {
    /// The name of the storage in messages for the operator, such as its directory.
    fn place(&self) -> String;

    /// Replaces the storage by an empty one with a new [incarnation](crate::Storage::incarnation), and records `former`
    /// durably for [`Config::rejoin`](crate::Config::rejoin). Returns where the old data is kept.
    fn reset(&mut self, former: FormerMembership) -> Result<String, StorageError>;

    /// The stored membership of a server that has not finished its last rejoin. Default: `None`.
    fn former_membership(&self) -> Option<FormerMembership> {
        None
    }

    /// The time since each earlier reset. Repeated resets are delayed. Default: there was none.
    fn reset_ages(&self) -> Vec<Duration> {
        Vec::new()
    }

    /// The lineage of the log, as far as the storage still shows it. Default: unknown.
    fn lineage(&self) -> LineageId {
        LineageId::UNKNOWN
    }

    /// The incarnation of the log, as far as the storage still shows it. Default: unknown. After a reset, the server
    /// then only rejoins if the leader can [confirm its address](crate::Transport::confirm_address).
    fn incarnation(&self) -> Incarnation {
        Incarnation::UNKNOWN
    }

    /// The [address book](crate::Storage::address_book), if it is intact. A reset should keep it. Default: empty.
    fn address_book(&self) -> Bytes {
        Bytes::new()
    }

    /// Examines the storage, and begins a repair if one is possible. Abandons an earlier repair.
    fn diagnose(&mut self) -> Result<Damage, StorageError> {
        Ok(Damage::Unrepairable { what: "the storage is damaged".into() })
    }

    /// Returns the first and the last entry that the first gap still lacks; `None` if the log is complete. A *gap* is a
    /// range of damaged entries.
    fn missing(&self) -> Option<(LogIndex, LogIndex)> {
        None
    }

    /// Adds entries from another server, from the first missing one on. They may be wrong.
    fn add_entries(&mut self, entries: &[Entry]) -> Result<GapState, StorageError> {
        let _ = entries;
        Ok(GapState::Mismatch)
    }

    /// Discards the entries that were added to a gap that is still [open](GapState::Open).
    fn discard_entries(&mut self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Replaces the damaged log by the complete one, atomically and durably.
    fn finish(&mut self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Returns the entry at `index`, if this storage has an intact copy. It is sent to other damaged servers, so that
    /// servers with different damage can repair each other (fault D14).
    fn intact_entry(&mut self, index: LogIndex) -> Result<Option<Entry>, StorageError> {
        let _ = index;
        Ok(None)
    }
}

/// The result of [`DamagedStorage::diagnose`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Damage {
    /// The storage still proves the server's last term and vote, and the last entry that it has acknowledged.
    Repairable {
        /// One line per damaged place.
        findings: Vec<String>,
    },
    /// The damage may hide a vote or an acknowledged entry, so only a reset is safe.
    Unrepairable {
        /// The reason.
        what: String,
    },
    /// A crash has interrupted a reset, which must be repeated.
    ResetInterrupted(FormerMembership),
}

/// The result of [`DamagedStorage::add_entries`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GapState {
    /// More entries are needed before the added ones can be verified.
    Open,
    /// The added entries are verified.
    Filled,
    /// The entries do not belong to this log. All that were added to this gap are discarded.
    Mismatch,
}
