//! Polls the servers, and describes them in the format of `live.js`.
//!
//! Each fact about a server comes from its own status. Only the overview also uses the leader's view of it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use raft_core::NodeId;
use raft_core::status::{MemberRole, RoleName};
use raft_net_tcp::{Client, ClientError, ClientOptions, Link, ServerStatus};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until, timeout_at};
use tracing::instrument::WithSubscriber as _;
use tracing::subscriber::NoSubscriber;

use super::SharedProcesses;
use super::blocks::{self, BlockReader};
use super::committed_terms::CommittedTerms;
use crate::client::execute::{Overview, certificate_advice, unreachable};
use crate::server::Server;

pub(super) struct Observer {
    source: Source,
    options: ClientOptions,
    /// The address of each polled server, and its client unless a poll has it.
    clients: BTreeMap<NodeId, (String, Option<Client>)>,
    /// A server that does not respond must not delay the others, so a poll may take several intervals.
    polls: FuturesUnordered<BoxFuture<'static, FinishedPoll>>,
    /// The servers to show.
    servers: BTreeMap<NodeId, ObservedServer>,
    /// Sent since the last state.
    messages: Vec<Value>,
    committed: CommittedTerms,
}

type FinishedPoll = (NodeId, Client, Result<ServerStatus, ClientError>);

/// The program that serves the page.
pub(super) enum Source {
    Demo(Box<Demo>),
    Server(Server),
}

pub(super) struct Demo {
    /// The servers that the demo has started.
    pub(super) addresses: BTreeMap<NodeId, String>,
    pub(super) processes: SharedProcesses,
    pub(super) blocks: BlockReader,
}

struct ObservedServer {
    /// Why the server takes no part in the protocol, as far as the observer can tell. `None` if it does.
    trouble: Option<&'static str>,
    /// Why its last poll has failed, if a restart would be the wrong remedy.
    cause: Option<String>,
    /// Its last response, and the time at which that arrived.
    status: Option<ServerStatus>,
    responded: Option<Instant>,
}

impl Observer {
    /// `options` are for the clients that poll the servers.
    pub(super) fn new(source: Source, options: ClientOptions) -> Self {
        Self {
            source,
            options,
            clients: BTreeMap::new(),
            polls: FuturesUnordered::new(),
            servers: BTreeMap::new(),
            messages: Vec::new(),
            committed: CommittedTerms::default(),
        }
    }

    /// Waits for one interval, and returns the state of the cluster.
    pub(super) async fn observe(&mut self) -> Value {
        let next = Instant::now() + INTERVAL;
        self.finish_polls(next).await;
        sleep_until(next).await;
        self.poll_own_server().await;
        self.start_polls();
        self.finish_polls(next + INTERVAL / 2).await;
        self.expire_statuses();
        self.check_processes();
        self.record_committed_terms();
        let blocks = self.blocks().await;
        let (via, delay_ms) = match &self.source {
            Source::Demo(demo) => (None, Some(demo.processes.lock().delay_ms)),
            Source::Server(server) => (Some(page_id(server.raft.id())), None),
        };
        let messages = std::mem::take(&mut self.messages);
        json!({
            "cluster": self.options.cluster,
            "via": via,
            "read_only": via.is_some(),
            "delay_ms": delay_ms,
            "servers": self.servers.iter().map(|(id, server)| server.describe(*id)).collect::<Value>(),
            "members": self.reference().map(|status| status.members.iter().map(|it| page_id(it.id)).collect::<Value>()),
            "voters": self.reference().and_then(voters),
            "cut": self.cut_links().into_iter().map(|(a, b)| json!([page_id(a), page_id(b)])).collect::<Value>(),
            "committed": self.committed.describe(),
            "blocks": blocks,
            "blocks_of": self.reference().map(|status| page_id(status.id)),
            "messages": messages,
            "overview": self.overview().as_ref().map(Overview::for_page),
        })
    }

    /// Returns the output of `status`, for the page of a server. There is none before the first poll of each server has
    /// ended, because its verdict would be wrong.
    fn overview(&self) -> Option<Overview> {
        let is_awaited = |id| self.servers.get(id).is_some_and(|it| it.trouble == ObservedServer::UNKNOWN.trouble);
        if matches!(self.source, Source::Demo(_)) || self.clients.keys().any(is_awaited) {
            return None;
        }
        let response = |server: &ObservedServer| match &server.status {
            Some(status) if server.trouble != Some(NO_RESPONSE) => Ok(status.clone()),
            _ => Err(ClientError::Unreachable { reason: server.cause.clone().unwrap_or(NO_RESPONSE.into()) }),
        };
        Some(Overview::new(self.servers.iter().map(|(id, server)| (*id, response(server))).collect()))
    }

