//! A *tap* follows the storage of one server. Each write must fit the writes before it; messages and applied entries
//! may rely only on what is durable at that moment.
//!
//! The tap keeps two models of the storage: `live` has every write that has begun, and `durable` has those that survive
//! a crash. The `check_…` methods for writes also record their effects.

use std::collections::VecDeque;
use std::fmt::Display;
use std::rc::Rc;

use raft_core::error::StorageError;
use raft_core::message::{AppendEntriesResponse, Body};
use raft_core::storage::{HardState, SnapshotMeta, Write, WriteId, WriteOp};
use raft_core::{Action, Configuration, Digest, Entry, LogIndex, Message, NodeId, Payload, Storage, Term};
use raft_typed::codec;
use raft_typed::internals::{SessionReply, reply_hash};

use super::shadow::{EntryMark, ShadowState, ShadowWrite};
use super::states::{MajorityState, OwnState};
use super::transfers::Transfers;
use super::{AppliedBatch, AppliedCommand, hash};
use crate::report::Failure;

/// The model of one server's storage, and the reports of its wrappers (`watched.rs`).
///
/// Invariants: `live` equals `durable` with all `pending` writes applied. `configurations` are those of `live` from the
/// latest committed one on, in ascending order.
#[derive(Debug)]
pub(super) struct Tap {
    pub(super) server: NodeId,
    /// Whether equal replies may have different bytes.
    is_typed: bool,
    pub(super) live: ShadowState,
    pub(super) durable: ShadowState,
    /// The writes that have begun, and that the storage has not reported as durable, oldest first.
    pending: VecDeque<(WriteId, ShadowWrite)>,
    pub(super) configurations: VecDeque<(LogIndex, Rc<Configuration>)>,
    /// Configurations at these indexes were forced by the operator, and need not overlap with the previous one.
    pub(super) recoveries: Vec<LogIndex>,
    /// The snapshot whose chunks are being written.
    receiving: Option<Box<SnapshotMeta>>,
    /// The commit index of the server after its previous input.
    pub(super) commit: LogIndex,
    /// Size of the largest append so far, in bytes.
    pub(super) largest_append: usize,
    pub(super) changes: StepChanges,
    /// The applied commands that the simulator has not taken yet.
    pub(super) applied: Vec<AppliedCommand>,
    /// The applied batches that the simulator has not taken yet.
    pub(super) batches: Vec<AppliedBatch>,
    /// The entry that is being applied, and a hash of its commands and replies so far.
    applying: Option<(LogIndex, u64)>,
    /// The first violation. Checks inside calls of the storage or transport cannot return it, so the oracle collects it
    /// here.
    pub(super) failure: Option<Failure>,
    pub(super) state: OwnState,
    pub(super) transfers: Transfers,
    /// Whether the disk was full after the last input that changed the server.
    pub(super) was_full: bool,
}

/// The effects of the last input to the server, such as a message or a tick, for the checks that compare servers.
#[derive(Debug, Default)]
pub(super) struct StepChanges {
    /// Whether the server has started, a write has begun or become durable, or a command was applied.
    pub(super) any: bool,
    /// The lowest index that was appended.
    pub(super) appended: Option<LogIndex>,
    /// The lowest index that was removed.
    pub(super) removed: Option<LogIndex>,
    /// The votes that have become durable: the term and the candidate.
    pub(super) votes: Vec<(Term, NodeId)>,
    /// The installed snapshots: the index and mark of the last covered entry, and the state digest.
    pub(super) snapshots: Vec<(LogIndex, EntryMark, Option<Digest>)>,
    /// Applied entries, each with a hash of its commands and replies.
    pub(super) executed: Vec<(LogIndex, u64)>,
    /// Samples of this server's state: the number of a checkpoint (see [`STRIDE`]), and the state digest there.
    pub(super) states: Vec<(u64, Digest)>,
    /// The digest entries that were appended.
    pub(super) majority_states: Vec<MajorityState>,
}

