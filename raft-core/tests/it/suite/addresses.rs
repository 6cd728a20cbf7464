//! The transport suite checks the rules about addresses.

use std::collections::BTreeMap;
use std::mem::take;

use raft_core::config::PeerAddress;
use raft_core::storage::Incarnation;
use raft_core::{Message, NodeId, Transport};
use raft_suite::{Clause, TransportEndpoint, TransportHarness, check_transport};

#[test]
fn each_fault_about_addresses_is_detected_as_a_violation_of_its_clause() {
    let cases = [
        (Fault::None, Ok(())),
        (Fault::DropsQueueOfRemovedPeer, Err(Clause::Removal)),
        (Fault::NeverConfirms, Err(Clause::Confirmation)),
        (Fault::ConfirmsAnyDisk, Err(Clause::Confirmation)),
        (Fault::ReusesConfirmation, Err(Clause::Confirmation)),
        (Fault::IntroducesOverOldConnection, Err(Clause::Located)),
        (Fault::IntroducesToAllProcesses, Err(Clause::Located)),
    ];
    for (fault, expected) in cases.into_iter().rev().step_by(raft_suite::internals::stride()) {
        let found = check_transport(Network::new(fault));
        assert_eq!(found.as_ref().map_err(|violation| violation.clause).copied(), expected, "{fault:?}: {found:?}");
    }
}

#[test]
fn a_transport_that_declares_no_confirmations_passes_without_them() {
    raft_suite::transport(Network { confirms_addresses: false, ..Network::new(Fault::NeverConfirms) });
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    None,
    DropsQueueOfRemovedPeer,
    NeverConfirms,
    ConfirmsAnyDisk,
    ReusesConfirmation,
    IntroducesOverOldConnection,
    IntroducesToAllProcesses,
}

/// The transport from the leader to the member. A process is named by its disk.
struct Network {
    fault: Fault,
    confirms_addresses: bool,
    /// The process that a new connection reaches.
    at_address: Incarnation,
    /// The process that the open connection reaches.
    connected: Incarnation,
    confirmed: Vec<Incarnation>,
    in_flight: Vec<(Incarnation, Message)>,
    /// The member's own transport, whose messages are all lost.
    member: Vec<Message>,
}

const LEADER: NodeId = NodeId(1);
const MEMBER: NodeId = NodeId(2);

impl Network {
    const fn new(fault: Fault) -> Self {
        Self {
            fault,
            confirms_addresses: true,
            at_address: Incarnation(20),
            connected: Incarnation(20),
            confirmed: Vec::new(),
            in_flight: Vec::new(),
            member: Vec::new(),
        }
    }
}

impl Transport for Network {
    fn send(&mut self, message: Message) {
        if message.introduces_member() && self.fault != Fault::IntroducesOverOldConnection {
            if self.fault == Fault::IntroducesToAllProcesses {
                self.in_flight.push((self.connected, message.clone()));
            }
            self.connected = self.at_address;
        }
        self.in_flight.push((self.connected, message));
    }

    fn set_peers(&mut self, peers: &BTreeMap<NodeId, PeerAddress>) {
        if self.fault == Fault::DropsQueueOfRemovedPeer && !peers.contains_key(&MEMBER) {
            self.in_flight.clear();
        }
    }

    fn confirm_address(&mut self, _: NodeId, disk: Incarnation) -> bool {
        self.confirmed.push(self.at_address);
        match self.fault {
            Fault::NeverConfirms => false,
            Fault::ConfirmsAnyDisk => true,
            Fault::ReusesConfirmation => self.confirmed.contains(&disk),
            _ => disk == self.at_address,
        }
    }
}

impl TransportHarness for Network {
    fn routes(&self) -> Vec<(NodeId, NodeId)> {
        vec![(LEADER, MEMBER)]
    }

    fn send(&mut self, by: NodeId, message: Message) {
        if by == LEADER {
            Transport::send(self, message);
        }
    }

    fn receive(&mut self) -> Vec<(NodeId, Message)> {
        let arrived = self.in_flight.extract_if(.., |(process, _)| *process == self.at_address);
        arrived.map(|(_, message)| (MEMBER, message)).collect()
    }

    fn endpoint(&mut self, server: NodeId) -> Option<TransportEndpoint<'_>> {
        let address = server.to_string();
        Some(match server {
            LEADER => TransportEndpoint { address, disk: Incarnation(10), transport: self },
            _ => TransportEndpoint { address, disk: self.at_address, transport: &mut self.member },
        })
    }

    fn confirms_addresses(&self) -> bool {
        self.confirms_addresses
    }

    fn replace(&mut self, _: NodeId) -> bool {
        self.at_address = Incarnation(21);
        true
    }

    fn receive_replaced(&mut self) -> Vec<Message> {
        take(&mut self.in_flight).into_iter().map(|(_, message)| message).collect()
    }
}
