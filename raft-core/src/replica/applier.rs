//! The state machine, and the digests of its recent states.

use alloc::collections::VecDeque;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::ControlFlow;

use bytes::Bytes;

use super::decoding::check_entry;
use super::digests::DigestHistory;
use super::own_writes::Requests;
use crate::batch::Commands;
use crate::error::{StartError, StorageError};
use crate::event::Event;
use crate::message::SnapshotMeta;
use crate::request::{Outcome, Reply};
use crate::state_machine::{Position, RestoreError, StateMachine};
use crate::storage::Storage;
use crate::types::{Digest, Entry, LogIndex, Payload};

#[derive(Debug)]
pub(super) struct Applier<M> {
    pub(super) machine: M,
    /// A second instance that applies no commands, see [`Replica::with_trial_machine`](super::Replica::with_trial_machine).
    pub(super) trial_machine: Option<M>,
    digests: DigestHistory,
    /// Size of the entries applied since the last snapshot has begun.
    pub(super) applied_bytes: usize,
    /// Size of the last snapshot in bytes.
    pub(super) snapshot_bytes: usize,
    /// Number of commands applied since the start.
    pub(super) commands: u64,
}

#[derive(Debug)]
pub(super) struct CommittedEntry {
    pub(super) entry: Entry,
    pub(super) digest: Option<Digest>,
    /// `None` if the commands are skipped (`origins.rs`). Empty if no request on this server waits for them.
    pub(super) requests: Option<Requests>,
}

impl<M: StateMachine> Applier<M> {
    /// Begins with the snapshot in the storage, if there is one.
    pub(super) fn new(mut machine: M, storage: &impl Storage, digest_every: Option<u64>) -> Result<Self, StartError> {
        let snapshot_bytes = restore_installed(storage, &mut machine)?;
        Ok(Self { digests: DigestHistory::new(digest_every), snapshot_bytes, ..Self::placeholder(machine) })
    }

    pub(super) const fn placeholder(machine: M) -> Self {
        let digests = DigestHistory::new(None);
        Self { machine, trial_machine: None, digests, applied_bytes: 0, snapshot_bytes: 0, commands: 0 }
    }

    /// Applies a committed entry. Returns `Break` without applying anything if the entry cannot be decoded, or shows that
    /// a majority had another state. The next event then halts the node.
    pub(super) fn apply(
        &mut self,
        committed: CommittedEntry,
        replies: &mut VecDeque<Reply>,
        events: &mut VecDeque<Event>,
    ) -> ControlFlow<()> {
        let CommittedEntry { ref entry, digest, requests } = committed;
        // This server has checked its own commands when they were submitted.
        if requests.as_ref().is_none_or(Vec::is_empty)
            && let Err(unreadable) = check_entry::<M>(entry)
        {
            events.push_front(Event::EntryUnreadable(unreadable));
            return ControlFlow::Break(());
        }
        if let Some(index) = self.digests.contradicted_by(entry) {
            events.push_front(Event::StateDiverged(index));
            return ControlFlow::Break(());
        }
        self.applied_bytes = self.applied_bytes.saturating_add(entry.cost());
        if let (Payload::Command(payload), Some(requests)) = (&entry.payload, requests) {
            let mut requests = requests.into_iter();
            for (command, number) in Commands::of(payload).zip(0..) {
                let position = Position { index: entry.index, term: entry.term, number, digest };
                let reply = self.machine.apply(&position, command);
                self.commands = self.commands.saturating_add(1);
                if let Some(request) = requests.next().flatten() {
                    replies.push_back(Reply { request, outcome: Outcome::Applied { position, reply } });
                }
            }
        }
        let report = self.digests.applied(entry, || self.machine.digest());
        events.extend(report.map(Event::StateDigested));
        ControlFlow::Continue(())
    }

    /// Returns the digest of the state and the first bytes of its snapshot, or the event that reports a failed trial
    /// restore.
    pub(super) fn begin_snapshot(&mut self) -> Result<(Digest, Bytes), Event> {
        let state = self.machine.digest();
        match self.machine.begin_snapshot().and_then(|bytes| self.try_restore(bytes, state)) {
            _ if self.machine.digest() != state => Err(Event::SnapshotChangedState),
            Ok(bytes) => Ok((state, bytes)),
            Err(error) => Err(Event::SnapshotUnreadable(error.what)),
        }
    }

    /// Restores a whole snapshot into the trial machine, unless the state machine verifies it by a digest. Returns the
    /// first bytes of the snapshot.
    fn try_restore(&mut self, bytes: Bytes, state: Digest) -> Result<Bytes, RestoreError> {
        let Some(trial) = self.trial_machine.as_mut().filter(|_| self.machine.snapshot_digest().is_none()) else {
            return Ok(bytes);
        };
        if let Some(more) = self.machine.next_snapshot_chunk(1) {
            return Ok([bytes, more].concat().into());
        }
        trial.restore(&bytes)?;
        if trial.digest() == state {
            return Ok(bytes);
        }
        Err(RestoreError {
            what: "it lacks a part of the state: `snapshot` and `restore` must cover all that `digest` covers".into(),
        })
    }

    /// Replaces the state by the one in a received snapshot.
    pub(super) fn restore(&mut self, meta: &SnapshotMeta, state: &[u8]) -> Event {
        let index = meta.last_included_index;
        match restore(&mut self.machine, meta, state) {
            Ok(()) => {
                self.digests.restored();
                (self.applied_bytes, self.snapshot_bytes) = (0, state.len());
                Event::Restored(index)
            }
            Err(RestoreFault::Rejected(_)) => Event::RestoreFailed(index),
            Err(RestoreFault::Fatal(error)) => Event::WriteFailed(error),
        }
    }
}

/// Returns the size of the snapshot in bytes.
fn restore_installed<M: StateMachine>(storage: &impl Storage, machine: &mut M) -> Result<usize, StartError> {
    let meta = storage.snapshot_meta()?;
    let index = meta.last_included_index;
    if index == LogIndex(0) {
        return Ok(0);
    }
    let state = read_snapshot(storage, index)?;
    match restore(machine, &meta, &state) {
        Ok(()) => Ok(state.len()),
        Err(RestoreFault::Rejected(error)) => Err(StartError::Snapshot { index, error }),
        Err(RestoreFault::Fatal(error)) => Err(error.into()),
    }
}

enum RestoreFault {
    /// The state is unchanged.
    Rejected(RestoreError),
    /// The state has changed, so the server must stop.
    Fatal(StorageError),
}

fn restore<M: StateMachine>(machine: &mut M, meta: &SnapshotMeta, state: &[u8]) -> Result<(), RestoreFault> {
    machine.restore(state).map_err(RestoreFault::Rejected)?;
    // Detects a snapshot with the wrong index (fault S5), and damage that the snapshot's format does not reveal.
    if meta.state == Some(machine.digest()) {
        return Ok(());
    }
    let what = String::from("the restored state does not have the digest that the snapshot specifies");
    let place = format!("the snapshot of entry {}", meta.last_included_index);
    Err(RestoreFault::Fatal(StorageError::Damaged { place, what }))
}

pub(super) fn read_snapshot(storage: &impl Storage, index: LogIndex) -> Result<Vec<u8>, StorageError> {
    const READ_BYTES: usize = 1_048_576;
    let mut state = Vec::new();
    loop {
        let chunk = storage.snapshot_chunk(index, u64::try_from(state.len()).unwrap_or(u64::MAX), READ_BYTES)?;
        state.extend_from_slice(&chunk);
        if chunk.len() < READ_BYTES {
            return Ok(state);
        }
    }
}
