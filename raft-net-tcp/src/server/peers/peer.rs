//! The processes that are connected with one server id.
//!
//! Connections belong to a *process*, because the old machine of a replaced server may run beside the new one. Which of
//! them is the member differs from group to group, so each process gets all messages for its id, and the replicas
//! ignore those for another disk. The exception is a message that [introduces a member](Message::introduces_member): it
//! goes to the process at the member's address (`address_checks.rs`, fault M10).
//!
//! A new connection replaces the old one of its process. `dialing.rs` explains which one survives if both sides dial.

use std::collections::{BTreeMap, BTreeSet};

use raft_core::config::AddressSource;
use raft_core::message::MessageKind;
use raft_core::{GroupId, Message};

use super::Loss;
use super::process::{PeerConnection, Process};
use crate::server::peer_clock::PeerClock;

/// The state for one server id.
#[derive(Debug, Default)]
pub(super) struct Peer {
    /// The connected processes with this id, the oldest first. There is usually one.
    pub(super) processes: Vec<Process>,
    /// The process that the last handshake has found at each address, until it disconnects.
    pub(super) process_at: BTreeMap<String, u64>,
    /// The losses that are not reported to the groups yet.
    pub(super) lost: BTreeSet<Loss>,
    /// The number of messages for this server, including the lost ones.
    pub(super) sent: BTreeMap<MessageKind, u64>,
    pub(super) clock: PeerClock,
}

impl Peer {
    /// Queues a message for each process with this id. Returns `false` if none has taken it.
    pub(super) fn send_to_all(&mut self, group: GroupId, message: Message) -> bool {
        // The last process gets the original, so the usual case of one process needs no clone.
        let Some((newest, others)) = self.processes.split_last_mut() else { return false };
        let mut is_queued = false;
        for process in others {
            is_queued |= process.send(group, message.clone());
        }
        is_queued |= newest.send(group, message);
        is_queued
    }

    /// Queues a message for the process that was `found` at the member's address. Returns `false` if it is lost.
    pub(super) fn introduce(
        &mut self,
        found: Option<u64>,
        source: AddressSource,
        group: GroupId,
        message: Message,
    ) -> bool {
        match self.processes.iter_mut().find(|process| Some(process.number) == found) {
            Some(process) => process.send(group, message),
            // The address is from the log, so an operator has named this machine in an `add`. No other one may become
            // the member, even while that one is down.
            None if matches!(source, AddressSource::Log(_)) => false,
            // The address is only from this server's list. Any process will do, so that a cluster can begin even if
            // only one of two servers can dial the other.
            None => self.send_to_all(group, message),
        }
    }

    /// Adds a process with its main connection. This replaces the earlier connections of that process.
    pub(super) fn connect(&mut self, number: u64, main: PeerConnection) {
        self.remove(number);
        if self.processes.len() >= PROCESSES_MAX {
            // Evict the oldest process that is not at a known address, because one that is there is the most likely
            // member. `false` sorts first, and `min_by_key` returns the first of equals.
            let is_at_address = |number: &u64| self.process_at.values().any(|found| found == number);
            let evicted = self.processes.iter().map(|process| process.number).min_by_key(is_at_address);
            if let Some(evicted) = evicted {
                self.processes.retain(|process| process.number != evicted);
            }
        }
        self.processes.push(Process::new(number, main));
    }

    /// Drops the connections of a process, and records the loss of their messages. Returns whether it was connected.
    pub(super) fn remove(&mut self, number: u64) -> bool {
        let was_connected = self.processes.extract_if(.., |process| process.number == number).count() > 0;
        // An old machine that comes and goes must not make the member look unreachable.
        let may_be_member = self.processes.is_empty() || self.process_at.values().any(|found| *found == number);
        if was_connected && may_be_member {
            self.lost.insert(Loss::AllGroups);
        }
        was_connected
    }

    pub(super) fn connections(&mut self) -> impl Iterator<Item = &mut PeerConnection> {
        self.processes.iter_mut().flat_map(|process| process.control.iter_mut().chain([&mut process.main]))
    }
}

/// The limit of processes per id: the member, its last run before that connection times out, and old machines.
const PROCESSES_MAX: usize = 4;
