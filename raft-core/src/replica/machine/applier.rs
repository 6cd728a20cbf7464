//! Calls the state machine: applies committed entries to it, restores snapshots, and computes its digest.
//!
//! The [`Applier`] owns the state machine, and moves to another thread with each task (`task.rs`). It has no
//! access to the node or the log. The replica has therefore decided beforehand which batches apply, and passes that
//! along in each [`CommittedEntry`].
//!
//! A batch applies in *steps*: the migration to a new version, the advance of the time, which fires timers, and then
//! each command. A panic in a step becomes a [`Fault`] that names the step, so that an operator can skip it
//! (`panics.rs`). Every fault halts the server.
//!
//! The state is either in memory, or *durable*: in a database of the user, which commits once per task.

use alloc::collections::VecDeque;
use alloc::format;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;

use super::digests::OwnDigests;
use super::panics::{catch_inspection, catch_panic};
use crate::replica::chunks::{ReadChunk, read_snapshot};
use crate::replica::decoding::{check_version, needs_of_entry};
use crate::replica::request::Requests;
use crate::replica::request::{Outcome, Reply};
use crate::traits::snapshot_stream::SnapshotReader;
use crate::traits::state_machine::{CheckCommand, MachineUsage, Position, StateMachine};
use crate::types::entry::apply_state::{AdmittedBatch, ApplyState};
use crate::types::entry::batch::Commands;
use crate::types::entry::skip::{ApplyStep, MachineCall, MachinePanic};
use crate::types::error::{DatabaseError, Fault, Refusal, RestoreError};
use crate::types::event::Event;
use crate::types::message::{SnapshotMeta, StateDigest};
use crate::types::version::Versions;
use crate::types::{Digest, Entry, LogIndex, Payload, Term};

/// The state machine, with all that is needed to apply entries to it.
#[derive(Debug)]
pub(crate) struct Applier<M> {
    pub(crate) machine: M,
    /// `None` if the servers do not compare their states.
    pub(crate) digests: Option<OwnDigests>,
    /// The active version.
    pub(crate) version: u32,
    pub(crate) facts: MachineFacts,
    /// The step at which the state machine has panicked before, which an operator may skip.
    skippable: Option<ApplyStep>,
    /// Whether an operator has suspended the timers after a panic. The time of the state does not advance meanwhile.
    are_timers_suspended: bool,
}

/// Properties of the state machine. The replica keeps a copy, because it also needs them while a task has the state
/// machine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MachineFacts {
    /// Use this instead of `M::check_command`, which accepts all commands if `M` wraps a `dyn StateMachine`.
    pub(crate) check_command: CheckCommand,
    /// The versions that this release supports.
    pub(crate) versions: Versions,
    /// The version to which the state is migrated; 0 before the first batch.
    pub(crate) version: u32,
    /// Whether the state is in a database.
    pub(crate) is_durable: bool,
    /// Whether it implements [`StateMachine::backup`].
    pub(crate) has_backup_state: bool,
    /// The log time at which the next timer is due.
    pub(crate) next_deadline: Option<Duration>,
    /// The term of the entry from which the state has its time.
    pub(crate) time_term: Term,
    pub(crate) usage: MachineUsage,
    /// Number of commands applied since the start.
    pub(crate) commands: u64,
    /// Number of batches applied and snapshots restored since the start.
    pub(crate) updates: u64,
}

/// An entry to apply, with the decisions that the replica has made about it.
#[derive(Debug)]
pub(crate) struct CommittedEntry {
    pub(crate) entry: Entry,
    /// The hash of the entry, if the log has a hash chain.
    pub(crate) digest: Option<Digest>,
    /// `None` if the entry is no batch, or if its commands are skipped (`origins.rs`).
    pub(crate) batch: Option<AdmittedBatch>,
    /// Empty if no request on this server waits for the commands.
    pub(crate) requests: Requests,
    /// The steps that an operator has decided to skip (`panics.rs`).
    pub(crate) skipped: Vec<MachineCall>,
}

/// Describes how a task ends after it has applied its entries.
#[derive(Debug)]
pub(crate) struct Commit {
    /// The last entry of the task.
    pub(crate) last: LogIndex,
    /// The position in the log that a database stores with these entries (`database.rs`). Otherwise empty.
    pub(crate) position: Bytes,
    /// Whether a database must make its commits durable, because the log is compacted next.
    pub(crate) must_flush: bool,
}

/// Why a snapshot was not restored.
#[derive(Debug)]
pub(crate) enum RestoreFault {
    /// The state is unchanged.
    Rejected(RestoreError),
    /// The server must stop.
    Fatal(Fault),
}

