use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use raft_core::message::{Body, Heartbeat};
use raft_core::{Entry, Payload, Term};
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};

use super::process::BUSY_CHECKS;
use super::round_trips::SAMPLES;
use super::*;
use crate::server::backlog::{Backlog, QUANTUM_BYTES};
use crate::server::connection::OpenConnection;
use crate::server::output::SendQueue;
use crate::tls::Socket;
use crate::wire::frame::{FrameKind, FrameReader, PEER_FRAME_BYTES_MAX};

const PEER: NodeId = NodeId(2);
const PROCESS: ProcessId = ProcessId { server: PEER, number: 1 };
const GROUP: GroupId = GroupId(7);
const OTHER: GroupId = GroupId(8);
const BUDGET: usize = 1 << 20;

fn message(bytes: usize) -> Message {
    let payload = Payload::Command(vec![7; bytes].into());
    let entries = [Entry { index: LogIndex(1), term: Term(1), payload }].into();
    let prev_log_index = LogIndex(0);
    let prev_log_term = Term(0);
    let leader_commit = LogIndex(0);
    let append = raft_core::message::AppendEntries {
        prev_log_index,
        prev_log_term,
        prev_log_hash: None,
        leader_commit,
        entries,
    };
    Message::new(NodeId(1), PEER, Term(1), Body::AppendEntries(append))
}

fn peers() -> Peers {
    let mut peers = Peers::new(ConnectionLimits::default());
    peers.set_wanted([PEER].into());
    peers
}

async fn connect(peers: &mut Peers, lane: Lane) -> TcpStream {
    peers.set_process_at("here", PROCESS);
    connect_process(peers, PROCESS, lane).await
}

fn lacks(peers: &Peers, lane: Lane) -> bool {
    peers.role_to_dial(PEER, "here", lane).is_some()
}

async fn connect_process(peers: &mut Peers, id: ProcessId, lane: Lane) -> TcpStream {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (far, _) = listener.accept().await.unwrap();
    let (reading, writing) = tokio::io::split::<Socket>(Box::new(near));
    std::mem::forget(reading);
    let queue = SendQueue::new(Duration::ZERO, PEER_FRAME_BYTES_MAX, BUDGET);
    let open = OpenConnection::new(writing, queue, Instant::now());
    peers.connect(
        id,
        lane,
        PeerConnection { open, backlog: Backlog::new(2 * BUDGET), reader: None, dialer: Dialer::This },
    );
    far
}

async fn connected() -> (Peers, TcpStream) {
    let mut peers = peers();
    let far = connect(&mut peers, Lane::Main).await;
    (peers, far)
}

fn queued_bytes(peers: &mut Peers) -> usize {
    peers.process(PROCESS).unwrap().main.open.queued_bytes()
}

async fn flush(peers: &mut Peers, now: Instant) {
    poll_fn(|context| Poll::Ready(peers.flush(context, now))).await;
}

/// Sends all messages, and returns their groups in the order of arrival.
async fn deliver(mut peers: Peers, mut far: TcpStream) -> Vec<GroupId> {
    tokio::spawn(poll_fn(move |context| {
        let flushed = peers.process(PROCESS).map(|it| it.main.flush(&mut BTreeSet::new(), context, Instant::now()));
        if matches!(flushed, Some(AfterFlush::Done)) {
            peers.close(&CloseReason::ShuttingDown);
            peers.flush(context, Instant::now());
        }
        Poll::<()>::Pending
    }));
    let mut frames = FrameReader::new(PEER_FRAME_BYTES_MAX);
    let mut groups = Vec::new();
    loop {
        match frames.next_frame().unwrap() {
            Some(frame) if frame.kind == FrameKind::Goodbye => return groups,
            Some(frame) => groups.push(frame.group),
            None => assert!(far.read_buf(frames.read_buffer()).await.unwrap() > 0),
        }
    }
}

#[tokio::test]
async fn n5_groups_send_round_robin_and_none_uses_the_whole_budget() {
    let (mut peers, far) = connected().await;
    (0..20).for_each(|_| peers.send(GROUP, message(QUANTUM_BYTES)));
    (0..3).for_each(|_| peers.send(OTHER, message(QUANTUM_BYTES / 2)));
    assert_eq!((peers.next_lost(), peers.next_lost()), (Some((PEER, Loss::Group(GROUP))), None));
    assert_eq!(deliver(peers, far).await, [GROUP, GROUP, OTHER, OTHER, GROUP, OTHER, GROUP]);
}

#[tokio::test]
async fn n12_a_group_discards_only_its_own_data() {
    let (mut peers, far) = connected().await;
    let _control = connect(&mut peers, Lane::Control).await;
    for group in [GROUP, OTHER].repeat(3) {
        peers.send(group, message(QUANTUM_BYTES / 2));
    }
    peers.discard_data(GROUP);
    assert_eq!(deliver(peers, far).await, [OTHER; 3]);
}

