//! Terms (§5.1): the rule that every message passes before its handler.
//!
//! Terms are Raft's logical clock. A server that sees a higher term adopts it and becomes a follower; a message with a
//! lower term is outdated and has no effect.

use core::cmp::Ordering;

use crate::node::Node;
use crate::traits::storage::Storage;
use crate::types::message::{
    AppendEntriesResponse, Body, HeartbeatResponse, InstallSnapshotResponse, RequestVoteResponse,
};
use crate::types::notice::StepDownReason;
use crate::types::{LogIndex, NodeId, Term};

impl<S: Storage> Node<S> {
    /// All Servers 2 (Figure 2): "If RPC request or response contains term T > currentTerm: set currentTerm = T,
    /// convert to follower." Returns whether the message is to be handled.
    pub(in crate::node) fn adopt_term(&mut self, from: NodeId, term: Term, body: &Body) -> bool {
        match term.cmp(&self.current_term) {
            _ if is_exempt_from_terms(body) => true,
            Ordering::Equal => true,
            Ordering::Less => {
                self.reject_old_term(from, body);
                false
            }
            Ordering::Greater if self.must_ignore_candidate(body) => {
                mark!(LeaderProtected);
                false
            }
            Ordering::Greater => {
                self.step_down(term, StepDownReason::HigherTerm { peer: from });
                true
            }
        }
    }

    /// A server with an active leader, or with a promise for its lease, ignores a candidate that the leader has not
    /// invited (§6). A removed or isolated server therefore cannot depose a leader (fault E11).
    fn must_ignore_candidate(&self, body: &Body) -> bool {
        let is_uninvited = matches!(body, Body::RequestVote(request) if !request.leadership_transfer);
        is_uninvited && (self.has_active_leader() || self.has_lease_promise())
    }

    /// Rule 1 of each receiver (Figures 2 and 13): reply false if term < currentTerm. The response carries the current
    /// term, so that the sender steps down.
    fn reject_old_term(&mut self, from: NodeId, body: &Body) {
        // Only the term of the response matters, so its hints and offsets are 0.
        let response = match body {
            Body::RequestVote(_) => Body::RequestVoteResponse(RequestVoteResponse { vote_granted: false }),
            Body::AppendEntries(request) => {
                let prev_log_index = request.prev_log_index;
                let hint_index = LogIndex(0);
                let hint_term = Term(0);
                let response = AppendEntriesResponse::Rejected { prev_log_index, hint_index, hint_term };
                Body::AppendEntriesResponse(response)
            }
            Body::InstallSnapshot(chunk) => {
                let last_included_index = chunk.meta.last_included_index;
                let offset = chunk.offset;
                let response = InstallSnapshotResponse { last_included_index, offset, next_offset: 0 };
                Body::InstallSnapshotResponse(response)
            }
            // The sender may lead the current term as well. Its old round must not confirm reads of this term (fault
            // R2).
            Body::Heartbeat(_) => Body::HeartbeatResponse(HeartbeatResponse { round: 0, is_watched: false }),
            Body::ReadIndex(request) => Body::ReadIndexResponse(request.refused()),
            // These need no response. A pre-vote and a greeting never get here, because their terms are not compared.
            Body::PreVote(_)
            | Body::Greeting(_)
            | Body::OpeningGreeting(_)
            | Body::Cluster(_)
            | Body::Recovery(_)
            | Body::PreVoteResponse(_)
            | Body::RequestVoteResponse(_)
            | Body::AppendEntriesResponse(_)
            | Body::HeartbeatResponse(_)
            | Body::InstallSnapshotResponse(_)
            | Body::ReadIndexResponse(_)
            | Body::StateDigest(_)
            | Body::Forward(_)
            | Body::ForwardResponse(_)
            | Body::Receiving
            | Body::TimeoutNow => return,
        };
        mark!(OldTermAnswered);
        self.send(from, response);
    }
}

/// A pre-vote is about a term that no server has started, so its term is not compared. A refused pre-vote, however, has
/// the sender's term: a server that has fallen behind adopts it, and can win the next round (faults E4, E5).
fn is_exempt_from_terms(body: &Body) -> bool {
    match body {
        Body::PreVote(_) => true,
        Body::PreVoteResponse(response) => response.vote_granted,
        _ => false,
    }
}
