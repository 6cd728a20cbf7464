//! The key-value machine as a simulated server runs it.

use std::time::Duration;

use bytes::Bytes;
use raft_core::{
    CommandNeeds, DecodeError, Digest, FrozenState, LogIndex, LogTime, Position, RestoreError, SnapshotReader,
    StateMachine, Term, Versions,
};
use raft_kv::{KvCommand, KvMachine, Operation};

/// A [`KvMachine`] that begins with a short history. With the default limit, no run would ever trim the history, and its snapshots would
/// be too large for the simulated links.
#[derive(Debug)]
pub struct KvRelease {
    machine: KvMachine,
    versions: Versions,
}

/// The initial limit of the history: a few changes.
pub(crate) const HISTORY_BYTES: u64 = 2_000;

impl KvRelease {
    /// The current release.
    #[must_use]
    pub fn new(machine: KvMachine) -> Self {
        Self { versions: machine.versions(), machine }
    }

    /// A release that supports only version 1. It runs the current code, so it does not show that the real old release agrees with it.
    /// `.ci/upgrade` does that.
    pub(crate) const fn old(machine: KvMachine) -> Self {
        Self { machine, versions: Versions::FIRST }
    }
}

impl StateMachine for KvRelease {
    delegate::delegate! {
        to self.machine {
            fn apply(&mut self, at: &Position, command: &[u8]) -> Bytes;
            fn query(&self, query: &[u8]) -> Bytes;
            fn snapshot(&self) -> FrozenState;
            fn restore(&mut self, snapshot: &mut SnapshotReader<'_>) -> Result<(), RestoreError>;
            fn digest(&self) -> Digest;
            fn size(&self) -> Option<u64>;
            fn release_memory(&mut self);
            fn advance(&mut self, index: LogIndex, time: LogTime);
            fn next_deadline(&self) -> Option<Duration>;
        }
    }

    fn check_command(command: &[u8]) -> Result<CommandNeeds, DecodeError> {
        KvMachine::check_command(command)
    }

    fn versions(&self) -> Versions {
        self.versions
    }

    /// A snapshot of version 1 has no limit, so it cannot be set earlier.
    fn migrate(&mut self, version: u32) {
        self.machine.migrate(version);
        let limit = KvCommand::Direct { operation: Operation::LimitHistory { bytes: HISTORY_BYTES } };
        self.machine.apply(&Position { index: LogIndex(0), term: Term(0), number: 0, digest: None }, &limit.encode());
    }
}
