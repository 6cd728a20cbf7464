//! The checks after every input of a server. An *input* is one event that the server handles, such as a message, a tick
//! or the end of a sync. `oracle.rs` lists the invariants by number.
//!
//! [`Oracle::stepped`] compares the node `before` the input with the node `now`. It also compares the writes and
//! commands that the server's [`Tap`] has collected with those of the other servers (`past.rs`). An *outsider* is
//! exempt from that, because its log belongs to another lineage (`recovery.rs`).

use std::rc::Rc;

use raft_core::status::Readiness;
use raft_core::storage::Incarnation;
use raft_core::{Configuration, LogIndex, NodeId, Replica, StateMachine, Storage, Term, Transport};

use super::past::check;
use super::shadow::EntryMark;
use super::tap::{StepChanges, Tap};
use super::{NodeView, Oracle, WatchedMachine, WatchedStorage, audit};
use crate::report::Failure;

/// The number of inputs of a server per audit (`audit.rs`). An audit needs the status of the node, which is too slow to
/// compute after every input.
const AUDIT_EVERY: u64 = 64;

impl Oracle {
    /// Checks a server after an input. Call this before [`sent`](Self::sent) and [`replied`](Self::replied).
    ///
    /// # Errors
    /// A broken invariant.
    pub(crate) fn stepped<S: Storage, T: Transport, M: StateMachine>(
        &mut self,
        id: NodeId,
        replica: &Replica<WatchedStorage<S>, T, WatchedMachine<M>>,
    ) -> Result<(), Failure> {
        let Some(server) = self.servers.get_mut(&id) else { return Ok(()) };
        let now = NodeView::of(replica.node());
        server.inputs = server.inputs.wrapping_add(1);
        let is_audit_due = server.inputs.is_multiple_of(AUDIT_EVERY);
        let before = server.view.unwrap_or(now);
        server.view = Some(now);
        // Reported last: the other rules name the cause more exactly.
        let disk_check = server.check_disk_history(&before, &now);
        server.note_acknowledged(self.acknowledged);
        let started_after = server.started_after;
        let is_outsider = server.disk_history.is_outsider;
        let mut tap = server.tap.borrow_mut();
        // An input without effects needs no comparison with the other servers.
        if before != now || tap.changes.any || tap.failure.is_some() {
            tap.finish_entry();
            tap.was_full = !replica.node().storage().has_free_space();
            let spare = std::mem::take(&mut self.changes);
            let mut changes = std::mem::replace(&mut tap.changes, spare);
            let failure = tap.failure.take();
            drop(tap);
            let result = match failure {
                Some(failure) => Err(failure),
                None => self.check_changes(id, &before, &now, &changes),
            };
            changes.clear();
            self.changes = changes;
            result?;
        } else {
            drop(tap);
        }
        disk_check?;
        // Invariant 23: a server is not ready until it has applied what was committed before its start. That index has
        // a meaning only in the lineage of that time.
        let (recoveries, committed) = started_after;
        let is_same_lineage = recoveries == self.recoveries.len() && !is_outsider;
        if now.applied < committed && is_same_lineage {
            let is_ready = replica.node().leader().is_some() && replica.status().read_readiness == Readiness::Ready;
            check(!is_ready, "readiness", || {
                format!("server {id} is ready at entry {}; {committed} was committed before it started", now.applied)
            })?;
        }
        if is_audit_due
            && !replica.node().is_halted()
            && let Some(server) = self.servers.get(&id).filter(|server| !server.disk_history.is_outsider)
        {
            let tap = server.tap.borrow();
            let status = replica.status();
            audit::check_status(&self.limits, &tap, replica, &status)?;
            self.check_match_indexes(&tap, &status)?;
        }
        Ok(())
    }

