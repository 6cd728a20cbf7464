//! The stored form of a session in a snapshot.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::stored_reply::StoredReply;
use super::{CommandPosition, OUTSTANDING_MAX, Session, SessionLimits, reply_bytes_max};

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StoredSession {
    pub(super) id: u64,
    client: u64,
    last_used: CommandPosition,
    acknowledged: u64,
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
    /// Checks the invariants of the session under these limits.
    pub(super) fn from_stored(limits: SessionLimits, stored: StoredSession) -> Result<Self, String> {
        let StoredSession { id, client, last_used, acknowledged, replies } = stored;
        let mut session = Self::new(client, last_used, acknowledged);
        for (number, reply) in replies {
            let previous = session.replies.back().map_or(acknowledged, |(number, _)| *number);
            if number <= previous || number.saturating_sub(acknowledged) > OUTSTANDING_MAX {
                return Err(format!("reply {number} of session {id} is not in order, or too far ahead"));
            }
            session.reply_bytes = session.reply_bytes.saturating_add(reply.as_ref().map_or(0, Bytes::len));
            session.replies.push_back((number, reply.as_ref().map(StoredReply::from)));
        }
        let stored = session.replies.iter().filter(|(_, reply)| reply.is_some()).count();
        if session.reply_bytes > reply_bytes_max(limits) && stored > 1 {
            return Err(format!("the replies of session {id} are larger than its limit allows"));
        }
        Ok(session)
    }
}
