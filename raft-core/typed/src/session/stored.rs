//! The stored form of a client's session, in a snapshot or in a metadata row of a database.
//!
//! A session remembers the replies to a client's writes, so that a retry is not applied again. A server that restores a
//! snapshot must recognize the same retries as the others, so the stored form includes these replies.
//!
//! `SessionTable` converts each session to a [`StoredSession`] and back. Input from a disk or a peer may be damaged, so
//! the way back checks the invariants.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::stored_reply::StoredReply;
use super::{CommandPosition, OUTSTANDING_MAX, Session, SessionLimits};

/// The id and the fields of a [`Session`], without the size of the replies, which is computed again.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StoredSession {
    /// Must stay the first field: `database/metadata.rs` reads it from the first bytes of a row.
    pub(super) id: u64,
    client: u64,
    last_used: CommandPosition,
    acknowledged: u64,
    /// The number and the reply of each unacknowledged write; `None` if the reply was discarded.
    replies: Vec<(u64, Option<Bytes>)>,
}

impl StoredSession {
    pub(super) fn of(id: u64, session: &Session) -> Self {
        let replies = session.replies.iter();
        Self {
            id,
            client: session.client,
            last_used: session.last_used,
            acknowledged: session.acknowledged,
            replies: replies.map(|(number, reply)| (*number, reply.as_ref().map(StoredReply::to_bytes))).collect(),
        }
    }
}

impl Session {
    /// Rebuilds a session from its stored form. Fails if it violates the invariants of a session under these limits.
    pub(super) fn from_stored(limits: SessionLimits, stored: StoredSession) -> Result<Self, String> {
        let StoredSession { id, client, last_used, acknowledged, replies } = stored;
        let mut session = Self::new(client, last_used, acknowledged);
        for (number, reply) in replies {
            // The binary search for a retried write needs ascending numbers.
            let previous = session.replies.back().map_or(acknowledged, |(number, _)| *number);
            if number <= previous || number.saturating_sub(acknowledged) > OUTSTANDING_MAX {
                return Err(format!("reply {number} of session {id} is not in order, or too far ahead"));
            }
            session.reply_bytes = session.reply_bytes.saturating_add(reply.as_ref().map_or(0, Bytes::len));
            session.replies.push_back((number, reply.as_ref().map(StoredReply::from)));
        }

        // A single reply may exceed the limit, because the newest one is always stored.
        let stored_replies = session.replies.iter().filter(|(_, reply)| reply.is_some()).count();
        if session.reply_bytes > limits.reply_bytes() && stored_replies > 1 {
            return Err(format!("the replies of session {id} are larger than its limit allows"));
        }
        Ok(session)
    }
}
