//! Repairing a damaged server from its peers. The peers are fakes whose responses each test defines.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use raft_core::{
    Configuration, Entry, HardState, HistoryId, Incarnation, LogIndex, NodeId, Payload, RoleName, Storage as _, Term,
    Write, WriteId, WriteOp,
};
use raft_kv::{BlockLog, ClusterId, DiskError, FileDisk, Genesis, LogOptions};
use raft_net_tcp::handshake::Role;
use raft_net_tcp::protocol::{FetchedBlocks, RequestBody, ResponseBody, ServerActivity, ServerStatus};
use raft_net_tcp::repair::{RecoveryContext, RepairOutcome};
use raft_net_tcp::{Client, ClientOptions, Identity};
use tokio::net::TcpListener;
use tokio::time::timeout;

use crate::cluster::{CLUSTER, Cluster, PATIENCE, identity, key, value, wait_for};
use crate::fake_server::FakeServer;

const BLOCKS: u64 = 24;
const DAMAGED: LogIndex = LogIndex(10);
const OPTIONS: LogOptions = LogOptions { segment_bytes: 900, archive: false };

async fn peer(id: u32, respond: impl FnMut(RequestBody<'_>) -> ResponseBody + Send + 'static) -> (NodeId, SocketAddr) {
    (NodeId(id), FakeServer::spawn(id, 3, respond).await)
}

fn status(id: u32, role: RoleName, term: u64) -> ResponseBody {
    let leader = (role == RoleName::Leader).then_some(NodeId(id));
    let last = LogIndex(BLOCKS);
    ResponseBody::Status(Box::new(ServerStatus {
        id: NodeId(id),
        role,
        term: Term(term),
        leader,
        members: Vec::new(),
        is_changing: false,
        configuration_index: LogIndex(0),
        last_index: last,
        persisted_index: last,
        commit_index: last,
        last_applied: last,
        head: None,
        followers: Vec::new(),
        connected: Vec::new(),
        cut: Vec::new(),
        has_free_space: true,
        remarks: Vec::new(),
        history: HistoryId::UNKNOWN,
        refused: Vec::new(),
        fault: None,
        activity: ServerActivity::default(),
    }))
}

fn serving(entries: Vec<Entry>) -> impl FnMut(RequestBody<'_>) -> ResponseBody + Send {
    move |request| match request {
        RequestBody::Blocks { first, .. } => {
            let entries = entries[first.0 as usize - 1..][..1].to_vec();
            ResponseBody::Blocks(FetchedBlocks::Held { entries, previous: None, commit_index: LogIndex(BLOCKS) })
        }
        _ => status(1, RoleName::Follower, 1),
    }
}

/// A peer that answers each request for blocks in the same way.
async fn peer_without_blocks(id: u32, role: RoleName, blocks: FetchedBlocks) -> (NodeId, SocketAddr) {
    let respond = move |request: RequestBody<'_>| match request {
        RequestBody::Blocks { .. } => ResponseBody::Blocks(blocks.clone()),
        _ => status(id, role, 4),
    };
    peer(id, respond).await
}

fn genesis() -> Genesis {
    Genesis { cluster: ClusterId(CLUSTER), configuration: Configuration::new([1, 2, 3].map(NodeId)) }
}

/// Returns all blocks as they were before the damage.
fn create_damaged_log(dir: &Path) -> Vec<Entry> {
    let entries = create_log(dir);
    for height in DAMAGED.0..DAMAGED.0 + 3 {
        let text = block_text(height);
        let find = |bytes: &[u8]| bytes.windows(text.len()).position(|window| window == text.as_bytes());
        let files = std::fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
        let contents = files.filter_map(|file| Some((std::fs::read(&file).ok()?, file)));
        let (mut bytes, file) = contents.into_iter().find(|(bytes, _)| find(bytes).is_some()).unwrap();
        let position = find(&bytes).unwrap();
        bytes[position + 2] ^= 1;
        std::fs::write(file, bytes).unwrap();
    }
    entries
}

fn create_log(dir: &Path) -> Vec<Entry> {
    let disk = FileDisk::open(dir, || ()).unwrap();
    let Genesis { cluster, configuration } = genesis();
    let mut log = BlockLog::create(disk, cluster, configuration, Incarnation(7), OPTIONS).unwrap();
    let entry = |height| Entry {
        index: LogIndex(height),
        term: Term(1),
        payload: Payload::Command(Bytes::from(block_text(height).repeat(4))),
    };
    let entries: Vec<Entry> = (1..=BLOCKS).map(entry).collect();
    let appends = entries.iter().map(|entry| WriteOp::Append { entries: [entry.clone()].into(), digests: None });
    let first =
        WriteOp::HardState(HardState { current_term: Term(1), voted_for: Some(NodeId(2)), ..HardState::default() });
    for (id, op) in (1..).map(WriteId).zip([first].into_iter().chain(appends)) {
        log.write(Write { id, op }).unwrap();
        while log.persisted().unwrap() < id {
            std::thread::yield_now();
        }
    }
    log.into_disk().shutdown().unwrap();
    entries
}

