//! The simulator can observe each step of the node in a replica.

use raft_core::{Config, Event, Node, NodeId};

use crate::support::controlled_storage::ControlledStorage;
use crate::support::servers::Servers;

#[test]
fn an_observer_receives_the_event_and_the_actions_of_each_step() {
    let mut servers = Servers::plain(1);
    servers.restart(1);
    let server = &mut servers[1];
    let storage = ControlledStorage::new(server.storage_mut().inner.clone());
    let mut twin = Node::new(Config::new(NodeId(1)), storage).unwrap();
    server.tick();
    server.campaign();
    server.storage_mut().poisoned = true;
    server.poll();
    let steps = &server.storage_mut().steps;
    assert!(steps.iter().any(|(event, _)| *event == Event::Campaign));
    for (event, actions) in steps {
        assert_eq!(*actions, Some(twin.step(event.clone())), "{event:?}");
    }
    assert!(twin.is_halted());
}
