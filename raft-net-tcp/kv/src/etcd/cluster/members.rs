//! The call MemberList, with the *client URLs* at which the members' etcd ports can be reached.
//!
//! `etcdctl endpoint health --cluster` skips a member without client URLs and reports success. So each member gets the
//! first of these that exists:
//!
//! 1. The URLs that it has published in the store (`local/published_urls.rs`).
//! 2. Its last answer to this server's request for them. Nothing can be published before version 2 is active. A
//!    member without an etcd port answers with an empty list, which only counts while that answer is fresh.
//! 3. Its peer URL. That port never serves etcd clients, so the member fails their health checks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use parking_lot::Mutex;
use raft_core::NodeId;
use raft_core::status::{MemberStatus, Readiness};
use raft_net_tcp::Client;
use raft_typed::codec;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::timeout;
use tonic::Status;

use super::ClusterView;
use crate::etcd::Handler;
use crate::etcd::messages::{Member, MemberListResponse};
use crate::local::{Consistency, LocalError};
use crate::monitor::is_learner;
use crate::native::request::StoreRequest;

/// The answers of the members that haven't published their URLs.
#[derive(Default)]
pub(super) struct Inquiry {
    /// A member that doesn't respond keeps its last URLs.
    answers: Arc<Mutex<BTreeMap<Peer, Vec<String>>>>,
    /// When the wait for the last round of requests ended.
    asked: Option<Instant>,
}

/// A member's id and address. An id that returns at another address belongs to another server.
type Peer = (NodeId, String);

impl Handler {
    /// Lists the members in the configuration of this server. Needs no leader.
    pub(in crate::etcd) async fn member_list(&self, (): ()) -> Result<MemberListResponse, Status> {
        let server = self.server();
        let (status, revision) = self.own_status().await?;
        // An empty list would pass a health check too.
        if status.members.is_empty() {
            return Err(Status::unavailable(Readiness::NoMember.to_string()));
        }

        let published = server.store.read(Consistency::Local, |store| store.client_urls().clone());
        let mut urls = published.await.map_err(LocalError::Server)?;
        urls.insert(status.id, server.cluster.urls.clone());
        let unpublished = status.members.iter().filter(|member| !urls.contains_key(&member.id));
        let unpublished: Vec<Peer> = unpublished.filter_map(|it| Some((it.id, it.address.clone()?))).collect();
        if !unpublished.is_empty() {
            urls.extend(server.cluster.inquire(&unpublished).await);
        }

        let members = status.members.iter().map(|member| server.cluster.describe(member, urls.remove(&member.id)));
        Ok(MemberListResponse { header: self.header(revision), members: members.collect() })
    }
}

impl ClusterView {
    fn describe(&self, MemberStatus { id, role, address, .. }: &MemberStatus, urls: Option<Vec<String>>) -> Member {
        let scheme = if self.peers.tls.is_some() { "https" } else { "http" };
        let name = format!("server-{id}");
        let peer_url = address.as_ref().map(|address| format!("{scheme}://{address}"));
        // No name in this domain resolves (RFC 6761).
        let placeholder = || vec![peer_url.clone().unwrap_or_else(|| format!("{scheme}://{name}.invalid:2379"))];
        let client_urls = urls.unwrap_or_else(placeholder);
        Member { id: id.0, name, peer_urls: Vec::from_iter(peer_url), client_urls, is_learner: is_learner(*role) }
    }

    /// Asks these members for their client URLs, unless the last answers are still fresh. Returns the known answers.
    async fn inquire(&self, peers: &[Peer]) -> Vec<(NodeId, Vec<String>)> {
        let mut inquiry = self.inquiry.lock().await;
        if inquiry.asked.is_none_or(|asked| asked.elapsed() >= ASK_INTERVAL) {
            inquiry.answers.lock().retain(|_, urls| !urls.is_empty());
            let requests = peers.iter().map(|peer| self.ask(peer.clone(), &inquiry));
            // The requests continue after this wait, so that a later call has the URLs of a distant or busy member.
            drop(timeout(ASK_WAIT, join_all(requests)).await);
            inquiry.asked = Some(Instant::now());
        }
        let mut answers = inquiry.answers.lock();
        answers.retain(|peer, _| peers.contains(peer));
        answers.iter().map(|((id, _), urls)| (*id, urls.clone())).collect()
    }

    /// Starts a task that asks one member for its client URLs, over our own protocol, and stores them in `inquiry`.
    fn ask(&self, (id, address): Peer, inquiry: &Inquiry) -> JoinHandle<()> {
        let mut client = Client::new([(id, &address)], self.peers.clone());
        let answers = Arc::clone(&inquiry.answers);
        spawn_local(async move {
            if let Ok(response) = client.ask(id, &codec::encode(&StoreRequest::EtcdUrls)).await
                && let Ok(urls) = codec::decode(&response)
            {
                answers.lock().insert((id, address), urls);
            }
        })
    }
}

/// How long the answers are fresh. MemberList needs no user, so this also limits the requests that any client can
/// cause.
const ASK_INTERVAL: Duration = Duration::from_secs(1);

/// The deadline of a request to another member. With TLS it needs four round trips, which may each take a second.
pub(super) const ASK_TIME_MAX: Duration = Duration::from_secs(5);

/// How long MemberList waits for the other members. It is short, because a member that is down causes this delay.
const ASK_WAIT: Duration = Duration::from_millis(500);
