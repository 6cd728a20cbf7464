//! State machines that panic (fault P5), and that are slow (faults P4, A6).

use std::sync::Barrier;
use std::time::Duration;

use raft_core::error::RestoreError;
use raft_core::machine::{FrozenState, Position, SnapshotReader};
use raft_core::{Bytes, Digest, NodeId, StateMachine};
use raft_net_tcp::internals::handshake::Role;
use raft_net_tcp::{Client, ClientError, Monitor, Raft, RaftOptions, Raw, Tcp, TcpOptions};
use rustix::time::{ClockId, clock_gettime};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::cluster::{Log, PATIENCE, wait_for, within};
use crate::disk::Disk;
use crate::fake_server::hello;

#[derive(Clone)]
pub(crate) struct Faulty;

/// A blocked query meets its test here, at its beginning and at its end.
static BLOCKED: Barrier = Barrier::new(2);

impl StateMachine for Faulty {
    fn apply(&mut self, _at: &Position, command: &[u8]) -> Bytes {
        if command == b"panic" {
            panic!("a bug in the state machine\nat card 4111")
        }
        if command == b"slow" {
            std::thread::sleep(Duration::from_millis(50));
        }
        Bytes::new()
    }
    fn query(&self, query: &[u8]) -> Bytes {
        assert!(query != b"panic", "a bug in the query");
        if query == b"block" {
            BLOCKED.wait();
            BLOCKED.wait();
        }
        // The server measures CPU time. On a busy machine, that is much less than the wall time.
        let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();
        let start = cpu_time();
        while query == b"slow" && cpu_time() - start < Duration::from_millis(200) {}
        Bytes::new()
    }
    fn snapshot(&self) -> FrozenState {
        FrozenState::stream(|_| Ok(()))
    }
    fn restore(&mut self, _snapshot: &mut SnapshotReader<'_>) -> Result<(), RestoreError> {
        Ok(())
    }
    fn digest(&self) -> Digest {
        Digest([0; 32])
    }
}

async fn faulty_server(log: &Log) -> (Raft<Raw<Faulty>>, Client) {
    let options = RaftOptions::new(1, [(1, "127.0.0.1:0")]);
    let builder = Raft::builder(options).storage(Disk::default());
    let builder = builder.transport(|inbox| Tcp::new(TcpOptions::default()).open(inbox));
    let raft = log.capture(|| builder.spawn(Raw(Faulty))).unwrap();
    raft.started().await.unwrap();
    let address: std::net::SocketAddr = raft.address().unwrap().parse().unwrap();
    (raft, Client::new([(NodeId(1), address)], within(PATIENCE)))
}

#[tokio::test]
async fn p5_a_panic_of_the_state_machine_ends_the_server_with_an_error() {
    let (raft, mut client) = faulty_server(&Log::default()).await;
    // The client repeats a refused command until its deadline.
    client.set_timeouts(Duration::from_secs(2), PATIENCE);
    let (remote, embedded) = tokio::join!(client.submit(b"panic"), raft.write(b"panic".into()));
    assert!(remote.is_err() && embedded.is_err());
    assert!(raft.stopped().await.panicked_step().is_some());
}

#[tokio::test]
async fn the_message_of_a_panic_is_one_line_that_only_the_log_and_the_handle_show() {
    let log = Log::default();
    let (raft, mut client) = faulty_server(&log).await;
    raft.write(b"panic".into()).await.unwrap_err();
    let cause = raft.stopped().await;
    let message = r"a bug in the state machine\nat card 4111";
    assert!(cause.to_string().contains(message), "{cause}");
    log.wait_for(message).await;

    let step = cause.panicked_step().unwrap();
    let redacted = format!("(step {step}): see the server's log");
    let probe = Monitor::new(&raft).respond("/readyz").await.into_body();
    let status = client.status(NodeId(1)).await.unwrap().fault.unwrap().to_string();
    let refusal = raft.read_local(|_| ()).await.unwrap_err().redacted_message();
    for text in [probe, status, refusal] {
        assert!(text.contains(&redacted) && !text.contains("4111"), "{text}");
    }
}

#[tokio::test]
async fn p5_a_remote_query_that_panics_fails_alone() {
    let (_raft, mut client) = faulty_server(&Log::default()).await;
    assert_eq!(client.query(b"panic").await, Err(ClientError::Panicked { message: "a bug in the query".into() }));
    client.query(b"").await.unwrap();
}

