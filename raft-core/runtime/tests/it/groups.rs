//! Many groups on one host.

use std::sync::mpsc;
use std::time::Duration;

use raft_core::error::{Fault, StartError};
use raft_core::message::Body;
use raft_core::{Message, NodeId};
use raft_runtime::{
    Application, BackupError, Error, Group, GroupError, GroupId, Host, HostStorage as _, HostTransport, Raft,
    RaftOptions, ServerError,
};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::hosts::{Disks, Network};
use crate::support::{
    Command, HangingRead, Journal, PATIENCE, journal, status, virtual_network, virtual_options, wait_until,
};

#[tokio::test(start_paused = true)]
async fn groups_keep_their_own_states_through_snapshots_and_a_restart() {
    let network = virtual_network();
    let disks: [Disks; 3] = Default::default();
    for round in 1..=2 {
        let mut hosts = Vec::new();
        let mut replicas = Vec::new();
        for (id, disks) in (1..).zip(&disks) {
            let host = network.start(id, disks).await;
            assert_eq!(host.groups().len(), 4 * (round - 1));
            for group in 1..=4 {
                replicas.push(if round == 1 {
                    create(&host, group, &[1, 2, 3]).await
                } else {
                    open(&host, group).await
                });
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
        assert!(matches!(refusal(&hosts[0], 9, 1).await, ServerError::ShutDown));
    }
}

#[tokio::test(start_paused = true)]
async fn a_group_moves_away_is_deleted_and_can_only_join_again() {
    let network = virtual_network();
    let disks = Disks::default();
    let first = network.start(1, &disks).await;
    let second = network.start(2, &Disks::default()).await;
    let old = create(&first, 5, &[1]).await;
    let new = open(&second, 5).await;
    let incarnation = status(&old).incarnation;
    old.write(Command::Push(1)).await.unwrap();
    old.add_member(2, "2").await.unwrap();
    assert!(matches!(first.delete(5).await, Err(ServerError::Group(GroupError::StillMember { .. }))));
    new.remove_member(1).await.unwrap();
    wait_until("the delete succeeds", async || first.delete(5).await.is_ok()).await;
    assert_eq!(first.groups(), []);
    first.shutdown().await.unwrap();

    let first = network.start(1, &disks).await;
    assert!(matches!(refusal(&first, 5, 1).await, ServerError::Group(GroupError::Deleted { .. })));
    let returned = open(&first, 5).await;
    new.add_member(1, "1").await.unwrap();
    assert_eq!(journal(&returned).await, [1]);
    assert_ne!(status(&returned).incarnation, incarnation);
    first.shutdown().await.unwrap();
    assert_eq!(journal(&open(&network.start(1, &disks).await, 5).await).await, [1]);
}

#[tokio::test(start_paused = true)]
async fn m12_a_group_grows_from_a_host_that_lists_only_itself() {
    let network = Network::new(virtual_options(1, 1));
    let first = network.start(1, &Disks::default()).await;
    let second = network.start(2, &Disks::default()).await;
    let founder = create(&first, 5, &[1]).await;
    let added = open(&second, 5).await;
    founder.write(Command::Push(1)).await.unwrap();
    founder.add_member(2, "2").await.unwrap();
    assert_eq!(status(&founder).configuration.voters(), [NodeId(1), NodeId(2)]);
    assert_eq!(journal(&added).await, [1]);
}

#[tokio::test(start_paused = true)]
async fn m12_open_continues_a_creation_but_never_begins_one() {
    let network = virtual_network();
    let disks = Disks::default();
    let first = network.start(1, &disks).await;
    create(&first, 1, &[1, 2]).await;
    first.shutdown().await.unwrap();
    let first = network.start(1, &disks).await;
    let [continued, empty] = [open(&first, 1).await, open(&first, 2).await];
    let second = network.start(2, &Disks::default()).await;
    create(&second, 1, &[1, 2]).await;
    continued.write(Command::Push(1)).await.unwrap();
    assert_eq!((status(&empty).term.0, status(&empty).members), (0, Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn c7_one_group_is_restored_or_recovered_only_after_the_other_hosts_have_closed_it() {
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup");
    let network = virtual_network();
    let first = network.start(1, &Disks::default()).await;
    let second = network.start(2, &Disks::default()).await;
    let (own, other) = tokio::join!(create(&first, 1, &[1, 2]), create(&second, 1, &[1, 2]));
    own.write(Command::Push(1)).await.unwrap();
    own.backup(&backup).await.unwrap();
    own.write(Command::Push(2)).await.unwrap();
    own.shutdown().await.unwrap();

    // The list also has the servers 3 and 4, which do not run.
    let gone = [3, 4].map(NodeId);
    let force = |assume_stopped| first.force_new_cluster(1, Journal::default(), assume_stopped);
    assert!(matches!(force(&gone).await, Err(ServerError::GroupRuns { id: NodeId(2), .. })));
    other.shutdown().await.unwrap();
    assert!(matches!(force(&[]).await, Err(ServerError::GroupMayRun { id: NodeId(3), .. })));
    assert_eq!(journal(&force(&gone).await.unwrap().with_timeout(PATIENCE)).await, [1, 2]);

    let restore = |group: u64| first.restore(group, &backup, Journal::default(), &gone);
    assert!(matches!(restore(2).await, Err(BackupError::OtherGroup { found: GroupId(1), .. })));
    assert!(matches!(restore(1).await, Err(BackupError::Server(ServerError::Group(_)))));
    tokio::try_join!(first.force_delete(1), second.force_delete(1)).unwrap();
    let (restored, copy) =
        tokio::try_join!(restore(1), first.restore_as(2, &backup, Journal::default(), &gone)).unwrap();
    let added = open(&second, 1).await;
    restored.add_member(2, "2").await.unwrap();
    assert_eq!([journal(&added).await, journal(&copy.with_timeout(PATIENCE)).await], [[1], [1]]);
}

#[tokio::test(start_paused = true)]
async fn m10_a_deleted_replica_stays_out_and_one_on_a_new_disk_rejoins() {
    let network = virtual_network();
    let mut hosts = Vec::new();
    let mut replicas = Vec::new();
    for id in 1..=3 {
        let host = network.start(id, &Disks::default()).await;
        replicas.push(create(&host, 1, &[1, 2, 3]).await);
        hosts.push(host);
    }
    replicas[2].write(Command::Push(1)).await.unwrap();

    hosts[2].force_delete(1).await.unwrap();
    let deleted = open(&hosts[2], 1).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(status(&deleted).last_index.0, 0);

    hosts[2].shutdown().await.unwrap();
    let new_host = network.start(3, &Disks::default()).await;
    let on_new_disk = open(&new_host, 1).await;
    wait_until("it has entries", async || status(&on_new_disk).last_index.0 > 0).await;
    assert_eq!(journal(&on_new_disk).await, [1]);
}

#[tokio::test(start_paused = true)]
async fn the_preferred_leader_changes_while_the_group_runs() {
    let network = virtual_network();
    let first = network.start(1, &Disks::default()).await;
    let second = network.start(2, &Disks::default()).await;
    let group = Group::new(1).prefer_leader(1);
    let replicas = [create(&first, group.clone(), &[1, 2]).await, create(&second, group, &[1, 2]).await];
    replicas[0].transfer_leadership(Some(NodeId(1))).await.unwrap();
    replicas.iter().for_each(|raft| raft.set_preferred_leader(Some(NodeId(2))));
    wait_until("server 2 leads", async || second.status().leading == 1).await;
}

#[tokio::test(start_paused = true)]
async fn m7_each_write_on_a_server_that_is_removed_gets_a_true_answer() {
    let network = virtual_network();
    let mut replicas = Vec::new();
    for id in 1..=3 {
        replicas.push(create(&network.start(id, &Disks::default()).await, 1, &[1, 2, 3]).await);
    }
    replicas[0].transfer_leadership(Some(NodeId(1))).await.unwrap();
    replicas[2].write(Command::Push(0)).await.unwrap();
    let mut callers = JoinSet::new();
    for raft in vec![replicas[2].clone(); 16] {
        callers.spawn(async move {
            let mut acknowledged = 0;
            loop {
                match raft.write(Command::Push(1)).await {
                    Ok(_) => acknowledged += 1,
                    Err(Error::NotApplied(_)) => return acknowledged,
                    Err(error) => panic!("{error}"),
                }
            }
        });
    }
    wait_until("the writes flow", async || journal(&replicas[0]).await.len() > 50).await;
    replicas[0].remove_member(3).await.unwrap();
    let acknowledged: usize = callers.join_all().await.into_iter().sum();
    assert_eq!(journal(&replicas[0]).await.len(), 1 + acknowledged);
}

#[tokio::test(start_paused = true)]
async fn v1_a_group_can_begin_with_the_version_of_the_previous_release() {
    #[derive(Clone, serde::Serialize, serde::Deserialize)]
    struct Release<const VERSION: u32>;
    impl<const VERSION: u32> Application for Release<VERSION> {
        type Command = ();
        type Reply = ();
        const VERSION: u32 = VERSION;
        fn version_of((): &()) -> u32 {
            1
        }
        fn apply(&mut self, (): ()) {}
    }
    let host = virtual_network().start(1, &Disks::default()).await;
    let group = |version| Group::new(1).type_name("Release").initial_version(version);
    let new = host.create(group(1), [(1, 1)], Release::<2>).await.unwrap().with_timeout(PATIENCE);
    new.write(()).await.unwrap();
    new.shutdown().await.unwrap();
    host.open(group(1), Release::<1>).await.unwrap().with_timeout(PATIENCE).write(()).await.unwrap();
    assert!(host.create(Group::new(2).initial_version(3), [(1, 1)], Release::<2>).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn each_mistake_has_its_error_and_changes_no_data() {
    #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    struct Text(String);
    impl Application for Text {
        type Command = bool;
        type Reply = ();
        fn apply(&mut self, _: bool) {}
    }
    let disks = Disks::default();
    let host = virtual_network().start(1, &disks).await;
    let raft = create(&host, 1, &[1]).await;
    raft.write(Command::Push(1)).await.unwrap();
    assert!(matches!(refusal(&host, 1, 1).await, ServerError::Group(GroupError::AlreadyOpen { .. })));
    assert!(matches!(refusal(&host, 2, 9).await, ServerError::Start(StartError::NoMember { .. })));
    assert!(matches!(host.get::<Text>(1), Err(ServerError::NotOfType { .. })));
    assert!(matches!(host.get::<Journal>(2), Err(ServerError::Group(GroupError::NotOpen { .. }))));
    assert!(matches!(host.force_delete(2).await, Err(ServerError::Group(GroupError::NotFound { .. }))));
    raft.shutdown().await.unwrap();
    let data = || disks.table(GroupId(1)).0.lock().unwrap().clone();
    let before = data();
    assert!(matches!(refusal(&host, 1, 1).await, ServerError::Group(GroupError::Exists { .. })));
    assert_eq!(host.status().not_ready, [GroupId(1)]);
    assert!(matches!(host.open(1, Text::default()).await, Err(ServerError::OtherType { .. })));
    assert!(matches!(host.open(Group::new(1).type_name("Journal"), Text::default()).await, Err(ServerError::Start(_))));
    assert!(matches!(host.delete(1).await, Err(ServerError::Group(GroupError::StillMember { .. }))));
    assert_eq!((data(), host.groups()), (before, vec![GroupId(1)]));
    drop(open(&host, 1).await);
    assert_eq!(journal(&host.get(1).unwrap().with_timeout(PATIENCE)).await, [1], "the group runs without a handle");
}

#[tokio::test(start_paused = true)]
async fn another_type_with_the_same_encoding_is_refused() {
    #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    struct Forgetful(Vec<u64>);
    impl Application for Forgetful {
        type Command = Command;
        type Reply = ();
        fn apply(&mut self, _: Command) {}
    }
    let host = virtual_network().start(1, &Disks::default()).await;
    let raft = create(&host, 1, &[1]).await;
    raft.write(Command::Push(1)).await.unwrap();
    raft.shutdown().await.unwrap();
    let opened = host.open(Group::new(1).type_name("Journal"), Forgetful::default()).await;
    assert!(matches!(opened, Err(ServerError::Halted(Fault::ReplayDiffers { .. }))), "{opened:?}");
    assert_eq!(journal(&open(&host, 1).await).await, [1]);
}

#[tokio::test(start_paused = true)]
async fn p5_a_panic_stops_only_its_group() {
    let host = virtual_network().start(1, &Disks::default()).await;
    let alone = |id: u64| create(&host, id, &[1]);
    let (in_apply, on_loop, healthy) = tokio::join!(alone(1), alone(2), alone(3));
    in_apply.write(Command::Panic).await.unwrap_err();
    assert!(in_apply.stopped().await.panicked_step().is_some());
    on_loop.inbox().inspect::<()>(|_| panic!("as the test has ordered")).await.unwrap_err();
    assert!(matches!(on_loop.stopped().await, ServerError::Panicked));
    healthy.write(Command::Push(1)).await.unwrap();
    wait_until("the status names both groups", async || host.status().not_ready == [1, 2].map(GroupId)).await;
    open(&host, 2).await.write(Command::Push(1)).await.unwrap();
}

/// On a small machine, these groups occupy all threads of the pool.
#[tokio::test]
async fn a6_groups_that_hang_stop_no_other_and_their_delete_times_out() {
    let host = network_with_threads(Duration::from_millis(45)).start(1, &Disks::default()).await;
    let mut hanging = Vec::new();
    for id in 1..=4 {
        let raft = create(&host, id, &[1]).await;
        let read = HangingRead::begin(&raft).await;
        // A task that waits for the read keeps further reads out.
        let hasty = raft.with_timeout(Duration::from_millis(20));
        wait_until("a task hangs", async || {
            hasty.write(Command::Push(1)).await.is_err() && hasty.read_local(|_| ()).await.is_err()
        })
        .await;
        hanging.push((raft, read));
    }
    let healthy = create(&host, 9, &[1]).await;
    let (written, deleted) = tokio::join!(healthy.write(Command::Push(1)), host.force_delete(1));
    written.unwrap();
    assert!(matches!(deleted, Err(ServerError::DeleteTimeout { group: GroupId(1) })), "{deleted:?}");
    assert!(matches!(refusal(&host, 1, 1).await, ServerError::Group(GroupError::Deleting { .. })));
    drop(hanging);
    wait_until("the delete completes", async || !host.groups().contains(&GroupId(1))).await;
}

#[tokio::test]
async fn a6_a_storage_that_hangs_while_it_opens_stops_no_other_group() {
    let disks = Disks::default();
    let host = network_with_threads(Duration::from_millis(300)).start(1, &disks).await;
    let hang = hang_group_1(&disks);
    let meanwhile = async {
        create(&host, 2, &[1]).await.write(Command::Push(1)).await.unwrap();
        drop(hang);
    };
    timeout(PATIENCE, async { tokio::join!(biased; open(&host, 1), meanwhile) }).await.unwrap();
}

#[tokio::test]
async fn a8_a_shutdown_waits_for_an_open_or_a_delete_and_reports_one_that_hangs() {
    let scenario = async |deletes| {
        let mut disks = Disks::default();
        let hang = hang_group_1(&disks);
        let host = network_with_threads(Duration::from_millis(15)).start(1, &disks).await;
        if deletes {
            host.force_delete_storage(1).await.unwrap_err();
            wait_until("the delete begins", async || !disks.open().unwrap().deleted.is_empty()).await;
        } else {
            timeout(Duration::ZERO, open(&host, 1)).await.unwrap_err();
        }
        assert!(matches!(timeout(PATIENCE, host.shutdown()).await, Ok(Err(ServerError::ShutdownTimeout))));
        drop(hang);
        wait_until("the host stops", async || host.shutdown().await.is_ok()).await;
        assert_eq!(disks.open().unwrap().stored.is_empty(), deletes);
    };
    tokio::join!(scenario(false), scenario(true));
}

#[tokio::test(start_paused = true)]
async fn m12_no_message_creates_a_group_and_a_deleted_one_cannot_greet() {
    struct Recorder(UnboundedSender<(GroupId, Message)>);
    impl HostTransport for Recorder {
        fn send(&mut self, group: GroupId, message: Message) {
            drop(self.0.send((group, message)));
        }
    }
    let (sender, mut sent) = unbounded_channel();
    let options = virtual_options(1, 2);
    let host = Host::start(options, Disks::default(), |_| Ok(Recorder(sender))).await.unwrap();
    let mut next = async |is_wanted: fn(&Body) -> bool| loop {
        let (group, message) = timeout(PATIENCE, sent.recv()).await.unwrap().unwrap();
        if is_wanted(&message.body) {
            return (group, message);
        }
    };
    let _raft = create(&host, 1, &[1, 2]).await;
    let (_, mut greeting) = next(Body::is_greeting).await;
    std::mem::swap(&mut greeting.from, &mut greeting.to);
    host.force_delete(1).await.unwrap();
    host.inbox().receive(GroupId(2), greeting.clone());
    host.inbox().receive(GroupId(1), greeting);
    assert_eq!(next(|body| matches!(body, Body::Recovery(_))).await.0, GroupId(1));
    assert_eq!(host.groups(), []);
}

/// A network of one host, which has threads and the real clock.
fn network_with_threads(election_timeout: Duration) -> Network {
    let mut options = RaftOptions::new(1, [(1, 1)]);
    options.election_timeout = election_timeout;
    Network::new(options)
}

/// The storage hangs until the result is dropped.
fn hang_group_1(disks: &Disks) -> mpsc::SyncSender<()> {
    let (step, steps) = mpsc::sync_channel(0);
    let table = disks.table(GroupId(1));
    std::thread::spawn(move || table.0.lock().map(|_locked| steps.iter().count()).is_ok());
    step.send(()).unwrap();
    step
}

async fn create(host: &Host<Disks>, group: impl Into<Group>, members: &[u32]) -> Raft<Journal> {
    host.create(group, members.iter().map(|id| (*id, id)), Journal::default()).await.unwrap().with_timeout(PATIENCE)
}

async fn open(host: &Host<Disks>, group: u64) -> Raft<Journal> {
    host.open(group, Journal::default()).await.unwrap().with_timeout(PATIENCE)
}

/// Why the host creates no group with this only member.
async fn refusal(host: &Host<Disks>, group: u64, member: u32) -> ServerError {
    host.create(group, [(member, member)], Journal::default()).await.unwrap_err()
}
