//! Servers and clients on a service's own streams, which are pipes in memory here.

use std::collections::BTreeMap;
use std::future::ready;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_core::NodeId;
use raft_net_tcp::internals::handshake::{HandshakeError, Role};
use raft_net_tcp::internals::{ClientConnection, Identity};
use raft_net_tcp::port::CertificateOwner;
use raft_net_tcp::{
    Application, Client, ClientError, HandshakeRefusal, Options, OtherSide, Raft, RaftClient, Readiness, Streams,
    TcpError, start,
};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use tokio::io::{copy, duplex};
use tokio::time::{sleep, timeout};

use crate::cluster::{PATIENCE, identity, within};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Counter(u64);

impl Application for Counter {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, amount: u64) -> u64 {
        self.0 += amount;
        self.0
    }
}

const CLIENT: OtherSide = OtherSide::Verified(CertificateOwner::Client(7001));
const OPERATOR: OtherSide = OtherSide::Verified(CertificateOwner::Operator);

fn server(id: u32) -> OtherSide {
    OtherSide::Verified(CertificateOwner::Server(id.into()))
}

fn address(id: u32) -> String {
    format!("pipe to {id}")
}

/// The listeners by their addresses, each with the identity that its dialers see.
#[derive(Clone)]
struct Service {
    listeners: Arc<Mutex<BTreeMap<String, (Streams, OtherSide)>>>,
    dir: Arc<TempDir>,
}

impl Service {
    fn new() -> Self {
        Self { listeners: Arc::default(), dir: tempfile::tempdir().unwrap().into() }
    }

    /// Streams whose dialer appears as `own`, and only reaches the addresses that `is_reachable` selects.
    fn streams(&self, own: OtherSide, is_reachable: fn(&str) -> bool) -> Streams {
        let listeners = self.listeners.clone();
        Streams::new(move |address, _| {
            let listener = listeners.lock().unwrap().get(&address).cloned();
            async move {
                if !is_reachable(&address) {
                    return Err(io::ErrorKind::HostUnreachable.into());
                }
                let (listener, other_side) = listener.ok_or(io::ErrorKind::ConnectionRefused)?;
                let (near, far) = duplex(1 << 16);
                listener.accept(far, own, None).map_err(io::Error::other)?;
                Ok((near, other_side))
            }
        })
    }

    fn options(&self, id: u32, members: u32) -> Options {
        let members = (1..=members).map(|id| (id, address(id)));
        let mut options = Options::new(id, members, self.dir.path().join(id.to_string())).join(address(id));
        options.tcp.streams = Some(self.streams(server(id), |_| true));
        options
    }

    async fn start(&self, id: u32, members: u32) -> Raft<Counter> {
        let options = self.options(id, members);
        self.listeners.lock().unwrap().insert(address(id), (options.tcp.streams.clone().unwrap(), server(id)));
        start(options, Counter::default()).await.unwrap()
    }

    async fn cluster(&self, members: u32) -> Vec<Raft<Counter>> {
        let mut servers = Vec::new();
        for id in 1..=members {
            servers.push(self.start(id, members).await);
        }
        assert!(self.client(OPERATOR, |_| true).operator().init().await.unwrap());
        servers
    }

    async fn stop(&self, id: u32, raft: &Raft<Counter>) {
        self.listeners.lock().unwrap().remove(&address(id));
        raft.clone().shutdown().await.unwrap();
    }

    fn client(&self, own: OtherSide, is_reachable: fn(&str) -> bool) -> Client {
        let mut options = within(PATIENCE);
        options.streams = Some(self.streams(own, is_reachable));
        Client::new([(Client::ANY_SERVER, address(1))], options)
    }

    async fn connect(&self, own: OtherSide, identity: Identity) -> Result<(), HandshakeError> {
        let identity = Identity { streams: Some(self.streams(own, |_| true)), ..identity };
        ClientConnection::connect(&address(1), Some(NodeId(1)), &identity, PATIENCE).await.map(drop)
    }
}

#[tokio::test]
async fn a_cluster_on_streams_rejoins_grows_and_is_restored() {
    let service = Service::new();
    let mut servers = service.cluster(3).await;
    let mut client = RaftClient::<Counter>::from(service.client(CLIENT, |_| true));
    assert_eq!(client.write(&1).await.unwrap(), 1);

    service.stop(2, &servers[1]).await;
    std::fs::remove_dir_all(service.dir.path().join("2")).unwrap();
    servers[1] = service.start(2, 3).await;
    let mut status = servers[1].status();
    let is_ready = status.wait_for(|it| it.as_ref().is_some_and(|it| it.readiness == Readiness::Ready));
    timeout(PATIENCE, is_ready).await.unwrap().unwrap();

    servers.push(service.start(4, 3).await);
    let mut operator = service.client(OPERATOR, |_| true).operator();
    assert_eq!(operator.add_member(NodeId(4), &address(4)).await.unwrap().len(), 4);
    assert_eq!(client.write(&2).await.unwrap(), 3);
    let backup = service.dir.path().join("backup");
    operator.backup(&backup).await.unwrap();

    for id in 1..=3 {
        service.stop(id, &servers[id as usize - 1]).await;
    }
    std::fs::remove_dir_all(service.dir.path().join("1")).unwrap();
    let restore = async |options: Options| options.restore(&backup, Counter::default(), &[]).await;
    let refused = restore(service.options(1, 1)).await.unwrap_err().to_string();
    assert!(refused.contains("server 4 responds"), "{refused}");
    service.stop(4, &servers[3]).await;
    let mut cut_off = service.options(1, 1);
    cut_off.tcp.streams = Some(service.streams(server(1), |_| false));
    let refused = restore(cut_off).await.unwrap_err().to_string();
    assert!(refused.contains("may still run"), "{refused}");
    restore(service.options(1, 1)).await.unwrap();
    assert_eq!(service.start(1, 1).await.write(4).await.unwrap(), 7);
}