    /// Checks the effects of one input, and records them for later checks.
    fn check_changes(
        &mut self,
        id: NodeId,
        before: &NodeView,
        now: &NodeView,
        changes: &StepChanges,
    ) -> Result<(), Failure> {
        check_monotonic(id, before, now)?;
        let Some(server) = self.servers.get(&id) else { return Ok(()) };
        let tap = Rc::clone(&server.tap);
        let disk = server.disk;
        // An outsider is not compared with other servers. Its tap still needs the commit index, to check truncations.
        if server.disk_history.is_outsider {
            tap.borrow_mut().commit = now.commit;
            return Ok(());
        }
        let stays_leader = before.leads() && now.leads() && before.term == now.term;
        let term_led = if stays_leader { Some(now.term) } else { None };
        self.check_appends(&tap.borrow(), changes, term_led)?;
        for (term, candidate) in &changes.votes {
            self.past.record_vote(id, disk, *term, *candidate)?;
        }
        let is_newly_elected = now.leads() && !stays_leader;
        if is_newly_elected {
            self.past.record_leader(id, now.term)?;
            self.check_election(&tap.borrow(), now.term)?;
            self.check_leader_completeness(&tap.borrow(), now.term, self.past.last_committed_before(now.term))?;
        }
        self.check_commits(&tap.borrow(), before, now)?;
        self.check_applied(id, now, changes)?;
        if now.leads() && changes.appended.is_some() {
            check_new_configuration(&tap.borrow(), now)?;
        }
        self.check_majority_states(&mut tap.borrow_mut(), before, now)?;
        self.check_order(&tap.borrow(), now)?;
        let mut tap = tap.borrow_mut();
        tap.commit = now.commit;
        tap.forget_configurations();
        if let Some(server) = self.servers.get_mut(&id) {
            server.configuration = tap.configurations.back().map_or(LogIndex(0), |(index, _)| *index);
        }
        Ok(())
    }

    /// Checks that a quorum has durably voted for a new leader (invariant 1).
    fn check_election(&self, tap: &Tap, term: Term) -> Result<(), Failure> {
        let Some((_, configuration)) = tap.configurations.back() else { return Ok(()) };
        let has_voted = |voter: NodeId| {
            // A vote still counts if the voter has lost its disk since.
            let recorded = configuration.incarnation(voter);
            let mut disks = self.disks_of(voter, recorded).filter(|server| server.incarnation == recorded);
            disks.any(|server| self.past.recorded_vote(voter, server.disk, term) == Some(tap.server))
        };
        check(configuration.is_quorum(has_voted), "election evidence", || {
            let voters: Vec<String> =
                self.servers.keys().filter(|id| has_voted(**id)).map(ToString::to_string).collect();
            let id = tap.server;
            let voters = voters.join(", ");
            format!(
                "server {id} is leader in term {term} with the votes of [{voters}]; the members are {configuration}"
            )
        })?;
        self.check_voter_logs(tap, term)
    }

    /// Checks that no voter has a more up-to-date log (§5.4.1) than the leader had before its no-op (invariant 7).
    fn check_voter_logs(&self, tap: &Tap, term: Term) -> Result<(), Failure> {
        let end = |tap: &Tap, at: LogIndex| tap.live.log.get(at).map(|mark| (mark.term, at));
        let last = tap.live.log.last();
        // The comparison assumes that the last entry is the one that the leader has appended at its election.
        let ends_in_own_term = end(tap, last).is_some_and(|(newest, _)| newest == term);
        if !ends_in_own_term {
            return Ok(());
        }
        let Some(mine) = end(tap, last.prev()) else { return Ok(()) };
        let has_voted = |id, disk| self.past.recorded_vote(id, disk, term) == Some(tap.server);
        for (id, server) in self.servers.iter().filter(|(id, it)| **id != tap.server && has_voted(**id, it.disk)) {
            let voter = server.tap.borrow();
            // A voter that has left this term may have another log than when it voted.
            if voter.live.hard_state.current_term != term {
                continue;
            }
            let theirs = end(&voter, voter.live.log.last());
            check(theirs.is_none_or(|theirs| theirs <= mine), "voters have no later log", || {
                format!(
                    "server {id} voted for {} in term {term}, but has a more up-to-date log: {theirs:?}, {mine:?}",
                    tap.server
                )
            })?;
        }
        Ok(())
    }