    /// The server whose members and blocks the page shows: the one that serves it, or else a leader, or else the running server with
    /// the most up-to-date log.
    fn reference(&self) -> Option<&ServerStatus> {
        match &self.source {
            Source::Server(server) => self.servers.get(&server.raft.id())?.status.as_ref(),
            Source::Demo(_) => {
                self.running().max_by_key(|it| (it.role == RoleName::Leader, it.last_terms.last(), it.last_index))
            }
        }
    }

    fn running(&self) -> impl Iterator<Item = &ServerStatus> {
        self.servers.values().filter_map(ObservedServer::current_status)
    }

    async fn poll_own_server(&mut self) {
        let Source::Server(server) = &self.source else { return };
        // A request would wait while the server opens or repairs its files.
        let has_started = server.raft.status().borrow().is_some();
        let status = if has_started { server.status().await.ok() } else { None };
        self.update(server.raft.id(), status.ok_or(None));
    }

    /// Updates the list of servers, and polls each one whose last poll has ended.
    fn start_polls(&mut self) {
        let addresses = self.addresses();
        self.servers.retain(|id, _| addresses.contains_key(id));
        self.clients.retain(|id, (address, client)| {
            let is_polling = client.is_none();
            is_polling || addresses.get(id).and_then(Option::as_ref) == Some(address)
        });
        for (id, address) in addresses {
            self.servers.entry(id).or_insert(ObservedServer::UNKNOWN);
            let Some(address) = address else { continue };
            let new = || (address.clone(), Some(Client::new([(id, &address)], self.options.clone())));
            let Some(mut client) = self.clients.entry(id).or_insert_with(new).1.take() else { continue };
            self.polls.push(Box::pin(async move {
                // The page needs no authentication, so its polls must not fill the log (fault N14).
                let status = client.status(id).with_subscriber(NoSubscriber::new()).await;
                (id, client, status)
            }));
        }
    }

    /// The servers to show, each with the address to poll, if there is one.
    fn addresses(&self) -> BTreeMap<NodeId, Option<String>> {
        let members = self.reference().into_iter().flat_map(|status| &status.members);
        let mut addresses: BTreeMap<_, _> = members.map(|member| (member.id, member.address.clone())).collect();
        match &self.source {
            Source::Demo(demo) => addresses.extend(demo.addresses.iter().map(|(id, it)| (*id, Some(it.clone())))),
            // Its own status needs no connection.
            Source::Server(server) => drop(addresses.insert(server.raft.id(), None)),
        }
        addresses
    }

    async fn finish_polls(&mut self, until: Instant) {
        while let Ok(Some((id, client, status))) = timeout_at(until, self.polls.next()).await {
            self.clients.entry(id).and_modify(|(_, idle)| *idle = Some(client));
            // The page needs no authentication, so it shows only the causes that call for another remedy.
            self.update(id, status.map_err(|error| certificate_advice(&error).map(|_| unreachable(&error))));
        }
    }

    /// Records the result of a poll. An error may have a [cause](ObservedServer::cause).
    fn update(&mut self, id: NodeId, status: Result<ServerStatus, Option<String>>) {
        let server = self.servers.entry(id).or_insert(ObservedServer::UNKNOWN);
        server.cause = status.as_ref().err().cloned().flatten();
        let Ok(status) = status else {
            server.trouble = Some(NO_RESPONSE);
            return;
        };
        // After a gap, the messages could be too old to be drawn as in flight.
        if let Some(before) = server.current_status() {
            self.messages.extend(sent_between(before, &status));
        }
        server.trouble = if status.fault.is_some() { Some("halted") } else { None };
        server.status = Some(status);
        server.responded = Some(Instant::now());
    }

    /// A poll may take seconds to fail. Until then, the page would show an old role as the current one.
    fn expire_statuses(&mut self) {
        for server in self.servers.values_mut() {
            if server.responded.is_some_and(|at| at.elapsed() > STATUS_AGE_MAX) {
                server.trouble = Some(NO_RESPONSE);
            }
        }
    }

    /// Marks the stopped and the paused servers of the demo. A poll cannot tell these from slow ones.
    fn check_processes(&mut self) {
        let Source::Demo(demo) = &self.source else { return };
        let mut processes = demo.processes.lock();
        for (id, server) in self.servers.iter_mut().filter(|(id, _)| demo.addresses.contains_key(id)) {
            server.trouble = processes.state(*id).or(server.trouble);
        }
    }

