//! Decides by the statuses of all servers whether a cluster is healthy, degraded or unavailable.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use raft_core::NodeId;
use raft_core::status::{MemberRole, Readiness};
use raft_net_tcp::{Link, ServerStatus};

use super::release;
use crate::client::execute::Exit;
use crate::client::execute::failure::servers;

/// The state of a whole cluster.
pub(super) struct Verdict {
    /// The number of further voters that may fail, whichever they are. `None` if the cluster is unavailable.
    pub(super) may_fail: Option<usize>,
    /// Empty if the cluster is healthy.
    pub(super) problems: Vec<String>,
    /// Hints about states that the operator may have intended.
    notes: Vec<String>,
}

impl Verdict {
    /// Judges a cluster with a leader. `statuses` are those of all servers that respond. `advice` covers the servers
    /// that are running but can't be reached.
    pub(super) fn new(leader: &ServerStatus, statuses: &[&ServerStatus], advice: &BTreeMap<NodeId, &str>) -> Self {
        // Each lineage has its own members, so advice that is based on one leader would mislead.
        if has_several_lineages(statuses) {
            let problem =
                "the servers have different lineages, so they form separate clusters: stop the servers of all but one";
            return Self { may_fail: Some(0), problems: vec![problem.into()], notes: Vec::new() };
        }

        let voters = voters(leader, statuses);
        let mut problems = problems(leader, statuses, advice);
        let mut notes = Vec::from_iter(mixed_releases(statuses));
        // A voter that has lost its disk may return as a learner, which looks like an intended one. It is a problem
        // if its vote would let one more server fail.
        let hints = if voters.len().is_multiple_of(2) { &mut problems } else { &mut notes };
        for id in leader.members.iter().filter(|member| member.role == MemberRole::Learner).map(|member| member.id) {
            let promotes_itself = statuses.iter().any(|it| it.id == id && it.readiness == Readiness::Rejoining);
            if !promotes_itself {
                hints.push(format!("server {id} is a learner: if it should vote, run `promote {id}`"));
            }
        }
        Self { may_fail: may_fail(leader, &voters, statuses), problems, notes }
    }

    /// Describes a cluster in which no leader responds.
    pub(super) fn without_leader(cause: Option<String>, statuses: &[&ServerStatus]) -> Self {
        let mut problems = vec![cause.unwrap_or_else(|| "no leader responds to this client".into())];
        problems.extend(statuses.iter().filter_map(|status| own_failure(status)));
        Self { may_fail: None, problems, notes: Vec::new() }
    }

    /// Returns the verdict in one word, and its exit code.
    pub(super) const fn summary(&self) -> (&'static str, Exit) {
        match self.may_fail {
            None => ("unavailable", Exit::Unreachable),
            Some(_) if self.problems.is_empty() => ("healthy", Exit::Ok),
            Some(_) => ("degraded", Exit::Degraded),
        }
    }

    /// Returns the notes, the problems, and at last the verdict.
    pub(super) fn lines(&self) -> impl Iterator<Item = String> {
        let (name, _) = self.summary();
        let last = match self.may_fail {
            None => format!("{name}: this client finds no leader with a majority that can write"),
            Some(0) => format!("{name}: no more servers may fail"),
            Some(1) => format!("{name}: 1 more server may fail"),
            Some(count) => format!("{name}: {count} more servers may fail"),
        };
        let notes = self.notes.iter().map(|note| format!("note: {note}"));
        notes.chain(self.problems.iter().map(|problem| format!("problem: {problem}"))).chain([last])
    }
}

/// Lists the servers of each release, if there are several releases.
fn mixed_releases(statuses: &[&ServerStatus]) -> Option<String> {
    let mut by_release: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
    for status in statuses {
        by_release.entry(release(status)).or_default().push(status.id);
    }
    let parts: Vec<String> = by_release.iter().map(|(release, ids)| format!("{release} on {}", servers(ids))).collect();
    if parts.len() > 1 { Some(format!("the releases differ: {}", parts.join("; "))) } else { None }
}

fn has_several_lineages(statuses: &[&ServerStatus]) -> bool {
    // An empty server takes over another lineage without a loss.
    let with_data = statuses.iter().filter(|status| status.last_index.0 > 0);
    let lineages: BTreeSet<_> = with_data.map(|status| status.lineage).filter(|lineage| lineage.is_known()).collect();
    lineages.len() > 1
}

/// Returns the voters, without those that are leaving.
fn voters(leader: &ServerStatus, statuses: &[&ServerStatus]) -> Vec<NodeId> {
    // The leader's status hides the role of a member that has lost its disk, but a follower's shows it.
    let is_learner = |id| {
        let mut current = statuses.iter().filter(|status| status.configuration_index == leader.configuration_index);
        current.any(|status| status.member_role(id) == Some(MemberRole::Learner))
    };
    let possible = leader.members.iter().filter(|it| matches!(it.role, MemberRole::Voter | MemberRole::Replaced));
    possible.map(|member| member.id).filter(|id| !is_learner(*id)).collect()
}

