//! The checks that are too slow for every input, and those at the end of a run.
//!
//! An *audit* compares the [`Status`] that a server reports with its writes and its limits. `steps.rs` runs one
//! periodically, so the cause of a violation may be some inputs earlier. At the end of a run, the servers must be
//! *settled*: equal and idle. `oracle.rs` lists the invariants by number.

use std::rc::Rc;

use raft_core::internals::Batch;
use raft_core::status::Status;
use raft_core::{Digest, NodeId, Replica, StateMachine, Storage, Transport};

use super::past::check;
use super::tap::Tap;
use super::{Oracle, WatchedMachine, WatchedStorage};
use crate::plan::ServerLimits;
use crate::report::Failure;

/// Checks that the status of a server matches its writes, and is within its limits (invariants 9 and 15).
pub(super) fn check_status<S: Storage, T: Transport, M: StateMachine>(
    limits: &ServerLimits,
    tap: &Tap,
    replica: &Replica<WatchedStorage<S>, T, WatchedMachine<M>>,
    status: &Status,
) -> Result<(), Failure> {
    check_log_bounds(tap, status)?;
    check_progress(limits, status)?;
    let id = status.id;
    let bytes = status.uncommitted_bytes;
    // A leader without uncommitted proposals accepts one that exceeds the limit.
    let most = limits.max_uncommitted_bytes.max(tap.largest_append);
    check(bytes <= most, "budgets", || format!("server {id} has {bytes} uncommitted bytes; the limit is {most}"))?;
    let is_idle = status.commit_index == status.last_index;
    let what = || format!("server {id} has committed its whole log, but counts {bytes} uncommitted bytes");
    check(!is_idle || bytes == 0, "budgets", what)?;
    let queued = replica.queued_commands().map(Batch::counted_bytes).fold(0, usize::saturating_add);
    let most = limits.replica_limits().max_queued_bytes;
    check(queued <= most, "budgets", || format!("server {id} has {queued} queued bytes; the limit is {most}"))
}

/// Checks the reported range of the log, the durable index and the configuration against the server's writes.
fn check_log_bounds(tap: &Tap, status: &Status) -> Result<(), Failure> {
    let log = &tap.live.log;
    let id = status.id;
    let reported = (status.snapshot_index, status.first_index, status.last_index);
    let written = (log.snapshot, log.base().next(), log.last());
    check(reported == written, "the log matches the writes", || {
        format!("server {id} reports (snapshot, first, last) {reported:?}, but has written {written:?}")
    })?;
    let durable = tap.durable.log.last();
    let persisted = status.persisted_index;
    let what = || format!("server {id} reports {persisted} as durable; the disk has {durable}");
    check(persisted <= durable, "nothing is sent too early", what)?;
    let held = tap.configurations.back().map(|(_, held)| held);
    check(held.is_none_or(|held| **held == status.configuration), "configurations", || {
        let held = held.map(|held| held.to_string()).unwrap_or_default();
        format!("server {id} uses {}, but its log has {held}", status.configuration)
    })
}

/// Checks a leader's `match_index`, `next_index` and appends in flight for each follower (invariants 9 and 15).
fn check_progress(limits: &ServerLimits, status: &Status) -> Result<(), Failure> {
    let id = status.id;
    let end = status.last_index.next();
    for (follower, progress) in &status.followers {
        let matched = progress.match_index();
        let next = progress.next_index();
        let in_flight = progress.in_flight();
        let what = || format!("server {id} about {follower}: match {matched}, next {next}; its log ends before {end}");
        check(matched < next && next <= end, "order", what)?;
        let most = limits.max_inflight;
        let what = || format!("server {id} has {in_flight} appends in flight to {follower}; the limit is {most}");
        check(in_flight <= most, "budgets", what)?;
    }
    Ok(())
}