impl<M: StateMachine> Applier<M> {
    pub(crate) fn new(mut machine: M, check_command: CheckCommand, skippable: Option<ApplyStep>) -> Self {
        let versions = machine.versions();
        let is_durable = machine.durable().is_some();
        let facts = MachineFacts {
            check_command,
            versions,
            version: 0,
            is_durable,
            has_backup_state: machine.backup().is_some(),
            next_deadline: None,
            time_term: Term(0),
            usage: machine.usage(),
            commands: 0,
            updates: 0,
        };
        Self { machine, digests: None, version: 0, facts, skippable, are_timers_suspended: false }
    }

    /// Applies a committed entry, and adds the replies for its requests to `replies`. Applies nothing if the entry
    /// cannot be decoded, or shows that a majority had another state.
    pub(crate) fn apply(&mut self, committed: &mut CommittedEntry, replies: &mut VecDeque<Reply>) -> Result<(), Fault> {
        let entry = &committed.entry;
        if let Some(batch) = committed.batch {
            check_version(entry.index, batch.version, self.facts.versions).map_err(Fault::Version)?;
        }
        // All commands are decoded first, so that a batch is not applied in part. A batch with requests is this
        // server's own, and was checked when it was submitted.
        if committed.requests.is_empty() {
            needs_of_entry(self.facts.check_command, entry, self.facts.versions).map_err(Fault::Unreadable)?;
        }
        self.are_timers_suspended = committed.skipped.contains(&MachineCall::Advance);

        // A digest may be expected for the state from before this task, such as the one that was loaded at the start.
        let index = entry.index;
        self.check_replay(index.prev())?;
        if let Some(digest_entry) = StateDigest::of_entry(entry)
            && let Some(digests) = &mut self.digests
        {
            digests.apply_digest_entry(&digest_entry)?;
        }

        self.apply_batch(committed, replies)?;
        self.check_replay(index)
    }

    /// Runs the steps of a batch. Does nothing for another kind of entry, or for a batch that is skipped.
    fn apply_batch(&mut self, committed: &mut CommittedEntry, replies: &mut VecDeque<Reply>) -> Result<(), Fault> {
        let CommittedEntry { ref entry, digest, batch, ref mut requests, ref skipped } = *committed;
        let (Payload::Command(payload), Some(batch)) = (&entry.payload, batch) else { return Ok(()) };
        let has_commands = Commands::of(payload).next().is_some();
        self.facts.updates += 1;
        self.begin_batch(&batch, entry.index, has_commands)?;
        self.facts.time_term = entry.term;

        let mut requests = requests.drain(..);
        for ((condition, command), number) in Commands::of(payload).with_conditions().zip(0..) {
            let position = Position { index: entry.index, term: entry.term, number, digest };
            let call = MachineCall::Command(number);
            let outcome = if let Some(refusal) = condition.and_then(|it| batch.refusal(it, entry.term)) {
                // The command requires a version that is not active, or another term.
                Outcome::Refused(refusal)
            } else if skipped.contains(&call) {
                // The command has panicked in an earlier run, and an operator has decided to skip it.
                self.machine.skip(&position, command);
                Outcome::Refused(Refusal::Skipped)
            } else {
                self.facts.commands = self.facts.commands.saturating_add(1);
                match self.run_step(entry.index, call, |machine| machine.apply(&position, command)) {
                    Ok(reply) => Outcome::Applied { position, reply },
                    Err(fault) => {
                        // This server halts, but the entry is committed. Other servers may apply this command and the
                        // remaining ones.
                        let unknown = |request| Reply { request, outcome: Outcome::Unknown };
                        replies.extend(requests.flatten().map(unknown));
                        return Err(fault);
                    }
                }
            };
            // There is no request if it was cancelled, or if another server has accepted the command.
            if let Some(request) = requests.next().flatten() {
                replies.push_back(Reply { request, outcome });
            }
        }
        self.check_database()
    }