    /// Checks the appended and removed entries (invariants 4 and 5). `term_led` is the term if the server was its
    /// leader before and after the input.
    fn check_appends(&mut self, tap: &Tap, changes: &StepChanges, term_led: Option<Term>) -> Result<(), Failure> {
        let id = tap.server;
        if let Some((term, from)) = term_led.zip(changes.removed) {
            let what = format!("server {id} is leader in term {term} and removes entries from {from} on");
            return Err(Failure::new("leader append-only", what));
        }
        changes.majority_states.iter().for_each(|decided| self.past.record_majority_state(*decided));
        let Some(first) = changes.appended else { return Ok(()) };
        let log = &tap.live.log;
        // A snapshot in the same input may already have replaced some of the appended entries.
        for index in first.max(log.base().next()).0..=log.last().0 {
            let index = LogIndex(index);
            let Some(mark) = log.get(index) else { continue };
            self.past.record_entry(id, index, mark)?;
            let is_own = term_led.is_none_or(|term| term == mark.term);
            check(is_own, "leader append-only", || format!("server {id} is leader and appends {mark} at {index}"))?;
        }
        Ok(())
    }

    /// Checks that the leader of `term` has the committed entry at `index` (invariant 7). By log matching, it then has
    /// all earlier ones too.
    fn check_leader_completeness(&self, tap: &Tap, term: Term, index: LogIndex) -> Result<(), Failure> {
        let Some(mark) = self.past.committed(index) else { return Ok(()) };
        let log = &tap.live.log;
        check(log.holds(index, mark), "leader completeness", || {
            let held = log.get(index).map_or_else(|| format!("ends at {}", log.last()), |held| format!("has {held}"));
            format!(
                "server {} is leader in term {term}; {mark} is committed at {index}, but its log {held}",
                tap.server
            )
        })
    }

    /// Checks the entries that the server has committed in this input (invariants 6, 7 and 8).
    fn check_commits(&mut self, tap: &Tap, before: &NodeView, now: &NodeView) -> Result<(), Failure> {
        if now.commit <= before.commit {
            return Ok(());
        }
        let log = &tap.live.log;
        let known = self.committed();
        // The highest entry that no server has committed before. Its evidence covers the earlier entries too.
        let mut first_seen = None;
        for index in before.commit.next().max(log.base()).0..=now.commit.0 {
            let index = LogIndex(index);
            let Some(mark) = log.get(index) else { continue };
            let is_first_report = self.past.record_commit(tap.server, now.term, index, mark)?;
            if is_first_report && index > known {
                first_seen = Some((index, mark));
            }
        }
        // A leader counts replicas only for an entry of its own term (§5.4.2). Entries up to `known` are exempt: a
        // restarted leader may find in its database, or in a digest entry, that they were committed before.
        if before.leads() && now.leads() && before.term == now.term && now.commit > known {
            let is_own = log.get(now.commit).is_none_or(|mark| mark.term == now.term);
            let what = || {
                format!("server {} is leader in term {} and commits {} by counting", tap.server, now.term, now.commit)
            };
            check(is_own, "commit by counting only in the own term", what)?;
        }
        let Some((index, mark)) = first_seen else { return Ok(()) };
        self.check_commit_evidence(tap, now, index, mark)?;
        // An old leader may commit after the election of its successor. The check at that election did not cover this
        // entry.
        for server in self.servers.values().filter(|server| !server.disk_history.is_outsider) {
            if let Some(seen) = server.view.filter(|seen| seen.leads() && seen.term > now.term) {
                self.check_leader_completeness(&server.tap.borrow(), seen.term, index)?;
            }
        }
        Ok(())
    }

    /// Checks that a quorum has a newly committed entry on disk (invariant 8).
    fn check_commit_evidence(
        &self,
        tap: &Tap,
        now: &NodeView,
        index: LogIndex,
        mark: EntryMark,
    ) -> Result<(), Failure> {
        // The input that commits may also change the configuration, so a leader may use any that was active during the
        // input. A follower receives the commit index from others, so each of its configurations is accepted.
        let floor = match self.servers.get(&tap.server) {
            Some(server) if now.leads() => server.configuration,
            _ => LogIndex(0),
        };
        let known = tap.configurations.iter();
        let superseded = tap.configurations.iter().skip(1).take_while(|(next, _)| *next <= floor).count();
        let holds = |configuration: &Configuration| {
            configuration.is_quorum(|id| self.has_on_disk(id, configuration.incarnation(id), index, mark))
        };
        check(known.skip(superseded).any(|(_, held)| holds(held)), "commit evidence", || {
            let configuration = tap.configurations.back().map(|(_, held)| held.to_string()).unwrap_or_default();
            let disks: Vec<String> =
                self.servers.values().map(|server| describe_disk(&server.tap.borrow(), index)).collect();
            format!(
                "server {} commits {mark} at {index} in term {}; its members are {configuration}; on disk: {}",
                tap.server,
                now.term,
                disks.join(", ")
            )
        })
    }

