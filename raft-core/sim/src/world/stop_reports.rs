//! Reports that a peer has stopped, as a transport makes them (fault E16).
//!
//! Most crashes are reported to most servers. A report may overtake the last messages of its server, may be repeated,
//! and may be so late that the server runs again. A fault also makes false reports about a working leader. Those must
//! cause no election while all other voters hear that leader.

use raft_core::message::Body;
use raft_core::status::RoleName;
use raft_core::{Message, Node, NodeId, Storage, Term};

use super::server::{ServerInput, SimServer};
use super::{World, WorldEvent};
use crate::oracle::check;
use crate::report::Failure;
use crate::time::{Time, between, chance};

/// The last false report, while it's the only reason that its receiver has to campaign.
#[derive(Clone, Copy)]
pub(super) struct FalseReport {
    receiver: NodeId,
    leader: NodeId,
    term: Term,
    /// The number of the first message that was sent after the report.
    first_message: u64,
}

/// The probability that only the process has ended. A machine that loses power closes no connection.
const NOTICED_PERMILLE: u32 = 700;

/// The probability of a server's first report, and of each repetition.
const REPORT_PERMILLE: [u32; 3] = [950, 300, 100];

const LATE_PERMILLE: u32 = 150;

impl<S: Storage> World<'_, S> {
    /// Queues the reports about a process that has crashed.
    pub(super) fn report_stop(&mut self, stopped: NodeId) {
        let (shape, rng) = (&self.plan.shape, &mut self.report_rng);
        if !chance(rng, NOTICED_PERMILLE) {
            return;
        }
        for id in shape.servers().filter(|id| *id != stopped) {
            for permille in REPORT_PERMILLE {
                if chance(rng, permille) {
                    let is_late = self.phase.has_faults() && chance(rng, LATE_PERMILLE);
                    let longest = if is_late {
                        shape.tick.times(shape.election_ticks.into())
                    } else {
                        shape.network.latency_mean
                    };
                    let at = self.now + between(rng, Time::ZERO, longest.times(2));
                    self.queue.push(at, WorldEvent::PeerStopped(id, stopped));
                }
            }
        }
    }

    /// Tells a follower that its leader has stopped. Returns `false` if it isn't one.
    pub(super) fn report_falsely(&mut self, receiver: NodeId) -> Result<bool, Failure> {
        let Some(node) = self.servers.get(receiver).and_then(SimServer::replica).map(|it| it.node()) else {
            return Ok(false);
        };
        let Some(leader) = node.leader().filter(|leader| *leader != receiver) else { return Ok(false) };
        self.false_report =
            Some(FalseReport { receiver, leader, term: node.current_term(), first_message: self.messages });
        self.check_false_report()?;
        self.give(receiver, ServerInput::PeerStopped(leader))?;
        Ok(true)
    }

    /// Ends the check of a false report if this message gives its receiver another reason to campaign.
    pub(super) fn excuse_campaign(&mut self, number: u64, message: &Message) {
        self.false_report.take_if(|report| match message.body {
            Body::TimeoutNow => true,
            Body::PreVoteResponse(_) => number < report.first_message,
            _ => false,
        });
    }

    /// Checks that the receiver of the last false report doesn't become a candidate. Call this after each event.
    pub(super) fn check_false_report(&mut self) -> Result<(), Failure> {
        let Some(FalseReport { receiver, leader, term, .. }) = self.false_report else { return Ok(()) };
        let node_of = |id| self.servers.get(id).and_then(SimServer::replica).map(|replica| replica.node());
        let hears_leader = |node: &Node<_>| {
            let is_recent = node.role() == RoleName::Leader || node.election_timer().0 < self.plan.shape.election_ticks;
            (node.current_term(), node.leader()) == (term, Some(leader)) && is_recent
        };
        let watched = node_of(receiver).filter(|node| {
            let members = node.configuration();
            let mut others = members.members().into_iter().filter(|id| *id != receiver && members.is_voter(*id));
            members.is_voter(leader)
                && others.all(|id| node_of(id).is_some_and(hears_leader))
                && self.is_free_of_faults()
        });
        let Some(node) = watched else {
            self.false_report = None;
            return Ok(());
        };
        check(node.role() != RoleName::Candidate, "false reports", || {
            format!("server {receiver} starts an election, although all other voters hear server {leader}")
        })
    }
}