    /// Prepares the state machine for the commands of the entry at `index`: migrates it to the version of the batch,
    /// and advances its time, which fires the due timers.
    fn begin_batch(&mut self, batch: &AdmittedBatch, index: LogIndex, has_commands: bool) -> Result<(), Fault> {
        // The active version is 0 before the first batch, but the initial state is that of version 1.
        for previous in batch.previous_version.max(1)..batch.version {
            mark!(Migrated);
            self.run_step(index, MachineCall::Migrate, |machine| machine.migrate(previous.saturating_add(1)))?;
        }
        self.version = batch.version;
        if batch.adopts_new_rules {
            self.machine.adopt_new_rules();
        }

        let mut has_fired_timer = false;
        // The entry of a recovery may precede the first batch, which migrates the initial state to a supported version.
        // Until then, the time must not advance.
        if !self.are_timers_suspended && self.facts.versions.contains(batch.version.max(1)) {
            let was_due = self.is_timer_due(index, batch.time.now)?;
            self.run_step(index, MachineCall::Advance, |machine| machine.advance(index, batch.time))?;
            // A batch with commands counts as a change anyway. Otherwise a timer has fired if it is no longer due. A
            // database shows that only after its commit, so its timer is assumed to have fired.
            if was_due && !has_commands {
                has_fired_timer = self.facts.is_durable || !self.is_timer_due(index, batch.time.now)?;
            }
        }
        if let Some(digests) = &mut self.digests {
            // An entry that only advances the time needs no comparison.
            digests.applied_batch(index, has_commands || has_fired_timer || batch.is_upgrade());
        }
        Ok(())
    }

    /// Whether a timer is due at the log time `now`.
    ///
    /// A state in memory is asked for each batch, so that a panic has the same step on all servers. A database reports
    /// its deadline only after a commit, so the value from the last one is used.
    fn is_timer_due(&self, index: LogIndex, now: Duration) -> Result<bool, Fault> {
        let deadline = if self.facts.is_durable {
            self.facts.next_deadline
        } else {
            catch_panic(index, MachineCall::Advance, || self.machine.next_deadline())?
        };
        Ok(deadline.is_some_and(|deadline| deadline <= now))
    }

    /// Runs one step of the entry at `index`. A panic, or an error of the database, becomes a fault that names the
    /// step.
    #[inline]
    fn run_step<R>(&mut self, index: LogIndex, call: MachineCall, run: impl FnOnce(&mut M) -> R) -> Result<R, Fault> {
        let result = catch_panic(index, call, || run(&mut self.machine))?;
        let Some(error) = self.machine.durable().and_then(|database| database.failure()) else { return Ok(result) };

        // Only an operator can tell whether the step or the disk has caused the error, so the message gives advice.
        let step = ApplyStep { index, call };
        let advice = match call {
            // A migration cannot be skipped.
            MachineCall::Migrate => "start a corrected release".into(),
            // The operator has followed the advice below. The error now counts as a panic, which can be skipped.
            _ if self.skippable == Some(step) => {
                return Err(Fault::Panicked(MachinePanic { step, message: error.what }));
            }
            _ => format!("restart all servers with RAFT_SKIP={step} to skip it"),
        };
        let what = format!("{} (in step {step}; if the step itself is the cause, {advice})", error.what);
        Err(Fault::Database(DatabaseError::new(what)))
    }

    /// Looks ahead for the last digest that these entries record, so that the state is checked when it reaches the
    /// entry that the digest describes (`digests.rs`). Call this before the entries are applied.
    pub(crate) fn expect_last_digest_entry(&mut self, entries: &[CommittedEntry]) {
        let mut digest_entries = entries.iter().filter_map(|committed| StateDigest::of_entry(&committed.entry));
        // A dispute has no digest to compare with.
        let last = digest_entries.rfind(|digest_entry| !digest_entry.is_dispute());
        if let Some(digest_entry) = last
            && let Some(digests) = &mut self.digests
        {
            digests.expect(digest_entry);
        }
    }

    /// Compares the state, which is that after `applied`, with the digest that the log records for it, if one is
    /// expected. This detects a release that applies old commands differently (fault A1).
    fn check_replay(&mut self, applied: LogIndex) -> Result<(), Fault> {
        while let Some(digest_entry) = self.digests.as_mut().and_then(|digests| digests.take_expected(applied)) {
            let own = self.digest(applied)?.comparable(self.facts.versions, self.version);
            if let Some(digests) = &mut self.digests {
                digests.check_replay(&digest_entry, own)?;
            }
        }
        Ok(())
    }

    /// Computes the whole digest of the state, which is that after `applied`.
    pub(crate) fn digest(&mut self, applied: LogIndex) -> Result<Digest, Fault> {
        let digest = catch_inspection(applied, "the digest", || self.machine.digest())?;
        // A digest from a failed read must not be taken for a different state.
        self.check_database()?;
        Ok(digest)
    }

    /// Whether the state matches the digest of a snapshot in which `version` is active.
    pub(crate) fn has_digest(&self, digest: Digest, version: u32) -> bool {
        self.machine.digest().comparable(self.facts.versions, version).agrees_with(digest)
    }

