//! `Raft::init`, with the reports that a custom transport would fetch.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use raft_core::error::InitRefusal;
use raft_core::{MemStorage, Message, NodeId, Transport};
use raft_runtime::{Cause, Error, Inbox, InitError, InitReport, Raft, RaftOptions, StorageContext};
use raft_typed::codec;

use crate::support::{Command, Journal, journal, status, virtual_options};

#[tokio::test(start_paused = true)]
async fn an_init_returns_once_all_servers_have_entries_and_can_be_repeated() {
    let network = Network::default();
    let [one, two, three] = network.start_three(|_| ()).await;
    assert!(network.init(&two).await.unwrap());
    for raft in [&one, &two, &three] {
        assert_eq!(raft.inbox().inspect(|server| server.status().configuration.voters().len()).await.unwrap(), 3);
    }
    one.write(Command::Push(7)).await.unwrap();

    // A member needs no other server for that answer.
    assert!(!three.init(|_, _| async { Err("down".into()) }).await.unwrap());
    assert_eq!(journal(&three).await, [7]);
}

#[tokio::test(start_paused = true)]
async fn m12_concurrent_inits_create_one_cluster() {
    let network = Network::default();
    let [one, two, three] = network.start_three(|_| ()).await;
    let (first, second, third) = tokio::join!(network.init(&one), network.init(&two), network.init(&three));
    assert!(first.unwrap() | second.unwrap() | third.unwrap());
    one.write(Command::Push(7)).await.unwrap();
    assert_eq!(journal(&two).await, [7]);
    assert_eq!(journal(&three).await, [7]);
}

#[tokio::test(start_paused = true)]
async fn m12_two_wiped_servers_create_no_cluster_beside_the_third() {
    let network = Network::default();
    let [one, two, _three] = network.start_three(|_| ()).await;
    network.init(&one).await.unwrap();
    one.shutdown().await.unwrap();
    two.shutdown().await.unwrap();
    // Without its messages, only the report can reveal the cluster.
    *network.isolated.lock().unwrap() = Some(NodeId(3));
    let one = network.start(1, |_| ()).await;
    let _two = network.start(2, |_| ()).await;

    assert!(!network.init(&one).await.unwrap());
    network.inboxes.lock().unwrap().remove(&NodeId(3));
    assert!(matches!(network.init(&one).await, Err(InitError::NoReport { id: NodeId(3), .. })));
    assert_eq!(status(&one).last_index.0, 0);
}

#[tokio::test(start_paused = true)]
async fn an_init_that_misses_a_server_has_an_unknown_outcome() {
    let network = Network::default();
    let [one, _two, three] = network.start_three(|_| ()).await;
    *network.isolated.lock().unwrap() = Some(NodeId(3));
    assert!(matches!(network.init(&one).await, Err(InitError::Request(Error::OutcomeUnknown))));
    *network.isolated.lock().unwrap() = None;
    three.write(Command::Push(7)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_repeated_init_waits_for_the_unfinished_one() {
    let network = Network::default();
    let [one, _two, _three] = network.start_three(|_| ()).await;
    *network.isolated.lock().unwrap() = Some(NodeId(1));
    for _ in 0..2 {
        assert!(matches!(network.init(&one).await, Err(InitError::Request(Error::OutcomeUnknown))));
    }
    *network.isolated.lock().unwrap() = None;
    network.init(&one).await.unwrap();
    assert!(status(&one).commit_index.0 > 0);
}

#[tokio::test(start_paused = true)]
async fn m12_an_init_refuses_reports_from_another_server_cluster_or_group() {
    let changes: [fn(&mut RaftOptions); 3] =
        [|options| options.id = NodeId(2), |options| options.cluster = "other".into(), |options| options.group.0 = 5];
    for change in changes {
        let network = Network::default();
        let [one, _two, _three] = network.start_three(change).await;
        let error = network.init(&one).await.unwrap_err();
        assert!(error.to_string().contains("server 3 at 3 prevents that: the report is from"), "{error}");
        assert_eq!(status(&one).last_index.0, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn m12_an_init_needs_servers_that_join_and_list_themselves() {
    let network = Network::default();
    let [one, _two, _three] = network.start_three(|options| options.join = false).await;
    assert!(matches!(network.init(&one).await, Err(InitError::Refused(InitRefusal::NotJoining(NodeId(3))))));

    let waits_for_an_add = |options: &mut RaftOptions| {
        options.members.clear();
        options.address = Some("4".into());
    };
    let four = network.start(4, waits_for_an_add).await;
    assert!(matches!(network.init(&four).await, Err(InitError::NotListed { id: NodeId(4) })));
}

#[derive(Clone, Default)]
struct Network {
    inboxes: Arc<Mutex<BTreeMap<NodeId, Inbox>>>,
    /// This server's messages are dropped in both directions, but it still gives its report.
    isolated: Arc<Mutex<Option<NodeId>>>,
}

impl Network {
    async fn start_three(&self, change_third: fn(&mut RaftOptions)) -> [Raft<Journal>; 3] {
        [self.start(1, |_| ()).await, self.start(2, |_| ()).await, self.start(3, change_third).await]
    }

    /// Starts an empty server that waits to join.
    async fn start(&self, id: u32, change: fn(&mut RaftOptions)) -> Raft<Journal> {
        let mut options = virtual_options(id, 3);
        options.join = true;
        change(&mut options);
        let storage =
            |context: &StorageContext| Ok(MemStorage::new(context.configuration.clone(), context.incarnation));
        let network = self.clone();
        let transport = move |inbox| {
            network.inboxes.lock().unwrap().insert(NodeId(id), inbox);
            Ok(network)
        };
        Raft::builder(options).storage(storage).transport(transport).start(Journal::default()).await.unwrap()
    }

    async fn init(&self, raft: &Raft<Journal>) -> Result<bool, InitError> {
        raft.init(|id, _| self.fetch_report(id)).await
    }

    async fn fetch_report(&self, id: NodeId) -> Result<InitReport, Cause> {
        let inbox = self.inboxes.lock().unwrap().get(&id).cloned().ok_or("no connection")?;
        Ok(codec::decode(&codec::encode(&inbox.init_report().await?))?)
    }
}

impl Transport for Network {
    fn send(&mut self, message: Message) {
        let is_cut = self.isolated.lock().unwrap().is_some_and(|id| id == message.from || id == message.to);
        if !is_cut && let Some(inbox) = self.inboxes.lock().unwrap().get(&message.to) {
            inbox.receive(message);
        }
    }
}
