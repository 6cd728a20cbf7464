//! State machines that panic (fault P5), and that are slow (fault P4).

use std::net::SocketAddr;
use std::sync::mpsc;
use std::time::Duration;

use raft_core::{Bytes, Configuration, Digest, MemStorage, NodeId, Position, RestoreError, StateMachine};
use raft_net_tcp::{Client, Notice, Server, ServerConfig, Waker};
use rustix::time::{ClockId, clock_gettime};

use crate::cluster::{CLUSTER, identity, wait_for, within};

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

fn faulty_server(notices: impl FnMut(Notice) + Send + 'static) -> Server<MemStorage, Faulty> {
    let (id, address) = (NodeId(1), SocketAddr::from(([127, 0, 0, 1], 0)));
    let config = ServerConfig::new(id, CLUSTER, address, [(id, address)]);
    Server::bind(config, MemStorage::new(Configuration::new([id])), Faulty, Waker::new(), notices).unwrap()
}

#[tokio::test]
async fn p5_a_panic_of_the_state_machine_ends_the_server_with_an_error() {
    let server = faulty_server(drop);
    let mut client = Client::new([(NodeId(1), server.address())], identity(7001), within(Duration::from_secs(2)));
    let handle = server.handle();
    let running = std::thread::spawn(|| server.run_blocking(std::future::pending()));
    let (remote, embedded) = tokio::join!(client.submit(b"panic"), handle.submit("panic"));
    assert!(remote.is_err() && embedded.is_err());
    assert!(running.join().unwrap().unwrap_err().to_string().contains("panicked"));
}

#[test]
fn p4_a_slow_command_on_the_event_loop_is_reported() {
    let (notices, received) = mpsc::channel();
    let server = faulty_server(move |notice| drop(notices.send(notice)));
    let handle = server.handle();
    let test = async {
        handle.submit("slow").await.unwrap();
        wait_for("the notice", async || received.try_recv(), |it| matches!(it, Ok(Notice::LoopBusy(_)))).await.unwrap();
    };
    server.run_blocking(test).unwrap();
}
