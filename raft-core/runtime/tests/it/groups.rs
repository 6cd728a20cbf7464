//! Many groups on one host.

use std::sync::mpsc;
use std::time::Duration;

use raft_core::Message;
use raft_core::error::Fault;
use raft_core::message::Body;
use raft_runtime::{
    Application, Group, GroupError, GroupId, Host, HostStorage as _, HostTransport, Raft, RaftOptions, ServerError,
};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::timeout;

use crate::hosts::{Disks, Network};
use crate::support::{Command, HangingRead, Journal, PATIENCE, journal, status, wait_until};

#[tokio::test]
async fn groups_keep_their_own_states_through_snapshots_and_a_restart() {
    let network = Network::default();
    let disks: [Disks; 3] = Default::default();
    for round in 1..=2 {
        let mut hosts = Vec::new();
        let mut replicas = Vec::new();
        for (id, disks) in (1..).zip(&disks) {
            let host = network.start(id, disks, TIMEOUT).await;
            assert_eq!(host.groups().len(), 4 * (round - 1));
            for group in 1..=4 {
                replicas.push(open(&host, Group::new(group, [1, 2, 3])).await);
            }
            hosts.push(host);
        }
        for raft in &replicas {
            raft.write(Command::Push(raft.group().0)).await.unwrap();
        }
        replicas[0].snapshot().await.unwrap();
        for raft in &replicas {
            assert_eq!(journal(raft).await, vec![raft.group().0; 3 * round]);
        }
        wait_until("the status has all groups", async || {
            let sums = hosts.iter().map(Host::status).filter(|sum| sum.open == 4 && sum.not_ready.is_empty());
            sums.map(|sum| sum.leading).sum::<usize>() == 4
        })
        .await;
        tokio::try_join!(hosts[0].shutdown(), hosts[1].shutdown(), hosts[2].shutdown()).unwrap();
        assert!(matches!(refusal(&hosts[0], Group::new(9, [1])).await, ServerError::ShutDown));
    }
}

#[tokio::test]
async fn a_group_moves_away_is_deleted_and_can_only_join_again() {
    let network = Network::default();
    let disks = Disks::default();
    let first = network.start(1, &disks, TIMEOUT).await;
    let second = network.start(2, &Disks::default(), TIMEOUT).await;
    let group = || Group::new(5, [1]);
    let old = open(&first, group()).await;
    let new = open(&second, group().join()).await;
    let incarnation = status(&old).incarnation;
    old.write(Command::Push(1)).await.unwrap();
    old.add_member(2, "2").await.unwrap();
    assert!(matches!(first.delete(5).await, Err(ServerError::Group(GroupError::StillMember { .. }))));
    new.remove_member(1).await.unwrap();
    wait_until("the delete succeeds", async || first.delete(5).await.is_ok()).await;
    assert_eq!(first.groups(), []);
    first.shutdown().await.unwrap();

    let first = network.start(1, &disks, TIMEOUT).await;
    assert!(matches!(refusal(&first, group()).await, ServerError::Group(GroupError::Deleted { .. })));
    let returned = open(&first, group().join()).await;
    new.add_member(1, "1").await.unwrap();
    assert_eq!(journal(&returned).await, [1]);
    assert_ne!(status(&returned).incarnation, incarnation);
}

#[tokio::test]
async fn each_mistake_has_its_error_and_changes_no_data() {
    #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    struct Text(String);
    impl Application for Text {
        type Command = bool;
        type Reply = ();
        fn apply(&mut self, _: bool) {}
    }
    let disks = Disks::default();
    let host = Network::default().start(1, &disks, TIMEOUT).await;
    let group = || Group::new(1, [1]);
    let raft = open(&host, group()).await;
    raft.write(Command::Push(1)).await.unwrap();
    assert!(matches!(refusal(&host, group()).await, ServerError::Group(GroupError::AlreadyOpen { .. })));
    assert!(matches!(refusal(&host, Group::new(2, [1, 9])).await, ServerError::UnknownServer { .. }));
    assert!(matches!(host.force_delete(2).await, Err(ServerError::Group(GroupError::NotFound { .. }))));
    raft.shutdown().await.unwrap();
    let data = || disks.table(GroupId(1)).0.lock().unwrap().clone();
    let before = data();
    assert!(matches!(host.open(group(), Text::default()).await, Err(ServerError::OtherType { .. })));
    assert!(matches!(host.open(group().type_name("Journal"), Text::default()).await, Err(ServerError::Start(_))));
    assert!(matches!(host.delete(1).await, Err(ServerError::Group(GroupError::StillMember { .. }))));
    assert_eq!((data(), host.groups()), (before, vec![GroupId(1)]));
    drop(open(&host, group()).await);
    assert_eq!(journal(&open(&host, group()).await).await, [1], "a dropped group opens again at once");
}

#[tokio::test]
async fn another_type_with_the_same_encoding_is_refused() {
    #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    struct Forgetful(Vec<u64>);
    impl Application for Forgetful {
        type Command = Command;
        type Reply = ();
        fn apply(&mut self, _: Command) {}
    }
    let host = Network::default().start(1, &Disks::default(), TIMEOUT).await;
    let group = || Group::new(1, [1]);
    let raft = open(&host, group()).await;
    raft.write(Command::Push(1)).await.unwrap();
    raft.shutdown().await.unwrap();
    let opened = host.open(group().type_name("Journal"), Forgetful::default()).await;
    assert!(matches!(opened, Err(ServerError::Halted(Fault::ReplayDiffers { .. }))), "{opened:?}");
    assert_eq!(journal(&open(&host, group()).await).await, [1]);
}

