//! Many groups on one port: [`raft_net_tcp::host`].

use std::time::Duration;

use futures_util::future::join_all;
use raft_core::NodeId;
use raft_net_tcp::{
    BlockFiles, Client, ClientError, GroupError, GroupId, HandshakeRefusal, Host, Options, Raft, RaftClient,
    ServerError,
};

use crate::cluster::{PATIENCE, within};
use crate::embedding::CounterCommand::Add;
use crate::embedding::{Counter, options};

async fn start_hosts(options: &[Options]) -> Vec<Host<BlockFiles>> {
    join_all(options.iter().map(async |options| raft_net_tcp::host(options.clone()).await.unwrap())).await
}

/// Creates the group on these members, or continues it.
async fn open(hosts: &[Host<BlockFiles>], group: u64, members: &[u32]) -> Vec<Raft<Counter>> {
    let host = |id: &u32| &hosts[*id as usize - 1];
    let addresses = || members.iter().map(|id| (*id, host(id).address().unwrap()));
    let open = async |id| match host(id).create(group, addresses(), Counter::default()).await {
        Err(ServerError::Group(GroupError::Exists { .. })) => host(id).open(group, Counter::default()).await,
        created => created,
    };
    join_all(members.iter().map(open)).await.into_iter().map(|raft| raft.unwrap().with_timeout(PATIENCE)).collect()
}

fn client(server: &Options, group: u64, deadline: Duration) -> Client {
    let mut options = within(deadline);
    options.group = GroupId(group);
    Client::new(server.raft.members.clone(), options)
}

#[tokio::test]
async fn a_remote_client_reaches_only_the_group_that_it_names() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(70, &[1, 2, 3], &dir);
    let hosts = start_hosts(&options).await;
    let _groups = [open(&hosts, 1, &[1, 2, 3]).await, open(&hosts, u64::MAX, &[2, 3]).await];
    for (group, amount, sum) in [(1, 5, 5), (u64::MAX, 7, 7), (1, 1, 6)] {
        let mut counter = RaftClient::<Counter>::from(client(&options[0], group, PATIENCE));
        assert_eq!(counter.write(&Add(amount)).await, Ok(sum));
    }

    let unknown = HandshakeRefusal::UnknownGroup { group: GroupId(9) };
    let status = client(&options[0], 9, PATIENCE).status(NodeId(1)).await;
    assert_eq!(status, Err(ClientError::Rejected { server: NodeId(1), refusal: unknown }));
    let mut wrong = RaftClient::<Counter>::from(client(&options[0], 9, 10 * PATIENCE));
    let written = tokio::time::timeout(PATIENCE, wrong.write(&Add(1))).await.unwrap();
    assert!(matches!(written, Err(ClientError::Rejected { refusal, .. }) if refusal == unknown), "{written:?}");
    assert_eq!(hosts[0].groups(), [GroupId(1)]);
    assert!(!options[0].files.dir.join("groups/9").exists());
}

#[tokio::test]
async fn no_call_puts_a_url_into_the_log_as_an_address() {
    let dir = tempfile::tempdir().unwrap();
    let hosts = start_hosts(&options(69, &[1], &dir)).await;
    let raft = open(&hosts, 1, &[1]).await.remove(0);
    let members = [(1, hosts[0].address().unwrap()), (2, "http://127.0.0.1:1")];
    let errors = [
        raft.add_member(2, members[1].1).await.unwrap_err().to_string(),
        raft.add_learner(2, members[1].1).await.unwrap_err().to_string(),
        raft.set_members([members[0]], [members[1]]).await.unwrap_err().to_string(),
        raft.init_with_members(members).await.unwrap_err().to_string(),
        hosts[0].create(2, members, Counter::default()).await.unwrap_err().to_string(),
    ];
    assert!(errors.iter().all(|error| error.contains("write it as HOST:PORT")), "{errors:#?}");
}

