//! The state of a cluster in the format of `docs/lesson/draw.js`.

use raft_core::message::{AppendEntries, AppendEntriesResponse, Body, ReadIndexResponse};
use raft_core::{Configuration, Entry, LogIndex, Message, NodeId, Payload, Term};
use serde::Serialize;

use super::Verdict;
use super::client::{Client, executed};
use crate::cluster::{Cluster, all_entries};
use crate::notation;

#[derive(Serialize)]
pub struct Picture {
    servers: Vec<Server>,
    cut: Vec<(u64, u64)>,
    messages: Vec<MessageInFlight>,
    client: Option<Client>,
    /// Only a challenge has one.
    pub verdict: Option<Verdict>,
}

#[derive(Serialize)]
struct Server {
    id: u64,
    trouble: Option<&'static str>,
    role: String,
    term: u64,
    votes: usize,
    voted_for: Option<u64>,
    timer: (u32, u32),
    member: bool,
    voter: bool,
    configuration: String,
    first: u64,
    last: u64,
    commit: u64,
    terms: Vec<u64>,
    contents: Vec<String>,
    executed: Vec<String>,
    /// On a leader: the id, the `nextIndex` and the `matchIndex` of each follower.
    followers: Vec<(u64, u64, u64)>,
}

#[derive(Serialize)]
struct MessageInFlight {
    from: u64,
    to: u64,
    kind: &'static str,
    details: String,
}

impl Picture {
    pub(super) fn new(cluster: &Cluster, client: Option<Client>, verdict: Option<Verdict>) -> Self {
        let servers = cluster.ids().map(|id| server(cluster, id)).collect();
        let messages = cluster.network.iter().map(message).collect();
        Self { servers, cut: cluster.cut.clone(), messages, client, verdict }
    }
}

fn server(cluster: &Cluster, id: u64) -> Server {
    let node = cluster.node(id);
    let status = node.status();
    let followers = status.followers.iter();
    Server {
        id,
        trouble: if cluster.down.contains(&id) { Some("crashed") } else { None },
        role: status.role.to_string(),
        term: status.term.0,
        votes: node.votes(),
        voted_for: node.voted_for().map(|candidate| candidate.0),
        timer: node.election_timer(),
        member: status.configuration.is_member(status.id),
        voter: status.configuration.is_voter(status.id),
        configuration: configuration(&status.configuration),
        first: status.first_index.0,
        last: status.last_index.0,
        commit: status.commit_index.0,
        terms: cluster.log(id),
        contents: all_entries(node).iter().map(content).collect(),
        executed: executed(cluster, id),
        followers: followers.map(|(id, progress)| (id.0, progress.next_index().0, progress.match_index().0)).collect(),
    }
}

fn configuration(configuration: &Configuration) -> String {
    let list = |ids: &[NodeId]| ids.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" ");
    let voters = list(configuration.voters());
    match (configuration.voters_outgoing(), configuration.learners()) {
        ([], []) => format!("voters {voters}"),
        ([], learners) => format!("voters {voters}, learners {}", list(learners)),
        (old, _) => format!("joint: old voters {}, new voters {voters}", list(old)),
    }
}

/// A word that fits into the picture of an entry.
fn content(entry: &Entry) -> String {
    match &entry.payload {
        Payload::Noop => "no-op".into(),
        // `log` names its commands by their index alone. Entries that conflict would seem to have the same command.
        Payload::Command(command) if *command == format!("c{}", entry.index) => String::new(),
        Payload::Command(command) => notation::payload(command),
        Payload::Configuration(bytes) if Configuration::from_bytes(bytes).unwrap().is_joint() => "joint".into(),
        Payload::Configuration(_) => "config".into(),
        Payload::StateDigest(_) => "digest".into(),
    }
}

fn message(message @ Message { from, to, term, body, .. }: &Message) -> MessageInFlight {
    let details = match body {
        Body::PreVote(request) => {
            format!("for term {}; {}", request.next_term, log_end(request.last_log_index, request.last_log_term))
        }
        Body::PreVoteResponse(response) => format!("for term {}", response.next_term),
        Body::RequestVote(request) => {
            format!("in term {term}; {}", log_end(request.last_log_index, request.last_log_term))
        }
        Body::AppendEntries(request) => {
            format!("in term {term}; {}; commit index {}", append(request), request.leader_commit)
        }
        Body::AppendEntriesResponse(AppendEntriesResponse::Accepted { match_index }) => {
            format!("in term {term}; the logs are equal up to entry {match_index}")
        }
        Body::AppendEntriesResponse(AppendEntriesResponse::Rejected { hint_index, hint_term, .. })
            if hint_index.0 > 0 =>
        {
            format!("in term {term}; hint: it has entry {hint_index} of term {hint_term}")
        }
        Body::Heartbeat(request) => format!("in term {term}; commit index {}", request.leader_commit),
        Body::ReadIndexResponse(ReadIndexResponse { index: Some(index), .. }) => {
            format!("in term {term}; commit index {index}")
        }
        Body::ReadIndexResponse(_) => format!("in term {term}; refused"),
        _ => format!("in term {term}"),
    };
    // `MessageKind` does not tell these from bookkeeping.
    let kind = match body {
        Body::ReadIndex(_) => "read_request",
        Body::ReadIndexResponse(_) => "read_response",
        _ => message.kind().name(),
    };
    MessageInFlight { from: from.0, to: to.0, kind, details }
}

fn log_end(index: LogIndex, term: Term) -> String {
    if index == LogIndex(0) {
        "its log is empty".into()
    } else {
        format!("its log ends with entry {index} of term {term}")
    }
}

fn append(AppendEntries { entries, prev_log_index, prev_log_term, .. }: &AppendEntries) -> String {
    let entries = match &entries[..] {
        [] => "no entries".into(),
        [only] => format!("entry {}", only.index),
        [first, .., last] => format!("entries {} to {}", first.index, last.index),
    };
    if *prev_log_index == LogIndex(0) {
        entries
    } else {
        format!("{entries}, after entry {prev_log_index} of term {prev_log_term}")
    }
}
