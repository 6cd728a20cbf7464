//! Client sessions: every write is applied exactly once (dissertation §6.3).
//!
//! A client that receives no reply cannot know whether its write was applied, so it sends the write again, and both
//! copies may be in the log. Therefore the client opens a session and numbers its writes. The session stores the reply
//! to each write, and returns it for another copy:
//!
//! ```text
//!   log     command                     the state machine
//!   7       open a session              creates session 3
//!   8       session 3, write 1: add 5   adds 5, stores the reply "5"
//!   9       session 3, write 1: add 5   returns "5"
//!   10      session 3, write 2: add 1,  discards the reply to write 1, adds 1, stores the reply "6"
//!           acknowledges write 1
//! ```
//!
//! All servers must decide alike whether to apply a write. So decisions depend only on the log, never on a clock or on
//! when a server started (fault C2), and snapshots contain the sessions with their replies (fault C3).
//!
//! **The id of a session is never used twice** (fault C6). A counter is not enough: it goes back after a forced
//! recovery or a restore, and a client that still has the id would get the replies of another one. So the id is a hash
//! of the counter and of a *nonce*, a random number from the client. The counter gives a delayed copy of the request
//! another id, so that it cannot revive an expired session.
//!
//! Memory is limited:
//!
//! * **Replies.** Each write acknowledges earlier ones, whose replies are discarded. If the remaining replies of a
//!   session are too large, the oldest are discarded too, and another copy of such a write is refused as stale. The
//!   same happens to the least recently used sessions if the replies of all sessions together are too large (fault N8).
//! * **Sessions.** If there are too many, the least recently used one expires. Its writes are refused, because nothing
//!   shows any more whether they were applied.
//!
//! Writes are applied in the order of the log, not of their numbers, and numbers may be missing.
//!
//! Servers wrap their state machine in [`Sessions`], and the clients of `raft-net-tcp` number their writes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_128;

use crate::codec;

pub(crate) mod command;
mod machine;
mod stored;
mod stored_reply;
pub(crate) mod writer;

pub use command::DIRECT_PREFIX;
pub(crate) use command::{OUTSTANDING_MAX, OperationId, SessionCommand, SessionReply, session_id};
pub use machine::Sessions;
use stored::StoredSession;
use stored_reply::StoredReply;

use raft_core::error::RestoreError;
use raft_core::machine::{CommandNeeds, Position, SnapshotReader};
use raft_core::mark;

/// Limits on the memory of sessions. They are part of the replicated state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SessionLimits {
    /// The maximum number of open sessions; 0 counts as 1. Opening one more expires the least recently used one.
    pub sessions_max: u32,
    /// The maximum size of the stored replies per session, at most 16 MiB. The newest reply is always stored.
    pub reply_bytes_max: u32,
}

impl Default for SessionLimits {
    /// 4096 sessions with 1 MiB of replies each.
    fn default() -> Self {
        Self { sessions_max: 4096, reply_bytes_max: 1 << 20 }
    }
}

/// The server's side of a session: the writes of one client that were applied, with their replies.
#[derive(Clone, Debug)]
pub struct Session {
    /// The client that opened the session. No other one may use it.
    client: u64,
    /// The last command of this session. The session with the lowest position expires first.
    last_used: CommandPosition,
    /// The client needs no reply up to this number, and no such write is applied any more.
    acknowledged: u64,
    /// The number and the reply of each applied write above `acknowledged`. A discarded reply is `None`: its number
    /// stays, so that a copy of the write is not applied again.
    ///
    /// Invariant: the numbers ascend, and are at most [`OUTSTANDING_MAX`] above `acknowledged`.
    replies: VecDeque<(u64, Option<StoredReply>)>,
    /// The size of all stored replies. Invariant: it exceeds the limit of a session only if there is just one reply.
    reply_bytes: usize,
}

/// The place of a command in the log: the index of its entry, and its number in this entry.
type CommandPosition = (u64, u32);

/// Identifies the state of a session, so that `OnDisk` can see whether it must store the session again. It consists of
/// the last use, and of the size of the replies, which shrinks without a use if other sessions need the memory.
pub(crate) type SessionChange = (CommandPosition, usize);

