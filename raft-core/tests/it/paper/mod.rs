//! One test per claim of the Raft paper (extended version), in its order: the rules of Figure 2, the properties of
//! Figure 3, and §5 to §8 with Figures 7, 8 and 13. The name of each test begins with the place in the paper.
//!
//! This crate differs from the paper in three points that are visible here. A server requests pre-votes before it
//! becomes a candidate, the first append of a leader contains its no-op, and heartbeats are separate messages.

use raft_core::error::{PeerFault, Refusal, StorageError};
use raft_core::message::{AppendEntries, AppendEntriesResponse, Body, ReadId};
use raft_core::status::{Notice, RoleName};
use raft_core::storage::{HardState, WriteOp};
use raft_core::{Action, Config, Configuration, Event, LogIndex, MemStorage, NodeId, Storage, Term};

use crate::support::cluster::{
    Cluster, ELECTION_TIMEOUT, HEARTBEAT_INTERVAL, change, configurations, elected, elected_with_spares, with_logs,
};
use crate::support::messages::{
    accepted, append, diverged, heartbeat, heartbeat_response, message, pre_vote_response, rejected, request_vote,
    sent_to, vote,
};
use crate::support::single_node::{SingleNode, install, meta};

mod clients;
mod documentation;
mod election;
mod figure_2;
mod figure_3;
mod log_compaction;
mod membership;
mod replication;

/// Every server times out before this tick: the timeout is random in `[T, 1.75 T)`.
const LONGEST_TIMEOUT: u32 = 26;

/// Server 1 of three, with a log of these terms. The test plays the other two.
fn server(log: &[u64]) -> Cluster {
    server_in_term(log, 0)
}

fn server_in_term(log: &[u64], at_least: u64) -> Cluster {
    let mut cluster = with_logs(&[log, &[], &[]], at_least);
    cluster.observer.trust_other_nodes();
    cluster
}

/// Server 1 of three as a candidate, after a pre-vote of server 2.
fn candidate(log: &[u64]) -> Cluster {
    let mut cluster = server(log);
    let term = cluster.term(1);
    cluster.step(1, Event::Campaign);
    cluster.step(1, message(2, 1, term, pre_vote_response(term + 1, true)));
    assert_eq!(cluster.node(1).role(), RoleName::Candidate);
    cluster
}

/// Server 1 of three as the leader, after a vote of server 2. Its first messages are lost.
fn leader(log: &[u64]) -> Cluster {
    let mut cluster = candidate(log);
    let term = cluster.term(1);
    cluster.step(1, message(2, 1, term, vote(true)));
    assert_eq!(cluster.node(1).role(), RoleName::Leader);
    cluster.network.clear();
    cluster
}

/// Server `id` wins an election. Its first messages as a leader are not delivered yet.
fn win(cluster: &mut Cluster, id: u64) {
    let is_election =
        |body: &Body| is_pre_vote(body) || matches!(body, Body::RequestVote(_) | Body::RequestVoteResponse(..));
    // A refused pre-vote contains the term from which the next attempt starts.
    for _ in 0..3 {
        cluster.step(id, Event::Campaign);
        while let Some(at) = cluster.network.iter().position(|message| is_election(&message.body)) {
            cluster.deliver(at);
        }
        if cluster.node(id).role() == RoleName::Leader {
            return;
        }
    }
    panic!("server {id} does not win: {:?}", cluster.node(id).status());
}

/// Server `id` has an election timeout and forgets its leader. Its messages are lost.
fn time_out(cluster: &mut Cluster, id: u64) {
    cluster.step(id, Event::Campaign);
    cluster.network.clear();
}

fn is_pre_vote(body: &Body) -> bool {
    matches!(body, Body::PreVote(_) | Body::PreVoteResponse(..))
}

fn is_rejection(body: &Body) -> bool {
    matches!(body, Body::AppendEntriesResponse(AppendEntriesResponse::Rejected { .. }))
}

fn appends_in(bodies: Vec<Body>) -> Vec<AppendEntries> {
    let append = |body| if let Body::AppendEntries(request) = body { Some(request) } else { None };
    bodies.into_iter().filter_map(append).collect()
}

fn reads_ready(cluster: &Cluster) -> Vec<(u64, u64)> {
    let ready = |(id, notice): &(u64, Action)| match notice {
        Action::ReadReady { read, .. } => Some((*id, read.0)),
        _ => None,
    };
    cluster.notices.iter().filter_map(ready).collect()
}