/// The number of entries between two *checkpoints*, at which the oracle compares states. Checkpoint N is before the
/// first command from entry `N * STRIDE` on. A smaller value finds a difference sooner, but computes more digests.
pub(super) const STRIDE: u64 = 64;

impl StepChanges {
    /// Removes all changes, and keeps the allocations.
    pub(super) fn clear(&mut self) {
        self.any = false;
        self.appended = None;
        self.removed = None;
        self.votes.clear();
        self.snapshots.clear();
        self.executed.clear();
        self.states.clear();
        self.majority_states.clear();
    }
}

impl Tap {
    pub(super) fn new(server: NodeId, is_typed: bool) -> Self {
        Self {
            server,
            is_typed,
            live: ShadowState::default(),
            durable: ShadowState::default(),
            pending: VecDeque::new(),
            configurations: VecDeque::new(),
            recoveries: Vec::new(),
            receiving: None,
            commit: LogIndex(0),
            largest_append: 0,
            changes: StepChanges::default(),
            applied: Vec::new(),
            batches: Vec::new(),
            applying: None,
            failure: None,
            state: OwnState::default(),
            transfers: Transfers::default(),
            was_full: false,
        }
    }

    /// Records a violation, unless there is an earlier one. `what` continues a sentence that begins with the server.
    fn fail(&mut self, rule: &'static str, what: impl Display) {
        self.failure.get_or_insert_with(|| Failure::new(rule, format!("server {} {what}", self.server)));
    }
}

impl Tap {
    /// Checks the storage of a started server: it must contain everything that was durable, and possibly later writes
    /// up to some point. With a new disk (`is_known` is `false`) there is nothing to compare.
    pub(super) fn start(&mut self, storage: &impl Storage, is_known: bool) -> Result<(), Failure> {
        let lost = self.reconcile(storage, is_known).unwrap_or_else(|error| {
            let what = format!("server {} has started, but its storage cannot be read: {error}", self.server);
            Some(Failure::new("durable state", what))
        });
        lost.map_or(Ok(()), Err)?;
        self.pending.clear();
        self.receiving = None;
        self.live = self.durable.clone();
        self.commit = self.live.log.snapshot;
        // The whole log and the vote count as new, so that they are compared with those of the other servers.
        self.changes = StepChanges { any: true, appended: Some(self.live.log.base().next()), ..StepChanges::default() };
        self.changes.votes.extend(vote(&self.live.hard_state));
        self.applying = None;
        self.failure = None;
        self.state = OwnState::default();
        self.transfers = Transfers::default();
        self.applied.clear();
        self.batches.clear();
        Ok(())
    }

    /// Updates `durable` and `configurations` to what the storage contains after a start. Returns a violation if no
    /// prefix of the pending writes explains that content.
    fn reconcile(&mut self, storage: &impl Storage, is_known: bool) -> Result<Option<Failure>, StorageError> {
        let meta = storage.snapshot_meta()?;
        let held = storage.configurations()?.into_iter().map(|(index, held)| (index, Rc::new(held)));
        self.configurations =
            std::iter::once((meta.last_included_index, Rc::new(meta.configuration))).chain(held).collect();
        if !is_known {
            self.durable = ShadowState::read(storage)?;
            return Ok(None);
        }
        let before = self.durable.hard_state;
        let after = storage.hard_state()?;
        if goes_back(before, after) {
            let what = format!("server {} starts with {after:?}, but {before:?} was durable", self.server);
            return Ok(Some(Failure::new("durable term and vote", what)));
        }
        let durable = self.durable.to_string();
        // Any prefix of the pending writes may have survived the crash, so try each, shortest first.
        while !self.durable.is_held_by(storage)? {
            let Some((_, op)) = self.pending.pop_front() else {
                let found = ShadowState::read(storage)?;
                return Ok(Some(self.lost(&durable, &found)));
            };
            self.durable.apply(&op);
        }
        Ok(None)
    }

