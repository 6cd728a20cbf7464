//! The simulated transport passes the conformance suite of `raft-core`.
#![allow(clippy::indexing_slicing, reason = "a test fails by panicking")]

use std::collections::BTreeMap;

use raft_core::{Message, NodeId, Transport};
use raft_core_sim::internals::{Network, Outbox, rng, wire_bytes};
use raft_core_sim::plan::NetworkProfile;
use raft_core_sim::{Time, plan};
use raft_suite::{TransportHarness, check_transport};

const SERVERS: u32 = 3;

struct Simulated {
    now: Time,
    network: Network,
    outboxes: Vec<Outbox>,
    under_way: BTreeMap<(Time, u64), Message>,
    carried: u64,
}

impl Simulated {
    fn new(shape: NetworkProfile) -> Self {
        Self {
            now: Time::ZERO,
            network: Network::new(shape, SERVERS, rng(1, "network")),
            outboxes: (1..=SERVERS).map(|id| Outbox::new(id.into())).collect(),
            under_way: BTreeMap::new(),
            carried: 0,
        }
    }

    fn carry(&mut self) {
        for outbox in &mut self.outboxes {
            for message in outbox.drain() {
                let from = message.from.0 as u32;
                let to = message.to.0 as u32;
                let bytes = wire_bytes(&message);
                for at in self.network.transmit(self.now, from, to, bytes) {
                    self.carried += 1;
                    self.under_way.insert((at, self.carried), message.clone());
                }
            }
        }
    }
}

impl TransportHarness for Simulated {
    fn routes(&self) -> Vec<(NodeId, NodeId)> {
        [(1, 2), (2, 1), (1, 3), (3, 2)].map(|(from, to)| (NodeId(from), NodeId(to))).into()
    }

    fn send(&mut self, by: NodeId, message: Message) {
        self.outboxes[by.0 as usize - 1].send(message);
    }

    fn receive(&mut self) -> Vec<(NodeId, Message)> {
        self.carry();
        self.now = self.now + Time::millis(1);
        let later = self.under_way.split_off(&(self.now + Time::micros(1), 0));
        let arrived = std::mem::replace(&mut self.under_way, later).into_values();
        arrived.map(|message| (message.to, message)).filter(|(to, _)| *to <= SERVERS.into()).collect()
    }

    fn unknown_server(&self) -> Option<NodeId> {
        Some(NodeId(9))
    }
}

fn healthy() -> NetworkProfile {
    NetworkProfile { latency_min: Time::micros(100), ..plan::RunPlan::calm(1, SERVERS).shape.network }
}

#[test]
fn a_reliable_network_passes_the_suite() {
    assert_eq!(check_transport(Simulated::new(healthy())), Ok(()));
    assert_eq!(check_transport(Simulated::new(NetworkProfile { in_order: false, ..healthy() })), Ok(()));
}

#[test]
fn an_unreliable_network_passes_the_suite() {
    let rough = NetworkProfile {
        latency_mean: Time::millis(5),
        loss: 300,
        duplication: 500,
        late: 100,
        late_max: Time::millis(50),
        in_order: false,
        capacity: Some(100_000),
        ..healthy()
    };
    assert_eq!(check_transport(Simulated::new(rough)), Ok(()));
}
