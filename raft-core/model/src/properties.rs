//! Properties that hold in every state, and situations that must occur in some state.

use raft_core::message::Body;
use raft_core::status::RoleName;
use raft_core::{Configuration, Entry, Storage, Term};

use crate::state::ClusterState;
use crate::{ClusterModel, Start};

type Property = stateright::Property<ClusterModel>;

/// A term has at most one leader.
pub const ELECTION_SAFETY: &str = "Election Safety";
/// Entries with equal index and term have equal predecessors.
pub const LOG_MATCHING: &str = "Log Matching";
/// The leader of the latest term has all committed entries.
pub const LEADER_COMPLETENESS: &str = "Leader Completeness";
/// All servers commit the same entry at an index.
pub const STATE_MACHINE_SAFETY: &str = "State Machine Safety";
/// When an entry is first committed, a quorum of the newest configuration has it on disk.
pub const COMMIT_EVIDENCE: &str = "Commit evidence";
/// Granted votes and acknowledgements are durable when they are sent, and responses from past terms have no effect.
pub const PROMISES: &str = "Promises are durable";
/// The state that serves a read has every entry that any server had committed when the read arrived.
pub const NO_STALE_READS: &str = "No stale reads";

/// Consecutive configurations of a log have overlapping quorums.
pub const CONSECUTIVE_QUORUMS: &str = "Consecutive quorums overlap";
/// A log has at most one uncommitted configuration.
pub const ONE_CHANGE: &str = "One change at a time";
/// All servers with a lineage have the same one, and a server has it before its first commit.
pub const ONE_LINEAGE: &str = "One lineage";

pub(crate) fn all(cluster: &ClusterModel) -> Vec<Property> {
    let ClusterModel { bounds, initial_voters, .. } = cluster;
    let mut properties = vec![
        Property::always(ELECTION_SAFETY, |_, state| state.election_safety()),
        Property::always(LOG_MATCHING, |_, state| state.log_matching()),
        Property::always(LEADER_COMPLETENESS, |_, state| state.leader_completeness()),
        Property::always(STATE_MACHINE_SAFETY, |_, state| state.state_machine_safety()),
        Property::always(COMMIT_EVIDENCE, |_, state| state.past.broken != Some(COMMIT_EVIDENCE)),
        Property::always(PROMISES, |_, state| state.past.broken != Some(PROMISES)),
        Property::always(CONSECUTIVE_QUORUMS, |_, state| {
            state.servers.iter().all(|server| server.consecutive_quorums_meet)
        }),
        Property::always(ONE_CHANGE, |_, state| {
            let committed = state.past.committed.len() as u64;
            state.configurations().all(|held| held.iter().filter(|(index, _)| *index > committed).count() <= 1)
        }),
        Property::always(ONE_LINEAGE, |_, state| state.one_lineage()),
        Property::sometimes("all disks are recorded", |_, state| {
            let configuration = state.servers[0].node.configuration();
            configuration.members().into_iter().all(|id| configuration.incarnation(id).is_known())
        }),
    ];
    if bounds.campaigns > 0 {
        properties.push(Property::sometimes("a follower learns of a commit in a new term", |model, state| {
            let terms =
                state.servers.iter().map(|server| server.node.storage().term(server.node.commit_index()).unwrap());
            terms.filter(|term| *term > model.start.term()).count() > 1
        }));
    }
    if bounds.wipe && cluster.start == Start::Empty {
        properties.push(Property::sometimes("a new disk is a founder", |_, state| {
            let mut lost = state.past.lost_disk.iter().map(|lost| &state.servers[lost.at]);
            lost.any(|server| !server.log.is_empty() && !server.node.status().is_replaced)
        }));
    }
    if bounds.wipe {
        properties.push(Property::sometimes("a new disk is recognized", |_, state| {
            state.servers.iter().any(|server| server.node.status().is_replaced)
        }));
    }
    if has_two_leaders(cluster) {
        properties.push(Property::sometimes("two terms have leaders", |_, state| state.past.leaders.len() > 1));
    }
    // Only an uncommitted entry can be replaced. With two voters, a leader needs both logs, so no entry ever is.
    let has_uncommitted_entry = bounds.terms > 1 || bounds.proposals > 0 || bounds.changes > 0;
    if has_two_leaders(cluster) && initial_voters.len() > 2 && has_uncommitted_entry {
        properties.push(Property::sometimes("an entry is replaced", |_, state| state.past.entry_removed));
    }
    if bounds.proposals > 0 {
        properties.push(Property::sometimes("all commands are committed", |model, state| {
            let commands = state.past.committed.iter().filter(|(_, kind, _)| *kind == COMMAND);
            commands.count() == usize::from(model.bounds.proposals)
        }));
    }
    if bounds.changes > 0 {
        properties.extend(of_a_change(cluster));
    }
    if bounds.reads() > 0 {
        properties.extend(of_reads(cluster));
    }
    properties
}

