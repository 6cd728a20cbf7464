//! The scenario that each example with its own storage or transport must pass.

use std::time::Duration;

use raft_core::status::RoleName;
use raft_runtime::{Raft, RaftOptions, ServerError};

use crate::Counter;

/// Writes on a follower, kills the leader and adds a member. Server `n` has the address `addresses[n - 1]`.
pub(super) async fn run(addresses: [String; 4], start: impl AsyncFn(RaftOptions) -> Raft<Counter>) {
    let options = |id: u32| RaftOptions::new(id, (1..=3_u32).zip(&addresses));
    let mut servers = Vec::new();
    for id in 1..=3 {
        servers.push(start(options(id)).await.with_timeout(TIMEOUT));
    }
    servers[0].write(1).await.unwrap();
    let leader = remove_leader(&mut servers).await;
    servers[0].write(10).await.unwrap();
    assert_eq!(leader.read(|counter| counter.0).await.unwrap(), 11);

    // After a shutdown, the others would not have to notice that the leader is gone. A panic of its thread is a crash.
    leader.inbox().inspect::<()>(|_| std::panic::resume_unwind(Box::new(()))).await.unwrap_err();
    assert!(matches!(leader.stopped().await, ServerError::Panicked));
    servers[1].write(100).await.unwrap();

    // The new server receives a snapshot or the log, and is needed for the quorum of three out of four.
    servers[0].snapshot().await.unwrap();
    let mut joining = options(4);
    joining.join = true;
    joining.address = Some(addresses[3].clone());
    let new = start(joining).await.with_timeout(TIMEOUT);
    servers[0].add_member(4, &addresses[3]).await.unwrap();
    new.write(1000).await.unwrap();
    servers.push(new);
    for raft in servers.iter().rev() {
        assert_eq!(raft.read(|counter| counter.0).await.unwrap(), 1111);
        assert_eq!(raft.status().borrow().as_ref().unwrap().configuration.voters().len(), 4);
    }
    for raft in servers {
        raft.shutdown().await.unwrap();
    }
}

async fn remove_leader(servers: &mut Vec<Raft<Counter>>) -> Raft<Counter> {
    let leads = |raft: &Raft<Counter>| raft.status().borrow().as_ref().unwrap().role == RoleName::Leader;
    let find = async {
        loop {
            match servers.iter().position(leads) {
                Some(position) => return servers.remove(position),
                None => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
    };
    tokio::time::timeout(TIMEOUT, find).await.unwrap()
}

const TIMEOUT: Duration = Duration::from_secs(30);
