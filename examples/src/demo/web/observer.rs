//! Collects the state of all servers, and derives events from its changes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use raft_core::status::{MemberRole, RoleName};
use raft_core::{NodeId, Term};
use raft_net_tcp::{Client, ClientOptions, ServerStatus};
use serde_json::{Value, json};
use tokio::time::{sleep_until, timeout_at};
use tracing::instrument::WithSubscriber as _;
use tracing::subscriber::NoSubscriber;

use super::{SharedProcesses, blocks, lock};
use crate::client::execute::merged;
use crate::server::Server;

pub(super) struct Observer {
    source: Source,
    options: ClientOptions,
    /// The servers to show, and whether each votes.
    members: BTreeMap<NodeId, bool>,
    /// The address of each polled server, and its client unless a poll has it.
    clients: BTreeMap<NodeId, (String, Option<Client>)>,
    /// A server that does not respond must not delay the others, so a poll may take several intervals.
    polls: FuturesUnordered<BoxFuture<'static, (NodeId, Client, Option<ServerStatus>)>>,
    servers: BTreeMap<NodeId, PolledServer>,
    cut: BTreeSet<(u16, u16)>,
    /// Newest first.
    blocks: Vec<Value>,
    /// Sent since the last state.
    messages: Vec<Value>,
    events: VecDeque<Value>,
    last_event: u64,
    leader_seen_at: Option<Instant>,
    second_began: Instant,
    writes: u64,
    writes_per_s: VecDeque<u64>,
    commit_ms: VecDeque<Option<f64>>,
}

/// The program that serves the page.
pub(super) enum Source {
    Demo(Box<Demo>),
    Server(Server),
}

pub(super) struct Demo {
    pub(super) addresses: BTreeMap<NodeId, String>,
    pub(super) processes: SharedProcesses,
    /// Reads the blocks.
    pub(super) operator: Client,
    pub(super) latencies: Arc<Mutex<Vec<f64>>>,
}

struct PolledServer {
    is_up: bool,
    status: ServerStatus,
}

impl Observer {
    /// `options` are for the clients that poll the servers.
    pub(super) fn new(source: Source, options: ClientOptions) -> Self {
        Self {
            source,
            options,
            members: BTreeMap::new(),
            clients: BTreeMap::new(),
            polls: FuturesUnordered::new(),
            servers: BTreeMap::new(),
            cut: BTreeSet::new(),
            blocks: Vec::new(),
            messages: Vec::new(),
            events: VecDeque::new(),
            last_event: 0,
            leader_seen_at: None,
            second_began: Instant::now(),
            writes: 0,
            writes_per_s: [0; SECONDS].into(),
            commit_ms: [None; SECONDS].into(),
        }
    }

    /// Waits for one interval, and returns the state in the format that the page expects.
    pub(super) async fn observe(&mut self) -> Value {
        let next = tokio::time::Instant::now() + INTERVAL;
        self.finish_polls(next).await;
        sleep_until(next).await;
        self.start_polls().await;
        self.finish_polls(next + INTERVAL / 2).await;
        self.update_links();
        self.fetch_blocks().await;
        self.count_seconds();
        if self.leader().is_some() {
            self.leader_seen_at = Some(Instant::now());
        }
        let (via, delay_ms) = match &self.source {
            Source::Demo(demo) => (self.running().map(|status| status.id).next(), demo.processes.lock().delay_ms),
            Source::Server(server) => (Some(server.raft.id()), 0),
        };
        let messages = std::mem::take(&mut self.messages);
        json!({
            "cluster": self.options.cluster,
            "via": via.map(|id| id.0),
            "read_only": matches!(self.source, Source::Server(_)),
            "delay_ms": delay_ms,
            "now_ms": now_ms(),
            "servers": self.members.iter().map(|(id, votes)| self.server(*id, *votes)).collect::<Vec<_>>(),
            "cut": self.cut.iter().flat_map(|(a, b)| [[a, b], [b, a]]).collect::<Vec<_>>(),
            "commit": self.running().map(|status| status.commit_index.0).max().unwrap_or_default(),
            "blocks": self.blocks,
            "messages": messages,
            "events": self.events,
            "writes_per_s": self.writes_per_s,
            "commit_ms": self.commit_ms,
        })
    }

    async fn start_polls(&mut self) {
        let addresses = match &self.source {
            Source::Demo(demo) => {
                self.members = demo.addresses.keys().map(|id| (*id, true)).collect();
                demo.addresses.clone()
            }
            Source::Server(server) => self.poll_own_server(&server.clone()).await,
        };
        self.servers.retain(|id, _| self.members.contains_key(id));
        self.clients.retain(|id, (address, client)| client.is_none() || addresses.get(id) == Some(address));
        for (id, address) in addresses {
            let new = || (address.clone(), Some(Client::new([(id, &address)], self.options.clone())));
            let Some(mut client) = self.clients.entry(id).or_insert_with(new).1.take() else { continue };
            self.polls.push(Box::pin(async move {
                // A stranger can open the page, so its polls must not fill the log (fault N14).
                let status = client.status(id).with_subscriber(NoSubscriber::new()).await.ok();
                (id, client, status)
            }));
        }
    }

