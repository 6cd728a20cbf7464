//! State machines that panic (fault P5), and that are slow (fault P4).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::mpsc;
use std::time::Duration;

use raft_core::{Bytes, Configuration, Digest, MemStorage, NodeId, Position, RestoreError, StateMachine};
use raft_net_tcp::{Client, Notice, Server, ServerConfig, Waker};
use rustix::time::{ClockId, clock_gettime};

use crate::cluster::{CLUSTER, PATIENCE, identity, within};

struct Faulty;

impl StateMachine for Faulty {
    fn apply(&mut self, _at: &Position, command: &[u8]) -> Bytes {
        if command == b"panic" {
            panic!("a bug in the state machine")
        }
        // The server measures CPU time. On a busy machine, that is much less than the wall time.
        let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();
        let start = cpu_time();
        while cpu_time() - start < Duration::from_millis(200) {}
        Bytes::new()
    }
    fn query(&self, _query: &[u8]) -> Bytes {
        Bytes::new()
    }
    fn snapshot(&self) -> Vec<u8> {
        Vec::new()
    }
    fn restore(&mut self, _snapshot: &[u8]) -> Result<(), RestoreError> {
        Ok(())
    }
    fn digest(&self) -> Digest {
        Digest([0; 32])
    }
}

#[test]
fn p5_a_panic_of_the_state_machine_ends_the_server_with_an_error() {
    let id = NodeId(1);
    let listen: SocketAddr = ([127, 0, 0, 1], 0).into();
    let config = ServerConfig::new(id, CLUSTER, listen, BTreeMap::<NodeId, SocketAddr>::new());
    let storage = MemStorage::new(Configuration::new([id]));
    let server = Server::bind(config, storage, Faulty, Waker::new(), |_| ()).unwrap();
    let servers = BTreeMap::from([(id, server.address())]);
    let client = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(Client::new(servers, identity(7001), within(Duration::from_secs(2))).submit(b"panic"))
    });
    let handle = server.handle();
    let embedded = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(handle.submit("panic"))
    });
    let ended = server.run_blocking(std::future::pending());
    assert!(ended.unwrap_err().to_string().contains("panicked"));
    assert!(client.join().unwrap().is_err());
    assert!(embedded.join().unwrap().is_err());
}

#[test]
fn p4_a_slow_command_on_the_event_loop_is_reported() {
    let id = NodeId(1);
    let config = ServerConfig::new(id, CLUSTER, ([127, 0, 0, 1], 0).into(), BTreeMap::<NodeId, SocketAddr>::new());
    let storage = MemStorage::new(Configuration::new([id]));
    let (notices, received) = mpsc::channel();
    let server = Server::bind(config, storage, Faulty, Waker::new(), move |notice| drop(notices.send(notice))).unwrap();
    let handle = server.handle();
    let caller = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let submitted = runtime.block_on(handle.submit("slow"));
        let mut notices = std::iter::from_fn(|| received.recv_timeout(PATIENCE).ok());
        let is_reported = submitted.is_ok() && notices.any(|notice| matches!(notice, Notice::LoopBusy(_)));
        handle.stop();
        is_reported
    });
    server.run_blocking(std::future::pending()).unwrap();
    assert!(caller.join().unwrap());
}