#[tokio::test]
async fn n6_a_stream_gets_only_the_rights_that_the_service_has_verified() {
    let service = Service::new();
    let _servers = service.cluster(1).await;
    let with_role = |client, role| Identity { role, ..identity(client) };
    for (own, identity, is_admitted) in [
        (CLIENT, identity(7001), true),
        (CLIENT, identity(7002), false),
        (CLIENT, with_role(7001, Role::Admin), false),
        (OPERATOR, with_role(7001, Role::Admin), true),
        (OPERATOR, with_role(2, Role::Server), false),
        (server(3), with_role(2, Role::Server), false),
        (server(2), with_role(2, Role::Server), true),
        (OtherSide::Trusted, with_role(7001, Role::Admin), true),
    ] {
        match service.connect(own, identity).await {
            Ok(()) => assert!(is_admitted, "{own:?}"),
            Err(HandshakeError::Refused(HandshakeRefusal::NotCertified)) => assert!(!is_admitted, "{own:?}"),
            Err(error) => panic!("{own:?}: {error}"),
        }
    }
}

#[tokio::test]
async fn n11_neither_side_uses_a_stream_that_nobody_has_authenticated() {
    let service = Service::new();
    let _servers = service.cluster(1).await;
    let closed = service.connect(OtherSide::Unverified, identity(7001)).await;
    assert!(matches!(closed, Err(HandshakeError::Io(_))), "{closed:?}");

    for (listener, expected) in [
        (OtherSide::Unverified, "nobody has authenticated"),
        (server(2), "the other side is server 2"),
        (OPERATOR, "the other side is an operator"),
    ] {
        service.listeners.lock().unwrap().get_mut(&address(1)).unwrap().1 = listener;
        let error = service.connect(CLIENT, identity(7001)).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn c8_a_tunnel_carries_a_client_but_does_not_lend_it_the_rights_of_a_server() {
    let service = Service::new();
    let _servers = service.cluster(2).await;
    let only_the_first = |it: &str| it == address(1);
    let mut operator = service.client(OPERATOR, only_the_first).operator();
    operator.transfer_leadership(NodeId(2)).await.or_else(ignore_unchanged).unwrap();
    operator.create_snapshot(NodeId(2)).await.unwrap();

    let mut client = service.client(CLIENT, only_the_first);
    client.members().await.unwrap();
    assert_eq!(client.status(NodeId(2)).await.unwrap().id, NodeId(2));
    assert_eq!(RaftClient::<Counter>::from(client).write(&5).await.unwrap(), 5);

    for role in [Role::Admin, Role::Server, Role::Tunnel(NodeId(1))] {
        let identity = Identity { role, streams: Some(service.streams(CLIENT, only_the_first)), ..identity(7001) };
        let refused = ClientConnection::connect_through(&address(1), None, NodeId(2), &identity, || {}).await;
        assert!(matches!(refused, Err(HandshakeError::Refused(HandshakeRefusal::NotCertified))), "{refused:?}");
    }
}

fn ignore_unchanged(error: ClientError) -> Result<(), ClientError> {
    if error == ClientError::Refused(raft_core::error::Refusal::Unchanged) { Ok(()) } else { Err(error) }
}

#[tokio::test]
async fn streams_serve_one_server_at_a_time() {
    let service = Service::new();
    let options = service.options(1, 1);
    let streams = options.tcp.streams.clone().unwrap();
    let accept = || streams.accept(duplex(1).0, CLIENT, None);
    assert!(matches!(accept(), Err(TcpError::NotAccepting)));
    for _ in 0..2 {
        let raft = start(options.clone(), Counter::default()).await.unwrap();
        accept().unwrap();
        let mut second = service.options(2, 2);
        second.tcp.streams = Some(streams.clone());
        let error = start(second, Counter::default()).await.err().unwrap().to_string();
        assert!(error.contains("one `Streams` for each server"), "{error}");
        raft.shutdown().await.unwrap();
        assert!(matches!(accept(), Err(TcpError::NotAccepting)));
    }

    let mut with_port = options;
    with_port.tcp.listen = Some(([127, 0, 0, 1], 0).into());
    let error = start(with_port, Counter::default()).await.err().unwrap().to_string();
    assert!(error.contains("opens no port"), "{error}");
}

#[tokio::test]
async fn a_stream_that_takes_no_response_does_not_keep_other_servers_out() {
    let service = Service::new();
    let _server = service.cluster(1).await;
    let (listener, _) = service.listeners.lock().unwrap()[&address(1)].clone();
    let (mut near, far) = duplex(1);
    listener.accept(far, server(9), None).unwrap();

    // The hello passes through a pipe of one byte, but nobody reads the response.
    let (dialer, mut relay) = duplex(1 << 16);
    let dialer = Mutex::new(Some(dialer));
    let streams = Streams::new(move |_, _| ready(Ok((dialer.lock().unwrap().take().unwrap(), server(1)))));
    let stalled = Identity { role: Role::Server, streams: Some(streams), ..identity(9) };
    let pipe = address(1);
    tokio::select! {
        _ = ClientConnection::connect(&pipe, Some(NodeId(1)), &stalled, PATIENCE) => panic!("it has no response"),
        ended = async { copy(&mut relay, &mut near).await } => panic!("{ended:?}"),
        connected = async {
            sleep(Duration::from_millis(200)).await;
            service.connect(server(8), Identity { role: Role::Server, ..identity(8) }).await
        } => connected.unwrap(),
    }
}
