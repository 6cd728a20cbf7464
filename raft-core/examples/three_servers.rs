//! Three servers in one process, without files and sockets. With your own network, clock and storage, the loop is the same.
//!
//! ```sh
//! cargo run --example three_servers
//! ```

#![allow(clippy::indexing_slicing, reason = "every index is that of a server")]

use raft_core::error::RestoreError;
use raft_core::machine::{FrozenState, Position, SnapshotReader};
use raft_core::replica::{Limits, Outcome, RequestId};
use raft_core::status::RoleName;
use raft_core::{Bytes, Config, Configuration, Digest, MemStorage, Message, NodeId, Replica, StateMachine};

#[derive(Default)]
struct Counter(u64);

impl StateMachine for Counter {
    fn apply(&mut self, _at: &Position, command: &[u8]) -> Bytes {
        self.0 += command.len() as u64;
        self.query(b"")
    }
    fn query(&self, _query: &[u8]) -> Bytes {
        self.0.to_string().into()
    }
    fn snapshot(&self) -> FrozenState {
        FrozenState::from_bytes(self, self.0.to_le_bytes())
    }
    fn restore(&mut self, snapshot: &mut SnapshotReader) -> Result<(), RestoreError> {
        let bytes = snapshot.remaining()?.try_into().map_err(|_| RestoreError { what: "not 8 bytes".into() })?;
        self.0 = u64::from_le_bytes(bytes);
        Ok(())
    }
    fn digest(&self) -> Digest {
        let mut digest = Digest([0; 32]);
        digest.0[..8].copy_from_slice(&self.0.to_le_bytes());
        digest
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let voters = Configuration::new([1, 2, 3].map(NodeId));
    let server = |id| {
        // A server that restarts needs another boot id, for example a random one.
        let config = Config { boot_id: Some(1), ..Config::new(NodeId(id)) };
        let storage = MemStorage::new(voters.clone());
        Replica::new(config, Limits::default(), storage, Vec::<Message>::new(), Counter::default())
    };
    let mut servers = [server(1)?, server(2)?, server(3)?];
    loop {
        for at in 0..3 {
            servers[at].tick(); // your clock
            servers[at].poll(); // reports finished writes and proposes commands
            servers[at].run_tasks(); // applies commands; your threads may do that instead
            for message in std::mem::take(servers[at].transport_mut()) {
                servers[message.to.0 as usize - 1].receive(message); // your network
            }
            if servers[at].status().role == RoleName::Leader && servers[at].machine().is_some_and(|it| it.0 == 0) {
                servers[at].submit(RequestId(1), b"hello"); // your clients
            }
            while let Some(notice) = servers[at].next_notice() {
                println!("server {}: {notice}", at + 1); // your log
            }
            if let Some(reply) = servers[at].next_reply() {
                let Outcome::Applied { position, reply } = reply.outcome else { continue };
                println!("entry {} is committed; the counter is {reply:?}", position.index);
                return Ok(());
            }
        }
    }
}
