//! Servers within an application: [`Raft`].

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use raft_core::error::Refusal;
use raft_core::status::{RoleName, Status};
use raft_net_tcp::{Application, Client, ClientError, Error, Options, Queries, Query, Raft, RaftClient};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::cluster::{PATIENCE, block_on, wait_for, within};

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Counter {
    pub(crate) count: u64,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum CounterCommand {
    Add(u64),
    /// Takes longer than an election timeout on the leader, which applies it first.
    AddSlowly(u64),
    Panic,
}

impl Application for Counter {
    type Command = CounterCommand;
    type Reply = u64;

    const QUERIES: Queries<Self> = Queries::of::<DividedBy>();

    fn apply(&mut self, command: CounterCommand) -> u64 {
        match command {
            CounterCommand::Add(amount) => self.count += amount,
            CounterCommand::AddSlowly(amount) => {
                static HAS_SLEPT: AtomicBool = AtomicBool::new(false);
                if !HAS_SLEPT.swap(true, Ordering::Relaxed) {
                    std::thread::sleep(Duration::from_secs(1));
                }
                self.count += amount;
            }
            CounterCommand::Panic => panic!("a bug in the application"),
        }
        self.count
    }
}

#[derive(Serialize, Deserialize)]
struct DividedBy(u64);

impl Query<Counter> for DividedBy {
    type Answer = u64;

    fn answer(self, counter: &Counter) -> u64 {
        counter.count / self.0
    }
}

/// Each test has loopback addresses of its own, so that no other process uses its ports.
pub(crate) fn options(test: u8, ids: &[u32], dir: &tempfile::TempDir) -> Vec<Options> {
    let process = (std::process::id() % 250) as u8;
    let address = |id: u32| (id, SocketAddr::from(([127, 1 + test, 1 + process, id as u8], 7000)));
    let options = |id: &u32| Options::new(*id, ids.iter().copied().map(address), dir.path().join(id.to_string()));
    ids.iter().map(options).collect()
}

pub(crate) async fn start(options: &Options) -> Raft<Counter> {
    raft_net_tcp::start(options.clone(), Counter::default()).await.unwrap().with_timeout(PATIENCE)
}

/// Keeps a server from applying entries until the result is dropped, with a read that holds its state.
fn block_applying(raft: Raft<Counter>) -> mpsc::SyncSender<()> {
    let (sender, receiver) = mpsc::sync_channel(0);
    std::thread::spawn(move || block_on(raft.read_local(move |_| receiver.iter().count())));
    // The channel has no buffer, so this waits until the read runs.
    sender.send(()).unwrap();
    sender
}

pub(crate) async fn wait_for_status<A>(raft: &Raft<A>, condition: impl Fn(&Status) -> bool) -> Status {
    let mut status = raft.status();
    let met = status.wait_for(|status| status.as_ref().is_some_and(&condition));
    timeout(PATIENCE, met).await.unwrap().unwrap().clone().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_server_accepts_writes_and_reads_and_the_state_survives_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(0, &[1, 2, 3], &dir);
    let mut servers = Vec::new();
    for options in &options {
        servers.push(start(options).await);
    }
    let writers = servers.iter().cloned().map(|raft| {
        tokio::spawn(async move {
            for _ in 0..20 {
                raft.write(CounterCommand::Add(1)).await.unwrap();
            }
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await.unwrap();
    }
    for raft in &servers {
        assert_eq!(raft.read(|counter| counter.count).await.unwrap(), 60);
    }

    let leader = wait_for_status(&servers[0], |status| status.leader.is_some()).await.leader.unwrap();
    let at = usize::try_from(leader.0).unwrap() - 1;
    servers.remove(at).shutdown().await.unwrap();
    assert_eq!(servers[0].write(CounterCommand::Add(1)).await.unwrap(), 61);

    servers.insert(at, start(&options[at]).await);
    assert_eq!(servers[at].read(|counter| counter.count).await.unwrap(), 61);
    for raft in servers {
        raft.shutdown().await.unwrap();
    }
    let one = start(&options[0]).await;
    let two = start(&options[1]).await;
    assert_eq!(
        (one.read(|counter| counter.count).await.unwrap(), two.read(|counter| counter.count).await.unwrap()),
        (61, 61)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_leadership_and_snapshots_can_be_changed() {
    let dir = tempfile::tempdir().unwrap();
    let one = start(&Options::new(1, [(1, "127.0.0.1:0")], dir.path().join("1")).join("127.0.0.1:0")).await;
    one.init().await.unwrap();
    let two = start(&Options::new(2, [(1, one.address().unwrap())], dir.path().join("2")).join("127.0.0.1:0")).await;
    one.write(CounterCommand::Add(5)).await.unwrap();
    one.snapshot().await.unwrap();
    one.add_member(2, two.address().unwrap()).await.unwrap();
    assert_eq!(two.read(|counter| counter.count).await.unwrap(), 5);

    one.transfer_leadership(None).await.unwrap();
    wait_for_status(&two, |status| status.role == RoleName::Leader).await;
    two.remove_member(1).await.unwrap();
    assert_eq!(two.write(CounterCommand::Add(1)).await.unwrap(), 6);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn n10_different_initial_states_are_refused_until_they_are_corrected() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(20, &[1, 2], &dir);
    let start = async |at: usize, count| raft_net_tcp::start(options[at].clone(), Counter { count }).await.unwrap();
    let (one, two) = tokio::join!(start(0, 100), start(1, 200));
    let error = two.write(CounterCommand::Add(1)).await.unwrap_err().to_string();
    assert!(error.contains("server 1 was given another initial state") && error.contains("`import`"), "{error}");

    one.shutdown().await.unwrap();
    let one = start(0, 200).await;
    assert_eq!(two.read(|counter| counter.count).await.unwrap(), 200);
    assert_eq!(one.write(CounterCommand::Add(1)).await.unwrap(), 201);
    for raft in [one, two] {
        raft.shutdown().await.unwrap();
    }
    let (one, two) = tokio::join!(start(0, 300), start(1, 300));
    assert_eq!(
        (one.read(|counter| counter.count).await.unwrap(), two.read(|counter| counter.count).await.unwrap()),
        (201, 201)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p4_a_slow_command_costs_no_leadership() {
    let dir = tempfile::tempdir().unwrap();
    let mut servers = Vec::new();
    for options in options(4, &[1, 2, 3], &dir) {
        assert!(options.raft.election_timeout < Duration::from_secs(1));
        servers.push(start(&options).await);
    }
    servers[0].write(CounterCommand::Add(1)).await.unwrap();
    let before = wait_for_status(&servers[0], |status| status.leader.is_some()).await.term;
    assert_eq!(servers[1].write(CounterCommand::AddSlowly(1)).await.unwrap(), 2);
    assert_eq!(servers[2].read(|counter| counter.count).await.unwrap(), 2);
    assert_eq!(servers[0].status().borrow().as_ref().unwrap().term, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p5_a_panic_of_the_application_is_an_error_for_every_caller() {
    let dir = tempfile::tempdir().unwrap();
    let raft = start(&options(2, &[1], &dir)[0]).await;
    let error = timeout(PATIENCE, raft.write(CounterCommand::Panic)).await.unwrap().unwrap_err();
    assert!(matches!(error, Error::OutcomeUnknown), "{error}");
    let error = raft.write(CounterCommand::Add(1)).await.unwrap_err();
    assert!(matches!(&error, Error::Stopped(cause) if cause.panicked_step().is_some()), "{error}");
    assert!(raft.stopped().await.to_string().contains("a bug in the application"));
    raft.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a5_a_client_or_an_option_skips_a_command_and_its_retry_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = options(45, &[1], &dir).remove(0);
    let raft = start(&options).await;
    let client = Client::new([(raft.id(), raft.address().unwrap())], within(PATIENCE));
    let mut writer = RaftClient::<Counter>::from(client.clone());
    writer.write(&CounterCommand::Add(10)).await.unwrap();
    let skip = async { client.operator().skip(raft.stopped().await.panicked_step().unwrap()).await.unwrap() };
    let (retried, ()) = tokio::join!(writer.write(&CounterCommand::Panic), skip);
    assert_eq!(retried, Err(ClientError::Refused(Refusal::Skipped)));
    assert_eq!(writer.write(&CounterCommand::Add(1)).await, Ok(11));

    raft.snapshot().await.unwrap();
    raft.write(CounterCommand::Panic).await.unwrap_err();
    let advice = raft.stopped().await.to_string();
    options.raft.skip = raft_net_tcp::ApplyStep::parse(advice.split_once("RAFT_SKIP=").unwrap().1);
    raft.shutdown().await.unwrap();
    let raft = start(&options).await;
    wait_for_status(&raft, |status| status.skipped.steps.len() == 2).await;
    assert_eq!(raft.read(|counter| counter.count).await.unwrap(), 11);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_of_the_start_say_what_to_do() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(3, &[1], &dir);
    let error = async |options| raft_net_tcp::start(options, Counter::default()).await.err().unwrap().to_string();
    let other_id = Options::new(2, options[0].raft.members.clone(), dir.path().join("2"));
    assert!(error(other_id).await.contains("add it to the list"));

    let raft = start(&options[0]).await;
    let mut same_port = options[0].clone();
    same_port.files.dir = dir.path().join("2");
    assert!(error(same_port).await.contains("port 7000 is in use"));
    let same_files = Options::new(1, [(1, "127.0.0.1:0")], &options[0].files.dir);
    assert!(error(same_files).await.contains("another process"));
    drop(raft);
    // The server stops when its last handle is dropped.
    start(&options[0]).await;
}

#[tokio::test]
async fn c1_a_remote_client_with_one_address_writes_exactly_once_while_that_server_stops() {
    let dir = tempfile::tempdir().unwrap();
    let servers = futures_util::future::join_all(options(40, &[1, 2, 3], &dir).iter().map(start)).await;
    let leader = wait_for_status(&servers[0], |status| status.leader.is_some()).await.leader;
    let follower = servers.iter().find(|server| Some(server.id()) != leader).unwrap();
    let mut counter = RaftClient::<Counter>::new(follower.address().unwrap(), within(PATIENCE));
    assert_eq!(counter.write(&CounterCommand::Add(1)).await, Ok(1));

    // The follower forwards the second write, but stops before it can reply. So the client must repeat an applied write.
    let blocked = block_applying(follower.clone());
    let writes = async {
        for count in 2..=100 {
            assert_eq!(counter.write(&CounterCommand::Add(1)).await, Ok(count));
        }
        drop(blocked);
    };
    let stop_follower = async {
        let other = servers.iter().find(|server| server.id() != follower.id()).unwrap();
        let count = async || other.read(|counter| counter.count).await.unwrap();
        wait_for("the second write", count, |count| *count >= 2).await;
        follower.shutdown().await.unwrap();
    };
    tokio::join!(writes, stop_follower);

    assert!(matches!(counter.read(&DividedBy(0)).await, Err(ClientError::Panicked { .. })));
    assert_eq!(counter.read(&DividedBy(4)).await, Ok(25));
    assert_eq!(counter.clone().write(&CounterCommand::Add(1)).await, Ok(101));
    assert_eq!(counter.write(&CounterCommand::Add(1)).await, Ok(102), "the clone has another session");
}

#[tokio::test]
async fn a8_a_snapshot_returns_when_its_file_is_in_place() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options::new(1, [(1, "127.0.0.1:0")], dir.path());
    let raft = start(&options).await;
    // The address book is written when the server becomes ready, which may be at any of these moments.
    let names = || std::fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().file_name());
    let files = || Vec::from_iter(names().filter(|name| !name.to_string_lossy().ends_with("addresses")));
    raft.write(CounterCommand::Add(1)).await.unwrap();
    for _ in 0..5 {
        raft.snapshot().await.unwrap();
        let at_once = files();
        // The disk completes its writes in order.
        raft.write(CounterCommand::Add(1)).await.unwrap();
        assert!(files().iter().all(|file| at_once.contains(file)), "{at_once:?}, then {:?}", files());
    }
}

#[tokio::test]
async fn a7_a_longer_list_changes_no_members_and_creates_no_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let original = options(47, &[1], &dir).remove(0);
    start(&original).await.write(CounterCommand::Add(100)).await.unwrap();
    let longer = options(47, &[1, 2, 3], &dir);
    let (two, _three) = tokio::join!(start(&longer[1]), start(&longer[2]));
    let written = two.with_timeout(Duration::from_secs(3)).write(CounterCommand::Add(1)).await;
    assert!(matches!(written, Err(Error::NotApplied(_))), "{written:?}");
    let one = start(&longer[0]).await;
    assert_eq!(one.write(CounterCommand::Add(0)).await.unwrap(), 100);
    assert_eq!(one.status().borrow().as_ref().unwrap().members.len(), 1);
    one.add_member(2, two.address().unwrap()).await.unwrap();
    assert_eq!(two.write(CounterCommand::Add(1)).await.unwrap(), 101);
}