    /// Describes a storage that has lost data. `durable` describes the model without the pending writes, which
    /// `self.durable` includes by now.
    fn lost(&self, durable: &str, found: &ShadowState) -> Failure {
        let what = format!(
            "server {} had at least {durable} on disk, and at most {}; it starts with {found}",
            self.server, self.durable
        );
        Failure::new("durable state", what)
    }
}

impl Tap {
    /// Checks a write that begins, and applies it to `live`.
    pub(super) fn begin_write(&mut self, write: &Write, has_free_space: bool) {
        let op = match &write.op {
            WriteOp::HardState(hard_state) => self.check_hard_state(*hard_state),
            WriteOp::Truncate(from) => self.check_truncate(*from),
            WriteOp::SnapshotChunk(chunk) => {
                if chunk.offset == 0 {
                    self.receiving = Some(Box::new(chunk.meta.clone()));
                }
                ShadowWrite::Chunk
            }
            WriteOp::DiscardSnapshot => {
                self.receiving = None;
                ShadowWrite::Chunk
            }
            WriteOp::InstallSnapshot { index, keep_from } => self.check_install(*index, *keep_from),
            WriteOp::Append { entries, digests } => {
                let is_command = |entry: &Entry| matches!(entry.payload, Payload::Command(_));
                // A full disk must get no commands (fault D6 of raft-core/tests/faults.md). If it has only just become
                // full, the node may have accepted them before.
                if self.was_full && !has_free_space && entries.iter().any(is_command) {
                    self.fail("no commands on a full disk", "appends commands");
                }
                self.check_append(entries);
                ShadowWrite::Append(entries.clone(), digests.clone())
            }
        };
        self.live.apply(&op);
        self.pending.push_back((write.id, op));
        self.changes.any = true;
    }

    /// Checks that neither the term nor the vote goes back (invariants 2 and 3).
    fn check_hard_state(&mut self, next: HardState) -> ShadowWrite {
        let before = self.live.hard_state;
        if goes_back(before, next) {
            self.fail("term and vote", format!("writes {next:?} over {before:?}"));
        }
        ShadowWrite::HardState(next)
    }

    /// Checks that no committed entry is removed (invariant 9).
    fn check_truncate(&mut self, from: LogIndex) -> ShadowWrite {
        if from <= self.commit {
            let what = format!("removes entries from {from} on, but {} is committed", self.commit);
            self.fail("committed entries stay", what);
        }
        self.note_removed(from);
        // The removed entries take their configurations with them. The first one is committed, and stays.
        while self.configurations.len() > 1 && self.configurations.back().is_some_and(|(index, _)| *index >= from) {
            self.configurations.pop_back();
        }
        ShadowWrite::Truncate(from)
    }

    fn note_removed(&mut self, from: LogIndex) {
        self.changes.removed = Some(self.changes.removed.map_or(from, |lowest| lowest.min(from)));
    }

    /// Checks that the server has written chunks of this snapshot, and that it keeps its log only if that matches the
    /// snapshot. If `keep_from` is `None`, the snapshot replaces the whole log.
    fn check_install(&mut self, index: LogIndex, keep_from: Option<LogIndex>) -> ShadowWrite {
        let received = self.receiving.take().filter(|meta| meta.last_included_index == index);
        let Some(meta) = received else {
            self.fail("snapshots", format!("installs a snapshot at {index} that it did not receive"));
            return ShadowWrite::Chunk;
        };
        let mark = EntryMark::of(&meta);
        if keep_from.is_none() {
            self.note_removed(index.next().min(self.live.log.base().next()));
            self.configurations.clear();
            self.configurations.push_back((index, Rc::new(meta.configuration)));
        } else if !self.live.log.get(index).is_some_and(|held| held.agrees(mark)) {
            let what = format!("keeps its log with a snapshot at {index}, {mark}, that does not match the log");
            self.fail("snapshots", what);
        }
        self.changes.snapshots.push((index, mark, meta.state));
        ShadowWrite::Install { index, mark, keep_from }
    }

