//! The state machine, and the digests of its recent states.

use alloc::collections::VecDeque;
use alloc::format;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;

use super::decoding::{check_version, needs_of_entry};
use super::digests::OwnDigests;
use super::panics::{catch_inspection, catch_panic};
use crate::replica::request::{Outcome, Reply};
use crate::replica::writes::own::Requests;
use crate::traits::snapshot_stream::SnapshotReader;
use crate::traits::state_machine::{MachineUsage, Position, StateMachine};
use crate::types::entry::apply_state::{AdmittedBatch, ApplyState};
use crate::types::entry::batch::Commands;
use crate::types::entry::skip::{ApplyStep, MachineCall, MachinePanic};
use crate::types::error::{DatabaseError, Fault, Refusal, RestoreError, StorageError};
use crate::types::event::Event;
use crate::types::message::{SnapshotMeta, StateDigest};
use crate::types::version::Versions;
use crate::types::{Digest, Entry, LogIndex, Payload, Term};

#[derive(Debug)]
pub(crate) struct Applier<M> {
    pub(crate) machine: M,
    /// `None` if the servers do not compare their states.
    pub(crate) digests: Option<OwnDigests>,
    /// The active version.
    pub(crate) version: u32,
    pub(crate) facts: MachineFacts,
    /// See [`Config::skippable`](crate::Config::skippable).
    skippable: Option<ApplyStep>,
    are_timers_suspended: bool,
}

/// The replica keeps a copy of these values, because it also needs them while a task has the state machine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MachineFacts {
    pub(crate) versions: Versions,
    pub(crate) is_durable: bool,
    pub(crate) next_deadline: Option<Duration>,
    /// The term of the entry from which the state has its time.
    pub(crate) time_term: Term,
    pub(crate) usage: MachineUsage,
    /// Number of commands applied since the start.
    pub(crate) commands: u64,
}

#[derive(Debug)]
pub(crate) struct CommittedEntry {
    pub(crate) entry: Entry,
    pub(crate) digest: Option<Digest>,
    /// `None` if the entry is no batch, or if its commands are skipped (`origins.rs`).
    pub(crate) batch: Option<AdmittedBatch>,
    /// Empty if no request on this server waits for the commands.
    pub(crate) requests: Requests,
    /// By the decision of an operator (`panics.rs`).
    pub(crate) skipped: Vec<MachineCall>,
}

/// Follows the entries of one [`Apply`](crate::Action::Apply) action.
#[derive(Debug)]
pub(crate) struct Commit {
    pub(crate) last: LogIndex,
    /// For a database.
    pub(crate) position: Bytes,
    pub(crate) must_flush: bool,
}

#[derive(Debug)]
pub(crate) enum RestoreFault {
    /// The state is unchanged.
    Rejected(RestoreError),
    /// The server must stop.
    Fatal(Fault),
}

impl MachineFacts {
    /// The space that a snapshot needs.
    pub(crate) fn total_size(&self) -> Option<u64> {
        self.usage.size.map(|size| size.saturating_add(self.usage.reclaimable_size))
    }
}

impl<M: StateMachine> Applier<M> {
    pub(crate) fn new(mut machine: M, skippable: Option<ApplyStep>) -> Self {
        let versions = machine.versions();
        let is_durable = machine.durable().is_some();
        let facts = MachineFacts {
            versions,
            is_durable,
            next_deadline: None,
            time_term: Term(0),
            usage: machine.usage(),
            commands: 0,
        };
        Self { machine, digests: None, version: 0, facts, skippable, are_timers_suspended: false }
    }

    /// Applies a committed entry. Applies nothing if the entry cannot be decoded, or shows that a majority had another state.
    pub(crate) fn apply(&mut self, committed: &mut CommittedEntry, replies: &mut VecDeque<Reply>) -> Result<(), Fault> {
        let CommittedEntry { ref entry, digest, batch, ref mut requests, ref skipped } = *committed;
        if let Some(batch) = batch {
            check_version(entry.index, batch.version, self.facts.versions).map_err(Fault::Version)?;
        }
        // This server has checked its own commands when they were submitted.
        if requests.is_empty() {
            needs_of_entry::<M>(entry, self.facts.versions).map_err(Fault::Unreadable)?;
        }
        self.are_timers_suspended = skipped.contains(&MachineCall::Advance);
        self.check_replay(entry.index.prev())?;
        if let Some((digests, digest_entry)) = self.digests.as_mut().zip(StateDigest::of_entry(entry)) {
            digests.apply_digest_entry(&digest_entry)?;
        }
        if let (Payload::Command(payload), Some(batch)) = (&entry.payload, batch) {
            self.begin_batch(&batch, entry.index, Commands::of(payload).next().is_some())?;
            self.facts.time_term = entry.term;
            let mut requests = requests.drain(..);
            for ((condition, command), number) in Commands::of(payload).with_conditions().zip(0..) {
                let position = Position { index: entry.index, term: entry.term, number, digest };
                let call = MachineCall::Command(number);
                let outcome = if let Some(refusal) = condition.and_then(|it| batch.refusal(it, entry.term)) {
                    Outcome::Refused(refusal)
                } else if skipped.contains(&call) {
                    self.machine.skip(&position, command);
                    Outcome::Refused(Refusal::Skipped)
                } else {
                    self.facts.commands = self.facts.commands.saturating_add(1);
                    match self.run_step(entry.index, call, |machine| machine.apply(&position, command)) {
                        Ok(reply) => Outcome::Applied { position, reply },
                        Err(fault) => {
                            replies
                                .extend(requests.flatten().map(|request| Reply { request, outcome: Outcome::Unknown }));
                            return Err(fault);
                        }
                    }
                };
                if let Some(request) = requests.next().flatten() {
                    replies.push_back(Reply { request, outcome });
                }
            }
            self.check_database()?;
        }
        self.check_replay(entry.index)
    }