    /// Returns the addresses of the other members.
    async fn poll_own_server(&mut self, server: &Server) -> BTreeMap<NodeId, String> {
        let id = server.raft.id();
        let is_running = server.raft.status().borrow().is_some();
        let status = if is_running { server.status().await.ok() } else { None };
        self.update(id, status);
        let members = self.servers.get(&id).map(|own| own.status.members.as_slice()).unwrap_or_default();
        let votes = |role| !matches!(role, MemberRole::Learner | MemberRole::CatchingUp);
        self.members = members.iter().map(|member| (member.id, votes(member.role))).collect();
        self.members.entry(id).or_default();
        members.iter().filter(|member| member.id != id).filter_map(|it| Some((it.id, it.address.clone()?))).collect()
    }

    async fn finish_polls(&mut self, until: tokio::time::Instant) {
        while let Ok(Some((id, client, status))) = timeout_at(until, self.polls.next()).await {
            self.clients.entry(id).and_modify(|(_, idle)| *idle = Some(client));
            self.update(id, status);
        }
    }

    fn running(&self) -> impl Iterator<Item = &ServerStatus> {
        self.servers.values().filter(|server| server.is_up).map(|server| &server.status)
    }

    fn leader(&self) -> Option<&ServerStatus> {
        self.running().filter(|status| status.role == RoleName::Leader).max_by_key(|status| status.term)
    }

    fn server(&self, id: NodeId, is_voter: bool) -> Value {
        let Some(PolledServer { is_up, status }) = self.servers.get(&id) else {
            return json!({
                "id": id.0, "voter": is_voter, "up": false, "term": "?", "role": "follower",
                "last": 0, "match": 0, "no_response": true, "commit": 0,
            });
        };
        let followers = self.leader().map(|leader| leader.followers.as_slice()).unwrap_or_default();
        let known = followers.iter().find(|(id, _)| *id == status.id).map(|(_, match_index)| *match_index);
        // The leader knows how far the log of a follower equals its own.
        let matching = known.map_or(status.last_index, |known| {
            known.unwrap_or_default().max(status.commit_index).min(status.last_index)
        });
        json!({
            "id": status.id.0,
            "voter": is_voter,
            "up": is_up,
            "term": status.term.0,
            "role": status.role.to_string(),
            "votes": status.votes,
            "silent_ms": (status.role != RoleName::Leader).then_some(status.silence.as_millis()),
            "timeout_ms": status.election_timeout.as_millis(),
            "last": status.last_index.0,
            "match": matching.0,
            "no_response": known == Some(None),
            "commit": status.commit_index.0,
        })
    }

    fn update(&mut self, id: NodeId, status: Option<ServerStatus>) {
        let before = self.running().find(|status| status.id == id).cloned();
        let Some(status) = status else {
            if let Some(status) = before {
                self.report("stopped", json!({ "server": id.0, "led": status.role == RoleName::Leader }));
                self.servers.insert(id, PolledServer { is_up: false, status });
            }
            return;
        };
        if !self.servers.contains_key(&id) {
            self.report("found", json!({ "server": id.0, "term": status.term.0, "role": status.role.to_string() }));
        } else {
            if before.is_none() {
                self.report("started", json!({ "server": id.0 }));
            }
            self.report_role(before.as_ref(), &status);
        }
        if let Some(before) = &before {
            self.messages.extend(sent_between(before, &status));
            if before.role == RoleName::Leader && status.role == RoleName::Leader {
                let applied = status.applied_commands.saturating_sub(before.applied_commands);
                self.writes = self.writes.saturating_add(applied);
            }
        }
        self.servers.insert(id, PolledServer { is_up: true, status });
    }

    fn report_role(&mut self, before: Option<&ServerStatus>, now: &ServerStatus) {
        let role = |status: &ServerStatus| (status.role, status.term, status.leader);
        for kind in role_events(before.map_or((RoleName::Follower, now.term, None), role), role(now)) {
            let details = match kind {
                "resigned" if before.is_some_and(|before| before.term == now.term) => json!({ "reason": "quorum" }),
                // The silence began with the last message of a leader, and lasted for the election timeout.
                "prevote" => json!({ "silent_ms": before.map_or(0, |before| before.election_timeout.as_millis()) }),
                "elected" => json!({ "without_ms": self.leader_seen_at.map(|seen_at| seen_at.elapsed().as_millis()) }),
                _ => json!({ "leader": now.leader.map(|leader| leader.0) }),
            };
            self.report(kind, merged(json!({ "server": now.id.0, "term": now.term.0 }), details));
        }
    }