    /// Checks that the entries begin at the end of the log, and checks the configurations among them.
    fn check_append(&mut self, entries: &[Entry]) {
        let last = self.live.log.last();
        let Some(first) = entries.first() else { return };
        if first.index != last.next() {
            self.fail("appends", format!("appends entry {} to a log that ends at {last}", first.index));
        }
        self.changes.appended = Some(self.changes.appended.map_or(first.index, |lowest| lowest.min(first.index)));
        let mut bytes = 0_usize;
        for entry in entries {
            bytes = bytes.saturating_add(entry.counted_bytes());
            self.changes.majority_states.extend(MajorityState::from_entry(entry));
            if let Payload::Configuration(held) = &entry.payload {
                self.check_configuration(entry.index, held);
            }
        }
        self.largest_append = self.largest_append.max(bytes);
    }

    /// Checks that an appended configuration may follow the previous one (invariant 10).
    fn check_configuration(&mut self, index: LogIndex, bytes: &[u8]) {
        let Some(next) = Configuration::from_bytes(bytes) else {
            self.fail("configurations", format!("appends an invalid configuration at {index}"));
            return;
        };
        if let Some((at, before)) = self.configurations.back()
            && !self.recoveries.contains(&index)
            // A server that joins does not know the initial members.
            && !before.voters().is_empty()
            && let Err(rule) = check_transition(before, &next, at.0 == 0)
        {
            self.fail("configurations", format!("has {before} at {at}, and appends {next} at {index}: {rule}"));
        }
        self.configurations.push_back((index, Rc::new(next)));
    }

    /// Records that all writes up to and including `write` are durable.
    pub(super) fn complete_writes(&mut self, write: WriteId) {
        while let Some((_, op)) = self.pending.pop_front_if(|(id, _)| *id <= write) {
            self.durable.apply(&op);
            if let ShadowWrite::HardState(hard_state) = &op {
                self.changes.votes.extend(vote(hard_state));
            }
            self.changes.any = true;
        }
    }

    /// Drops the configurations before the latest committed one.
    pub(super) fn forget_configurations(&mut self) {
        while self.configurations.get(1).is_some_and(|(index, _)| *index <= self.commit) {
            self.configurations.pop_front();
        }
    }
}

// Actions and messages: they must promise only what is durable.
impl Tap {
    /// Checks the actions of one step of the node (invariants 16 and 24).
    pub(super) fn check_actions(&mut self, actions: &[Action]) {
        for action in actions {
            if let Err(what) = self.transfers.check(action) {
                self.fail("transfers continue", what);
            }
            match action {
                Action::Send(message) => self.check_message(message),
                Action::Apply { last, .. } => {
                    if let Err(what) = self.check_durable(*last) {
                        self.fail("applied is durable", format!("applies {last}: {what}"));
                    }
                }
                _ => {}
            }
        }
    }

    /// Checks that the term, the vote and the acknowledgement in a message are durable (invariant 16).
    pub(super) fn check_message(&mut self, message: &Message) {
        let Message { to, term, body, .. } = message;
        let HardState { current_term, voted_for, .. } = self.durable.hard_state;
        if current_term < *term {
            let what = format!("sends to {to} in term {term}; only term {current_term} is durable");
            self.fail("nothing is sent too early", what);
        }
        let promised_vote = match body {
            Body::RequestVoteResponse(response) if response.vote_granted => Some(*to),
            // A candidate votes for itself.
            Body::RequestVote(_) => Some(self.server),
            Body::AppendEntriesResponse(AppendEntriesResponse::Accepted { match_index }) => {
                if let Err(what) = self.check_durable(*match_index) {
                    let what = format!("acknowledges {match_index} to {to} in term {term}: {what}");
                    self.fail("acknowledged is durable", what);
                }
                None
            }
            _ => None,
        };
        // If a later term is durable, the disk no longer has this vote, and the server cannot vote in this term again.
        if promised_vote.is_some() && current_term == *term && voted_for != promised_vote {
            let durable = voted_for.map_or_else(|| String::from("none"), |candidate| format!("one for {candidate}"));
            let what = format!("sends its vote to {to} in term {term}; the durable vote is {durable}");
            self.fail("a vote is durable", what);
        }
    }