    fn record_committed_terms(&mut self) {
        let Some(lineage) = self.reference().map(|status| status.lineage) else { return };
        // A server with another lineage has committed other entries.
        let statuses = self.servers.values().flat_map(|server| &server.status).filter(|it| it.lineage == lineage);
        for status in statuses.clone() {
            self.committed.record(&status.last_terms, status.last_index, status.commit_index);
        }
        self.committed.forget_before(statuses.map(|status| status.commit_index).min().unwrap_or_default());
    }

    /// The links that are cut on purpose, each with the lower id first.
    fn cut_links(&self) -> BTreeSet<(NodeId, NodeId)> {
        // The demo also has the links between two stopped servers.
        if let Source::Demo(demo) = &self.source {
            return demo.processes.lock().cut.iter().map(|&(a, b)| (NodeId(a.into()), NodeId(b.into()))).collect();
        }
        let links = self.running().flat_map(|status| status.cut.iter().map(|link| (status.id, *link)));
        let between_servers = |(own, link): (NodeId, Link)| match link {
            Link::Server(other) => Some((own.min(other), own.max(other))),
            Link::Client(_) => None,
        };
        links.filter_map(between_servers).collect()
    }

    /// The newest blocks of the [reference](Self::reference), or `None` if it does not provide them now.
    async fn blocks(&mut self) -> Option<Vec<Value>> {
        let status = self.reference()?.clone();
        match &mut self.source {
            Source::Demo(demo) => demo.blocks.read(&status).await,
            Source::Server(server) => blocks::without_contents(server).await,
        }
    }
}

impl ObservedServer {
    const UNKNOWN: Self = Self { trouble: Some("unknown"), cause: None, status: None, responded: None };

    fn current_status(&self) -> Option<&ServerStatus> {
        if self.trouble.is_none() { self.status.as_ref() } else { None }
    }

    /// The server in the format of `draw.js`.
    fn describe(&self, id: NodeId) -> Value {
        let Some(status) = &self.status else {
            return json!({ "id": page_id(id), "up": false, "trouble": self.trouble });
        };
        let membership = status.member_role(id);
        json!({
            "id": page_id(id),
            "up": self.trouble.is_none(),
            "trouble": self.trouble,
            "role": status.role.to_string(),
            "term": status.term.0,
            "leader": status.leader.map(page_id),
            "member": membership.is_some(),
            "voter": matches!(membership, Some(MemberRole::Voter | MemberRole::Leaving)),
            "lost_disk": membership == Some(MemberRole::Replaced),
            "votes": status.votes,
            "timer": [status.silence.as_millis(), status.election_timeout.as_millis()],
            "first": status.first_index.0,
            "last": status.last_index.0,
            "commit": status.commit_index.0,
            "terms": status.last_terms.iter().map(|term| term.0).collect::<Value>(),
        })
    }
}

/// Returns the voters if each majority of them is a quorum. That may be false during a change of the members, and after a lost disk.
fn voters(status: &ServerStatus) -> Option<Vec<Value>> {
    if status.is_changing || status.members.iter().any(|member| member.role == MemberRole::Replaced) {
        return None;
    }
    let voters = status.members.iter().filter(|member| member.role == MemberRole::Voter);
    Some(voters.map(|member| page_id(member.id)).collect())
}

/// Returns an id for the page. JavaScript would round a number with more than 53 bits, so such an id is a string.
fn page_id(id: NodeId) -> Value {
    if id.0 < 1 << f64::MANTISSA_DIGITS { id.0.into() } else { id.to_string().into() }
}

/// One message for each kind and receiver of which the server has sent more since the last poll.
fn sent_between(before: &ServerStatus, now: &ServerStatus) -> impl Iterator<Item = Value> {
    let increased = now.sent.iter().filter(|(key, count)| before.sent.get(key).is_none_or(|before| *count > before));
    increased.map(|((to, kind), _)| json!({ "from": page_id(now.id), "to": page_id(*to), "kind": kind.name() }))
}

const NO_RESPONSE: &str = "no response";

/// With a message delay of 200 ms, each phase of an election lasts for several intervals.
const INTERVAL: Duration = Duration::from_millis(100);

/// Five intervals, so that one slow poll does not count. `live.html` names this time.
const STATUS_AGE_MAX: Duration = Duration::from_millis(500);
