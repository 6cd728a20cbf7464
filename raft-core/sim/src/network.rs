//! Simulated links between servers.
//!
//! There is one link for each direction between two servers. A message waits until the link has sent the messages
//! before it. Then it may be lost or duplicated, and each copy gets its own latency. With a control lane, small messages
//! do not wait.
//!
//! A link can be cut (messages are lost) or clogged (messages are held back). Both are counted: a link that two faults
//! have cut works again when both have ended.
//!
//! All numbers above those of the servers are clients. They have the same latency and loss, but no queue, no guaranteed
//! order, and no faults.

use std::collections::BTreeMap;

use raft_core::config::PeerAddress;
use raft_core::message::Body;
use raft_core::storage::Incarnation;
use raft_core::{Message, NodeId, Transport};
use smallvec::SmallVec;

use crate::plan::{self, number_of};
use crate::time::{Rng, Time, between, chance, exponential};

mod faults;

pub use faults::FaultId;

/// A message is lost if it would wait longer than this for earlier messages on its link.
const QUEUE_MAX: Time = Time::secs(1);

const STREAM_QUEUE_MAX: Time = Time::secs(20);

const MESSAGE_BYTES: u64 = 64;

const COPIES_MAX: usize = 3;

/// All links of a cluster.
#[derive(Debug)]
pub struct Network {
    shape: plan::NetworkProfile,
    rng: Rng,
    servers: u32,
    /// One row per sender, one column per receiver.
    links: Vec<DirectedLink>,
    faults: BTreeMap<FaultId, faults::LinkEffect>,
    last_fault: FaultId,
}

#[derive(Clone, Copy, Debug, Default)]
struct DirectedLink {
    cuts: u32,
    clogs: u32,
    detour: Time,
    main: Lane,
    control: Lane,
}

#[derive(Clone, Copy, Debug, Default)]
struct Lane {
    /// When the lane has sent everything that is queued.
    busy_until: Time,
    last_arrival: Time,
}

impl Network {
    /// Creates working links between `servers` servers.
    #[must_use]
    pub fn new(shape: plan::NetworkProfile, servers: u32, rng: Rng) -> Self {
        let links = vec![DirectedLink::default(); (servers as usize).saturating_pow(2)];
        Self { shape, rng, servers, links, faults: BTreeMap::new(), last_fault: FaultId::default() }
    }

    /// Changes the properties of all links. Messages in transit are not affected.
    pub fn set_shape(&mut self, shape: plan::NetworkProfile) {
        self.shape = shape;
    }

    /// Whether every message arrives with the usual latency: no fault is active, and links neither lose nor delay any.
    pub(crate) fn is_reliable(&self) -> bool {
        let plan::NetworkProfile { loss, late, capacity, .. } = self.shape;
        self.faults.is_empty() && loss == 0 && late == 0 && capacity.is_none()
    }

    /// Sends a message of `bytes` bytes, and returns when each copy arrives. Nothing arrives if the link is cut.
    ///
    /// The caller must hold back messages for a [clogged](Self::is_clogged) link.
    pub fn transmit(&mut self, now: Time, from: u32, to: u32, bytes: u64) -> Arrivals {
        self.transmit_on(false, now, from, to, bytes)
    }

    pub(crate) fn transmit_message(&mut self, now: Time, message: &Message) -> Arrivals {
        let is_control = self.shape.has_control_lane && !message.carries_data();
        self.transmit_on(is_control, now, number_of(message.from), number_of(message.to), wire_bytes(message))
    }

    /// The time that a link needs to send this number of bytes.
    pub(crate) fn time_for(&self, bytes: u64) -> Time {
        let time = |bytes_per_milli: u64| Time::micros(bytes.saturating_mul(1_000).div_ceil(bytes_per_milli.max(1)));
        self.shape.capacity.map_or(Time::ZERO, time)
    }

    fn transmit_on(&mut self, is_control: bool, now: Time, from: u32, to: u32, bytes: u64) -> Arrivals {
        let takes = self.time_for(bytes);
        let Self { shape, rng, servers, links, .. } = self;
        // Links of clients have no state.
        let mut untracked = DirectedLink::default();
        let index = link_index(*servers, from, to);
        let link = index.and_then(|index| links.get_mut(index)).unwrap_or(&mut untracked);
        let mut arrivals = Arrivals::default();
        if link.cuts > 0 {
            return arrivals;
        }
        let lane = if is_control { &mut link.control } else { &mut link.main };
        let Some(sent) = lane.send(now, takes, shape) else { return arrivals };
        if chance(rng, shape.loss) {
            return arrivals;
        }
        loop {
            arrivals.push(lane.arrival(sent, link.detour, shape, rng));
            if arrivals.len() == COPIES_MAX || !chance(rng, shape.duplication) {
                return arrivals;
            }
        }
    }

    /// Cuts one direction between two servers.
    pub fn cut(&mut self, from: u32, to: u32) {
        self.change(from, to, |link| link.cuts = link.cuts.saturating_add(1));
    }

    /// Ends one [`cut`](Self::cut).
    pub fn restore(&mut self, from: u32, to: u32) {
        self.change(from, to, |link| link.cuts = link.cuts.saturating_sub(1));
    }

