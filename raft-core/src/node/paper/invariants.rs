//! Invariants of a node, checked after each step in debug builds.
//!
//! They are the parts of Raft's safety properties (Figure 3) that one server can check alone, and the rules of its own
//! data structures. `check_state` checks the node after a step, and `check_transition` compares it with the node
//! before.

use crate::node::Node;
use crate::node::state::role::{Leader, Role};
use crate::traits::storage::Storage;
use crate::types::action::RoleName;
use crate::types::quorum::Configuration;
use crate::types::{LogIndex, NodeId, Term};

/// The values of a node that `check_transition` compares before and after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Summary {
    role: RoleName,
    current_term: Term,
    voted_for: Option<NodeId>,
    last_index: LogIndex,
    commit_index: LogIndex,
    last_applied: LogIndex,
    snapshot_index: LogIndex,
    start: LogIndex,
    lease_promise_end: u64,
}

/// Rules, and whether they hold.
type Rules<const N: usize> = [(bool, &'static str); N];

impl Summary {
    pub(crate) fn of<S: Storage>(node: &Node<S>) -> Self {
        Self {
            role: node.role.name(),
            current_term: node.current_term,
            voted_for: node.voted_for,
            last_index: node.log.last().index,
            commit_index: node.log.commit_index(),
            last_applied: node.log.last_applied(),
            snapshot_index: node.log.snapshot_index(),
            start: node.log.compacted_index(),
            lease_promise_end: node.lease_promise_end,
        }
    }
}

/// Checks the rules that hold after each step. Returns the first violated one.
pub(crate) fn check_state<S: Storage>(node: &Node<S>) -> Result<(), &'static str> {
    check_log(node)?;
    check_reads(node)?;
    let voted_for_itself = node.voted_for == Some(node.config.id);
    match &node.role {
        Role::Follower { .. } | Role::PreCandidate { .. } => Ok(()),
        Role::Candidate { .. } => check([(voted_for_itself, "a candidate votes for itself")]),
        Role::Leader(leader) => {
            check([(voted_for_itself, "a leader has voted for itself")])?;
            check_progress(node, leader)?;
            check_membership(node, leader)
        }
    }
}

/// Checks the rules for the changes within one step. Returns the first violated one.
pub(crate) fn check_transition(before: &Summary, after: &Summary) -> Result<(), &'static str> {
    let is_same_term = before.current_term == after.current_term;
    let has_led = before.role == RoleName::Leader && after.role == RoleName::Leader && is_same_term;
    check([
        (before.current_term <= after.current_term, "the term never decreases"),
        (before.commit_index <= after.commit_index, "the commit index never decreases"),
        (before.last_applied <= after.last_applied, "the applied index never decreases"),
        (before.snapshot_index <= after.snapshot_index, "a snapshot is never replaced by an older one (fault S1)"),
        (before.start <= after.start, "compacted entries never return"),
        (before.lease_promise_end <= after.lease_promise_end, "a promise not to vote is never withdrawn"),
        (
            !is_same_term || before.voted_for.is_none() || before.voted_for == after.voted_for,
            "a server votes at most once per term (§5.2)",
        ),
        (!has_led || before.last_index <= after.last_index, "Leader Append-Only (§5.3)"),
    ])
}

fn check_log<S: Storage>(node: &Node<S>) -> Result<(), &'static str> {
    let log = &node.log;
    let configurations = &node.configurations;
    let is_ascending = configurations.previous().is_none_or(|previous| previous.0 < configurations.index());
    let own_snapshot_is_new =
        node.own_snapshot.as_ref().is_none_or(|own| log.snapshot_index() < own.meta.last_included_index);
    check([
        (configurations.index() <= log.last().index, "the configuration in effect is in the log"),
        (is_ascending, "configurations are in the order of their entries"),
        (log.compacted_index() <= log.snapshot_index(), "the log starts at or before the end of the snapshot"),
        (log.snapshot_index() <= log.last_applied(), "snapshot <= applied"),
        (log.last_applied() <= log.applying(), "applied <= being applied"),
        (log.applying() <= log.commit_index(), "being applied <= committed"),
        (log.applying() <= log.persisted_index().max(log.snapshot_index()), "being applied <= durable"),
        (log.commit_index() <= log.last().index, "committed <= last"),
        (log.persisted_index() <= log.last().index, "durable <= last"),
        (log.last().term <= node.current_term, "no entry has a higher term than the current one"),
        (log.is_being_written(), "entries that are not durable are in memory and being written"),
        (node.own_snapshot.is_none() || node.incoming_snapshot.is_none(), "one snapshot is written at a time"),
        (own_snapshot_is_new, "a new snapshot covers more than the installed one"),
    ])
}