    /// Ends a series of calls of [`apply`](Self::apply) that had this `result`, and produced these `replies`. If it has
    /// succeeded, a database commits. Returns the event for the node.
    pub(crate) fn commit(&mut self, result: Result<Commit, Fault>, replies: &mut VecDeque<Reply>) -> Event {
        let committed = result.and_then(|commit| {
            self.commit_database(&commit)?;
            self.update_facts(commit.last)?;
            Ok(commit.last)
        });
        match committed {
            Ok(last) => Event::Applied(last),
            Err(fault) => {
                // A database may lack these commands, and an I/O error may have changed their replies. The replies of a
                // state in memory stay valid.
                if self.facts.is_durable {
                    for reply in replies.iter_mut() {
                        reply.outcome = Outcome::Unknown;
                    }
                }
                fault.into()
            }
        }
    }

    /// Continues from a state that the state machine has loaded from a snapshot or a database: that after the entry
    /// `applied`.
    pub(super) fn state_loaded(&mut self, applied: LogIndex, state: &ApplyState) -> Result<(), Fault> {
        self.version = state.version();
        self.facts.time_term = state.term;
        self.are_timers_suspended = state.skipped.are_timers_suspended;
        self.update_facts(applied)
    }

    /// Records the version of a complete state, and reads its next deadline and its size.
    fn update_facts(&mut self, applied: LogIndex) -> Result<(), Fault> {
        self.facts.version = self.version;
        let deadline = || if self.are_timers_suspended { None } else { self.machine.next_deadline() };
        // The servers get here after different entries, so they could not agree on a step to skip. A panic counts as a
        // due timer instead. The leader then appends an entry, in which all servers reach the same step.
        self.facts.next_deadline = catch_panic(applied, MachineCall::Advance, deadline).unwrap_or(Some(Duration::ZERO));
        self.facts.usage = catch_inspection(applied, "`size`", || self.machine.usage())?;
        self.check_database()
    }

    fn commit_database(&mut self, commit: &Commit) -> Result<(), Fault> {
        let Some(database) = self.machine.durable() else { return Ok(()) };
        database.commit(&commit.position).map_err(Fault::Database)?;
        if commit.must_flush { database.flush().map_err(Fault::Database) } else { Ok(()) }
    }

    /// Fails if the database has had an error. Calls such as `apply` and `digest` cannot return one, so it is fetched
    /// afterwards.
    fn check_database(&mut self) -> Result<(), Fault> {
        match self.machine.durable().and_then(|database| database.failure()) {
            Some(error) => Err(Fault::Database(error)),
            None => Ok(()),
        }
    }

    /// Replaces the state by the one in a received snapshot. Returns the event for the node, or the reason for which
    /// the state machine has rejected the snapshot.
    pub(crate) fn restore_received(
        &mut self,
        meta: &SnapshotMeta,
        position: &[u8],
        read: ReadChunk<'_>,
    ) -> Result<Event, RestoreError> {
        match self.restore(meta, position, read) {
            Ok(()) => {
                if let Some(digests) = &mut self.digests {
                    digests.restored(meta.last_included_index, meta.apply_state.disputed);
                }
                Ok(Event::Restored(meta.last_included_index))
            }
            Err(RestoreFault::Rejected(error)) => Err(error),
            Err(RestoreFault::Fatal(fault)) => Ok(fault.into()),
        }
    }

    /// Replaces the state by the one in a snapshot, and checks its digest. A database stores `position` with it.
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

        self.facts.updates += 1;
        let mut is_discarded = false;
        let restore = |snapshot: &mut SnapshotReader<'_>| {
            self.machine.restore(snapshot).inspect_err(|_| is_discarded = snapshot.is_state_discarded)
        };
        let restored = read_snapshot(read, position, restore).map_err(|error| RestoreFault::Fatal(error.into()))?;
        self.check_database().map_err(RestoreFault::Fatal)?;
        // A state machine may drop its state before it reads the new one, to save memory. If it then fails, the server
        // has no state to continue with.
        if is_discarded {
            return Err(RestoreFault::Fatal(Fault::SnapshotDigest { index }));
        }
        restored.map_err(RestoreFault::Rejected)?;
        self.state_loaded(index, &meta.apply_state).map_err(RestoreFault::Fatal)?;

        // The storage has verified its checksums, so a difference is no damage. Either the snapshot has the wrong index
        // (fault S5), or this release computes other digests (fault V3).
        if meta.state.is_some_and(|state| self.has_digest(state, version)) {
            Ok(())
        } else {
            Err(RestoreFault::Fatal(Fault::SnapshotDigest { index }))
        }
    }
}