/// The open sessions. They are part of the replicated state.
#[derive(Clone, Debug)]
pub(crate) struct SessionTable {
    limits: SessionLimits,
    /// The number of opened sessions, including expired ones.
    opened: u64,
    /// The sessions by id. A snapshot that is being written shares each session, until a change copies it.
    open: BTreeMap<u64, Arc<Session>>,
    /// The size of the stored replies of all sessions. Invariant: it exceeds [`TOTAL_REPLY_BYTES_MAX`] by at most one
    /// reply.
    reply_bytes: usize,
}

impl Session {
    fn new(client: u64, last_used: CommandPosition, acknowledged: u64) -> Self {
        Self { client, last_used, acknowledged, replies: VecDeque::new(), reply_bytes: 0 }
    }

    /// The client that opened the session.
    #[must_use]
    pub fn client(&self) -> u64 {
        self.client
    }

    /// Returns the highest acknowledged number. The client needs no reply up to it.
    #[must_use]
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    /// Returns the numbers of the unacknowledged writes, each with its encoded reply; `None` if the reply
    /// was discarded.
    pub fn replies(&self) -> impl Iterator<Item = (u64, Option<&[u8]>)> {
        self.replies.iter().map(|(number, reply)| (*number, reply.as_deref()))
    }

    /// Encodes this session for a snapshot or a metadata row. [`SessionTable::decode`] reads it.
    pub(crate) fn encode(&self, id: u64) -> Vec<u8> {
        codec::encode(&StoredSession::of(id, self))
    }

    /// Returns a value that differs after each change of this session.
    pub(crate) fn last_change(&self) -> SessionChange {
        (self.last_used, self.reply_bytes)
    }

    /// Stores the reply to write `number`. `index` is its place in `replies` that keeps the numbers in order.
    #[inline]
    fn store_reply(&mut self, number: u64, index: usize, reply: &Bytes) {
        self.reply_bytes = self.reply_bytes.saturating_add(reply.len());
        let stored = (number, Some(StoredReply::from(reply)));
        // Writes usually arrive in the order of their numbers.
        if index == self.replies.len() {
            self.replies.push_back(stored);
        } else {
            self.replies.insert(index, stored);
        }
    }

    /// Discards the stored replies, oldest first, until their size is at most `bytes_max`. The reply to write `kept`
    /// remains. Returns the number of bytes freed.
    fn limit_replies(&mut self, bytes_max: usize, kept: Option<u64>) -> usize {
        let before = self.reply_bytes;
        for (number, reply) in &mut self.replies {
            if self.reply_bytes <= bytes_max {
                break;
            }
            if Some(*number) != kept
                && let Some(discarded) = reply.take()
            {
                self.reply_bytes = self.reply_bytes.saturating_sub(discarded.len());
            }
        }
        before.saturating_sub(self.reply_bytes)
    }

    /// Records a use of the session, and discards the replies up to `acknowledged`.
    #[inline]
    fn touch(&mut self, at: CommandPosition, acknowledged: u64) {
        self.last_used = at;
        // A delayed copy of an old write carries an old acknowledgement, which must not undo a newer one.
        self.acknowledged = self.acknowledged.max(acknowledged);
        while let Some((_, reply)) = self.replies.pop_front_if(|(number, _)| *number <= self.acknowledged) {
            self.reply_bytes = self.reply_bytes.saturating_sub(reply.map_or(0, |reply| reply.len()));
        }
    }
}

impl SessionTable {
    /// The needs of [`open`](Self::open). Its work is the search for the least recently used session: 64 KiB are 16
    /// bytes for each of the 4096 sessions of the default limit.
    ///
    /// Opening a session does not count as growth. Sessions have their own memory limits, and a client needs one to
    /// delete data when the state is at its quota.
    const OPEN_NEEDS: CommandNeeds = {
        let mut needs = CommandNeeds::of_version(1);
        needs.work = 64 << 10;
        needs.may_grow = false;
        needs
    };

    /// Creates a table without sessions.
    pub(crate) fn new(limits: SessionLimits) -> Self {
        Self { limits, opened: 0, open: BTreeMap::new(), reply_bytes: 0 }
    }

    /// Returns the work that all calls of [`open`](Self::open) have caused, as a wrapping counter.
    fn work_done(&self) -> u64 {
        // Only a full table is searched, and each search expires one session.
        let expired = self.opened.saturating_sub(self.open.len() as u64);
        expired.wrapping_mul(Self::OPEN_NEEDS.work as u64)
    }