    fn update_links(&mut self) {
        let Source::Demo(demo) = &self.source else { return };
        let cut = demo.processes.lock().cut.clone();
        let before = std::mem::replace(&mut self.cut, cut.clone());
        for (kind, changed) in [("cut", cut.difference(&before)), ("restored", before.difference(&cut))] {
            let links: Vec<_> = changed.flat_map(|(a, b)| [[a, b], [b, a]]).collect();
            if !links.is_empty() {
                self.report(kind, json!({ "links": links }));
            }
        }
    }

    fn report(&mut self, kind: &str, event: Value) {
        self.last_event = self.last_event.saturating_add(1);
        if self.events.len() >= EVENTS_MAX {
            self.events.pop_front();
        }
        self.events.push_back(merged(event, json!({ "n": self.last_event, "at_ms": now_ms(), "kind": kind })));
    }

    /// Keeps the old blocks if no server can provide the newest.
    async fn fetch_blocks(&mut self) {
        let newest =
            self.running().max_by_key(|status| (status.role == RoleName::Leader, status.term, status.last_index));
        let Some((id, last)) = newest.map(|status| (status.id, status.last_index)) else { return };
        let blocks = match &mut self.source {
            Source::Demo(demo) => blocks::with_contents(&mut demo.operator, id, last).await,
            Source::Server(server) => blocks::without_contents(server).await,
        };
        if let Some(blocks) = blocks {
            self.blocks = blocks;
        }
    }

    fn count_seconds(&mut self) {
        if self.second_began.elapsed() < Duration::from_secs(1) {
            return;
        }
        self.second_began = Instant::now();
        let mut latencies = match &self.source {
            Source::Demo(demo) => std::mem::take(&mut *lock(&demo.latencies)),
            Source::Server(_) => Vec::new(),
        };
        latencies.sort_by(f64::total_cmp);
        self.commit_ms.pop_front();
        self.commit_ms.push_back(latencies.get(latencies.len() / 2).copied());
        self.writes_per_s.pop_front();
        self.writes_per_s.push_back(std::mem::take(&mut self.writes));
    }
}

/// The role and the term of a server, and its leader.
type Role = (RoleName, Term, Option<NodeId>);

/// The kinds of events for a change. The timeline takes its colours from them, so each new role has one.
fn role_events((role_before, term_before, leader_before): Role, (role, term, leader): Role) -> Vec<&'static str> {
    let has_resigned = role_before == RoleName::Leader && (role, term) != (role_before, term_before);
    let event = match role {
        RoleName::Follower if leader.is_some() && (role, leader) != (role_before, leader_before) => Some("follows"),
        RoleName::Leader if (role, term) != (role_before, term_before) => Some("elected"),
        RoleName::PreCandidate if role != role_before => Some("prevote"),
        RoleName::Candidate if role != role_before => Some("candidate"),
        RoleName::Follower if role != role_before && !has_resigned => Some("waits"),
        _ => None,
    };
    has_resigned.then_some("resigned").into_iter().chain(event).collect()
}

/// One message for each kind and receiver of which the server has sent more since the last poll.
fn sent_between(before: &ServerStatus, now: &ServerStatus) -> impl Iterator<Item = Value> {
    let from = now.id.0;
    now.sent.iter().flat_map(move |(to, sent)| {
        let before = before.sent.iter().find(|(id, _)| id == to).map(|(_, sent)| *sent).unwrap_or_default();
        let names = ["heartbeat", "block", "ask", "vote", "ack"];
        let counts = (*sent).into_iter().zip(before).zip(names);
        let increased = counts.filter(|((now, before), _)| now > before);
        increased.map(move |(_, kind)| json!({ "from": from, "to": to.0, "kind": kind }))
    })
}

fn now_ms() -> u128 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis()
}

const INTERVAL: Duration = Duration::from_millis(100);

/// A browser that connects later receives this many events.
const EVENTS_MAX: usize = 50;

/// Length of the charts.
const SECONDS: usize = 60;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_candidate_that_becomes_a_follower_has_an_event_even_without_a_leader() {
        let waiting = (RoleName::Follower, Term(2), None);
        assert_eq!(role_events((RoleName::PreCandidate, Term(1), None), waiting), ["waits"]);
        assert_eq!(role_events(waiting, (RoleName::Follower, Term(2), Some(NodeId(3)))), ["follows"]);
        assert_eq!(role_events((RoleName::Leader, Term(1), Some(NodeId(1))), waiting), ["resigned"]);
        assert!(role_events(waiting, waiting).is_empty());
    }
}