fn of_reads(cluster: &ClusterModel) -> Vec<Property> {
    let mut properties = vec![
        Property::always(NO_STALE_READS, |_, state| state.past.broken != Some(NO_STALE_READS)),
        Property::sometimes("all reads are served", |model, state| state.past.served_reads == model.bounds.reads()),
    ];
    if cluster.bounds.leader_reads > 0 {
        properties.push(Property::sometimes("a read waits on a leader with a stale state", |_, state| {
            state.has_read_on_stale(RoleName::Leader)
        }));
    }
    if cluster.bounds.follower_reads > 0 {
        properties.push(Property::sometimes("a read waits on a follower with a stale state", |_, state| {
            state.has_read_on_stale(RoleName::Follower)
        }));
    }
    properties
}

fn of_a_change(cluster: &ClusterModel) -> Vec<Property> {
    let mut properties = vec![
        Property::sometimes("the change is committed", |model, state| state.terms_of_change(model).is_some()),
        Property::sometimes("a leader that the change removes stays leader until the end", |_, state| {
            state.servers.iter().zip(state.configurations()).any(|(server, held)| {
                let status = server.node.status();
                status.role == RoleName::Leader && held.last().is_some_and(|(_, newest)| !newest.is_voter(status.id))
            })
        }),
        Property::sometimes("it transfers leadership", |_, state| {
            state.network.iter().any(|sent| matches!(sent.message.body, Body::TimeoutNow))
        }),
    ];
    if has_two_leaders(cluster) {
        properties.push(Property::sometimes("a later leader completes the change", |model, state| {
            state.terms_of_change(model).is_some_and(|(joint, left)| joint < left)
        }));
        if cluster.initial_voters.len() > 2 {
            properties
                .push(Property::sometimes("a change is taken back", |_, state| state.past.configuration_reverted));
        }
    }
    properties
}

/// Whether the bounds allow a second leader to depose the first.
fn has_two_leaders(cluster: &ClusterModel) -> bool {
    cluster.bounds.terms > 1 || (cluster.start == Start::Established && !cluster.bounds.leader_stickiness)
}

// The values of `Payload::kind`.
const COMMAND: u8 = 1;
const CONFIGURATION: u8 = 2;

impl ClusterState {
    fn configurations(&self) -> impl Iterator<Item = &[(u64, Configuration)]> {
        self.servers.iter().map(|server| &server.configurations[..])
    }

    /// Returns the terms of the joint and the final configuration of the membership change, if both are committed.
    fn terms_of_change(&self, model: &ClusterModel) -> Option<(Term, Term)> {
        let entries = self.past.committed.iter().filter(|(_, kind, _)| *kind == CONFIGURATION);
        let mut committed = entries.map(|(term, _, bytes)| (*term, Configuration::from_bytes(bytes).unwrap()));
        let (joint_term, _) = committed.find(|(_, configuration)| configuration.is_joint())?;
        let (final_term, left) = committed.next()?;
        let is_target = left.voters().iter().map(|id| &id.0).eq(model.target_voters);
        if is_target { Some((joint_term, final_term)) } else { None }
    }

    /// Whether a read waits on a server with this role, and would be stale if that server served it now.
    fn has_read_on_stale(&self, role: RoleName) -> bool {
        self.past.pending_reads.iter().any(|pending| {
            let node = &self.servers[pending.at].node;
            node.role() == role && node.last_applied() < pending.committed
        })
    }

    fn one_lineage(&self) -> bool {
        let nodes = self.servers.each_ref().map(|server| &server.node);
        let first = nodes.iter().map(|node| node.lineage()).find(|lineage| lineage.is_known());
        nodes.iter().all(|node| {
            if node.lineage().is_known() { Some(node.lineage()) == first } else { node.commit_index().0 == 0 }
        })
    }

    fn election_safety(&self) -> bool {
        let leaders = &self.past.leaders;
        leaders.iter().all(|(term, id)| leaders.iter().all(|(other, other_id)| term != other || id == other_id))
    }

    fn log_matching(&self) -> bool {
        let logs = self.servers.each_ref().map(|server| &server.log);
        let matching = |a: &[Entry], b: &[Entry]| {
            let equal = a.iter().zip(b).rposition(|(a, b)| a.term == b.term);
            equal.is_none_or(|at| a[..=at] == b[..=at])
        };
        matching(logs[0], logs[1]) && matching(logs[0], logs[2]) && matching(logs[1], logs[2])
    }

    fn leader_completeness(&self) -> bool {
        let latest = self.past.leaders.iter().map(|(term, _)| *term).max().unwrap_or_default();
        self.servers.iter().all(|server| {
            let leads = server.node.role() == RoleName::Leader && server.node.current_term() == latest;
            !leads || server.log.len() >= self.past.committed.len() && self.past.agrees(&server.log)
        })
    }

    fn state_machine_safety(&self) -> bool {
        self.servers.iter().all(|server| {
            let commit = server.node.commit_index().0 as usize;
            self.past.agrees(&server.log[..commit])
        })
    }
}
