//! The messages from and to a server whose storage is closed.
//!
//! A server with a damaged storage runs no `Node`, but a `Recovery` (`recovery.rs` at the top of the crate). That tries
//! to *repair* the log with entries from its peers (`Fetch`). If that is impossible, it *resets* the storage: it
//! discards its files, and joins the cluster again. It may have the only copy of a committed entry, so it first waits
//! for a leader that does not depend on it (`WhoLeads`). Running servers respond in `node/extensions/recovery.rs`.
//!
//! The remaining messages keep a server from beginning a second cluster while a peer may have the data of the first.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::types::message::Body;
use crate::types::{Entry, LogIndex, NodeId};

/// A message from or to a [`Recovery`](crate::recovery::Recovery). It promises nothing and changes no term. The
/// receiver does not compare settings, because a damaged server may have lost them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryMessage {
    /// Identifies the recovery that has sent the request. A response repeats it, so that a later recovery ignores it.
    pub(crate) run: u64,
    pub(crate) content: Content,
}

/// The kinds of [`RecoveryMessage`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Content {
    /// Asks for the entries from `first` to `last`, both included. The response may end earlier.
    Fetch { first: LogIndex, last: LogIndex },
    /// The response to `Fetch`, with the same `first`.
    Entries { first: LogIndex, entries: Fetched },
    /// Asks for the leader. A server that has none does not respond.
    WhoLeads,
    /// The response to `WhoLeads` from the leader of the message's term.
    Leading(Leading),
    /// The response to `WhoLeads` from a follower. `address` is the leader's, or empty if the configuration has none.
    Following { leader: NodeId, address: String },
    /// The response to a greeting: the sender may have data, but cannot show it.
    Closed,
    /// The same for a group that its host has closed or deleted, which may last forever. Also the negative response to
    /// `AskOpen`.
    GroupClosed,
    /// Asks whether the receiver runs this group with data, before the sender begins a new lineage of it
    /// (`host/stop_probe.rs`).
    AskOpen,
    /// The positive response to `AskOpen`.
    Open,
}

/// The entries that a `Fetch` has asked for, or why the sender cannot provide them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Fetched {
    /// The sender has these entries. They may be uncommitted, because the receiver verifies them. A sender that is
    /// recovering itself reports a `commit_index` of 0.
    Held { entries: Vec<Entry>, commit_index: LogIndex },
    /// The sender has compacted the requested entry, and its log begins at `first`.
    Compacted { first: LogIndex },
    /// The log does not have the first entry, but may receive it later.
    Behind,
    /// The sender cannot read its log, has halted, or belongs to another lineage.
    Unable,
}

/// A leader's report, from which a recovering server learns for how long that leader has led.
///
/// Times are in the ticks of the leader, because the receiver may have another tick length and another timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Leading {
    /// The leader's tick counter. Only the difference between two reports has a meaning.
    pub(crate) now: u64,
    pub(crate) election_timeout: u32,
    /// Whether the receiver votes; `None` if it is not a member.
    pub(crate) is_voter: Option<bool>,
}

impl RecoveryMessage {
    /// The log entries in this message.
    #[must_use]
    pub fn entries(&self) -> &[Entry] {
        match &self.content {
            Content::Entries { entries: Fetched::Held { entries, .. }, .. } => entries,
            _ => &[],
        }
    }
}

impl Content {
    /// Wraps this content in a message of the recovery `run`.
    pub(crate) fn into_body(self, run: u64) -> Body {
        Body::Recovery(Box::new(RecoveryMessage { run, content: self }))
    }
}

impl fmt::Display for RecoveryMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.content {
            Content::Fetch { first, last } => write!(f, "fetch entries {first}-{last}"),
            Content::Entries { first, .. } => write!(f, "{} entries from {first} on", self.entries().len()),
            Content::WhoLeads => f.write_str("who leads?"),
            Content::Leading(leading) => write!(f, "leading at tick {}", leading.now),
            Content::Following { leader, .. } => write!(f, "following {leader}"),
            Content::Closed => f.write_str("the storage is closed"),
            Content::GroupClosed => f.write_str("the group is closed"),
            Content::AskOpen => f.write_str("is the group open?"),
            Content::Open => f.write_str("the group is open"),
        }
    }
}