fn block_text(height: u64) -> String {
    format!("text of block {height}.")
}

fn context(dir: &Path, peers: impl IntoIterator<Item = (NodeId, SocketAddr)>) -> RecoveryContext {
    RecoveryContext {
        id: NodeId(3),
        dir: dir.to_owned(),
        genesis: genesis(),
        options: OPTIONS,
        listen: ([127, 0, 0, 1], 0).into(),
        address: "127.0.0.1:0".parse().unwrap(),
        peers: peers.into_iter().map(|(id, address)| (id, address.into())).collect(),
        tls: None,
        insecure: false,
        history: HistoryId::UNKNOWN,
        election_timeout: Duration::from_millis(300),
    }
}

async fn repair(context: &RecoveryContext) -> (RepairOutcome, Vec<String>) {
    let mut messages = Vec::new();
    let repairing = timeout(PATIENCE, context.repair(|message| messages.push(message)));
    let outcome = repairing.await.expect("the repair ends").unwrap();
    (outcome, messages)
}

async fn reset(context: &RecoveryContext) -> RepairOutcome {
    timeout(PATIENCE, context.reset("requested by a test".into(), |_| ())).await.expect("the reset ends").unwrap()
}

fn count_fetched(outcome: &RepairOutcome, from: u32) -> u64 {
    match outcome {
        RepairOutcome::Repaired { fetched, .. } => fetched.get(&NodeId(from)).copied().unwrap_or(0),
        RepairOutcome::Reset { .. } => panic!("{outcome}"),
    }
}

fn assert_log_contains(dir: &Path, entries: &[Entry]) {
    let Genesis { cluster, configuration } = genesis();
    let disk = FileDisk::open(dir, || ()).unwrap();
    let log = BlockLog::open(disk, cluster, configuration, OPTIONS).unwrap();
    assert_eq!(log.entries(LogIndex(1), LogIndex(BLOCKS), usize::MAX).unwrap(), entries);
}

/// The mismatch shows only at the last block of the gap.
#[tokio::test]
async fn d2_blocks_of_another_history_are_fetched_again_from_the_next_peer() {
    let dir = tempfile::tempdir().unwrap();
    let entries = create_damaged_log(dir.path());
    let mut other_history = entries.clone();
    other_history[9].payload = Payload::Command(Bytes::from_static(b"another history"));
    let peers = [peer(1, serving(other_history)).await, peer(2, serving(entries.clone())).await];
    let (outcome, messages) = repair(&context(dir.path(), peers)).await;
    assert_eq!((count_fetched(&outcome, 1), count_fetched(&outcome, 2)), (0, 3), "{outcome} {messages:?}");
    assert!(messages.iter().any(|message| message.starts_with("server 1: ")), "{messages:?}");
    assert_log_contains(dir.path(), &entries);
}

#[tokio::test]
async fn d2_a_repair_waits_for_a_peer_that_does_not_have_the_blocks_yet() {
    let dir = tempfile::tempdir().unwrap();
    let entries = create_damaged_log(dir.path());
    let (mut requests, mut serving) = (0, serving(entries.clone()));
    let behind = move |request: RequestBody<'_>| {
        requests += 1;
        match requests {
            1 | 2 => ResponseBody::Blocks(FetchedBlocks::Behind { last: LogIndex(9) }),
            _ => serving(request),
        }
    };
    let (outcome, messages) = repair(&context(dir.path(), [peer(1, behind).await])).await;
    assert_eq!(count_fetched(&outcome, 1), 3, "{messages:?}");
    assert_log_contains(dir.path(), &entries);
}

#[tokio::test]
async fn d8_a_server_is_reset_if_every_peer_has_compacted_the_missing_blocks() {
    let dir = tempfile::tempdir().unwrap();
    create_damaged_log(dir.path());
    let compacted = |id, role| peer_without_blocks(id, role, FetchedBlocks::Compacted { first: LogIndex(20) });
    let peers = [compacted(1, RoleName::Leader).await, compacted(2, RoleName::Follower).await];
    let (outcome, messages) = repair(&context(dir.path(), peers)).await;
    assert!(matches!(outcome, RepairOutcome::Reset { .. }), "{outcome} {messages:?}");
    assert!(outcome.to_string().contains("blocks 10 to 12 any more"), "{outcome} {messages:?}");
}

/// Either this server had the only copy, or the peer was removed from the cluster and will never catch up.
#[tokio::test]
async fn d8_a_server_is_reset_if_no_peer_receives_the_missing_blocks_for_long() {
    let dir = tempfile::tempdir().unwrap();
    create_damaged_log(dir.path());
    let peers = [peer_without_blocks(1, RoleName::Leader, FetchedBlocks::Behind { last: LogIndex(9) }).await];
    let context = RecoveryContext { election_timeout: Duration::from_millis(10), ..context(dir.path(), peers) };
    let (outcome, messages) = repair(&context).await;
    assert!(matches!(outcome, RepairOutcome::Reset { .. }), "{outcome} {messages:?}");
    assert!(messages.iter().any(|message| message.contains("does not reach")), "{messages:?}");
}