    /// Opens a session and returns the encoded [`SessionReply`]. The least recently used session may expire.
    pub(crate) fn open(&mut self, at: &Position, client: u64, nonce: u64) -> Bytes {
        while self.open.len() >= sessions_max(self.limits) {
            let least_recently_used = self.open.iter().min_by_key(|(_, session)| session.last_used);
            let Some((&oldest, _)) = least_recently_used else { break };
            mark!(SessionEvicted);
            self.remove(oldest);
        }

        self.opened = self.opened.saturating_add(1);
        let session = session_id(self.opened, nonce);
        // Two hashes have collided. Replacing the existing session would discard its replies.
        if self.open.contains_key(&session) {
            return malformed("the id of the session is in use: draw another nonce");
        }
        self.insert(session, Session::new(client, command_position(at), 0));
        encoded(&SessionReply::SessionOpened { session })
    }

    /// Applies a write unless it is a copy, and returns the encoded [`SessionReply`]. `apply` returns the reply of the
    /// state machine, or `None` if an operator has skipped the write.
    pub(crate) fn apply_once(
        &mut self,
        at: &Position,
        request: &OperationId,
        acknowledged: u64,
        apply: impl FnOnce() -> Option<Bytes>,
    ) -> Bytes {
        // These checks depend only on the command, so all its copies get the same reply.
        match request.number.checked_sub(acknowledged) {
            None | Some(0) => return malformed("the number of the write is 0 or already acknowledged"),
            // The session remembers each unacknowledged number, so their count needs a limit.
            Some(ahead) if ahead > OUTSTANDING_MAX => {
                return malformed("too many outstanding writes: acknowledge earlier replies");
            }
            Some(_) => {}
        }

        // The reply to the previous write may have exceeded the limit of all sessions.
        if self.reply_bytes > TOTAL_REPLY_BYTES_MAX {
            self.limit_total_replies();
        }

        // The session of another client counts as missing, so that nobody can read its replies or use up its numbers.
        let session = self.open.get_mut(&request.session).filter(|session| session.client == request.client);
        let Some(session) = session else {
            mark!(SessionExpired);
            return encoded(&SessionReply::SessionExpired);
        };

        // This copies the session if a snapshot still shares it.
        let session = Arc::make_mut(session);
        let before = session.reply_bytes;
        session.touch(command_position(at), acknowledged);
        self.reply_bytes = self.reply_bytes.saturating_sub(before.saturating_sub(session.reply_bytes));

        // This is a delayed copy, which a later write has acknowledged. The session no longer shows whether it was
        // applied.
        if request.number <= session.acknowledged {
            return stale();
        }
        let reply_index = match session.replies.binary_search_by_key(&request.number, |(number, _)| *number) {
            Err(reply_index) => reply_index,
            // An earlier copy was applied. Repeat its reply, unless a memory limit has discarded that.
            Ok(index) => {
                let Some((_, Some(reply))) = session.replies.get(index) else { return stale() };
                mark!(DuplicateAnswered);
                return reply.to_bytes();
            }
        };

        // This is the first copy. The outcome is already encoded, so it follows the head of the reply as raw bytes.
        let done = SessionReply::Done { height: at.index.0, hash: at.digest, outcome: () };
        let reply = match apply() {
            Some(outcome) => Bytes::from(codec::encode_with_tail(&done, &outcome)),
            None => encoded(&SessionReply::Skipped),
        };
        session.store_reply(request.number, reply_index, &reply);
        self.reply_bytes = self.reply_bytes.saturating_add(reply.len());

        // The new reply stays even if it alone exceeds the limit, because the client has not received it yet.
        let bytes_max = reply_bytes_max(self.limits);
        if session.reply_bytes > bytes_max {
            let freed = session.limit_replies(bytes_max, Some(request.number));
            self.reply_bytes = self.reply_bytes.saturating_sub(freed);
        }
        reply
    }

    /// Returns the limits. Restoring a snapshot replaces them by those in the snapshot.
    pub(crate) fn limits(&self) -> SessionLimits {
        self.limits
    }

    /// The number of opened sessions, including expired ones.
    pub(crate) fn opened(&self) -> u64 {
        self.opened
    }

