//! Collects the state of all servers, and derives events from its changes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use futures_util::future::join_all;
use raft_core::{Digest, Entry, LogIndex, NodeId, Payload, RoleName};
use raft_kv::link;
use raft_net_tcp::{Client, ClientOptions, ServerStatus};
use serde_json::{Value, json};

use super::{SharedProcesses, lock};
use crate::execute::merged;
use crate::options::{CLIENT_MAX, SharedArgs};
use crate::server_console;

pub(super) struct Observer {
    cluster: String,
    processes: SharedProcesses,
    clients: BTreeMap<NodeId, Client>,
    servers: BTreeMap<NodeId, PolledServer>,
    cut: BTreeSet<(u16, u16)>,
    /// Newest first.
    blocks: Vec<Value>,
    events: VecDeque<Value>,
    last_event: u64,
    leader_seen_at: Option<Instant>,
    second_began: Instant,
    writes: u64,
    writes_per_s: VecDeque<u64>,
    commit_ms: VecDeque<Option<f64>>,
    latencies: Arc<Mutex<Vec<f64>>>,
}

struct PolledServer {
    is_up: bool,
    status: ServerStatus,
}

impl Observer {
    pub(super) fn new(
        shared: &SharedArgs,
        processes: SharedProcesses,
        latencies: Arc<Mutex<Vec<f64>>>,
    ) -> Result<Self, String> {
        // A server that does not answer must not delay the display for long.
        let options = ClientOptions { deadline: Duration::from_millis(300), ..ClientOptions::default() };
        let client = shared.client(CLIENT_MAX, options)?;
        Ok(Self {
            cluster: shared.cluster.clone(),
            processes,
            clients: client.servers().map(|id| (id, client.operator())).collect(),
            servers: BTreeMap::new(),
            cut: BTreeSet::new(),
            blocks: Vec::new(),
            events: VecDeque::new(),
            last_event: 0,
            leader_seen_at: None,
            second_began: Instant::now(),
            writes: 0,
            writes_per_s: [0; SECONDS].into(),
            commit_ms: [None; SECONDS].into(),
            latencies,
        })
    }

    /// Returns the state in the format that the page expects.
    pub(super) async fn observe(&mut self) -> Value {
        let statuses = self.clients.iter_mut().map(async |(id, client)| (*id, client.status(*id).await.ok()));
        let statuses = join_all(statuses).await;
        let mut messages = Vec::new();
        for (id, status) in statuses {
            self.update(id, status, &mut messages);
        }
        self.update_links();
        self.fetch_blocks().await;
        self.count_seconds();
        if self.leader().is_some() {
            self.leader_seen_at = Some(Instant::now());
        }
        json!({
            "cluster": self.cluster,
            "via": self.running().map(|status| status.id.0).next(),
            "read_only": false,
            "delay_ms": self.processes.lock().delay_ms,
            "now_ms": now_ms(),
            "servers": self.servers.values().map(|server| self.server(server)).collect::<Vec<_>>(),
            "cut": self.cut.iter().flat_map(|(a, b)| [[a, b], [b, a]]).collect::<Vec<_>>(),
            "commit": self.running().map(|status| status.commit_index.0).max().unwrap_or_default(),
            "blocks": self.blocks,
            "messages": messages,
            "events": self.events,
            "writes_per_s": self.writes_per_s,
            "commit_ms": self.commit_ms,
        })
    }

    fn running(&self) -> impl Iterator<Item = &ServerStatus> {
        self.servers.values().filter(|server| server.is_up).map(|server| &server.status)
    }

    fn leader(&self) -> Option<&ServerStatus> {
        self.running().filter(|status| status.role == RoleName::Leader).max_by_key(|status| status.term)
    }

