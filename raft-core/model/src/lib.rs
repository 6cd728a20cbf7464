//! Explores every possible behaviour of three servers within small bounds, with the model checker `stateright`. The
//! checker runs the real [`Node`](raft_core::Node), not a model of the protocol. All disks have incarnations, as those
//! of real servers do.
//!
//! A state contains three nodes with their disks, the messages in transit, and the past that the properties need.
//! From each state the checker tries every possible [`ModelStep`]. Messages are reordered because any of them may
//! arrive next, and lost because none has to.
//!
//! Four simplifications keep the number of states small without hiding errors:
//!
//! * `Event::Campaign` replaces election timeouts, so timers are not part of the state.
//! * Servers with the same role at the [`Start`] and in the membership change are interchangeable. The first one to
//!   campaign is always the one with the lowest id.
//! * `TimeoutNow` counts as an election timeout. If none is left, the message is lost.
//! * A response with a term that its receiver has durably left is removed, unless it could cause a greeting.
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
mod reads;
mod start;
mod state;
mod steps;

use raft_core::Message;
use raft_core::message::Body;
use raft_core::status::RoleName;
use stateright::{Model, Property};

pub use crate::properties::{
    COMMIT_EVIDENCE, CONSECUTIVE_QUORUMS, ELECTION_SAFETY, LEADER_COMPLETENESS, LOG_MATCHING, NO_STALE_READS,
    ONE_CHANGE, ONE_LINEAGE, PROMISES, STATE_MACHINE_SAFETY,
};
pub use crate::start::Start;
pub use crate::state::ClusterState;
use crate::steps::Input;

const SERVERS: u64 = 3;

/// Limits of the exploration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Bounds {
    /// Terms in which servers campaign, after that of the [`Start`].
    pub terms: u64,
    /// Election timeouts of all servers together.
    pub campaigns: u8,
    /// Commands for leaders.
    pub proposals: u8,
    /// Reads on leaders, including deposed ones.
    pub leader_reads: u8,
    /// Reads on followers that have a leader.
    pub follower_reads: u8,
    /// Membership changes that leaders accept.
    pub changes: u8,
    /// Crashes, each followed by a restart.
    pub crashes: u8,
    /// Whether one server may lose its disk, and restart as an initial member with an empty one.
    pub wipe: bool,
    /// Duplicated messages.
    pub repeats: u8,
    /// Ticks of leaders and of empty servers. A leader steps down at the second one in a row without responses, and an
    /// empty server greets the founders whose reports it lacks.
    pub ticks: u8,
    /// `true`: writes become durable later, one by one. `false`: at once.
    pub late_writes: bool,
    /// `true`: pre-votes are normal messages. `false`: all servers grant them at once.
    pub pre_votes: bool,
    /// `true`: servers that receive heartbeats reject candidates (§6). `false`: every election looks like a leadership
    /// transfer, which skips this rule.
    pub leader_stickiness: bool,
}

impl Bounds {
    /// Returns the number of reads on all servers.
    const fn reads(self) -> u8 {
        self.leader_reads + self.follower_reads
    }
}

/// A deliberate error outside the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Defect {
    /// No error.
    None,
    /// Writes are reported as durable when they begin.
    ReportsEarly,
    /// A server loses its vote, but not its term, when it restarts.
    ForgetsVote,
    /// An empty server loses its promise to found a cluster when it restarts.
    ForgetsPromise,
    /// A server loses all but the first configuration of its log when it restarts.
    ForgetsConfigurations,
    /// Followers receive a joint configuration as the final one.
    SkipsJoint,
    /// Refused votes arrive as granted ones.
    GrantsRefusedVotes,
    /// Acknowledgements arrive with an index that is too high by one.
    AcceptsOneMore,
    /// A new disk has the incarnation of the lost one, so it counts as that disk.
    ReusesIncarnation,
    /// A leader serves a read from its state at once, without a confirmation.
    SkipsReadRound,
    /// Followers receive a read index that is too low by one.
    LowersReadIndex,
}

/// Three servers with the bounds of the exploration.
#[derive(Clone, Copy, Debug, Hash)]
pub struct ClusterModel {
    /// The first state.
    pub start: Start,
    /// The limits.
    pub bounds: Bounds,
    /// The initial voters.
    pub initial_voters: &'static [u64],
    /// The voters after a membership change.
    pub target_voters: &'static [u64],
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
    /// A leader receives a read.
    LeaderRead(usize),
    /// A follower receives a read.
    FollowerRead(usize),
    /// A leader receives a membership change.
    Change(usize),
    /// The oldest write of a server becomes durable.
    Persist(usize),
    /// A server crashes and restarts. The second number counts the pending writes that are on disk.
    Crash(usize, usize),
    /// A server restarts with an empty disk.
    Wipe(usize),
    /// The clock of a leader or of an empty server ticks.
    Tick(usize),
}

