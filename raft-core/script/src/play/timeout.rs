//! The move that lets an election timer expire.
//!
//! A follower refuses pre-votes for an election timeout after the last message of its leader. So the time of this move
//! must also pass for the followers whose leader is gone, or they would refuse the server that the reader has chosen.
//! The clocks of a leader and of the followers that it reaches stand still, so that it keeps them.

use raft_core::message::MessageKind;
use raft_core::status::RoleName;
use raft_core::{Message, NodeId};

use super::{Play, Sentence};
use crate::cluster::{Cluster, ELECTION_TIMEOUT};

impl Play {
    pub(super) fn expire_timer(&mut self, id: u32) -> Result<Vec<Sentence>, String> {
        let status = self.cluster().node(id).status();
        if status.role == RoleName::Leader || !status.configuration.is_voter(status.id) {
            return Err(format!("server {id} cannot begin an election"));
        }
        if self.cluster().network.len() >= MESSAGES_MAX {
            return Err("too many messages are in flight, so let some arrive first".into());
        }

        // The last messages of a former leader arrive during this time. Afterwards, they would end the election.
        let mut events = Vec::new();
        while let Some(position) = self.cluster().network.iter().position(|it| is_last_message(self.cluster(), it)) {
            events.extend(self.deliver(position)?);
        }

        let (elapsed, timeout) = self.cluster().node(id).election_timer();
        let duration = timeout.saturating_sub(elapsed).max(1);
        for other in self.cluster().ids().filter(|other| *other != id) {
            let ticks = ticks_without_leader(self.cluster(), other, duration);
            if ticks > 0 {
                events.extend(self.observe(other, &format!("tick {other} {ticks}"))?.tick());
            }
        }
        events.extend(self.observe(id, &format!("tick {id} {duration}"))?.tick());
        Ok(events)
    }
}

/// Whether a message will restart an election timer, although its sender no longer leads.
fn is_last_message(cluster: &Cluster, message: &Message) -> bool {
    let Message { from: NodeId(from), to: NodeId(to), term, .. } = *message;
    let is_of_leader = matches!(message.kind(), MessageKind::Heartbeat | MessageKind::Append);
    let arrives = !cluster.cut.contains(&(from, to)) && !cluster.down.contains(&to);
    is_of_leader && arrives && term.0 >= cluster.term(to) && !cluster.leaders().contains(&from)
}

/// The ticks by which the clock of a server advances while another timer runs for `duration`.
fn ticks_without_leader(cluster: &Cluster, id: u32, duration: u32) -> u32 {
    let node = cluster.node(id);
    let Some(NodeId(leader)) = node.leader() else { return 0 };
    // A leader that has crashed or restarted is not in this list.
    if cluster.leaders().contains(&leader) && !cluster.cut.contains(&(leader, id)) {
        return 0;
    }
    let (elapsed, timeout) = node.election_timer();
    let without_rivalry = (elapsed + duration).min(timeout - TICKS_TO_VOTE);
    // The follower must stop refusing pre-votes, but its own timer must not expire. The shortest timer allows only
    // the latter.
    without_rivalry.max(ELECTION_TIMEOUT).min(timeout - 1).saturating_sub(elapsed)
}

/// A pre-vote request, its response and the `RequestVote` take one tick each.
const TICKS_TO_VOTE: u32 = 3;

/// Each of seven servers can ask the six others twice.
const MESSAGES_MAX: usize = 84;