/// Computes [`Verdict::may_fail`]. If links are missing, the number may be too low, but never too high.
fn may_fail(leader: &ServerStatus, voters: &[NodeId], statuses: &[&ServerStatus]) -> Option<usize> {
    let quorum = voters.len() / 2 + 1;
    let mut working = statuses.to_vec();
    working.retain(|it| voters.contains(&it.id) && failure(leader, it).is_none() && are_linked(leader, it));
    // The leader's report also covers causes that no follower reports.
    if working.len() < quorum || leader.readiness == Readiness::CommitStalled {
        return None;
    }
    // A joint configuration also needs a majority of the old voters (§6), which a status does not list.
    if leader.members.iter().any(|member| member.role == MemberRole::Leaving) {
        return Some(0);
    }

    // The leader may fail too, so only voters that all reach each other count. Those with the most links go first.
    working.retain(|status| status.readiness == Readiness::Ready && status.has_free_space);
    working.sort_by_key(|status| Reverse(statuses.iter().filter(|other| are_linked(status, other)).count()));
    let mut linked: Vec<&ServerStatus> = Vec::new();
    for status in working {
        if linked.iter().all(|other| are_linked(status, other)) {
            linked.push(status);
        }
    }
    Some(linked.len().saturating_sub(quorum))
}

/// Lists the worst problem of each server, and the missing links between the servers that work.
fn problems(leader: &ServerStatus, statuses: &[&ServerStatus], advice: &BTreeMap<NodeId, &str>) -> Vec<String> {
    let silent = leader.members.iter().filter(|member| statuses.iter().all(|status| status.id != member.id));
    let advice = |id| advice.get(&id).copied().unwrap_or("start or resume it, or check its log");
    let mut problems: Vec<String> =
        silent.map(|member| format!("server {} gives no status: {}", member.id, advice(member.id))).collect();

    let mut working: Vec<&ServerStatus> = Vec::new();
    for status in statuses {
        if let Some(failure) = failure(leader, status) {
            problems.push(failure);
            continue;
        }
        problems.extend(limitation(status));
        for other in working.iter().filter(|other| !are_linked(status, other)) {
            let pair = format!("servers {} and {}", other.id, status.id);
            problems.push(format!("{pair} are not connected: check their addresses and the network"));
        }
        working.push(status);
    }
    if leader.is_changing {
        problems.push("a membership change is not complete: `members` shows it".into());
    }
    problems
}

/// Why a server that responds does not work as a member.
fn failure(leader: &ServerStatus, status: &ServerStatus) -> Option<String> {
    let id = status.id;
    if leader.refused.iter().any(|(refused, _)| *refused == id) {
        return Some(format!("the leader refuses server {id}: its status gives the reason"));
    }
    match leader.member_role(id) {
        None => Some(format!("server {id} runs, but is not a member: `add` it, or stop it")),
        Some(MemberRole::Replaced) => Some(other_disk(id)),
        Some(_) => own_failure(status),
    }
}

/// A failure that the status of the server itself shows.
fn own_failure(status: &ServerStatus) -> Option<String> {
    let id = status.id;
    if status.fault.is_some() || status.readiness == Readiness::Halted {
        Some(format!("server {id} has halted: its status and its log give the reason"))
    } else if matches!(status.readiness, Readiness::StatesDiffer | Readiness::DiskStalled) {
        Some(format!("server {id} is not ready: {}", status.readiness))
    } else if status.member_role(id) == Some(MemberRole::Replaced) {
        Some(other_disk(id))
    } else {
        None
    }
}

fn other_disk(id: NodeId) -> String {
    format!(
        "server {id} has an empty or an old disk, and does not count. With an empty one, it returns by itself while a \
         majority works. With an old one, stop it, and start it on its newer disk"
    )
}

/// A problem of a server that still takes part in the cluster.
fn limitation(status: &ServerStatus) -> Option<String> {
    let id = status.id;
    if let Some((other, _)) = status.refused.first() {
        Some(format!("server {id} refuses server {other}: its status gives the reason"))
    } else if !status.has_free_space {
        Some(format!("server {id} refuses writes for lack of disk space: delete data or free space"))
    } else if status.readiness == Readiness::Ready {
        status.growth_refusal.map(|refusal| format!("server {id} refuses writes that add data: {refusal}"))
    } else {
        Some(format!("server {id} is not ready: {}", status.readiness))
    }
}

/// Whether both servers have a connection to the other one, or are the same server.
fn are_linked(first: &ServerStatus, second: &ServerStatus) -> bool {
    let reaches =
        |from: &ServerStatus, to: NodeId| from.connected.contains(&to) && !from.cut.contains(&Link::Server(to));
    first.id == second.id || (reaches(first, second.id) && reaches(second, first.id))
}