impl Model for ClusterModel {
    type State = ClusterState;
    type Action = ModelStep;

    fn init_states(&self) -> Vec<ClusterState> {
        vec![self.first_state()]
    }

    fn actions(&self, state: &ClusterState, steps: &mut Vec<ModelStep>) {
        let left = state.remaining;
        let max_term = self.start.term().0 + self.bounds.terms;
        for at in 0..state.network.len() {
            let is_again = at > 0 && state.network[at].digest == state.network[at - 1].digest;
            let message = &state.network[at].message;
            let may_campaign = left.campaigns > 0 && message.term.0 < max_term;
            if is_again || (is_timeout_now(message) && !may_campaign) {
                continue;
            }
            steps.push(ModelStep::Deliver(at));
            if left.repeats > 0 {
                steps.push(ModelStep::Repeat(at));
            }
        }
        for (at, server) in state.servers.iter().enumerate() {
            let leads = server.node.role() == RoleName::Leader;
            let is_first = left.campaigns == self.bounds.campaigns;
            if left.campaigns > 0
                && !leads
                && server.node.current_term().0 < max_term
                && (!is_first || self.is_first_of_its_kind(at))
            {
                steps.push(ModelStep::Campaign(at));
            }
            if left.proposals > 0 && leads {
                steps.push(ModelStep::Propose(at));
            }
            if left.leader_reads > 0 && leads {
                steps.push(ModelStep::LeaderRead(at));
            }
            if left.follower_reads > 0 && !leads && server.node.leader().is_some() {
                steps.push(ModelStep::FollowerRead(at));
            }
            if left.changes > 0 && leads {
                steps.push(ModelStep::Change(at));
            }
            if left.ticks > 0 && (leads || server.log.is_empty()) {
                steps.push(ModelStep::Tick(at));
            }
            let pending = server.node.storage().pending();
            if pending > 0 && self.defect != Defect::ReportsEarly {
                steps.push(ModelStep::Persist(at));
            }
            if left.wipe {
                steps.push(ModelStep::Wipe(at));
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
                self.step(&mut state, sent.receiver(), Input::Message(&sent));
            }
            ModelStep::Repeat(at) => {
                state.remaining.repeats -= 1;
                let sent = state.network[at].clone();
                state.remaining.campaigns -= u8::from(is_timeout_now(&sent.message));
                self.step(&mut state, sent.receiver(), Input::Message(&sent));
            }
            ModelStep::Campaign(at) => {
                state.remaining.campaigns -= 1;
                self.step(&mut state, at, Input::Campaign);
            }
            ModelStep::Propose(at) => {
                state.remaining.proposals -= 1;
                self.step(&mut state, at, Input::Propose(last.remaining.proposals));
            }
            ModelStep::LeaderRead(at) => {
                state.remaining.leader_reads -= 1;
                self.read(&mut state, at);
            }
            ModelStep::FollowerRead(at) => {
                state.remaining.follower_reads -= 1;
                self.read(&mut state, at);
            }
            ModelStep::Change(at) => {
                state.remaining.changes -= 1;
                self.step(&mut state, at, Input::Change);
            }
            ModelStep::Tick(at) => {
                state.remaining.ticks -= 1;
                self.step(&mut state, at, Input::Tick);
            }
            ModelStep::Persist(at) => self.step(&mut state, at, Input::Persist),
            ModelStep::Crash(at, also) => {
                state.remaining.crashes -= 1;
                self.step(&mut state, at, Input::Crash(also));
            }
            ModelStep::Wipe(at) => {
                state.remaining.wipe = false;
                state.record_lost_disk(at);
                self.step(&mut state, at, Input::Wipe);
            }
        }
        // A refused request does not count as a step.
        let is_idle = match step {
            ModelStep::Campaign(at) | ModelStep::Propose(at) | ModelStep::Change(at) => is_unchanged(at, &state, last),
            _ => false,
        };
        (!is_idle && state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::all(self)
    }
}

impl ClusterModel {
    /// Returns whether no server with a lower id has the same role at the start and after the membership change.
    fn is_first_of_its_kind(&self, at: usize) -> bool {
        // Founders promise in the order of their ids, so no two of them are interchangeable.
        if self.start == Start::Empty {
            return true;
        }
        let leads = |id: u64| self.start == Start::Established && id == 1;
        let kind = |id: u64| (leads(id), self.initial_voters.contains(&id), self.target_voters.contains(&id));
        let id = at as u64 + 1;
        (1..id).all(|lower| kind(lower) != kind(id))
    }
}

fn is_unchanged(at: usize, state: &ClusterState, last: &ClusterState) -> bool {
    state.servers[at].digest == last.servers[at].digest
}

fn is_timeout_now(message: &Message) -> bool {
    matches!(message.body, Body::TimeoutNow)
}
