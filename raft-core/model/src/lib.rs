//! Explores every possible behaviour of three servers within small bounds, with the model checker `stateright`. The
//! checker runs the real [`Node`](raft_core::Node), not a model of the protocol.
//!
//! A state contains three nodes with their disks, the messages in transit, and the past that the properties need.
//! From each state the checker tries every possible [`ModelStep`]. Messages are reordered because any of them may
//! arrive next, and lost because none has to.
//!
//! Four simplifications keep the number of states small without hiding errors:
//!
//! * [`Event::Campaign`] replaces election timeouts, so timers are not part of the state.
//! * Servers with the same role in the membership change are interchangeable. The first one to campaign is always the
//!   one with the lowest id.
//! * `TimeoutNow` counts as an election timeout. If none is left, the message is lost.
//! * A response with a term that its receiver has durably left is removed.
#![cfg(test)]
#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "part of a test: it fails by panicking"
)]

mod disk;
mod explore;
mod membership;
mod past;
mod properties;
mod state;
mod steps;

use std::sync::Arc;

use bytes::Bytes;
use raft_core::config::MembershipChange;
use raft_core::message::Body;
use raft_core::status::RoleName;
use raft_core::storage::Incarnation;
use raft_core::{Configuration, Event, MemStorage, Message, NodeId};
use stateright::{Model, Property};

use crate::disk::ModelDisk;
use crate::past::ClusterPast;
pub use crate::properties::{
    COMMIT_EVIDENCE, CONSECUTIVE_QUORUMS, ELECTION_SAFETY, LEADER_COMPLETENESS, LOG_MATCHING, ONE_CHANGE, PROMISES,
    STATE_MACHINE_SAFETY,
};
pub use crate::state::ClusterState;
use crate::state::{ModelServer, start};

const SERVERS: u32 = 3;

/// Limits of the exploration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Bounds {
    /// The highest term in which a server campaigns.
    pub max_term: u64,
    /// Election timeouts of all servers together.
    pub campaigns: u8,
    /// Commands for leaders.
    pub proposals: u8,
    /// Membership changes that leaders accept.
    pub changes: u8,
    /// Crashes, each followed by a restart.
    pub crashes: u8,
    /// Duplicated messages.
    pub repeats: u8,
    /// Ticks of leaders. The second one in a row without responses ends the leadership.
    pub ticks: u8,
    /// `true`: writes become durable later, one by one. `false`: at once.
    pub late_writes: bool,
    /// `true`: pre-votes are normal messages. `false`: all servers grant them at once.
    pub pre_votes: bool,
    /// `true`: servers that receive heartbeats reject candidates (§6). `false`: every election looks like a leadership
    /// transfer, which skips this rule.
    pub leader_stickiness: bool,
}

/// A deliberate error outside the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// No error.
    None,
    /// Writes are reported as durable when they begin.
    ReportsEarly,
    /// A server loses its vote, but not its term, when it restarts.
    ForgetsVote,
    /// A server loses the configurations of its log when it restarts.
    ForgetsConfigurations,
    /// Followers receive a joint configuration as the final one.
    SkipsJoint,
    /// Refused votes arrive as granted ones.
    GrantsRefusedVotes,
    /// Acknowledgements arrive with an index that is too high by one.
    AcceptsOneMore,
}

/// Three servers with the bounds of the exploration.
#[derive(Clone, Copy, Debug)]
pub struct ClusterModel {
    /// The limits.
    pub bounds: Bounds,
    /// The initial voters.
    pub initial_voters: &'static [u32],
    /// The voters after a membership change.
    pub target_voters: &'static [u32],
    /// The deliberate error.
    pub defect: Defect,
}

/// A step. Servers and messages are given by their indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ModelStep {
    /// A message arrives.
    Deliver(usize),
    /// A message arrives, and a copy stays in transit.
    Repeat(usize),
    /// The election timeout of a server elapses.
    Campaign(usize),
    /// A leader receives a command.
    Propose(usize),
    /// A leader receives a membership change.
    Change(usize),
    /// The oldest write of a server becomes durable.
    Persist(usize),
    /// A server crashes and restarts. The second number counts the pending writes that are on disk.
    Crash(usize, usize),
    /// The clock of a leader ticks.
    Tick(usize),
}

impl Model for ClusterModel {
    type State = ClusterState;
    type Action = ModelStep;