    /// The open sessions by id.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, &Session)> {
        self.open.iter().map(|(id, session)| (*id, &**session))
    }

    /// Returns the hash by which the sessions are compared. It covers the number of stored replies, but not their
    /// bytes, which may differ between releases.
    fn hash(&self) -> u128 {
        let mut bytes = codec::encode(&(self.limits, self.opened));
        for (id, Session { client, last_used, acknowledged, replies, .. }) in self.iter() {
            codec::encode_into(&(id, client, last_used, acknowledged, replies.len()), &mut bytes);
        }
        XxHash3_128::oneshot(&bytes)
    }

    /// Decodes `count` sessions from the front of a snapshot, and checks their invariants.
    pub(crate) fn decode(
        limits: SessionLimits,
        opened: u64,
        count: u64,
        snapshot: &mut SnapshotReader<'_>,
    ) -> Result<Self, RestoreError> {
        let mut sessions = Self { opened, ..Self::new(limits) };
        for _ in 0..count {
            let stored: StoredSession = snapshot.next_item(|bytes| codec::decode_next(bytes))?;
            // Sessions are written in the order of their ids. This check also rules out duplicates.
            if sessions.open.last_key_value().is_some_and(|(previous, _)| stored.id <= *previous) {
                return Err(RestoreError::new(format!("session {} is not in order", stored.id)));
            }
            sessions.insert(stored.id, Session::from_stored(limits, stored).map_err(RestoreError::new)?);
        }

        if sessions.open.len() > sessions_max(limits) || count > opened {
            return Err(RestoreError::new("more sessions than were opened, or than its limit allows"));
        }
        Ok(sessions)
    }

    pub(crate) fn contains(&self, id: u64) -> bool {
        self.open.contains_key(&id)
    }

    fn insert(&mut self, id: u64, session: Session) {
        self.reply_bytes = self.reply_bytes.saturating_add(session.reply_bytes);
        self.open.insert(id, Arc::new(session));
    }

    fn remove(&mut self, id: u64) {
        if let Some(session) = self.open.remove(&id) {
            self.reply_bytes = self.reply_bytes.saturating_sub(session.reply_bytes);
        }
    }

    /// Discards all replies of the least recently used sessions, until the rest fits into [`TOTAL_REPLY_BYTES_MAX`].
    /// The sessions stay open.
    fn limit_total_replies(&mut self) {
        // One large reply may displace those of thousands of sessions. A heap avoids a search of the whole table for
        // each of them (fault P6).
        let with_replies = self.open.iter().filter(|(_, session)| session.reply_bytes > 0);
        let mut by_age: BinaryHeap<_> = with_replies.map(|(id, session)| Reverse((session.last_used, *id))).collect();
        while self.reply_bytes > TOTAL_REPLY_BYTES_MAX
            && let Some(Reverse((_, id))) = by_age.pop()
            && let Some(oldest) = self.open.get_mut(&id)
        {
            let freed = Arc::make_mut(oldest).limit_replies(0, None);
            self.reply_bytes = self.reply_bytes.saturating_sub(freed);
        }
    }
}

/// The limit on the replies of all sessions together. With the default limits alone, they could take 4 GiB. Usually far
/// less is stored, because clients acknowledge replies with their next write.
const TOTAL_REPLY_BYTES_MAX: usize = 64 << 20;

/// The highest effective [`SessionLimits::reply_bytes_max`]. A snapshot stores each session as one value, which must
/// stay well below the codec's limit of 64 MiB.
const REPLY_BYTES_LIMIT_MAX: u32 = 16 << 20;

fn malformed(what: &'static str) -> Bytes {
    encoded(&SessionReply::Malformed { what: what.into() })
}

/// Returns the reply to a write that is already acknowledged, or whose reply was discarded.
fn stale() -> Bytes {
    mark!(StaleWrite);
    encoded(&SessionReply::Stale)
}

fn encoded(reply: &SessionReply<()>) -> Bytes {
    codec::encode(reply).into()
}

/// Returns the effective limit on the number of sessions, which is at least 1.
fn sessions_max(limits: SessionLimits) -> usize {
    usize::try_from(limits.sessions_max.max(1)).unwrap_or(usize::MAX)
}

/// Returns the effective limit on the replies of one session.
fn reply_bytes_max(limits: SessionLimits) -> usize {
    usize::try_from(limits.reply_bytes_max.min(REPLY_BYTES_LIMIT_MAX)).unwrap_or(usize::MAX)
}

fn command_position(at: &Position) -> CommandPosition {
    (at.index.0, at.number)
}