#[tokio::test]
async fn p5_a_panic_stops_only_its_group() {
    let host = Network::default().start(1, &Disks::default(), TIMEOUT).await;
    let alone = |id: u64| open(&host, Group::new(id, [1]));
    let (in_apply, on_loop, healthy) = tokio::join!(alone(1), alone(2), alone(3));
    in_apply.write(Command::Panic).await.unwrap_err();
    assert!(in_apply.stopped().await.panicked_step().is_some());
    on_loop.inbox().inspect::<()>(|_| panic!("as the test has ordered")).await.unwrap_err();
    assert!(matches!(on_loop.stopped().await, ServerError::Panicked));
    healthy.write(Command::Push(1)).await.unwrap();
    wait_until("the status names the halted group", async || host.status().not_ready == [GroupId(1)]).await;
    alone(2).await.write(Command::Push(1)).await.unwrap();
}

/// On a small machine, these groups occupy all threads of the pool.
#[tokio::test]
async fn a6_groups_that_hang_stop_no_other_and_their_delete_times_out() {
    let host = Network::default().start(1, &Disks::default(), Duration::from_millis(45)).await;
    let mut hanging = Vec::new();
    for id in 1..=4 {
        let raft = open(&host, Group::new(id, [1])).await;
        let read = HangingRead::begin(&raft).await;
        // A task that waits for the read keeps further reads out.
        let hasty = raft.with_timeout(Duration::from_millis(20));
        wait_until("a task hangs", async || {
            hasty.write(Command::Push(1)).await.is_err() && hasty.read_local(|_| ()).await.is_err()
        })
        .await;
        hanging.push((raft, read));
    }
    let healthy = open(&host, Group::new(9, [1])).await;
    let (written, deleted) = tokio::join!(healthy.write(Command::Push(1)), host.force_delete(1));
    written.unwrap();
    assert!(matches!(deleted, Err(ServerError::DeleteTimeout { group: GroupId(1) })), "{deleted:?}");
    assert!(matches!(refusal(&host, Group::new(1, [1])).await, ServerError::Group(GroupError::Deleting { .. })));
    drop(hanging);
    wait_until("the delete completes", async || !host.groups().contains(&GroupId(1))).await;
}

#[tokio::test]
async fn a6_a_storage_that_hangs_while_it_opens_stops_no_other_group() {
    let disks = Disks::default();
    let host = Network::default().start(1, &disks, TIMEOUT).await;
    let hang = hang_group_1(&disks);
    let meanwhile = async {
        open(&host, Group::new(2, [1])).await.write(Command::Push(1)).await.unwrap();
        drop(hang);
    };
    timeout(PATIENCE, async { tokio::join!(biased; open(&host, Group::new(1, [1])), meanwhile) }).await.unwrap();
}

#[tokio::test]
async fn a8_a_shutdown_waits_for_an_open_or_a_delete_and_reports_one_that_hangs() {
    let scenario = async |deletes| {
        let mut disks = Disks::default();
        let hang = hang_group_1(&disks);
        let host = Network::default().start(1, &disks, Duration::from_millis(15)).await;
        if deletes {
            host.force_delete(1).await.unwrap_err();
            wait_until("the delete begins", async || !disks.open().unwrap().deleted.is_empty()).await;
        } else {
            timeout(Duration::ZERO, open(&host, Group::new(1, [1]))).await.unwrap_err();
        }
        assert!(matches!(timeout(PATIENCE, host.shutdown()).await, Ok(Err(ServerError::ShutdownTimeout))));
        drop(hang);
        wait_until("the host stops", async || host.shutdown().await.is_ok()).await;
        assert_eq!(disks.open().unwrap().stored.is_empty(), deletes);
    };
    tokio::join!(scenario(false), scenario(true));
}

#[tokio::test]
async fn m12_no_message_creates_a_group_and_a_deleted_one_cannot_greet() {
    struct Recorder(UnboundedSender<(GroupId, Message)>);
    impl HostTransport for Recorder {
        fn send(&mut self, group: GroupId, message: Message) {
            drop(self.0.send((group, message)));
        }
    }
    let (sender, mut sent) = unbounded_channel();
    let options = RaftOptions::new(1, [(1, "1"), (2, "2")]);
    let host = Host::start(options, Disks::default(), |_| Ok(Recorder(sender))).await.unwrap();
    let mut next = async |is_wanted: fn(&Body) -> bool| loop {
        let (group, message) = timeout(PATIENCE, sent.recv()).await.unwrap().unwrap();
        if is_wanted(&message.body) {
            return (group, message);
        }
    };
    let _raft = open(&host, Group::new(1, [1, 2])).await;
    let (_, mut greeting) = next(|body| matches!(body, Body::Greeting(_))).await;
    std::mem::swap(&mut greeting.from, &mut greeting.to);
    host.force_delete(1).await.unwrap();
    host.inbox().receive(GroupId(2), greeting.clone());
    host.inbox().receive(GroupId(1), greeting);
    assert_eq!(next(|body| matches!(body, Body::Recovery(_))).await.0, GroupId(1));
    assert_eq!(host.groups(), []);
}

/// The storage hangs until the result is dropped.
fn hang_group_1(disks: &Disks) -> mpsc::SyncSender<()> {
    let (step, steps) = mpsc::sync_channel(0);
    let table = disks.table(GroupId(1));
    std::thread::spawn(move || table.0.lock().map(|_locked| steps.iter().count()).is_ok());
    step.send(()).unwrap();
    step
}

async fn open(host: &Host<Disks>, group: Group) -> Raft<Journal> {
    host.open(group, Journal::default()).await.unwrap().with_timeout(PATIENCE)
}

async fn refusal(host: &Host<Disks>, group: Group) -> ServerError {
    host.open(group, Journal::default()).await.unwrap_err()
}

const TIMEOUT: Duration = Duration::from_millis(300);