    fn init_states(&self) -> Vec<ClusterState> {
        let servers = [1, 2, 3].map(|id| {
            let genesis = Configuration::new(self.initial_voters.iter().copied().map(NodeId));
            Arc::new(ModelServer::new(start(id, ModelDisk::new(MemStorage::new(genesis, Incarnation::UNKNOWN)))))
        });
        vec![ClusterState { servers, network: Vec::new(), remaining: self.bounds, past: ClusterPast::default() }]
    }

    fn actions(&self, state: &ClusterState, steps: &mut Vec<ModelStep>) {
        let left = state.remaining;
        for at in 0..state.network.len() {
            let is_again = at > 0 && state.network[at].digest == state.network[at - 1].digest;
            let message = &state.network[at].message;
            let may_campaign = left.campaigns > 0 && message.term.0 < self.bounds.max_term;
            if is_again || (is_timeout_now(message) && !may_campaign) {
                continue;
            }
            steps.push(ModelStep::Deliver(at));
            if left.repeats > 0 {
                steps.push(ModelStep::Repeat(at));
            }
        }
        for (at, server) in state.servers.iter().enumerate() {
            let status = server.node.status();
            let leads = status.role == RoleName::Leader;
            let is_first = left.campaigns == self.bounds.campaigns;
            if left.campaigns > 0
                && !leads
                && status.term.0 < self.bounds.max_term
                && (!is_first || self.is_first_of_its_kind(at))
            {
                steps.push(ModelStep::Campaign(at));
            }
            if left.proposals > 0 && leads {
                steps.push(ModelStep::Propose(at));
            }
            if left.changes > 0 && leads {
                steps.push(ModelStep::Change(at));
            }
            if left.ticks > 0 && leads {
                steps.push(ModelStep::Tick(at));
            }
            let pending = server.node.storage().pending();
            if pending > 0 && self.defect != Defect::ReportsEarly {
                steps.push(ModelStep::Persist(at));
            }
            if left.crashes > 0 {
                steps.extend((0..=pending).map(|also| ModelStep::Crash(at, also)));
            }
        }
    }

    fn next_state(&self, last: &ClusterState, step: ModelStep) -> Option<ClusterState> {
        let mut state = last.clone();
        match step {
            ModelStep::Deliver(at) => {
                let sent = state.network.remove(at);
                state.remaining.campaigns -= u8::from(is_timeout_now(&sent.message));
                self.deliver(&mut state, &sent.message);
            }
            ModelStep::Repeat(at) => {
                state.remaining.repeats -= 1;
                let sent = state.network[at].clone();
                state.remaining.campaigns -= u8::from(is_timeout_now(&sent.message));
                self.deliver(&mut state, &sent.message);
            }
            ModelStep::Campaign(at) => {
                state.remaining.campaigns -= 1;
                self.step(&mut state, at, Event::Campaign);
            }
            ModelStep::Propose(at) => {
                let command = Bytes::from(format!("command {}", state.remaining.proposals));
                state.remaining.proposals -= 1;
                self.step(&mut state, at, Event::Propose(vec![command]));
            }
            ModelStep::Change(at) => {
                state.remaining.changes -= 1;
                let voters = self.target_voters.iter().copied().map(NodeId).collect();
                let change = MembershipChange { voters, learners: Vec::new(), catch_up: false, addresses: Vec::new() };
                self.step(&mut state, at, Event::ChangeMembership(change));
            }
            ModelStep::Tick(at) => {
                state.remaining.ticks -= 1;
                self.step(&mut state, at, Event::Tick);
            }
            ModelStep::Persist(at) => self.persist(&mut state, at),
            ModelStep::Crash(at, also) => {
                state.remaining.crashes -= 1;
                let disk = state.servers[at].node.storage().clone().crash(also, self.defect);
                state.servers[at] = Arc::new(ModelServer::new(start(at as u32 + 1, disk)));
            }
        }
        // A refused request does not count as a step.
        let is_idle = matches!(step, ModelStep::Campaign(at) | ModelStep::Change(at) if is_unchanged(at, &state, last));
        (!is_idle && state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::all(self)
    }
}

impl ClusterModel {
    /// Returns whether no server with a lower id has the same role before and after the membership change.
    fn is_first_of_its_kind(&self, at: usize) -> bool {
        let kind = |id: u32| (self.initial_voters.contains(&id), self.target_voters.contains(&id));
        let id = at as u32 + 1;
        (1..id).all(|lower| kind(lower) != kind(id))
    }
}

fn is_unchanged(at: usize, state: &ClusterState, last: &ClusterState) -> bool {
    state.servers[at].digest == last.servers[at].digest
}

fn is_timeout_now(message: &Message) -> bool {
    matches!(message.body, Body::TimeoutNow)
}