    /// Checks that the entry at `index` is durable. The error describes what the disk has instead.
    pub(super) fn check_durable(&self, index: LogIndex) -> Result<(), String> {
        let durable = &self.durable.log;
        let live = &self.live.log;
        if index > durable.last() {
            return Err(format!("only {} is durable", durable.last()));
        }
        // The disk may still have an older entry at this index, which a pending write replaces.
        match live.get(index).zip(durable.get(index)) {
            Some((live, durable)) if !live.agrees(durable) => {
                Err(format!("the log has {live}, the disk has {durable}"))
            }
            _ => Ok(()),
        }
    }
}

impl Tap {
    /// Records an applied command, and adds it and its reply to the hash of its entry.
    pub(super) fn record_applied(&mut self, applied: AppliedCommand) {
        let index = applied.position.index;
        let before = match self.applying {
            Some((at, sum)) if at == index => sum,
            _ => {
                self.finish_entry();
                0
            }
        };
        let hash_reply = if self.is_typed { hash_typed_reply } else { hash };
        let sum = hash_reply(hash(before, &applied.command), &applied.reply);
        self.applying = Some((index, sum));
        self.applied.push(applied);
        self.changes.any = true;
    }

    /// Discards the hash of an entry at which a database has failed: the server may have applied only some of its
    /// commands.
    pub(super) fn abort_entry(&mut self, index: LogIndex) {
        self.applying.take_if(|(at, _)| *at == index);
    }

    /// Moves the hash of the current entry to `changes`, for the comparison with other servers.
    pub(super) fn finish_entry(&mut self) {
        self.changes.executed.extend(self.applying.take());
    }
}

/// Continues the hash `seed` with the reply of a typed state machine. Equal values may encode their elements in
/// different orders, which [`reply_hash`] ignores. A reply without a session header is hashed as bytes.
fn hash_typed_reply(seed: u64, reply: &[u8]) -> u64 {
    let mut value = reply;
    let Ok(head) = codec::decode_next::<SessionReply<()>>(&mut value) else { return hash(seed, reply) };
    hash(seed ^ reply_hash(value), &codec::encode(&head))
}

/// Whether the term decreases, or the vote of a term is changed or withdrawn.
fn goes_back(before: HardState, after: HardState) -> bool {
    let is_other_vote = before.voted_for.is_some() && before.voted_for != after.voted_for;
    after.current_term < before.current_term || (after.current_term == before.current_term && is_other_vote)
}

/// Returns the term and the candidate, if the server has voted.
fn vote(hard_state: &HardState) -> Option<(Term, NodeId)> {
    hard_state.voted_for.map(|candidate| (hard_state.current_term, candidate))
}

/// Checks that every quorum of one configuration overlaps with every quorum of the next, and that no voter changes its
/// disk without a vacancy in between. The first configuration is exempt from the second rule: servers may start with different incarnations in it.
fn check_transition(before: &Configuration, next: &Configuration, is_genesis: bool) -> Result<(), &'static str> {
    // The voters change only through a joint configuration: from old, to old and new, to new (§6).
    let quorums_overlap = match (before.is_joint(), next.is_joint()) {
        (false, true) => before.voters() == next.voters_outgoing(),
        (false, false) | (true, false) => before.voters() == next.voters(),
        (true, true) => false,
    };
    let members = || next.voters().iter().chain(next.voters_outgoing()).chain(next.learners());
    let votes = |id| before.is_voter(id) || next.is_voter(id);
    // Every quorum with a vacant seat is also one with the disk before or after it.
    let is_vacant = |id| [before, next].iter().any(|held| held.incarnation(id).is_vacant());
    let keeps_disk = |id| !votes(id) || is_vacant(id) || before.incarnation(id).matches(next.incarnation(id));
    if !quorums_overlap {
        Err("quorums may be disjoint")
    } else if !is_genesis && !members().all(|id| keeps_disk(*id)) {
        Err("a voter changes its disk")
    } else {
        Ok(())
    }
}