#[tokio::test]
async fn the_heartbeats_of_all_groups_share_one_write() {
    let (mut peers, _main) = connected().await;
    let _control = connect(&mut peers, Lane::Control).await;
    let body = Body::Heartbeat(Heartbeat { leader_commit: LogIndex(1), round: 1 });
    let heartbeat = Message { body, ..message(0) };
    peers.send(GroupId(0), heartbeat.clone());
    let frame_bytes = queued_bytes(&mut peers);
    (1..1024).for_each(|group| peers.send(GroupId(group), heartbeat.clone()));
    assert_eq!(queued_bytes(&mut peers), 1024 * frame_bytes);
}

#[tokio::test]
async fn n5_a_server_that_does_not_read_uses_its_budget_and_is_disconnected() {
    let (mut peers, _far) = connected().await;
    let now = Instant::now();
    let mut rounds = 0;
    while peers.next_lost().is_none() {
        peers.send(GROUP, message(100_000));
        flush(&mut peers, now).await;
        assert!(!lacks(&peers, Lane::Main));
        rounds += 1;
        assert!(rounds < 1000, "the socket and the budget have no limit");
    }
    let backlog = &mut peers.process(PROCESS).unwrap().main.backlog;
    let queued = std::iter::from_fn(|| backlog.pop()).count() * 100_000;
    assert!(queued_bytes(&mut peers) < 2 * QUANTUM_BYTES);
    assert!((BUDGET / 2..=BUDGET).contains(&queued), "{queued}");
    let later = now + ConnectionLimits::default().stall_max + Duration::from_secs(1);
    peers.keep_alive(later);
    assert!(lacks(&peers, Lane::Main));
    assert_eq!((peers.next_lost(), peers.next_lost()), (Some((PEER, Loss::AllGroups)), None));
}

#[tokio::test]
async fn n12_small_messages_overtake_data_while_there_may_be_a_backlog() {
    let (mut peers, _main) = connected().await;
    assert!(lacks(&peers, Lane::Control));
    let _control = connect(&mut peers, Lane::Control).await;
    let small = Message { body: Body::TimeoutNow, ..message(0) };
    let overtakes = |peers: &mut Peers, message: &Message| {
        let before = queued_bytes(peers);
        peers.send(GROUP, message.clone());
        queued_bytes(peers) == before
    };
    let sent = [&message(10), &small, &message(40_000), &small, &message(10)];
    assert_eq!(sent.map(|message| overtakes(&mut peers, message)), [false, false, false, true, false]);
    peers.discard_data(GROUP);
    assert_eq!(queued_bytes(&mut peers), 0);
    (0..BUSY_CHECKS).for_each(|_| peers.keep_alive(Instant::now()));
    assert!(!overtakes(&mut peers, &small));
    peers.mark_arriving(PROCESS, Instant::now());
    assert!(overtakes(&mut peers, &small));
    peers.disconnect(PROCESS, Lane::Control, &CloseReason::Idle);
    assert!(!overtakes(&mut peers, &small) && peers.next_lost().is_none());
}

#[tokio::test]
async fn queued_messages_are_discarded_when_a_link_is_cut() {
    let (mut peers, _far) = connected().await;
    peers.send(GROUP, message(10));
    assert!(peers.cut(Link::Server(PEER)));
    peers.send(GROUP, message(10));
    assert_eq!(queued_bytes(&mut peers), 0);
    assert_eq!(peers.next_lost(), None, "the Raft node must not notice a cut link");
}

#[tokio::test]
async fn e16_a_server_has_only_stopped_without_any_connection_and_for_the_groups_of_the_address() {
    let mut peers = peers();
    let at = |address: &str| (PEER, PeerAddress { address: address.into(), source: AddressSource::Log(LogIndex(5)) });
    peers.set_addresses(GROUP, &[at("here")].into());
    peers.set_addresses(OTHER, &[at("there")].into());
    let old = ProcessId { server: PEER, number: 2 };
    let _sockets = [connect(&mut peers, Lane::Main).await, connect_process(&mut peers, old, Lane::Main).await];

    peers.disconnect(old, Lane::Main, &CloseReason::ShuttingDown);
    assert_eq!((peers.next_suspected(), peers.record_refusal(PEER, "there")), (None, Vec::new()));

    peers.disconnect(PROCESS, Lane::Main, &CloseReason::ShuttingDown);
    assert_eq!([(); 3].map(|()| peers.next_suspected()), [Some(at("here")), Some(at("there")), None]);
    assert_eq!(peers.record_refusal(PEER, "there"), [OTHER]);
}

