//! [`Raft::init_with_members`](raft_net_tcp::Raft::init_with_members) creates a cluster of servers that list only
//! themselves.

use raft_core::error::InitRefusal;
use raft_core::{LogIndex, NodeId};
use raft_net_tcp::{InitError, Options, Raft};

use crate::cluster::wait_for;
use crate::embedding::{Counter, CounterCommand, options, start, wait_for_status};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn m12_one_call_creates_the_cluster_and_a_repetition_on_a_wiped_server_creates_no_other() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = options(30, &[1, 2, 3], &dir);
    let members = options[0].raft.members.clone();
    options.iter_mut().for_each(join_alone);
    let (one, two, three) = tokio::join!(start(&options[0]), start(&options[1]), start(&options[2]));
    assert!(init(&two, &members).await.unwrap());
    assert_eq!(one.write(CounterCommand::Add(5)).await.unwrap(), 5);
    assert_eq!(three.read(|counter| counter.count).await.unwrap(), 5);

    // Server 2 loses its disk, and can't reach the others.
    tokio::try_join!(one.shutdown(), two.shutdown(), three.shutdown()).unwrap();
    std::fs::remove_dir_all(&options[1].files.dir).unwrap();
    let two = start(&options[1]).await;
    let repeated = two.init_with_members(members.clone()).await;
    assert!(matches!(repeated, Err(InitError::Refused(InitRefusal::Silent(NodeId(1))))), "{repeated:?}");
    assert_eq!(wait_for_status(&two, |_| true).await.last_index, LogIndex(0));

    // The others find each other through the addresses in their logs.
    let (one, _three) = tokio::join!(start(&options[0]), start(&options[2]));
    assert_eq!(one.write(CounterCommand::Add(1)).await.unwrap(), 6);
    assert!(!init(&two, &members).await.unwrap());
    assert_eq!(two.read(|counter| counter.count).await.unwrap(), 6);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn m12_a_server_that_lists_others_refuses_a_different_list() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = options(31, &[1, 2, 3], &dir);
    let members = options[0].raft.members.clone();
    join_alone(&mut options[0]);
    options[1].raft.join = true;
    let (one, _two) = tokio::join!(start(&options[0]), start(&options[1]));
    let refused = init(&one, &members[..2]).await;
    assert!(matches!(refused, Err(InitError::Refused(InitRefusal::OtherList(NodeId(2))))), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_list_with_an_invalid_address_is_refused_and_can_be_corrected() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = options(32, &[1, 2], &dir);
    let members = options[0].raft.members.clone();
    options.iter_mut().for_each(join_alone);
    let (one, _two) = tokio::join!(start(&options[0]), start(&options[1]));
    let refused = one.init_with_members([members[0].clone(), (NodeId(2), "no port".into())]).await;
    assert!(refused.unwrap_err().to_string().contains("write it as HOST:PORT"));
    assert!(init(&one, &members).await.unwrap());
}

fn join_alone(options: &mut Options) {
    let id = options.raft.id;
    options.raft.members.retain(|(listed, _)| *listed == id);
    options.raft.join = true;
}

/// Repeats the call while a server is silent, which a running one may be on a busy machine.
async fn init(raft: &Raft<Counter>, members: &[(NodeId, String)]) -> Result<bool, InitError> {
    let is_answered = |result: &_| !matches!(result, Err(InitError::Refused(InitRefusal::Silent(_))));
    wait_for("the reports of all servers", async || raft.init_with_members(members.to_vec()).await, is_answered).await
}