#[tokio::test]
async fn a6_a_remote_query_that_hangs_blocks_neither_the_event_loop_nor_other_queries() {
    let (raft, _) = faulty_server(&Log::default()).await;
    let mut options = within(PATIENCE);
    options.attempt_max = PATIENCE;
    let address: std::net::SocketAddr = raft.address().unwrap().parse().unwrap();
    let [mut blocked, mut other] = [(); 2].map(|()| Client::new([(NodeId(1), address)], options.clone()));
    // A waiting entry would keep the second query out.
    raft.with_timeout(PATIENCE).write(b"first".into()).await.unwrap();
    let meanwhile = async {
        tokio::task::spawn_blocking(|| BLOCKED.wait()).await.unwrap();
        other.query(b"").await.unwrap();
        BLOCKED.wait();
    };
    tokio::join!(blocked.query(b"block"), meanwhile).0.unwrap();
}

#[tokio::test]
async fn p4_a_slow_query_on_the_event_loop_is_reported() {
    let warns_of_busy_loop = async || {
        let log = Log::default();
        let (raft, _) = faulty_server(&log).await;
        raft.inbox().inspect(|_| Faulty.query(b"slow")).await.unwrap();
        log.wait_for("so heartbeats were late").await;
        log.contains("the event loop was busy")
    };
    // If the loop gets less than half of a core, the server rightly reports a pause. Another server then tries again.
    wait_for("a warning about a busy loop", warns_of_busy_loop, |&has_warned| has_warned).await;
}

#[tokio::test]
async fn p9_the_event_loop_does_not_wait_for_a_client() {
    let (raft, _) = faulty_server(&Log::default()).await;
    let (begin, begun) = tokio::sync::oneshot::channel();
    let (_end, ended) = std::sync::mpsc::channel::<()>();
    let inbox = raft.inbox().clone();
    raft.inbox().spawn(async move || {
        let _write = inbox.write(b"of the client".into());
        begin.send(()).unwrap();
        ended.recv().unwrap_err();
    });
    begun.await.unwrap();
    tokio::time::timeout(PATIENCE, raft.with_timeout(PATIENCE).write(b"other".into())).await.unwrap().unwrap();
}

#[tokio::test]
async fn n7_the_handshake_of_a_client_does_not_need_the_event_loop() {
    let (raft, mut client) = faulty_server(&Log::default()).await;
    client.status(NodeId(1)).await.unwrap();
    let (begin, begun) = tokio::sync::oneshot::channel();
    let (_end, ended) = std::sync::mpsc::channel::<()>();
    let block_event_loop = move || {
        begin.send(()).unwrap();
        ended.recv().unwrap_err();
    };
    let inbox = raft.inbox().clone();
    tokio::spawn(async move { inbox.inspect(move |_| block_event_loop()).await });
    begun.await.unwrap();

    let mut socket = tokio::net::TcpStream::connect(raft.address().unwrap()).await.unwrap();
    socket.write_all(&hello(7001, 1, Role::Client)).await.unwrap();
    tokio::time::timeout(PATIENCE, socket.read_u8()).await.expect("the server responds").unwrap();
}

#[tokio::test]
async fn p8_a_read_overtakes_the_many_slow_reads_of_another_client() {
    let (raft, _) = faulty_server(&Log::default()).await;
    let [greedy, polite] = [(); 2].map(|()| raft.inbox().for_client());
    let (done, mut order) = tokio::sync::mpsc::unbounded_channel();
    raft.inbox().spawn(async move || {
        for number in 0..100 {
            let inbox = if number == 50 { polite.clone() } else { greedy.clone() };
            let done = done.clone();
            tokio::task::spawn_local(async move {
                inbox.read_local(|_: &Faulty| std::thread::sleep(Duration::from_millis(3))).await?;
                Ok::<_, raft_net_tcp::Error>(done.send(number))
            });
        }
    });
    let mut earlier = 0;
    while tokio::time::timeout(PATIENCE, order.recv()).await.unwrap().unwrap() != 50 {
        earlier += 1;
    }
    assert!(earlier < 20, "{earlier}");
}

#[tokio::test]
async fn p8_slow_batches_leave_time_for_many_slow_reads() {
    let (raft, _) = faulty_server(&Log::default()).await;
    let raft = raft.with_timeout(PATIENCE);
    raft.write(b"first".into()).await.unwrap();
    let (done, mut results) = tokio::sync::mpsc::unbounded_channel();
    for _ in 0..100 {
        let inbox = raft.inbox().for_client();
        let done = done.clone();
        raft.inbox().spawn(async move || {
            drop(done.send(inbox.read_local(|_: &Faulty| std::thread::sleep(Duration::from_millis(3))).await));
        });
    }
    let write_until_all_have_read = async |delay| {
        tokio::time::sleep(delay).await;
        let mut writes = 0;
        while results.len() < 100 {
            raft.write(b"slow".into()).await.unwrap();
            writes += 1;
            assert!(writes < 20, "only {} reads have ended", results.len());
        }
    };
    // The two writers alternate, so that a batch is always waiting.
    tokio::join!(write_until_all_have_read(Duration::ZERO), write_until_all_have_read(Duration::from_millis(25)));
    while let Ok(result) = results.try_recv() {
        result.unwrap();
    }
}