fn check_reads<S: Storage>(node: &Node<S>) -> Result<(), &'static str> {
    let forwarded = &node.forwarded_reads;
    let requests = forwarded.requests();
    let is_to_leader =
        requests.iter().all(|request| request.term == node.current_term && node.leader() == Some(request.leader));
    check([
        (is_to_leader, "reads are forwarded to the current leader"),
        (!requests.is_empty() || !forwarded.has_waiting(), "forwarded reads wait for a request"),
        (node.config.lease.is_some() || !node.has_lease_promise(), "without leases, no votes are withheld"),
    ])
}

fn check_progress<S: Storage>(node: &Node<S>, leader: &Leader) -> Result<(), &'static str> {
    let last = node.log.last().index;
    let mut followers = leader.followers().iter().map(|(_, progress)| progress);
    let is_ordered = followers
        .clone()
        .all(|progress| progress.match_index() < progress.next_index() && progress.next_index() <= last.next());
    check([
        (followers.all(|progress| progress.is_in_flight_consistent()), "appends in flight are counted exactly"),
        (is_ordered, "match_index < next_index <= last + 1"),
    ])
}

fn check_membership<S: Storage>(node: &Node<S>, leader: &Leader) -> Result<(), &'static str> {
    let configurations = &node.configurations;
    let current = configurations.current();
    // A list of all members would be allocated in each step.
    let mut members = current.voters().iter().chain(current.voters_outgoing()).chain(current.learners());
    let all_are_followers = members.all(|id| *id == node.config.id || leader.follower(*id).is_some());
    let all_are_members = leader.followers().iter().all(|(id, _)| current.is_member(*id));
    // Configurations from before this leadership are the responsibility of earlier leaders.
    let previous = configurations.previous().filter(|_| configurations.index() >= leader.first_index);
    check([
        (all_are_followers && all_are_members, "the followers are the other members"),
        (leader.transfer.is_none_or(|transfer| current.is_voter(transfer.target)), "leadership goes to a voter"),
        (
            leader.promotion.as_ref().is_none_or(|promotion| promotion.is_slow) || !current.is_joint(),
            "only a slow promotion waits during a joint configuration",
        ),
        (previous.is_none_or(|(index, _)| *index <= node.log.commit_index()), "one configuration is uncommitted"),
        (previous.is_none_or(|(_, previous)| is_successor(previous, current)), "consecutive quorums intersect (§6)"),
        (!node.is_replaced(), "a leader has the recorded disk"),
        (
            previous.is_none_or(|(_, previous)| keeps_incarnations(previous, current)),
            "a voter changes its disk only through a vacancy",
        ),
    ])
}

/// Whether all quorums of the two configurations have a voter in common.
fn is_successor(previous: &Configuration, next: &Configuration) -> bool {
    match (previous.is_joint(), next.is_joint()) {
        (false, true) => previous.voters() == next.voters_outgoing(),
        (false, false) | (true, false) => previous.voters() == next.voters(),
        (true, true) => false,
    }
}

fn keeps_incarnations(previous: &Configuration, next: &Configuration) -> bool {
    let mut remaining = previous.details.iter().filter(|(id, _)| next.is_member(*id));
    let votes = |id| previous.is_voter(id) || next.is_voter(id);
    let is_vacant = |id| [previous, next].iter().any(|it| it.incarnation(id).is_vacant());
    remaining.all(|(id, member)| !votes(*id) || is_vacant(*id) || member.incarnation.matches(next.incarnation(*id)))
}

fn check<const N: usize>(rules: Rules<N>) -> Result<(), &'static str> {
    rules.into_iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, rule)| Err(rule))
}
