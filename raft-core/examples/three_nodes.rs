//! Three nodes elect a leader and replicate three commands, over a network that loses a fifth of the messages.
//!
//! ```sh
//! cargo run --example three_nodes
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::error::Error;

use raft_core::status::RoleName;
use raft_core::storage::Incarnation;
use raft_core::{
    Action, Bytes, Config, Configuration, Event, LogIndex, MemStorage, Message, Node, NodeId, Payload, Storage,
};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

struct Server {
    id: NodeId,
    node: Node<MemStorage>,
    /// The state machine: a list of the applied commands.
    applied: Vec<Bytes>,
}

impl Server {
    /// Gives an event to the node, performs its actions, and reports their completion.
    fn handle(&mut self, event: Event, network: &mut Vec<Message>) -> Result<(), Box<dyn Error>> {
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            for action in self.node.step(event) {
                match action {
                    Action::Send(message) => network.push(message),
                    Action::Persist(write) => {
                        let id = write.id;
                        self.node.storage_mut().write(write)?;
                        // With a disk, report this only after the sync.
                        events.push_back(Event::Persisted(id));
                    }
                    Action::Apply { first, last } => {
                        self.apply(first, last)?;
                        events.push_back(Event::Applied(last));
                    }
                    Action::Halt(fault) => return Err(fault.into()),
                    Action::ProposalAppended { first, .. } => println!("node {}: appended entry {first}", self.id),
                    Action::ProposalRefused(reason) => println!("node {}: {reason}", self.id),
                    Action::Notice(notice) => println!("node {}: {notice}", self.id),
                    other => return Err(format!("only reads, snapshots and forwarding cause {other:?}").into()),
                }
            }
        }
        Ok(())
    }

    fn apply(&mut self, first: LogIndex, last: LogIndex) -> Result<(), Box<dyn Error>> {
        let mut next = first;
        // One call may return only the first few entries.
        while next <= last {
            for entry in self.node.entries(next, last)?.iter() {
                if let Payload::Command(command) = &entry.payload {
                    self.applied.push(command.clone());
                }
                next = entry.index.next();
            }
        }
        Ok(())
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    for (id, server) in run()? {
        println!("node {id} has applied {:?}", server.applied);
    }
    Ok(())
}

fn run() -> Result<BTreeMap<NodeId, Server>, Box<dyn Error>> {
    let ids = [1, 2, 3].map(NodeId);
    // The fixed seed repeats the run. A real server needs new random numbers at each start.
    let mut random = ChaCha8Rng::seed_from_u64(1);
    let mut servers = BTreeMap::new();
    for id in ids {
        let node = Node::new(Config::new(id), MemStorage::new(Configuration::new(ids), Incarnation(random.random())))?;
        servers.insert(id, Server { id, node, applied: Vec::new() });
    }
    let mut commands = ["a", "b", "c"].into_iter();
    let mut network = Vec::new();
    // The default election timeout is 15 ticks, so this leaves time for several elections.
    for _ in 0..200 {
        for server in servers.values_mut() {
            server.handle(Event::Tick, &mut network)?;
            if server.node.role() == RoleName::Leader && server.node.commit_index() > LogIndex(0) {
                let Some(command) = commands.next() else { continue };
                server.handle(Event::Propose(vec![command.into()]), &mut network)?;
            }
        }
        for message in std::mem::take(&mut network) {
            let is_lost = random.random_bool(0.2);
            if !is_lost && let Some(server) = servers.get_mut(&message.to) {
                server.handle(Event::Message(message), &mut network)?;
            }
        }
    }
    Ok(servers)
}

#[test]
fn three_nodes_apply_the_same_commands_although_messages_are_lost() -> Result<(), Box<dyn Error>> {
    let applied: Vec<_> = run()?.into_values().map(|server| server.applied).collect();
    assert_eq!(applied, [["a", "b", "c"]; 3]);
    Ok(())
}
