//! Runs the conformance suite of `raft-core` against the TCP transport between servers.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use raft_core::replica::Limits;
use raft_core::{Message, NodeId, Transport};
use raft_net_tcp::{RaftOptions, Tcp, TcpOptions, TestInbox};
use raft_suite::{TransportEndpoint, TransportHarness};

#[test]
fn the_tcp_transport_fulfils_its_contract() {
    let servers = [1, 2, 3].map(NodeId).map(|id| (id, start(id))).into();
    raft_suite::transport(Network { servers, replaced: None, start: Instant::now() });
}

struct Network {
    servers: BTreeMap<NodeId, TestInbox>,
    replaced: Option<TestInbox>,
    start: Instant,
}

impl TransportHarness for Network {
    fn routes(&self) -> Vec<(NodeId, NodeId)> {
        [(1, 2), (2, 1), (1, 3), (3, 1)].map(|(from, to)| (NodeId(from), NodeId(to))).into()
    }

    fn send(&mut self, by: NodeId, message: Message) {
        self.servers.get_mut(&by).unwrap().send(message);
    }

    fn receive(&mut self) -> Vec<(NodeId, Message)> {
        std::thread::sleep(Duration::from_millis(1));
        let mut arrived = Vec::new();
        for (id, server) in &self.servers {
            arrived.extend(server.take_messages().into_iter().map(|message| (*id, message)));
        }
        arrived
    }

    fn clock(&self) -> Duration {
        self.start.elapsed()
    }

    fn unknown_server(&self) -> Option<NodeId> {
        Some(NodeId(9))
    }

    fn limits(&self) -> Limits {
        highest_limits()
    }

    fn endpoint(&mut self, id: NodeId) -> Option<TransportEndpoint<'_>> {
        let server = self.servers.get_mut(&id)?;
        Some(TransportEndpoint { address: server.address()?, disk: server.incarnation(), transport: server })
    }

    fn replace(&mut self, id: NodeId) -> bool {
        self.replaced = self.servers.insert(id, start(id));
        true
    }

    fn receive_replaced(&mut self) -> Vec<Message> {
        self.replaced.iter().flat_map(TestInbox::take_messages).collect()
    }
}

fn start(id: NodeId) -> TestInbox {
    let mut options = RaftOptions::new(id, [(id, "127.0.0.1:0")]);
    options.limits = highest_limits();
    TestInbox::start(options, |inbox| Tcp::new(TcpOptions::default()).open(inbox)).unwrap()
}

fn highest_limits() -> Limits {
    let mut limits = Limits::default();
    limits.max_command_bytes = 6 << 20;
    limits
}
