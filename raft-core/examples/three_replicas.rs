//! Three servers on `raft-core` alone, with a state machine and a transport of your own. Like a socket, the transport
//! sends to addresses, and collects its messages until it is flushed.
//!
//! ```sh
//! cargo run --example three_replicas
//! ```

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use raft_core::config::PeerAddress;
use raft_core::error::RestoreError;
use raft_core::machine::{FrozenState, Position, SnapshotReader};
use raft_core::replica::{Deadline, Input, Limits, Now, Operation, Outcome, Output, Reply, RequestId};
use raft_core::storage::Incarnation;
use raft_core::{Bytes, Config, Configuration, Digest, MemStorage, Message, NodeId, Replica, StateMachine, Transport};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

fn main() -> Result<(), Box<dyn Error>> {
    println!("the replies: {:?}", run()?);
    Ok(())
}

/// Gives each server one command, and returns the replies.
fn run() -> Result<Vec<Bytes>, Box<dyn Error>> {
    let addresses = BTreeMap::from([1, 2, 3].map(|id| (NodeId(id), format!("host-{id}"))));
    let (network, packets) = channel();
    // The fixed seed repeats the run. A real server needs new random numbers at each start.
    let mut random = ChaCha8Rng::seed_from_u64(1);
    let mut servers = BTreeMap::new();
    for (id, address) in &addresses {
        let mut config = Config::new(*id);
        config.addresses = addresses.clone();
        config.boot_id = Some(random.random());
        let storage = MemStorage::new(Configuration::new(addresses.keys().copied()), Incarnation(random.random()));
        let socket = Socket { peers: BTreeMap::new(), unsent: Vec::new(), network: network.clone() };
        let mut server = Replica::new(config, Limits::default(), storage, socket, Counter(0))?;
        // The command waits until there is a leader.
        let write = Operation::Write { command: b"increment", term: None };
        server.accept(Now::default(), Input::Request(RequestId(1), Deadline::NEVER, write));
        servers.insert(address, server);
    }

    let mut replies = Vec::new();
    // The default election timeout is 15 ticks, so this leaves time for several elections.
    for tick in 0..100 {
        // A real server reads its clocks instead.
        let time = Duration::from_millis(20) * tick;
        let now = Now { monotonic: time, uptime: time, unix: time };
        for (address, message) in packets.try_iter() {
            servers.get_mut(&address).ok_or("no such host")?.accept(now, Input::Message(message));
        }
        for (address, server) in &mut servers {
            server.accept(now, Input::Tick);
            server.run_tasks(now);
            while let Some(output) = server.next_output() {
                match output {
                    Output::Reply(Reply { outcome: Outcome::Applied { reply, .. }, .. }) => replies.push(reply),
                    Output::Notice(notice) => println!("{address}: {notice}"),
                    other => println!("{address}: {other:?}"),
                }
            }
        }
    }
    Ok(replies)
}

/// A message, and the address to which it goes.
type Packet = (String, Message);

struct Socket {
    peers: BTreeMap<NodeId, PeerAddress>,
    unsent: Vec<Packet>,
    network: Sender<Packet>,
}

impl Transport for Socket {
    fn set_peers(&mut self, peers: &BTreeMap<NodeId, PeerAddress>) {
        self.peers.clone_from(peers);
    }

    fn send(&mut self, message: Message) {
        if let Some(peer) = self.peers.get(&message.to) {
            self.unsent.push((peer.address.clone(), message));
        }
    }

    fn flush(&mut self) {
        // Raft repeats a lost message, so an error needs no handling.
        self.unsent.drain(..).for_each(|packet| drop(self.network.send(packet)));
    }
}

/// Counts its commands.
#[derive(Default)]
struct Counter(u64);

impl StateMachine for Counter {
    fn apply(&mut self, _at: &Position, _command: &[u8]) -> Bytes {
        self.0 += 1;
        self.0.to_string().into()
    }

    fn query(&self, _query: &[u8]) -> Bytes {
        self.0.to_string().into()
    }

    fn snapshot(&self) -> FrozenState {
        FrozenState::from_bytes(self, self.0.to_le_bytes())
    }

    fn restore(&mut self, snapshot: &mut SnapshotReader<'_>) -> Result<(), RestoreError> {
        let count = snapshot.remaining()?.try_into().map_err(|_| RestoreError::new("expected 8 bytes"))?;
        self.0 = u64::from_le_bytes(count);
        Ok(())
    }

    fn digest(&self) -> Digest {
        let mut digest = [0; 32];
        digest[..8].copy_from_slice(&self.0.to_le_bytes());
        Digest(digest)
    }
}

#[test]
fn a_replica_gives_its_transport_the_addresses_and_flushes_it() -> Result<(), Box<dyn Error>> {
    let mut replies = run()?;
    replies.sort();
    assert_eq!(replies, ["1", "2", "3"]);
    Ok(())
}
