//! A server with several client threads: how they share the connections, and that none holds up the others.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use raft_net_tcp::{Raft, RaftOptions, Raw, Tcp, TcpError, TcpOptions};
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc::unbounded_channel;
use tokio::sync::oneshot;
use tokio::task::spawn_local;
use tokio::time::timeout;

use crate::cluster::PATIENCE;
use crate::disk::Disk;
use crate::panics::Faulty;

const THREADS: usize = 4;

async fn server() -> (Raft<Raw<Faulty>>, Tcp) {
    let mut options = RaftOptions::new(1, [(1, "127.0.0.1:0")]);
    options.client_threads = THREADS.try_into().unwrap();
    let tcp = Tcp::new(TcpOptions::default());
    let opened = tcp.clone();
    let builder = Raft::builder(options).storage(Disk::default()).transport(move |inbox| opened.open(inbox));
    let raft = builder.start(Raw(Faulty)).await.unwrap().with_timeout(PATIENCE);
    raft.write(b"first".into()).await.unwrap();
    (raft, tcp)
}

async fn free_address() -> SocketAddr {
    TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap()
}

#[tokio::test]
async fn four_connections_get_four_threads_and_the_port_is_not_shared() {
    let (raft, tcp) = server().await;
    let address = free_address().await;
    let (report, mut reports) = unbounded_channel();
    tcp.listen(raft.inbox(), address, &[], move |mut socket| {
        report.send(thread::current().id()).unwrap();
        spawn_local(async move { socket.read_u8().await });
        async {}
    })
    .unwrap();

    let mut connections = Vec::new();
    let mut threads = HashSet::new();
    for _ in 0..THREADS {
        connections.push(TcpStream::connect(address).await.unwrap());
        threads.insert(timeout(PATIENCE, reports.recv()).await.unwrap());
    }
    assert_eq!(threads.len(), THREADS);
    let second = tcp.listen(raft.inbox(), address, &[], |_| async {});
    assert!(matches!(second, Err(TcpError::AddressInUse { .. })), "{second:?}");
}

#[tokio::test]
async fn p9_a_thread_that_hangs_holds_up_neither_the_others_nor_its_own_write() {
    let (raft, _) = server().await;
    let host = raft.inbox().host();

    // Thread 0 uses up its time slice, begins to collect requests, and then hangs.
    let (hang, hangs) = oneshot::channel();
    let (_end, ended) = mpsc::channel::<()>();
    let inbox = raft.inbox().clone();
    let _hanging = host.run_on(0, async move || {
        inbox.read_local(|_: &Faulty| thread::sleep(Duration::from_millis(3))).await.unwrap();
        drop(hang.send(inbox.write_for(1, b"collected".into())));
        ended.recv().unwrap_err();
    });
    let collected = hangs.await.unwrap();

    let inbox = raft.inbox().clone();
    let served = host.run_on(1, async move || {
        inbox.write_for(2, b"other".into()).await?;
        inbox.read(|_: &Faulty| ()).await
    });
    timeout(PATIENCE, served).await.unwrap().unwrap().unwrap();

    let all_applied = async {
        while raft.inbox().inspect(|server| server.applied_commands()).await.unwrap() < 3 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(PATIENCE, all_applied).await.unwrap();
    drop(collected);
}

#[tokio::test]
async fn p8_overlapping_reads_of_all_threads_do_not_starve_the_writes() {
    let (raft, _) = server().await;
    let read_without_end = |thread| {
        let inbox = raft.inbox().for_client();
        raft.inbox().host().run_on(thread, async move || {
            while inbox.read_local(|_: &Faulty| thread::sleep(Duration::from_micros(300))).await.is_ok() {}
        })
    };
    let readers: Vec<_> = (0..THREADS).cycle().take(8 * THREADS).map(read_without_end).collect();

    let writes = futures_util::future::try_join_all((0..5000).map(|_| raft.write(b"small".into())));
    timeout(PATIENCE, writes).await.unwrap().unwrap();
    for mut reader in readers {
        assert_eq!(reader.try_recv(), Err(oneshot::error::TryRecvError::Empty), "a read has failed");
    }
}