#[tokio::test]
async fn m10_only_the_process_at_its_address_becomes_a_new_member() {
    let mut peers = peers();
    let added = PeerAddress { address: "here".into(), source: AddressSource::Log(LogIndex(5)) };
    peers.set_addresses(GROUP, &[(PEER, added)].into());
    let old = ProcessId { server: PEER, number: 2 };
    let _old = connect_process(&mut peers, old, Lane::Main).await;
    let queued_for_old = |peers: &mut Peers| peers.process(old).unwrap().main.open.queued_bytes();
    let introduction = Message { from_incarnation: Incarnation(1), ..message(10) };
    peers.send(GROUP, introduction.clone());
    assert_eq!((queued_for_old(&mut peers), peers.next_lost()), (0, Some((PEER, Loss::Group(GROUP)))));
    assert_eq!(peers.role_to_dial(PEER, "here", Lane::Main), Some(Role::Probe));

    peers.set_process_at("here", old);
    peers.send(GROUP, introduction.clone());
    assert_eq!(queued_for_old(&mut peers), 0, "the name may have moved since that handshake");

    peers.checks.record_probe(PEER, "here", Some(PROCESS.number));
    peers.set_process_at("here", PROCESS);
    assert_eq!(peers.role_to_dial(PEER, "here", Lane::Main), Some(Role::Server));
    let _new = connect(&mut peers, Lane::Main).await;
    peers.send(GROUP, introduction);
    assert!(queued_bytes(&mut peers) > 0 && queued_for_old(&mut peers) == 0);
    peers.send(OTHER, message(10));
    assert!(queued_for_old(&mut peers) > 0, "it may still be the member of another group");
}

#[test]
fn m10_an_address_is_confirmed_only_for_the_disk_that_a_running_check_has_found() {
    const PROCESSES: [u64; 2] = [1, 2];
    let mut peers = peers();
    let listed = PeerAddress { address: "here".into(), source: AddressSource::List };
    peers.set_addresses(GROUP, &[(PEER, listed.clone())].into());
    // Each process sends a message from a disk of its own.
    let confirmed = |peers: &mut Peers| {
        PROCESSES.map(|process| {
            peers.checks.record_disk(PEER, process, GROUP, Incarnation(process));
            peers.confirm_address(GROUP, PEER, Incarnation(process))
        })
    };
    assert_eq!(confirmed(&mut peers), [false, false]);
    assert_eq!([peers.checks.next_unstarted(), peers.checks.next_unstarted()], [Some((PEER, listed)), None]);

    for found in [Some(1), Some(2), None, Some(1)] {
        peers.checks.record_probe(PEER, "here", found);
        assert_eq!(confirmed(&mut peers), PROCESSES.map(|process| Some(process) == found));
    }

    assert!(!peers.checks.end_if_idle(PEER, "here", Duration::MAX));
    assert!(peers.checks.end_if_idle(PEER, "here", Duration::ZERO));
    assert_eq!(confirmed(&mut peers), [false, false]);
}

#[tokio::test]
async fn m10_further_processes_do_not_displace_the_one_at_the_address() {
    let (mut peers, _far) = connected().await;
    for number in 2..10 {
        connect_process(&mut peers, ProcessId { server: PEER, number }, Lane::Main).await;
    }
    assert_eq!(peers.peers[&PEER].processes.iter().map(|it| it.number).collect::<Vec<_>>(), [1, 7, 8, 9]);
}

#[test]
fn a_message_without_a_connection_is_reported_as_lost() {
    let mut peers = peers();
    peers.send(GROUP, message(10));
    assert_eq!((peers.next_lost(), peers.next_lost()), (Some((PEER, Loss::Group(GROUP))), None));
}

#[tokio::test]
async fn n6_a_non_member_is_forgotten_when_it_disconnects() {
    let (mut peers, _far) = connected().await;
    peers.set_wanted([NodeId(3)].into());
    peers.keep_alive(Instant::now());
    assert_eq!(peers.connected().collect::<Vec<_>>(), [PEER]);
    peers.disconnect(PROCESS, Lane::Main, &CloseReason::Idle);
    peers.keep_alive(Instant::now());
    peers.send(GROUP, message(10));
    assert_eq!(peers.next_lost(), None, "messages to non-members are not reported");
}

#[tokio::test]
async fn a_long_round_trip_is_reported_but_a_pause_or_a_stopped_server_is_not() {
    let (mut peers, _far) = connected().await;
    let remark = |peers: &Peers| peers.round_trip_remark([PEER], Duration::from_millis(300));
    let mut remark_after = |samples_ms: &[u64]| {
        let round_trips = &mut peers.process(PROCESS).unwrap().round_trips;
        samples_ms.iter().for_each(|ms| round_trips.record(Duration::from_millis(*ms)));
        remark(&peers)
    };

    // After a pause, the responses to all waiting pings arrive at once.
    let pause = [2900, 2400, 1900, 1400, 900, 400];
    assert_eq!(remark_after(&pause), None);
    assert_eq!(remark_after(&[50; SAMPLES]), None);
    assert_eq!(remark_after(&pause), None);

    let distant = remark_after(&[240; SAMPLES]).unwrap();
    assert!(distant.contains("server 2 takes 240 ms") && distant.contains("--election-timeout-ms 1500"), "{distant}");
    assert_eq!(peers.round_trip_remark([PEER], Duration::from_millis(1500)), None);
    assert_eq!(peers.round_trip_remark([], Duration::from_millis(300)), None, "it is not a member of this group");

    peers.disconnect(PROCESS, Lane::Main, &CloseReason::Idle);
    assert_eq!(remark(&peers), None);
}