    /// Prepares the state machine for the commands of the entry at `index`.
    fn begin_batch(&mut self, batch: &AdmittedBatch, index: LogIndex, has_commands: bool) -> Result<(), Fault> {
        for previous in batch.previous_version.max(1)..batch.version {
            mark!(Migrated);
            self.run_step(index, MachineCall::Migrate, |machine| machine.migrate(previous.saturating_add(1)))?;
        }
        self.version = batch.version;
        let mut has_fired_timer = false;
        // A recovery may precede the first batch, which migrates the initial state to a supported version.
        if !self.are_timers_suspended && self.facts.versions.contains(batch.version.max(1)) {
            let was_due = self.is_timer_due(index, batch.time.now)?;
            self.run_step(index, MachineCall::Advance, |machine| machine.advance(index, batch.time))?;
            has_fired_timer =
                was_due && !has_commands && (self.facts.is_durable || !self.is_timer_due(index, batch.time.now)?);
        }
        if let Some(digests) = &mut self.digests {
            // An entry that only advances the time needs no comparison.
            digests.applied_batch(index, has_commands || has_fired_timer || batch.is_upgrade());
        }
        Ok(())
    }

    /// Called for each batch, so that a panic has the same step on all servers. A database reports its deadline only after a commit.
    fn is_timer_due(&self, index: LogIndex, now: Duration) -> Result<bool, Fault> {
        let deadline = if self.facts.is_durable {
            self.facts.next_deadline
        } else {
            catch_panic(index, MachineCall::Advance, || self.machine.next_deadline())?
        };
        Ok(deadline.is_some_and(|deadline| deadline <= now))
    }

    /// A panic or an error of the database names the step. Only an operator can tell whether the step or the disk has caused an error.
    #[inline]
    fn run_step<R>(&mut self, index: LogIndex, call: MachineCall, run: impl FnOnce(&mut M) -> R) -> Result<R, Fault> {
        let result = catch_panic(index, call, || run(&mut self.machine))?;
        let Some(error) = self.machine.durable().and_then(|database| database.failure()) else { return Ok(result) };
        let step = ApplyStep { index, call };
        let advice = match call {
            MachineCall::Migrate => "start a corrected release".into(),
            _ if self.skippable == Some(step) => {
                return Err(Fault::Panicked(MachinePanic { step, message: error.what }));
            }
            _ => format!("restart all servers with RAFT_SKIP={step} to skip it"),
        };
        let what = format!("{} (in step {step}; if the step itself is the cause, {advice})", error.what);
        Err(Fault::Database(DatabaseError { what }))
    }

    /// Call this before these entries are applied.
    pub(crate) fn expect_last_digest_entry(&mut self, entries: &[CommittedEntry]) {
        let mut digest_entries = entries.iter().filter_map(|committed| StateDigest::of_entry(&committed.entry));
        if let Some((digests, digest_entry)) =
            self.digests.as_mut().zip(digest_entries.rfind(|digest_entry| !digest_entry.is_dispute()))
        {
            digests.expect(digest_entry);
        }
    }

    /// Compares the state, which is that after `applied`, with the digest entry that is expected for it (fault A1).
    fn check_replay(&mut self, applied: LogIndex) -> Result<(), Fault> {
        while let Some(digest_entry) = self.digests.as_mut().and_then(|digests| digests.take_expected(applied)) {
            let own = self.digest(applied)?;
            self.digests.as_mut().map_or(Ok(()), |digests| digests.check_replay(&digest_entry, own))?;
        }
        Ok(())
    }

    pub(crate) fn digest(&mut self, applied: LogIndex) -> Result<Digest, Fault> {
        let digest = catch_inspection(applied, "the digest", || self.machine.digest())?;
        let digest = digest.comparable(self.facts.versions, self.version);
        self.check_database().map(|()| digest)
    }

    /// Whether the state matches the digest of a snapshot in which `version` is active.
    pub(crate) fn has_digest(&self, digest: Digest, version: u32) -> bool {
        self.machine.digest().comparable(self.facts.versions, version).agrees_with(digest)
    }

