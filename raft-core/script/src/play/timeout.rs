//! The move that lets an election timer expire.
//!
//! A follower refuses pre-votes for an election timeout after the last message of its leader. So the time of this move
//! must also pass for the followers whose leader is gone, or they would refuse the server that the reader has chosen.
//! The clocks of a leader and of the followers that it reaches stand still, so that it keeps them.

use raft_core::message::MessageKind;
use raft_core::status::RoleName;
use raft_core::{Message, NodeId};

use super::{Explanation, Play};
use crate::cluster::{Cluster, ELECTION_TIMEOUT};

impl Play {
    pub(super) fn expire_timer(&mut self, id: u64) -> Result<Explanation, String> {
        let status = self.cluster().node(id).status();
        if status.role == RoleName::Leader || !status.configuration.is_voter(status.id) {
            return Err(format!("server {id} cannot begin an election"));
        }
        if self.cluster().network.len() >= MESSAGES_MAX {
            return Err("too many messages are in flight, so let some arrive first".into());
        }

        // The last messages of a former leader arrive during this time. If they came later, they would end the election.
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

        // The timeout that the reader has chosen matters more than the other events.
        let own_events = self.observe(id, &format!("tick {id} {duration}"))?.tick();
        let mut summary = own_events.first().expect("an expired timer begins an election").clone();
        events.extend(own_events);
        if let Some(other) = blocking_follower(self.cluster(), id) {
            summary.text += &format!(
                " Server {other} has drawn the shortest timer, and refuses until it expires. \
                 Let it expire too, and drop the requests of server {other}."
            );
        }
        Ok(Explanation { summary, events })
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
fn ticks_without_leader(cluster: &Cluster, id: u64, duration: u32) -> u32 {
    if !has_lost_leader(cluster, id) {
        return 0;
    }
    let (elapsed, timeout) = cluster.node(id).election_timer();
    let without_rivalry = (elapsed + duration).min(timeout - TICKS_TO_VOTE);
    // The follower must stop refusing pre-votes, but its own timer must not expire.
    without_rivalry.max(ELECTION_TIMEOUT).min(timeout - 1).saturating_sub(elapsed)
}

/// Returns a follower that refuses pre-votes although its leader is gone, if server `id` needs it for a majority.
///
/// The shortest timer expires in the same tick in which the refusals end, so no clock setting avoids this. If both
/// timers expired, the two servers would split the vote.
fn blocking_follower(cluster: &Cluster, id: u64) -> Option<u64> {
    let is_reachable = |other| !cluster.down.contains(&other) && !cluster.cut.contains(&(id, other));
    let refuses =
        |other| cluster.node(other).leader().is_some() && cluster.node(other).election_timer().0 < ELECTION_TIMEOUT;
    let is_free = |other| is_reachable(other) && !refuses(other);
    let blocks = |other| is_reachable(other) && refuses(other) && has_lost_leader(cluster, other);
    let members = cluster.node(id).configuration();
    if members.is_quorum(|voter| is_free(voter.0)) || !members.is_quorum(|voter| is_free(voter.0) || blocks(voter.0)) {
        return None;
    }
    members.voters().iter().map(|voter| voter.0).find(|voter| blocks(*voter))
}

/// Whether a server follows one that is cut off from it, has crashed, or no longer leads.
fn has_lost_leader(cluster: &Cluster, id: u64) -> bool {
    let Some(NodeId(leader)) = cluster.node(id).leader() else { return false };
    !cluster.leaders().contains(&leader) || cluster.cut.contains(&(leader, id))
}

/// A pre-vote request, its response and the `RequestVote` take one tick each.
const TICKS_TO_VOTE: u32 = 3;

/// Each of seven servers can ask the six others twice.
const MESSAGES_MAX: usize = 84;
