//! Keeps the first observation of each fact that all servers must agree on, for example the leader of a term, and fails
//! if a server later contradicts it. Either of the two observations may be the wrong one. `oracle.rs` lists the
//! invariants by number.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use raft_core::{Digest, LogIndex, NodeId, Term};

use super::shadow::{EntryMark, same};
use super::states::MajorityState;
use crate::report::Failure;

/// The first observations in the current lineage. A forced recovery or a restore resets them (`recovery.rs`).
#[derive(Debug, Default)]
pub(super) struct ClusterPast {
    /// The committed entries by index, from 1. An entry is `None` until a server reports it.
    committed: Vec<Option<EntryMark>>,
    /// For each term, the highest index that a server in this term was the first to commit.
    committed_in: BTreeMap<Term, LogIndex>,
    leaders: BTreeMap<Term, NodeId>,
    /// The durable votes, by voter, disk and term. A new disk does not have the votes of the old one.
    votes: BTreeMap<(NodeId, u32, Term), NodeId>,
    /// All entries that any log has had, committed or not, by their term.
    entries: BTreeMap<Term, TermEntries>,
    /// The servers that have written entry 1.
    first_entry_writers: BTreeSet<NodeId>,
    /// The first server that reached each checkpoint, and its state. Checkpoint N is before entry N *
    /// [`STRIDE`](super::tap::STRIDE).
    states: BTreeMap<u64, (NodeId, Digest)>,
    /// For each index, the first server that had a snapshot there, and its state.
    snapshots: BTreeMap<LogIndex, (NodeId, Digest)>,
    /// All digest entries (`states.rs`), committed or not, by their index and term.
    majority_states: BTreeMap<(LogIndex, Term), MajorityState>,
    /// For each entry, the first server that applied it, and a hash of its commands and replies.
    executed: Vec<Option<(NodeId, u64)>>,
}

/// The entries of a term, which are contiguous. A digest is missing until a server reports it.
#[derive(Debug)]
struct TermEntries {
    first: LogIndex,
    digests: VecDeque<Option<Digest>>,
}

impl ClusterPast {
    /// Returns the highest index that any server has committed.
    pub(super) const fn last_committed(&self) -> LogIndex {
        LogIndex(self.committed.len() as u64)
    }

    /// Returns the committed entry at `index`, if a server has reported it.
    pub(super) fn committed(&self, index: LogIndex) -> Option<EntryMark> {
        self.committed.get(offset(index)?).copied().flatten()
    }

    /// Records a leader, and checks that its term has no other (invariant 1).
    pub(super) fn record_leader(&mut self, server: NodeId, term: Term) -> Result<(), Failure> {
        let first = *self.leaders.entry(term).or_insert(server);
        let what = || format!("servers {first} and {server} are both leaders in term {term}");
        check(first == server, "election safety", what)
    }

    /// Records a vote, and checks that this disk has no other in the term (invariant 2).
    pub(super) fn record_vote(
        &mut self,
        server: NodeId,
        disk: u32,
        term: Term,
        candidate: NodeId,
    ) -> Result<(), Failure> {
        let first = *self.votes.entry((server, disk, term)).or_insert(candidate);
        let what = || format!("server {server} votes for {first} and {candidate} in term {term}");
        check(first == candidate, "one vote per term", what)
    }

    /// Returns the candidate for which a server has voted with this disk.
    pub(super) fn recorded_vote(&self, server: NodeId, disk: u32, term: Term) -> Option<NodeId> {
        self.votes.get(&(server, disk, term)).copied()
    }

    /// Records an appended entry, and checks that it equals all others with its index and term (invariant 5).
    pub(super) fn record_entry(&mut self, server: NodeId, index: LogIndex, mark: EntryMark) -> Result<(), Failure> {
        // A sole founder that has lost its first entry in a crash may write one with another address. No other log has
        // had the lost entry, so it no longer counts.
        if index == LogIndex(1) {
            self.first_entry_writers.insert(server);
            if mark.term == Term(1) && self.first_entry_writers.len() == 1 && self.committed.is_empty() {
                self.entries.remove(&mark.term);
            }
        }
        let run =
            self.entries.entry(mark.term).or_insert_with(|| TermEntries { first: index, digests: VecDeque::new() });
        let Some(known) = run.at(index) else { return Ok(()) };
        if known.is_none() {
            *known = mark.digest;
        }
        let what = || {
            let known = EntryMark { digest: *known, ..mark };
            format!("server {server} has {mark} at {index}; first seen there: {known}")
        };
        check(same(*known, mark.digest), "log matching", what)
    }