    /// Ends a run of [`apply`](Self::apply) that had this `result`, and produced these `replies`. Returns the event for the node.
    pub(crate) fn commit(&mut self, result: Result<Commit, Fault>, replies: &mut VecDeque<Reply>) -> Event {
        let committed = result.and_then(|commit| self.commit_database(&commit).map(|()| commit.last));
        match committed.and_then(|last| self.update_facts(last).map(|()| last)) {
            Ok(last) => Event::Applied(last),
            Err(fault) => {
                // The database lacks these commands, and an I/O error may have changed their replies.
                for reply in replies.iter_mut().filter(|_| self.facts.is_durable) {
                    reply.outcome = Outcome::Unknown;
                }
                fault.into()
            }
        }
    }

    /// Call this when the state machine has loaded the state after the entry `applied`.
    pub(super) fn state_loaded(&mut self, applied: LogIndex, state: &ApplyState) -> Result<(), Fault> {
        self.version = state.version();
        self.facts.time_term = state.term;
        self.are_timers_suspended = state.skipped.are_timers_suspended;
        self.update_facts(applied)
    }

    fn update_facts(&mut self, applied: LogIndex) -> Result<(), Fault> {
        let deadline = || if self.are_timers_suspended { None } else { self.machine.next_deadline() };
        // The servers get here after different entries, so they could not agree on a step. A panic counts as a due timer instead.
        self.facts.next_deadline = catch_panic(applied, MachineCall::Advance, deadline).unwrap_or(Some(Duration::ZERO));
        self.facts.usage = catch_inspection(applied, "`size`", || self.machine.usage())?;
        self.check_database()
    }

    fn commit_database(&mut self, commit: &Commit) -> Result<(), Fault> {
        let Some(database) = self.machine.durable() else { return Ok(()) };
        database.commit(&commit.position).map_err(Fault::Database)?;
        if commit.must_flush { database.flush().map_err(Fault::Database) } else { Ok(()) }
    }

    fn check_database(&mut self) -> Result<(), Fault> {
        self.machine
            .durable()
            .and_then(|database| database.failure())
            .map_or(Ok(()), |error| Err(Fault::Database(error)))
    }

    /// Replaces the state by the one in a received snapshot. Returns the event for the node.
    pub(crate) fn restore_received(&mut self, meta: &SnapshotMeta, position: &[u8], read: ReadChunk<'_>) -> Event {
        match self.restore(meta, position, read) {
            Ok(()) => {
                if let Some(digests) = &mut self.digests {
                    digests.restored(meta.last_included_index, meta.apply_state.disputed);
                }
                Event::Restored(meta.last_included_index)
            }
            Err(RestoreFault::Rejected(_)) => Event::RestoreFailed(meta.last_included_index),
            Err(RestoreFault::Fatal(fault)) => fault.into(),
        }
    }

    pub(crate) fn restore(
        &mut self,
        meta: &SnapshotMeta,
        position: &[u8],
        read: ReadChunk<'_>,
    ) -> Result<(), RestoreFault> {
        let index = meta.last_included_index;
        let version = meta.apply_state.version();
        check_version(index, version, self.facts.versions)
            .map_err(|error| RestoreFault::Fatal(Fault::Version(error)))?;
        let mut is_discarded = false;
        let restore = |snapshot: &mut SnapshotReader<'_>| {
            self.machine.restore(snapshot).inspect_err(|_| is_discarded = snapshot.is_state_discarded)
        };
        let restored = read_snapshot(read, position, restore).map_err(|error| RestoreFault::Fatal(error.into()))?;
        self.check_database().map_err(RestoreFault::Fatal)?;
        if is_discarded {
            return Err(RestoreFault::Fatal(Fault::SnapshotDigest { index }));
        }
        restored.map_err(RestoreFault::Rejected)?;
        self.state_loaded(index, &meta.apply_state).map_err(RestoreFault::Fatal)?;
        // The storage has verified its checksums, so a difference is no damage. Either the snapshot has the wrong index (fault
        // S5), or this release computes other digests (fault V3).
        if meta.state.is_some_and(|state| self.has_digest(state, version)) {
            Ok(())
        } else {
            Err(RestoreFault::Fatal(Fault::SnapshotDigest { index }))
        }
    }
}

/// Returns the bytes of a snapshot from an offset on; none at its end.
pub(crate) type ReadChunk<'a> = &'a mut dyn FnMut(u64) -> Result<Bytes, StorageError>;

/// Passes a snapshot to `consume`. An error of the storage has precedence over its result.
pub(crate) fn read_snapshot(
    read: ReadChunk<'_>,
    position: &[u8],
    consume: impl FnOnce(&mut SnapshotReader<'_>) -> Result<(), RestoreError>,
) -> Result<Result<(), RestoreError>, StorageError> {
    let mut offset = 0_u64;
    let mut failure = None;
    let next_chunk = || match read(offset) {
        Ok(chunk) => {
            offset = offset.saturating_add(crate::replica::disk::free_space::length_of(chunk.len()));
            Ok(chunk)
        }
        Err(error) => Err(RestoreError { what: alloc::string::ToString::to_string(failure.insert(error)) }),
    };
    let result = consume(&mut SnapshotReader::new(next_chunk).with_position(position));
    failure.map_or(Ok(result), Err)
}
