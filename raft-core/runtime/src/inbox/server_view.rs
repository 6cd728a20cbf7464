//! Access to the log and the replica of a running server, for tools such as backups.
//!
//! Only the event loop may use a `Replica`, whose type depends on the storage and the state machine. So
//! `Inbox::inspect` runs a closure there, and gives it this trait instead. Several methods forward to the replica's own
//! method of the same name.

use std::any::Any;
use std::borrow::Cow;
use std::time::Duration;

use raft_core::error::InitRefusal;
use raft_core::error::StorageError;
use raft_core::internals::{BackupReceiver, LoopStatus, Proposal, StalledFounding};
use raft_core::status::Status;
use raft_core::storage::SnapshotChunk;
use raft_core::{Digest, Entry, LogIndex, Replica, StateMachine, Storage, Transport};

/// A running server, within [`Inbox::inspect`](crate::Inbox::inspect).
pub trait ServerView {
    /// The current status.
    fn status(&self) -> Status;

    /// Entries of the log, committed or not, starting with `first`. Returns at least one, but not always all up to
    /// `last`.
    fn entries(&self, first: LogIndex, last: LogIndex) -> Result<Cow<'_, [Entry]>, StorageError>;

    /// The digest of an entry, if the storage computes digests and has the entry.
    fn digest(&self, index: LogIndex) -> Option<Digest>;

    /// A chunk of at most 1 MiB for a backup: see [`Replica::snapshot_chunk`].
    fn snapshot_chunk(&mut self, offset: u64) -> Result<Option<SnapshotChunk>, StorageError>;

    /// See [`Replica::loop_status`].
    fn loop_status(&self) -> LoopStatus;

    /// See [`Replica::capture_backup`].
    fn capture_backup(&mut self, receiver: BackupReceiver);

    /// See [`Replica::delay_compaction`].
    fn delay_compaction(&mut self);

    /// The storage.
    fn storage(&self) -> &dyn Storage;

    /// The storage, for a downcast to its type. Only the server may write to it.
    fn storage_mut(&mut self) -> &mut dyn Any;

    /// The commands that are not in the log yet, oldest first.
    fn queued_commands(&self) -> Vec<&[u8]>;

    /// The number of commands applied since the start.
    fn applied_commands(&self) -> u64;

    /// Returns the elapsed time of the election timer, the time at which it expires, and the votes of this server.
    /// `timeout` is the configured election timeout.
    fn election(&self, timeout: Duration) -> (Duration, Duration, usize);

    /// See [`Replica::timer_lag`].
    fn timer_lag(&self) -> Option<Duration>;

    /// Begins a snapshot without waiting for its end.
    fn start_snapshot(&mut self);

    /// See [`Node::stalled_founding`](raft_core::Node::stalled_founding).
    #[doc(hidden)]
    fn stalled_founding(&self) -> Option<StalledFounding>;

    /// See [`Node::initial_state_conflict`](raft_core::Node::initial_state_conflict).
    #[doc(hidden)]
    fn initial_state_conflict(&self) -> Option<InitRefusal>;

    /// See [`Replica::stand_in`].
    #[doc(hidden)]
    fn stand_in(&mut self, proposal: Proposal);
}

impl<S: Storage + 'static, T: Transport, M: StateMachine> ServerView for Replica<S, T, M> {
    fn status(&self) -> Status {
        self.status()
    }

    fn entries(&self, first: LogIndex, last: LogIndex) -> Result<Cow<'_, [Entry]>, StorageError> {
        self.node().entries(first, last)
    }

    fn digest(&self, index: LogIndex) -> Option<Digest> {
        self.node().digest(index).ok().flatten()
    }

    fn snapshot_chunk(&mut self, offset: u64) -> Result<Option<SnapshotChunk>, StorageError> {
        self.snapshot_chunk(offset, 1 << 20)
    }

    fn loop_status(&self) -> LoopStatus {
        self.loop_status()
    }

    fn capture_backup(&mut self, receiver: BackupReceiver) {
        self.capture_backup(receiver);
    }

    fn delay_compaction(&mut self) {
        self.delay_compaction();
    }

    fn storage(&self) -> &dyn Storage {
        self.node().storage()
    }

    fn storage_mut(&mut self) -> &mut dyn Any {
        self.storage_mut()
    }

    fn queued_commands(&self) -> Vec<&[u8]> {
        self.queued_commands().collect()
    }

    fn applied_commands(&self) -> u64 {
        self.applied_commands()
    }

    fn election(&self, timeout: Duration) -> (Duration, Duration, usize) {
        let tick = timeout / crate::options::ELECTION_TICKS;
        let (elapsed, randomized) = self.node().election_timer();
        (tick.saturating_mul(elapsed), tick.saturating_mul(randomized), self.node().votes())
    }

    fn timer_lag(&self) -> Option<Duration> {
        self.timer_lag()
    }

    fn start_snapshot(&mut self) {
        self.create_snapshot();
    }

    fn stalled_founding(&self) -> Option<StalledFounding> {
        self.node().stalled_founding()
    }

    fn initial_state_conflict(&self) -> Option<InitRefusal> {
        self.node().initial_state_conflict()
    }

    fn stand_in(&mut self, proposal: Proposal) {
        self.stand_in(proposal);
    }
}
