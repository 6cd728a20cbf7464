//! Three nodes elect a leader and replicate three commands, over a network that loses a fifth of the messages.
//! They then take a snapshot, restart, and replicate two more.
//!
//! ```sh
//! cargo run --example three_nodes
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::error::Error;

use raft_core::status::RoleName;
use raft_core::storage::{Incarnation, SnapshotChunk};
use raft_core::{
    Action, Config, Configuration, Digest, Event, LogIndex, MemStorage, Message, Node, NodeId, Payload, Storage,
};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

struct Server {
    id: NodeId,
    node: Node<MemStorage>,
    /// The state machine: it appends each command to this text.
    text: Vec<u8>,
}

impl Server {
    /// Starts a node on a new storage, or on that of an earlier run.
    fn start(id: NodeId, storage: MemStorage) -> Result<Self, Box<dyn Error>> {
        let mut server = Self { id, node: Node::new(Config::new(id), storage)?, text: Vec::new() };
        // The node applies only the entries after its snapshot, and no action restores that at the start.
        if server.node.last_applied() > LogIndex(0) {
            server.restore(server.node.last_applied())?;
        }
        Ok(server)
    }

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
                    // The leader no longer has the entries that this node lacks, and has sent its snapshot.
                    Action::Restore(snapshot) => {
                        self.restore(snapshot.last_included_index)?;
                        events.push_back(Event::Restored(snapshot.last_included_index));
                    }
                    Action::Halt(fault) => return Err(fault.into()),
                    Action::ProposalAppended { first, .. } => println!("node {}: appended entry {first}", self.id),
                    Action::ProposalRefused(reason) => println!("node {}: {reason}", self.id),
                    Action::Notice(notice) => println!("node {}: {notice}", self.id),
                    other => return Err(format!("only reads and forwarding cause {other:?}").into()),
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
                    self.text.extend_from_slice(command);
                }
                next = entry.index.next();
            }
        }
        Ok(())
    }

    /// Stores the state as a snapshot, which replaces the applied entries. A larger state needs several chunks.
    fn take_snapshot(&mut self, network: &mut Vec<Message>) -> Result<(), Box<dyn Error>> {
        // A node only stores the digest. Pass a hash of the state if you want to check it after a restore.
        let meta = self.node.describe_snapshot(Digest([0; 32]))?;
        let chunk = Box::new(SnapshotChunk { meta, offset: 0, data: self.text.clone().into(), done: true });
        self.handle(Event::SnapshotChunk { chunk, discards_tail: false }, network)
    }

    /// Replaces the state by the snapshot that ends with the entry at `index`.
    fn restore(&mut self, index: LogIndex) -> Result<(), Box<dyn Error>> {
        self.text = self.node.storage().snapshot_chunk(index, 0, usize::MAX)?.to_vec();
        Ok(())
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    for (id, server) in run()? {
        println!("node {id} has the text {}", String::from_utf8(server.text)?);
    }
    Ok(())
}

fn run() -> Result<BTreeMap<NodeId, Server>, Box<dyn Error>> {
    let ids = [1, 2, 3].map(NodeId);
    // The fixed seed repeats the run. A real server needs new random numbers at each start.
    let mut random = ChaCha8Rng::seed_from_u64(1);
    let mut servers = BTreeMap::new();
    for id in ids {
        let storage = MemStorage::new(Configuration::new(ids), Incarnation(random.random()));
        servers.insert(id, Server::start(id, storage)?);
    }
    replicate(&mut servers, &["a", "b", "c"], &mut random)?;

    for server in servers.values_mut() {
        // The messages of this step are lost in the restart. Only the storage survives it.
        server.take_snapshot(&mut Vec::new())?;
        *server = Server::start(server.id, server.node.storage().clone().reopen())?;
    }
    replicate(&mut servers, &["d", "e"], &mut random)?;
    Ok(servers)
}

fn replicate(
    servers: &mut BTreeMap<NodeId, Server>,
    commands: &[&'static str],
    random: &mut ChaCha8Rng,
) -> Result<(), Box<dyn Error>> {
    let mut commands = commands.iter().copied();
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
    Ok(())
}

#[test]
fn three_nodes_keep_the_same_commands_through_lost_messages_and_a_restart() -> Result<(), Box<dyn Error>> {
    for server in run()?.into_values() {
        let storage = server.node.storage();
        assert_eq!(storage.snapshot_chunk(storage.snapshot_meta()?.last_included_index, 0, usize::MAX)?, "abc");
        assert_eq!(server.text, b"abcde");
    }
    Ok(())
}
