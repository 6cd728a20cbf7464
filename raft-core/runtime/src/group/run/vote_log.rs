//! Logs the votes of a server, so that an operator can follow an election. `Monitor` passes each outgoing message to
//! it.
//!
//! Pre-votes are left out: they bind nobody, and a server that is cut off requests them without end.

use raft_core::message::Body;
use raft_core::{Message, NodeId, Term};
use tracing::{debug, info};

use crate::inbox::host::HostKind;

/// Logs votes without immediate repetitions.
#[derive(Debug, Default)]
pub(super) struct VoteLog {
    /// The last line that was logged. A candidate sends its request to each voter, and may repeat it.
    last: String,
}

impl VoteLog {
    /// Logs the vote in an outgoing message, if it has one. `vote` is this server's vote in its current term.
    pub(super) fn push(&mut self, message: &Message, vote: Option<(Term, NodeId)>, host: HostKind) {
        let Message { to, term, body, .. } = message;
        let line = match body {
            Body::RequestVote(_) => format!("voting for itself in term {term}"),
            Body::RequestVoteResponse(response) if response.vote_granted => {
                format!("voting for server {to} in term {term}")
            }
            // A refusal has no reason in it. Name the one that this server's own vote shows.
            Body::RequestVoteResponse(..) => match vote {
                Some((vote_term, other)) if other != *to && vote_term == *term => {
                    format!("refusing to vote for server {to} in term {term}: the vote went to server {other}")
                }
                _ => format!("refusing to vote for server {to} in term {term}"),
            },
            _ => return,
        };

        if line == self.last {
            return;
        }
        // Thousands of groups may hold elections at once, which would flood the log.
        if host == HostKind::ManyGroups {
            debug!("{line}");
        } else {
            info!("{line}");
        }
        self.last = line;
    }
}