impl Oracle {
    /// Checks that each follower has the entry at the leader's `match_index` on its recorded disk. Commits rely on
    /// that.
    pub(super) fn check_match_indexes(&self, tap: &Tap, status: &Status) -> Result<(), Failure> {
        for (follower, progress) in &status.followers {
            let matched = progress.match_index();
            let term = status.term;
            // The leader may have compacted the entry, which leaves nothing to compare.
            let Some(mark) = tap.live.log.get(matched) else { continue };
            // In a later term, another leader may have replaced the follower's entry.
            let follows = |server: &super::ObservedServer| server.tap.borrow().live.hard_state.current_term <= term;
            let recorded = status.configuration.incarnation(*follower);
            if matched.0 > 0 && self.disks_of(*follower, recorded).all(follows) {
                let is_held = self.has_on_disk(*follower, recorded, matched, mark);
                let what = || {
                    format!("server {} has match index {matched} for {follower}, whose disk lacks {mark}", tap.server)
                };
                check(is_held, "match index is durable", what)?;
            }
        }
        Ok(())
    }

    /// Checks at the end of a run that these servers have equal states and nothing left to do.
    ///
    /// # Errors
    /// A server differs or is not idle.
    pub(crate) fn settled<'a, S, T, M>(
        &mut self,
        replicas: impl IntoIterator<Item = (&'a NodeId, &'a Replica<WatchedStorage<S>, T, WatchedMachine<M>>)>,
    ) -> Result<(), Failure>
    where
        S: Storage + 'a,
        T: Transport + 'a,
        M: StateMachine + 'a,
    {
        // The first server, its digest and its sorted snapshot. All others are compared with it.
        let mut first: Option<(NodeId, Digest, Vec<u8>)> = None;
        for (id, replica) in replicas {
            self.check_settled(*id, replica)?;
            let busy = || Failure::new("settled", format!("at the end server {id} has an unfinished task"));
            let machine = replica.machine().ok_or_else(busy)?;
            let state = machine.digest();
            let snapshot = machine.snapshot().into_bytes();
            let unreadable =
                |error| Failure::new("snapshots", format!("at the end server {id} has no snapshot: {error}"));
            let mut bytes = Vec::from(snapshot.map_err(unreadable)?);
            // A `HashMap` in the state has another order on each server, so the order of the bytes is ignored.
            bytes.sort_unstable();
            let (other, expected, expected_bytes) = first.get_or_insert_with(|| (*id, state, bytes.clone()));
            check(state == *expected, "equal states", || {
                format!("at the end server {id} has state {state:.8}, and server {other} has {expected:.8}")
            })?;
            // A machine that caches its digest may return the old one after its state has changed. The files of equal
            // databases may differ, and so may the encodings of equal typed states.
            let may_encode_differently = machine.is_durable || self.is_typed;
            check(bytes == *expected_bytes || may_encode_differently, "equal states", || {
                format!("at the end servers {id} and {other} have different states with the same digest, {state:.8}")
            })?;
        }
        Ok(())
    }

    /// Checks that a server's whole log is the committed one, applied and durable, and that it is idle (invariant 17).
    fn check_settled<S: Storage, T: Transport, M: StateMachine>(
        &self,
        id: NodeId,
        replica: &Replica<WatchedStorage<S>, T, WatchedMachine<M>>,
    ) -> Result<(), Failure> {
        let Some(server) = self.servers.get(&id) else { return Ok(()) };
        let tap = Rc::clone(&server.tap);
        let tap = tap.borrow();
        let node = replica.node();
        let committed = self.committed();
        if !replica.node().is_halted() {
            check_status(&self.limits, &tap, replica, &replica.status())?;
        }
        let log = &tap.live.log;
        let reached = (node.commit_index(), node.last_applied(), log.last());
        check(reached == (committed, committed, committed), "settled", || {
            format!("at the end server {id} has (commit, applied, last) {reached:?}; {committed} is committed")
        })?;
        let is_equal = self.past.committed(committed).is_none_or(|mark| log.holds(committed, mark));
        check(is_equal, "equal logs", || {
            format!("server {id} has another entry at {committed} than the committed one")
        })?;
        let is_durable = tap.durable.log.last() == log.last();
        let queued = replica.queued_commands().count();
        let what = || format!("at the end server {id} has {queued} queued commands, or writes that are not durable");
        check(is_durable && queued == 0 && replica.is_idle(), "settled", what)
    }
}