    /// Records a commit, and checks that all servers commit the same entry (invariant 6). Returns `true` for the first
    /// report of this index. `term` is the current term of the server.
    pub(super) fn record_commit(
        &mut self,
        server: NodeId,
        term: Term,
        index: LogIndex,
        mark: EntryMark,
    ) -> Result<bool, Failure> {
        if let Some(first) = self.committed(index) {
            let what = || format!("server {server} commits {mark} at {index}; committed there: {first}");
            return check(first.agrees(mark), "state machine safety", what).map(|()| false);
        }
        let Some(at) = offset(index) else { return Ok(false) };
        if at >= self.committed.len() {
            self.committed.resize(at.saturating_add(1), None);
            self.committed_in.insert(term, index);
        }
        if let Some(slot) = self.committed.get_mut(at) {
            *slot = Some(mark);
        }
        Ok(true)
    }

    /// Returns the highest index that was committed in a term before `term`. The leader of `term` must have that entry.
    pub(super) fn last_committed_before(&self, term: Term) -> LogIndex {
        self.committed_in.range(..term).map(|(_, index)| *index).max().unwrap_or_default()
    }

    /// Records a server's state at a checkpoint, and checks that all servers have the same there (invariant 12).
    pub(super) fn record_state(&mut self, server: NodeId, checkpoint: u64, state: Digest) -> Result<(), Failure> {
        let (other, first) = *self.states.entry(checkpoint).or_insert((server, state));
        let stride = super::tap::STRIDE;
        let what = || {
            let before = checkpoint.saturating_mul(stride);
            format!("before entry {before} server {server} has state {state:.8}, and server {other} had {first:.8}")
        };
        check(first.agrees_with(state), "equal states", what)
    }

    /// Records the state in a snapshot, and checks that all snapshots at this index have the same (invariant 12).
    pub(super) fn record_snapshot(&mut self, server: NodeId, index: LogIndex, state: Digest) -> Result<(), Failure> {
        let (other, first) = *self.snapshots.entry(index).or_insert((server, state));
        let what = || {
            format!(
                "at {index} the snapshot of server {server} has state {state:.8}, and that of {other} has {first:.8}"
            )
        };
        check(first.agrees_with(state), "equal states", what)
    }

    /// Records a digest entry that a server has appended.
    pub(super) fn record_majority_state(&mut self, decided: MajorityState) {
        self.majority_states.insert((decided.index, decided.term), decided);
    }

    /// Returns the committed digest entries after `after`, up to and including `last`.
    pub(super) fn majority_states(&self, after: LogIndex, last: LogIndex) -> impl Iterator<Item = &MajorityState> {
        let later = self.majority_states.range((after.next(), Term(0))..).map(|(_, decided)| decided);
        let is_committed =
            |decided: &&MajorityState| self.committed(decided.index).is_some_and(|mark| mark.term == decided.term);
        later.take_while(move |decided| decided.index <= last).filter(is_committed)
    }

    /// Records the hash of an entry's commands and replies, and checks that all servers get the same (invariants 6,
    /// 12).
    pub(super) fn record_execution(&mut self, server: NodeId, index: LogIndex, hash: u64) -> Result<(), Failure> {
        let Some(at) = offset(index) else { return Ok(()) };
        if at >= self.executed.len() {
            self.executed.resize(at.saturating_add(1), None);
        }
        let Some(slot) = self.executed.get_mut(at) else { return Ok(()) };
        let (other, first) = *slot.get_or_insert((server, hash));
        let what = || format!("entry {index} has other commands or replies on server {server} than on server {other}");
        check(first == hash, "equal applies", what)
    }
}

impl TermEntries {
    /// Returns the slot for the digest at `index`. Extends the range in either direction if necessary.
    fn at(&mut self, index: LogIndex) -> Option<&mut Option<Digest>> {
        while index < self.first {
            self.digests.push_front(None);
            self.first = self.first.prev();
        }
        let at = usize::try_from(index.0.saturating_sub(self.first.0)).ok()?;
        if at >= self.digests.len() {
            self.digests.resize(at.checked_add(1)?, None);
        }
        self.digests.get_mut(at)
    }
}

/// Returns a violation of `rule` unless the condition `holds`. `what` builds the details of the message.
pub(crate) fn check(holds: bool, rule: &'static str, what: impl FnOnce() -> String) -> Result<(), Failure> {
    if holds { Ok(()) } else { Err(Failure::new(rule, what())) }
}

/// Returns the position of an entry in a vector that begins with entry 1. `None` for index 0.
fn offset(index: LogIndex) -> Option<usize> {
    usize::try_from(index.0.checked_sub(1)?).ok()
}