    /// Returns whether messages on this link are lost.
    #[must_use]
    pub fn is_cut(&self, from: u32, to: u32) -> bool {
        self.link(from, to).is_some_and(|link| link.cuts > 0)
    }

    /// Clogs one direction between two servers.
    pub fn clog(&mut self, from: u32, to: u32) {
        self.change(from, to, |link| link.clogs = link.clogs.saturating_add(1));
    }

    /// Ends one [`clog`](Self::clog).
    pub fn unclog(&mut self, from: u32, to: u32) {
        self.change(from, to, |link| link.clogs = link.clogs.saturating_sub(1));
    }

    /// Returns whether messages for this link must be held back.
    #[must_use]
    pub fn is_clogged(&self, from: u32, to: u32) -> bool {
        self.link(from, to).is_some_and(|link| link.clogs > 0)
    }

    fn link(&self, from: u32, to: u32) -> Option<&DirectedLink> {
        self.links.get(link_index(self.servers, from, to)?)
    }

    fn change(&mut self, from: u32, to: u32, change: impl FnOnce(&mut DirectedLink)) {
        if let Some(link) = link_index(self.servers, from, to).and_then(|index| self.links.get_mut(index)) {
            change(link);
        }
    }
}

fn link_index(servers: u32, from: u32, to: u32) -> Option<usize> {
    let index = |server: u32| server.checked_sub(1).filter(|index| *index < servers).map(|index| index as usize);
    let row = index(from)?;
    let column = index(to)?;
    (row != column).then(|| row.saturating_mul(servers as usize).saturating_add(column))
}

impl Lane {
    fn send(&mut self, now: Time, takes: Time, shape: &plan::NetworkProfile) -> Option<Time> {
        if shape.capacity.is_none() {
            return Some(now);
        }
        let begins = now.max(self.busy_until);
        if begins - now > if shape.is_stream { STREAM_QUEUE_MAX } else { QUEUE_MAX } {
            return None;
        }
        self.busy_until = begins + takes;
        Some(self.busy_until)
    }

    fn arrival(&mut self, sent: Time, detour: Time, shape: &plan::NetworkProfile, rng: &mut Rng) -> Time {
        if detour > Time::ZERO {
            return sent + shape.latency_min + detour;
        }
        let arrival = exponential(rng, sent + shape.latency_min, shape.latency_mean);
        if chance(rng, shape.late) {
            return arrival + between(rng, Time::ZERO, shape.late_max);
        }
        if !shape.in_order {
            return arrival;
        }
        // Strictly later than the previous message, so that sorting by time alone keeps the order.
        self.last_arrival = arrival.max(self.last_arrival + Time::micros(1));
        self.last_arrival
    }
}

/// The arrival times of up to three copies of a message, not sorted. Empty if the message is lost.
pub type Arrivals = SmallVec<Time, COPIES_MAX>;

/// The transport of one server.
///
/// The outbox sets the sender of every message, as an authenticated connection would.
#[derive(Debug)]
pub struct Outbox {
    sender: NodeId,
    messages: Vec<Message>,
    /// The network delivers by id, so these are only checked.
    pub(crate) peers: BTreeMap<NodeId, PeerAddress>,
}

impl Outbox {
    /// Creates the outbox of a server.
    #[must_use]
    pub const fn new(sender: NodeId) -> Self {
        Self { sender, messages: Vec::new(), peers: BTreeMap::new() }
    }

    /// Removes and returns all messages in order.
    pub fn drain(&mut self) -> impl Iterator<Item = Message> + '_ {
        self.messages.drain(..)
    }

    pub(crate) const fn messages_mut(&mut self) -> &mut Vec<Message> {
        &mut self.messages
    }

    /// Returns whether there are no messages.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }
}

impl Transport for Outbox {
    fn send(&mut self, message: Message) {
        self.messages.push(Message { from: self.sender, ..message });
    }

    fn set_peers(&mut self, peers: &BTreeMap<NodeId, PeerAddress>) {
        self.peers.clone_from(peers);
    }

    fn confirm_address(&mut self, _: NodeId, disk: Incarnation) -> bool {
        disk.0 < STRAY_DISKS
    }
}

/// From this incarnation on, a disk is in a machine that no longer has the address of its id.
pub(crate) const STRAY_DISKS: u64 = 1 << 40;

/// The address of a server in configurations. The network itself delivers by id.
pub(crate) fn address(id: NodeId) -> String {
    format!("server {id}")
}

/// Returns the approximate encoded size of a message.
#[must_use]
pub fn wire_bytes(message: &Message) -> u64 {
    let carried = match &message.body {
        Body::AppendEntries(append) => append.entries.iter().map(|entry| entry.counted_bytes() as u64).sum(),
        Body::Recovery(message) => message.entries().iter().map(|entry| entry.counted_bytes() as u64).sum(),
        Body::InstallSnapshot(chunk) => chunk.data.len() as u64,
        Body::Forward(forward) => forward.payload.len() as u64,
        _ => 0,
    };
    carried.saturating_add(MESSAGE_BYTES)
}

#[cfg(test)]
mod tests;
