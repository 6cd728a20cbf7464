//! The checks after every input of a server.

use std::rc::Rc;

use raft_core::status::Readiness;
use raft_core::storage::Incarnation;
use raft_core::{Configuration, LogIndex, NodeId, Replica, StateMachine, Storage, Term, Transport};

use super::past::check;
use super::shadow::{EntryMark, ShadowLog};
use super::tap::{StepChanges, Tap};
use super::{NodeView, Oracle, WatchedMachine, WatchedStorage, audit};
use crate::report::Failure;

/// Computing the status of a node is slow.
const AUDIT_EVERY: u64 = 64;

impl Oracle {
    /// Call this after every input of a server, before [`sent`](Self::sent) and [`replied`](Self::replied).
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
        let is_due = server.inputs.is_multiple_of(AUDIT_EVERY);
        let before = server.view.replace(now).unwrap_or(now);
        // Reported last: the other rules name the cause more exactly.
        let disk_check = server.check_disk_history(&before, &now);
        server.note_acknowledged(self.acknowledged);
        let started_after = server.started_after;
        let is_outsider = server.disk_history.is_outsider;
        let mut tap = server.tap.borrow_mut();
        if before != now || tap.changes.any || tap.failure.is_some() {
            tap.finish_entry();
            tap.was_full = !replica.node().storage().has_free_space();
            let mut changes = std::mem::replace(&mut tap.changes, std::mem::take(&mut self.changes));
            let failure = tap.failure.take();
            drop(tap);
            let held = failure.map_or(Ok(()), Err).and_then(|()| self.check_changes(id, &before, &now, &changes));
            changes.clear();
            self.changes = changes;
            held?;
        } else {
            drop(tap);
        }
        disk_check?;
        // Invariant 23.
        let (recoveries, committed) = started_after;
        if now.applied < committed && recoveries == self.recoveries.len() && !is_outsider {
            check(
                replica.node().leader().is_none() || replica.status().readiness != Readiness::Ready,
                "readiness",
                || {
                    format!(
                        "server {id} is ready at entry {}; {committed} was committed before it started",
                        now.applied
                    )
                },
            )?;
        }
        if is_due
            && !replica.is_halted()
            && let Some(server) = self.servers.get(&id).filter(|server| !server.disk_history.is_outsider)
        {
            let tap = server.tap.borrow();
            let status = replica.status();
            audit::check_status(&self.limits, &tap, replica, &status)?;
            self.check_match_indexes(&tap, &status)?;
        }
        Ok(())
    }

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
        if server.disk_history.is_outsider {
            tap.borrow_mut().commit = now.commit;
            return Ok(());
        }
        let term_led = (before.leads() && now.leads() && before.term == now.term).then_some(now.term);
        self.check_appends(&tap.borrow(), changes, term_led)?;
        for (term, candidate) in &changes.votes {
            self.past.record_vote(id, disk, *term, *candidate)?;
        }
        if now.leads() && term_led.is_none() {
            self.past.record_leader(id, now.term)?;
            self.check_election(&tap.borrow(), now.term)?;
            self.check_leader_completeness(&tap.borrow(), now.term, self.past.last_committed_before(now.term))?;
        }
        self.check_commits(&tap.borrow(), before, now)?;
        self.check_applied(id, now, changes)?;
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

    /// Invariant 1.
    fn check_election(&self, tap: &Tap, term: Term) -> Result<(), Failure> {
        let Some((_, configuration)) = tap.configurations.back() else { return Ok(()) };
        let has_voted = |voter: NodeId| {
            let disks = self.servers.get(&voter).map_or(0, |server| server.disk);
            (0..=disks).any(|disk| self.past.recorded_vote(voter, disk, term) == Some(tap.server))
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
        self.check_voter_logs(tap, term, has_voted)
    }

    /// Invariant 7, at the election: no voter has a more up-to-date log (§5.4.1) than the leader had before its no-op.
    fn check_voter_logs(&self, tap: &Tap, term: Term, has_voted: impl Fn(NodeId) -> bool) -> Result<(), Failure> {
        let end = |tap: &Tap, at: LogIndex| tap.live.log.get(at).map(|mark| (mark.term, at));
        let last = tap.live.log.last();
        let Some(mine) = end(tap, last).filter(|(newest, _)| *newest == term).and_then(|_| end(tap, last.prev()))
        else {
            return Ok(());
        };
        for (id, server) in self.servers.iter().filter(|(id, _)| **id != tap.server && has_voted(**id)) {
            let voter = server.tap.borrow();
            let theirs = end(&voter, voter.live.log.last()).filter(|_| voter.live.hard_state.current_term == term);
            check(theirs.is_none_or(|theirs| theirs <= mine), "voters have no later log", || {
                format!(
                    "server {id} voted for {} in term {term}, but has a more up-to-date log: {theirs:?}, {mine:?}",
                    tap.server
                )
            })?;
        }
        Ok(())
    }

    /// Invariants 4 and 5. `term_led` is the term if the server was its leader before and after the input.
    fn check_appends(&mut self, tap: &Tap, changes: &StepChanges, term_led: Option<Term>) -> Result<(), Failure> {
        let id = tap.server;
        if let Some((term, from)) = term_led.zip(changes.removed) {
            let what = format!("server {id} is leader in term {term} and removes entries from {from} on");
            return Err(Failure::new("leader append-only", what));
        }
        changes.majority_states.iter().for_each(|decided| self.past.record_majority_state(*decided));
        let Some(first) = changes.appended else { return Ok(()) };
        let log = &tap.live.log;
        for index in first.max(log.base().next()).0..=log.last().0 {
            let index = LogIndex(index);
            let Some(mark) = log.get(index) else { continue };
            self.past.record_entry(id, index, mark)?;
            let is_own = term_led.is_none_or(|term| term == mark.term);
            check(is_own, "leader append-only", || format!("server {id} is leader and appends {mark} at {index}"))?;
        }
        Ok(())
    }

    /// Invariant 7.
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

    /// Invariants 6, 7 and 8.
    fn check_commits(&mut self, tap: &Tap, before: &NodeView, now: &NodeView) -> Result<(), Failure> {
        if now.commit <= before.commit {
            return Ok(());
        }
        let log = &tap.live.log;
        let known = self.committed();
        let mut first_seen = None;
        for index in before.commit.next().max(log.base()).0..=now.commit.0 {
            let index = LogIndex(index);
            let Some(mark) = log.get(index).filter(|_| index.0 > 0) else { continue };
            if self.past.record_commit(tap.server, now.term, index, mark)? && index > known {
                first_seen = Some((index, mark));
            }
        }
        // A restarted leader may find in its database, or in a digest entry, that an entry was committed before.
        if before.leads() && now.leads() && before.term == now.term && now.commit > known {
            let is_own = log.get(now.commit).is_none_or(|mark| mark.term == now.term);
            let what = || {
                format!("server {} is leader in term {} and commits {} by counting", tap.server, now.term, now.commit)
            };
            check(is_own, "commit by counting only in the own term", what)?;
        }
        let Some((index, mark)) = first_seen else { return Ok(()) };
        self.check_commit_evidence(tap, now, index, mark)?;
        for server in self.servers.values().filter(|server| !server.disk_history.is_outsider) {
            if let Some(seen) = server.view.filter(|seen| seen.leads() && seen.term > now.term) {
                self.check_leader_completeness(&server.tap.borrow(), seen.term, index)?;
            }
        }
        Ok(())
    }

    /// Invariant 8. For a leader, the configuration must have been active since the last input, as the step that
    /// commits may also change it. A follower learns the commit index from others, so any known configuration is
    /// accepted.
    fn check_commit_evidence(
        &self,
        tap: &Tap,
        now: &NodeView,
        index: LogIndex,
        mark: EntryMark,
    ) -> Result<(), Failure> {
        let floor = match self.servers.get(&tap.server) {
            Some(server) if now.leads() => server.configuration,
            _ => LogIndex(0),
        };
        let known = tap.configurations.iter();
        let earlier = tap.configurations.iter().skip(1).take_while(|(next, _)| *next <= floor).count();
        let holds = |configuration: &Configuration| {
            configuration.is_quorum(|id| self.has_on_disk(id, configuration.incarnation(id), index, mark))
        };
        check(known.skip(earlier).any(|(_, held)| holds(held)), "commit evidence", || {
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

    /// Whether the disk `meant` of a server has the entry, or had it when it was lost. An unknown disk matches all.
    pub(super) fn has_on_disk(&self, id: NodeId, meant: Incarnation, index: LogIndex, mark: EntryMark) -> bool {
        let has = |disk, log: &ShadowLog| meant.matches(disk) && log.holds(index, mark);
        self.servers.get(&id).is_some_and(|server| has(server.incarnation, &server.tap.borrow().durable.log))
            || self.lost_disks.iter().any(|lost| lost.server == id && has(lost.incarnation, &lost.log))
    }

    /// Invariants 6 and 12.
    fn check_applied(&mut self, id: NodeId, now: &NodeView, changes: &StepChanges) -> Result<(), Failure> {
        for (index, sum) in &changes.executed {
            let what = || format!("server {id} has applied {index}, but committed only {}", now.commit);
            check(*index <= now.commit, "applied is committed", what)?;
            self.past.record_execution(id, *index, *sum)?;
        }
        for (group, state) in &changes.states {
            self.past.request_digest_entry(id, *group, *state)?;
        }
        for (index, mark, state) in &changes.snapshots {
            self.check_committed(id, *index, *mark)?;
            if let Some(state) = state {
                self.past.record_snapshot(id, *index, *state)?;
            }
        }
        Ok(())
    }

    /// Invariants 9 and 10.
    fn check_order(&self, tap: &Tap, now: &NodeView) -> Result<(), Failure> {
        let snapshot = tap.live.log.snapshot;
        let last = tap.live.log.last();
        let is_ordered = snapshot <= now.applied && now.applied <= now.commit && now.commit <= last;
        check(is_ordered, "order", || {
            let NodeView { commit, applied, .. } = now;
            format!("server {}: snapshot {snapshot}, applied {applied}, commit {commit}, last {last}", tap.server)
        })?;
        let committed = self.committed();
        let open = tap.configurations.iter().rev().take_while(|(index, _)| *index > committed).count();
        check(open <= 1, "configurations", || {
            let open: Vec<String> =
                tap.configurations.iter().map(|(index, held)| format!("{held} at {index}")).collect();
            format!("server {} has more than one uncommitted configuration: {}", tap.server, open.join(", "))
        })
    }
}

/// Invariant 3, between two inputs.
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

fn describe_disk(tap: &Tap, index: LogIndex) -> String {
    let log = &tap.durable.log;
    let held = log
        .get(index)
        .map_or_else(|| format!("entries {} to {}", log.base().next(), log.last()), |held| held.to_string());
    format!("{}: {held}", tap.server)
}