#[tokio::test]
async fn a_remote_client_continues_after_its_group_is_opened_again() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(71, &[1], &dir);
    let hosts = start_hosts(&options).await;
    let mut counter = RaftClient::<Counter>::from(client(&options[0], 1, PATIENCE));
    for sum in 1..=2 {
        let raft = open(&hosts, 1, &[1]).await.remove(0);
        assert_eq!(counter.write(&Add(1)).await, Ok(sum));
        raft.shutdown().await.unwrap();
    }
    let status = client(&options[0], 1, PATIENCE).status(NodeId(1)).await;
    assert!(matches!(status, Err(ClientError::Rejected { refusal: HandshakeRefusal::ClosedGroup { .. }, .. })));
    let open_later = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        open(&hosts, 1, &[1]).await
    };
    assert_eq!(tokio::join!(counter.write(&Add(1)), open_later).0, Ok(3));
}

#[tokio::test]
async fn a_host_continues_the_files_of_start_as_group_0() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(72, &[1], &dir);
    let raft = raft_net_tcp::start(options[0].clone(), Counter::default()).await.unwrap();
    raft.with_timeout(PATIENCE).write(Add(5)).await.unwrap();
    raft.shutdown().await.unwrap();
    let hosts = start_hosts(&options).await;
    assert_eq!(hosts[0].groups(), [GroupId(0)]);
    assert_eq!(open(&hosts, 0, &[1]).await[0].write(Add(1)).await.unwrap(), 6);
}

#[tokio::test]
async fn m11_a_host_tries_the_addresses_of_all_its_groups() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(73, &[1, 2], &dir);
    let hosts = start_hosts(&options[..1]).await;
    let address = &options[0].raft.members[1].1;
    let mut groups = Vec::new();
    // The dead address is the first in the order of the text.
    for (group, address) in [(1, "127.0.0.1:1"), (2, address)] {
        let raft = open(&hosts, group, &[1]).await.remove(0);
        raft.add_learner(2, address).await.unwrap();
        groups.push(raft);
    }
    let listener = tokio::net::TcpListener::bind(address).await.unwrap();
    tokio::time::timeout(PATIENCE, listener.accept()).await.unwrap().unwrap();
}

#[tokio::test]
async fn m11_a_host_returns_at_a_new_address_in_all_its_groups() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = options(74, &[1, 2], &dir);
    let mut hosts = start_hosts(&options).await;
    let groups = [open(&hosts, 1, &[1, 2]).await, open(&hosts, 2, &[1, 2]).await];
    tokio::try_join!(groups[0][1].write(Add(1)), groups[1][1].write(Add(1))).unwrap();
    hosts[0].shutdown().await.unwrap();
    // Server 2 usually dials, and has only the old address.
    options[0].raft.address = Some(options[0].raft.members[0].1.replace(":7000", ":7001"));
    hosts[0] = raft_net_tcp::host(options[0].clone()).await.unwrap();
    let write = async |group| {
        let raft = hosts[0].open(group, Counter::default()).await.unwrap();
        raft.with_timeout(PATIENCE).write(Add(1)).await.unwrap()
    };
    assert_eq!(tokio::join!(write(1), write(2)), (2, 2));
}

#[tokio::test]
async fn m12_the_files_of_a_group_that_has_never_begun_leave_no_mark() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(124, &[1], &dir);
    let hosts = start_hosts(&options).await;
    let members = [(1, hosts[0].address().unwrap()), (2, "127.0.0.1:1")];
    // Group 0 has its files in the host's own directory.
    for group in [0, 7] {
        let mark = options[0].files.dir.join(format!("deleted/{group}"));
        hosts[0].create(group, members, Counter::default()).await.unwrap();
        hosts[0].force_delete(group).await.unwrap();
        assert!(!mark.exists());

        assert_eq!(open(&hosts, group, &[1]).await[0].write(Add(1)).await.unwrap(), 1);
        hosts[0].force_delete(group).await.unwrap();
        assert_eq!(
            std::fs::read_dir(mark).unwrap().count(),
            0,
            "0.5.0 takes a mark with files for an unfinished delete"
        );
    }
}