    /// Whether the `expected` disk of a server has the entry, or had it when it was lost. `UNKNOWN` matches any disk.
    pub(super) fn has_on_disk(&self, id: NodeId, expected: Incarnation, index: LogIndex, mark: EntryMark) -> bool {
        self.disks_of(id, expected).any(|disk| disk.tap.borrow().durable.log.holds(index, mark))
    }

    /// Checks that applied entries and snapshots are committed, and that replies and states equal those of the other
    /// servers (invariants 6 and 12).
    fn check_applied(&mut self, id: NodeId, now: &NodeView, changes: &StepChanges) -> Result<(), Failure> {
        for (index, sum) in &changes.executed {
            let what = || format!("server {id} has applied {index}, but committed only {}", now.commit);
            check(*index <= now.commit, "applied is committed", what)?;
            self.past.record_execution(id, *index, *sum)?;
        }
        for (checkpoint, state) in &changes.states {
            self.past.record_state(id, *checkpoint, *state)?;
        }
        for (index, mark, state) in &changes.snapshots {
            self.check_committed(id, *index, *mark)?;
            if let Some(state) = state {
                self.past.record_snapshot(id, *index, *state)?;
            }
        }
        Ok(())
    }

    /// Checks the order of the server's indexes, and that at most one configuration is uncommitted (invariants 9, 10).
    fn check_order(&self, tap: &Tap, now: &NodeView) -> Result<(), Failure> {
        let snapshot = tap.live.log.snapshot;
        let last = tap.live.log.last();
        let is_ordered = snapshot <= now.applied && now.applied <= now.commit && now.commit <= last;
        check(is_ordered, "order", || {
            let NodeView { commit, applied, .. } = now;
            format!("server {}: snapshot {snapshot}, applied {applied}, commit {commit}, last {last}", tap.server)
        })?;
        // The server's own commit index may lag, for example after a restart, so that of the cluster counts.
        let committed = self.committed();
        let uncommitted = tap.configurations.iter().rev().take_while(|(index, _)| *index > committed).count();
        check(uncommitted <= 1, "configurations", || {
            let open: Vec<String> =
                tap.configurations.iter().map(|(index, held)| format!("{held} at {index}")).collect();
            format!("server {} has more than one uncommitted configuration: {}", tap.server, open.join(", "))
        })
    }
}

/// Checks that a leader has committed an entry of its term if it has appended a configuration (invariant 10).
fn check_new_configuration(tap: &Tap, now: &NodeView) -> Result<(), Failure> {
    let is_own = |index| tap.live.log.get(index).is_some_and(|mark| mark.term == now.term);
    let Some((index, held)) = tap.configurations.back().filter(|(index, _)| is_own(*index)) else { return Ok(()) };
    check(is_own(now.commit), "configurations", || {
        format!("server {} appends {held} at {index} before it has committed in term {}", tap.server, now.term)
    })
}

/// Checks that the term, the vote, the commit index and the applied index have not gone back (invariant 3).
fn check_monotonic(id: NodeId, before: &NodeView, now: &NodeView) -> Result<(), Failure> {
    let is_other_vote = before.voted_for.is_some() && before.voted_for != now.voted_for;
    let rules = [
        ("term and vote", now.term >= before.term && !(now.term == before.term && is_other_vote)),
        ("commit never falls", now.commit >= before.commit),
        ("applied never falls", now.applied >= before.applied),
    ];
    let broken = rules.into_iter().find(|(_, holds)| !holds);
    broken
        .map_or(Ok(()), |(rule, _)| Err(Failure::new(rule, format!("server {id} changed from {before:?} to {now:?}"))))
}

/// Describes a server's durable entry at `index`, or the range of its durable log if it has no such entry.
fn describe_disk(tap: &Tap, index: LogIndex) -> String {
    let log = &tap.durable.log;
    let held = log
        .get(index)
        .map_or_else(|| format!("entries {} to {}", log.base().next(), log.last()), |held| held.to_string());
    format!("{}: {held}", tap.server)
}