#[tokio::test]
async fn d7_the_directory_is_locked_while_a_repair_waits_for_its_peers() {
    let dir = tempfile::tempdir().unwrap();
    create_damaged_log(dir.path());
    let unreachable = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let (sender, mut messages) = tokio::sync::mpsc::unbounded_channel();
    let context = context(dir.path(), [(NodeId(1), unreachable)]);
    let repairing = tokio::spawn(async move { context.repair(|message| drop(sender.send(message))).await });
    let is_waiting = async { while !messages.recv().await.unwrap().contains("waiting for a server") {} };
    timeout(PATIENCE, is_waiting).await.unwrap();
    let other_process = FileDisk::open(dir.path(), || ());
    repairing.abort();
    assert!(matches!(other_process, Err(DiskError::InUse { .. })), "the directory is not locked");
}

/// The first leader may depend on the last responses of this server, and soon steps down.
#[tokio::test]
async fn d8_a_reset_waits_until_a_leader_has_led_for_two_election_timeouts() {
    let dir = tempfile::tempdir().unwrap();
    create_log(dir.path());
    let requests = Arc::new(Mutex::new(0));
    let counter = requests.clone();
    let changing_leaders = move |_: RequestBody<'_>| {
        let mut requests = counter.lock().unwrap();
        *requests += 1;
        match *requests {
            1 => status(1, RoleName::Leader, 5),
            2..=6 => status(1, RoleName::Follower, 5),
            7 => status(1, RoleName::Leader, 6),
            _ => status(1, RoleName::Leader, 7),
        }
    };
    reset(&context(dir.path(), [peer(1, changing_leaders).await])).await;
    let requests = *requests.lock().unwrap();
    assert!(requests >= 9, "reset after {requests} requests");
}

#[tokio::test]
async fn m10_a_second_reset_within_a_day_is_delayed() {
    let dir = tempfile::tempdir().unwrap();
    create_log(dir.path());
    let earlier_reset = dir.path().join("aside-1");
    std::fs::create_dir(&earlier_reset).unwrap();
    let context = context(dir.path(), [peer(1, |_| status(1, RoleName::Leader, 5)).await]);
    let mut messages = Vec::new();
    {
        let resetting = context.reset("requested by a test".into(), |message| messages.push(message));
        assert!(timeout(Duration::from_secs(3), resetting).await.is_err(), "the reset is not delayed");
    }
    assert!(messages.iter().any(|message| message.contains("this is reset 2 within a day")), "{messages:?}");
    assert!(!dir.path().join("starting-over").exists());
    let ten_minutes_ago = SystemTime::now() - Duration::from_secs(600);
    std::fs::File::open(&earlier_reset).unwrap().set_modified(ten_minutes_ago).unwrap();
    let outcome = reset(&context).await;
    assert!(outcome.to_string().contains("2 resets within a day"), "{outcome}");
}

#[tokio::test]
async fn d2_a_server_provides_uncommitted_blocks_and_reports_compacted_ones() {
    let mut cluster = Cluster::tuned(3, |config| {
        (config.requests.snapshot_every_bytes, config.raft.tail_entries) = (Some(4 << 10), 2);
    });
    let mut client = cluster.client(7001);
    for _ in 0..4 {
        client.put(key("a"), value("1")).await.unwrap();
    }
    cluster.wait_until_equal().await;
    let ids = cluster.ids();
    ids.iter().for_each(|id| cluster.stop(*id));

    // A single server of three does not know which of its entries are committed.
    cluster.restart(ids[0]);
    let identity = Identity { role: Role::Admin, ..identity(3) };
    let mut fetcher = Client::new(cluster.addresses.clone(), identity, ClientOptions::default());
    let last = cluster.status(ids[0]).await.last_index;
    let blocks = fetcher.blocks(ids[0], LogIndex(2), last).await.unwrap();
    let FetchedBlocks::Held { entries, commit_index, .. } = blocks else { panic!("{blocks:?}") };
    assert!(entries.len() as u64 == last.0 - 1 && commit_index < LogIndex(2), "{entries:?}, {commit_index}");
    assert_eq!(fetcher.blocks(ids[0], last.next(), last.next()).await, Ok(FetchedBlocks::Behind { last }));

    ids[1..].iter().for_each(|id| cluster.restart(*id));
    for _ in 0..40 {
        client.put(key("a"), value(&"long".repeat(100))).await.unwrap();
    }
    let fetch = async || fetcher.blocks(ids[0], LogIndex(2), last).await;
    wait_for("compaction", fetch, |it| matches!(it, Ok(FetchedBlocks::Compacted { first }) if *first > last))
        .await
        .unwrap();
}
