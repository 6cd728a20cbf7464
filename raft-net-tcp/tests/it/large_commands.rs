//! Commands of several megabytes from remote clients.

use std::time::Duration;

use bytes::Bytes;
use raft_core::error::Refusal;
use raft_core::{LogIndex, NodeId};
use raft_net_tcp::{Application, Client, ClientError, RaftClient};
use serde::{Deserialize, Serialize};

use crate::cluster::{PATIENCE, within};
use crate::embedding::{options, wait_for_status};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Echo {
    commands: u64,
}

impl Application for Echo {
    /// The data, and whether to return it.
    type Command = (Bytes, bool);
    type Reply = Option<Bytes>;

    fn apply(&mut self, (data, is_returned): Self::Command) -> Self::Reply {
        self.commands += 1;
        if is_returned { Some(data) } else { None }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_remote_client_writes_6_mib_through_a_follower_and_an_operator_reads_that_entry() {
    let dir = tempfile::tempdir().unwrap();
    let mut servers = Vec::new();
    for mut options in options(110, &[1, 2], &dir) {
        options.raft.limits.max_command_bytes = 6 << 20;
        // An unoptimized build needs long to hash the entry.
        options.raft.election_timeout = Duration::from_secs(1);
        servers.push(raft_net_tcp::start(options, Echo::default()).await.unwrap().with_timeout(PATIENCE));
    }
    let leader = wait_for_status(&servers[0], |status| status.leader.is_some()).await.leader;
    let follower = servers.iter().find(|server| Some(server.id()) != leader).unwrap();
    // A server accepts commands once it has the initial state.
    follower.read(|_| ()).await.unwrap();
    let address = follower.address().unwrap();
    let mut client = RaftClient::<Echo>::new(address, within(PATIENCE));
    let data = |len| Bytes::from(vec![0xff; len]);

    assert_eq!(client.write(&(data((6 << 20) - 100), false)).await, Ok(None));
    assert_eq!(client.write(&(data(6 << 20), false)).await, Err(too_large(6 << 20)));
    assert_eq!(client.write(&(data(7 << 20), false)).await, Err(too_large(7 << 20)));
    let lost = client.write(&(data(3 << 20), true)).await;
    assert!(matches!(lost, Err(ClientError::ReplyLost { .. })));
    for server in &servers {
        assert_eq!(server.read(|echo| echo.commands).await.unwrap(), 2);
    }

    // A backup of a database reads the log in the same way.
    let mut operator = Client::new([(follower.id(), address)], within(PATIENCE)).operator();
    assert!(largest_entry(&mut operator, follower.id()).await > (6 << 20) - 100);
}

const fn too_large(limit: u64) -> ClientError {
    ClientError::Refused(Refusal::TooLarge { limit })
}

async fn largest_entry(operator: &mut Client, server: NodeId) -> usize {
    let mut largest = 0;
    let mut next = LogIndex(1);
    loop {
        let (_, entries) = operator.blocks(server, next, LogIndex(u64::MAX)).await.unwrap();
        let Some(last) = entries.last() else { return largest };
        next = last.index.next();
        largest = entries.iter().map(|entry| entry.counted_bytes()).fold(largest, usize::max);
    }
}
