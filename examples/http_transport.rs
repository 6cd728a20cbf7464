//! A transport of your own: three servers that talk over HTTP. Run it with `cargo run --example http_transport`.
//!
//! **This example does not authenticate its peers**, although contract 3 of [`Transport`] requires it: anyone who can reach
//! the port can pose as any server. Use mutual TLS or a token per server, and set `message.from` to the proven identity.

use std::{collections::BTreeMap, time::Duration};

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::DefaultBodyLimit;
use axum::http::{Request, StatusCode};
use axum::routing::post;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use raft_net_tcp::raft_core::config::PeerAddress;
use raft_net_tcp::raft_core::{MemStorage, Message, NodeId, Transport};
use raft_net_tcp::{Application, Cause, Inbox, Raft, RaftOptions, StorageContext, codec};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::time::timeout;

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Counter(u64);

impl Application for Counter {
    type Command = u64;
    type Reply = ();

    fn apply(&mut self, amount: u64) {
        self.0 += amount;
    }
}

/// The address of each peer, and the queue of the task that sends to it.
struct Http(BTreeMap<NodeId, (String, mpsc::Sender<Message>)>);

impl Http {
    fn new(inbox: Inbox) -> Result<Self, Cause> {
        let listener = std::net::TcpListener::bind(inbox.options().own_address().ok_or("no address")?)?;
        listener.set_nonblocking(true)?;
        let receive = move |body: Bytes| async move {
            let Ok(messages) = codec::decode::<Vec<Message>>(&body) else { return StatusCode::BAD_REQUEST };
            messages.into_iter().for_each(|message| inbox.receive(message));
            StatusCode::NO_CONTENT
        };
        let routes = Router::new().route("/raft", post(receive)).layer(DefaultBodyLimit::max(128 << 20));
        tokio::spawn(axum::serve(TcpListener::from_std(listener)?, routes).into_future());
        Ok(Self(BTreeMap::new()))
    }
}

impl Transport for Http {
    fn send(&mut self, message: Message) {
        if let Some((_, queue)) = self.0.get(&message.to) {
            // A full queue drops the message. Raft sends it again.
            drop(queue.try_send(message));
        }
    }

    fn set_peers(&mut self, peers: &BTreeMap<NodeId, PeerAddress>) {
        self.0.retain(|id, (address, _)| peers.get(id).is_some_and(|peer| peer.address == *address));
        for (id, PeerAddress { address, .. }) in peers {
            self.0.entry(*id).or_insert_with(|| {
                let (queue, queued) = mpsc::channel(256);
                tokio::spawn(send_queued(format!("http://{address}/raft"), queued));
                (address.clone(), queue)
            });
        }
    }
}

/// One request at a time keeps the messages in order. The messages of a failed request are lost.
async fn send_queued(url: String, mut queued: mpsc::Receiver<Message>) {
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    let client = Client::builder(hyper_util::rt::TokioExecutor::new()).build(connector);
    let mut messages = Vec::new();
    while queued.recv_many(&mut messages, 16).await > 0 {
        let Ok(request) = Request::post(&url).body(Body::from(codec::encode(&messages))) else { return };
        messages.clear();
        drop(timeout(Duration::from_secs(2), client.request(request)).await);
    }
}

async fn start(options: RaftOptions) -> Result<Raft<Counter>, Cause> {
    let in_memory = |context: &StorageContext| Ok(MemStorage::new(context.configuration.clone(), context.incarnation));
    Ok(Raft::builder(options).storage(in_memory).transport(Http::new).start(Counter::default()).await?)
}

#[tokio::main]
async fn main() -> Result<(), Cause> {
    let members = [(1, "127.0.0.1:7401"), (2, "127.0.0.1:7402"), (3, "127.0.0.1:7403")];
    let start = |id: u32| start(RaftOptions::new(id, members));
    for raft in &[start(1).await?, start(2).await?, start(3).await?] {
        raft.write(1).await?;
        println!("server {}: the counter is {}", raft.id(), raft.read(|counter| counter.0).await?);
    }
    Ok(())
}

#[cfg(test)]
#[path = "tests/pluggable/http_transport.rs"]
mod tests;
