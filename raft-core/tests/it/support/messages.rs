//! Short constructors for messages. They come from a disk without an incarnation, unless [`from_disk`] sets one.

use raft_core::message::{
    AppendEntries, AppendEntriesResponse, Body, Heartbeat, HeartbeatResponse, PreVoteResponse, RequestVote,
    RequestVoteResponse,
};
use raft_core::storage::Incarnation;
use raft_core::{Action, Entry, LogIndex, Message, NodeId, StateMachine, Storage, Term, Transport};

use crate::support::cluster::entries;
use crate::support::server::Server;

pub fn message(from: u64, to: u64, term: u64, body: Body) -> Message {
    Message::new(NodeId(from), NodeId(to), Term(term), body)
}

/// Passes a message to a server, with the settings of that server.
pub fn receive(server: &mut Server<impl StateMachine, impl Storage, impl Transport>, message: Message) {
    let settings = server.node().settings_digest();
    server.receive(Message { settings, ..message });
}

/// The messages among these actions that go to `to`.
pub fn sent_to(actions: &[Action], to: u64) -> Vec<Body> {
    let sent = |action: &Action| match action {
        Action::Send(message) if message.to == NodeId(to) => Some(message.body.clone()),
        _ => None,
    };
    actions.iter().filter_map(sent).collect()
}

pub fn send(from: u64, to: u64, term: u64, body: Body) -> Action {
    Action::Send(message(from, to, term, body))
}

/// The request of a candidate whose last entry is (term, index).
pub fn request_vote((term, index): (u64, u64)) -> Body {
    let last_log_term = Term(term);
    let last_log_index = LogIndex(index);
    Body::RequestVote(RequestVote { last_log_index, last_log_term, leadership_transfer: false })
}

pub fn vote(vote_granted: bool) -> Body {
    Body::RequestVoteResponse(RequestVoteResponse { vote_granted })
}

pub fn pre_vote_response(next_term: u64, vote_granted: bool) -> Body {
    Body::PreVoteResponse(PreVoteResponse { next_term: Term(next_term), vote_granted })
}

/// Commands of these terms after the entry (term, index).
pub fn append(prev @ (term, index): (u64, u64), terms: &[u64], commit: u64) -> Body {
    let log = [&vec![term; index as usize], terms].concat();
    append_entries(prev, entries(&log).split_off(index as usize), commit)
}

/// These entries after the entry (term, index).
pub fn append_entries((term, index): (u64, u64), entries: Vec<Entry>, commit: u64) -> Body {
    Body::AppendEntries(AppendEntries {
        prev_log_index: LogIndex(index),
        prev_log_term: Term(term),
        prev_log_hash: None,
        leader_commit: LogIndex(commit),
        entries: entries.into(),
    })
}

pub fn append_response(response: AppendEntriesResponse) -> Body {
    Body::AppendEntriesResponse(response)
}

pub fn accepted(match_index: u64) -> Body {
    append_response(AppendEntriesResponse::Accepted { match_index: LogIndex(match_index) })
}

/// The rejection of an append after `prev`, with the hint (term, index).
pub fn rejected(prev: u64, (term, index): (u64, u64)) -> Body {
    let prev_log_index = LogIndex(prev);
    let hint_term = Term(term);
    let hint_index = LogIndex(index);
    append_response(AppendEntriesResponse::Rejected { prev_log_index, hint_index, hint_term })
}

pub fn diverged(prev: u64) -> Body {
    append_response(AppendEntriesResponse::Diverged { prev_log_index: LogIndex(prev) })
}

pub fn heartbeat(commit: u64) -> Body {
    heartbeat_of_round(commit, 0)
}

pub fn heartbeat_of_round(commit: u64, round: u64) -> Body {
    Body::Heartbeat(Heartbeat { leader_commit: LogIndex(commit), round })
}

pub fn heartbeat_response(round: u64) -> Body {
    Body::HeartbeatResponse(HeartbeatResponse { round, is_watched: true })
}

/// The same message from the disk with this incarnation.
pub fn from_disk(incarnation: u64, message: Message) -> Message {
    Message { from_incarnation: Incarnation(incarnation), ..message }
}