    fn server(&self, PolledServer { is_up, status }: &PolledServer) -> Value {
        let followers = self.leader().map(|leader| leader.followers.as_slice()).unwrap_or_default();
        let known = followers.iter().find(|(id, _)| *id == status.id).map(|(_, match_index)| *match_index);
        // The leader knows how far the log of a follower equals its own.
        let matching = known.map_or(status.last_index, |known| {
            known.unwrap_or_default().max(status.commit_index).min(status.last_index)
        });
        json!({
            "id": status.id.0,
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

    fn update(&mut self, id: NodeId, status: Option<ServerStatus>, messages: &mut Vec<Value>) {
        let before = self.running().find(|status| status.id == id).cloned();
        let Some(status) = status else {
            if let Some(status) = before {
                self.report("stopped", json!({ "server": id.0, "led": status.role == RoleName::Leader }));
                self.servers.insert(id, PolledServer { is_up: false, status });
            }
            return;
        };
        if before.is_none() {
            self.report("started", json!({ "server": id.0 }));
        }
        self.report_role(before.as_ref(), &status);
        if let Some(before) = &before {
            messages.extend(sent_between(before, &status));
            if before.role == RoleName::Leader && status.role == RoleName::Leader {
                let applied = status.applied_commands.saturating_sub(before.applied_commands);
                self.writes = self.writes.saturating_add(applied);
            }
        }
        self.servers.insert(id, PolledServer { is_up: true, status });
    }

    fn report_role(&mut self, before: Option<&ServerStatus>, now: &ServerStatus) {
        let (server, term) = (now.id.0, now.term.0);
        let role_before = before.map_or(RoleName::Follower, |before| before.role);
        let is_new_term = before.is_none_or(|before| before.term != now.term);
        if role_before == RoleName::Leader && (now.role != RoleName::Leader || is_new_term) {
            let reason = if is_new_term { "term" } else { "quorum" };
            self.report("resigned", json!({ "server": server, "term": term, "reason": reason }));
        }
        match now.role {
            // No change, and no second election of the same leader.
            role if role == role_before && !(is_new_term && role == RoleName::Leader) => {}
            RoleName::PreCandidate => {
                // The silence began with the last message of a leader, and lasted for the election timeout.
                let silence = before.map_or(Duration::ZERO, |before| before.election_timeout);
                self.report("prevote", json!({ "server": server, "term": term, "silent_ms": silence.as_millis() }));
            }
            RoleName::Candidate => self.report("candidate", json!({ "server": server, "term": term })),
            RoleName::Leader => {
                let without = self.leader_seen_at.map(|seen_at| seen_at.elapsed().as_millis());
                self.report("elected", json!({ "server": server, "term": term, "without_ms": without }));
            }
            RoleName::Follower => {
                if let Some(leader) = now.leader {
                    self.report("follows", json!({ "server": server, "term": term, "leader": leader.0 }));
                }
            }
        }
    }

    fn update_links(&mut self) {
        let cut = self.processes.lock().cut.clone();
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
        let source =
            self.running().max_by_key(|status| (status.role == RoleName::Leader, status.term, status.last_index));
        let Some((source, last)) = source.map(|status| (status.id, status.last_index)) else { return };
        let Some(client) = self.clients.get_mut(&source) else { return };
        let first = LogIndex(last.0.saturating_sub(BLOCKS.saturating_sub(1)).max(1));
        if let Ok((previous, entries)) = client.blocks(source, first, last).await {
            let mut previous = previous.unwrap_or(Digest([0; 32]));
            self.blocks.clear();
            for entry in &entries {
                let hash = link(&previous, entry);
                self.blocks.insert(0, block(entry, &format!("{previous:.16}"), &format!("{hash:.16}")));
                previous = hash;
            }
        }
    }

    fn count_seconds(&mut self) {
        if self.second_began.elapsed() < Duration::from_secs(1) {
            return;
        }
        self.second_began = Instant::now();
        let mut latencies = std::mem::take(&mut *lock(&self.latencies));
        latencies.sort_by(f64::total_cmp);
        self.commit_ms.pop_front();
        self.commit_ms.push_back(latencies.get(latencies.len() / 2).copied());
        self.writes_per_s.pop_front();
        self.writes_per_s.push_back(std::mem::take(&mut self.writes));
    }
}

fn block(entry: &Entry, previous: &str, hash: &str) -> Value {
    let content = server_console::content(entry.payload.kind(), entry.payload.bytes());
    let (commands, note) = if matches!(entry.payload, Payload::Command(_)) { (&*content, "") } else { ("", &*content) };
    let commands: Vec<&str> = commands.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    json!({
        "height": entry.index.0,
        "term": entry.term.0,
        "hash": hash,
        "previous": previous,
        "commands": commands,
        "note": note.trim(),
    })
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

/// Number of blocks that the page shows.
const BLOCKS: u64 = 16;

/// A browser that connects later receives this many events.
const EVENTS_MAX: usize = 50;

/// Length of the charts.
const SECONDS: usize = 60;
