//! Counts the large replies to remote clients until their connections have taken them (fault P8). The state machine may produce them
//! faster than that, so further writes wait meanwhile.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use raft_core::Bytes;
use raft_core::machine::CommandNeeds;

use crate::inbox::Shared;

struct UnreadReply {
    reply: Bytes,
    shared: Arc<Shared>,
}

impl Shared {
    /// The result counts until it is dropped.
    pub(crate) fn count_reply(self: &Arc<Self>, reply: Bytes) -> Bytes {
        if reply.len() <= UNCOUNTED_BYTES_MAX {
            return reply;
        }
        self.unread_reply_bytes.fetch_add(reply.len(), Relaxed);
        Bytes::from_owner(UnreadReply { reply, shared: self.clone() })
    }

    pub(crate) fn has_room_for_replies(&self) -> bool {
        let unread = self.unread_reply_bytes.load(Relaxed);
        unread == 0 || unread <= self.host.share(CommandNeeds::WORK_MAX)
    }
}

impl AsRef<[u8]> for UnreadReply {
    fn as_ref(&self) -> &[u8] {
        &self.reply
    }
}

impl Drop for UnreadReply {
    fn drop(&mut self) {
        let unread = self.shared.unread_reply_bytes.fetch_sub(self.reply.len(), Relaxed);
        if unread > self.shared.host.share(CommandNeeds::WORK_MAX) {
            self.shared.request_visit();
        }
    }
}

/// A connection counts at least this much for a pending request.
const UNCOUNTED_BYTES_MAX: usize = 1 << 10;
