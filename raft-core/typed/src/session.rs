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

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use twox_hash::XxHash3_128;

use crate::codec;

pub(crate) mod command;
mod idle_order;
mod limits;
mod machine;
mod stored;
mod stored_reply;
pub(crate) mod writer;

pub use command::DIRECT_PREFIX;
pub(crate) use command::{OUTSTANDING_MAX, OperationId, SessionCommand, SessionReply, session_id};
use idle_order::IdleOrder;
pub use limits::SessionLimits;
use limits::TOTAL_REPLY_BYTES_MAX;
pub use machine::Sessions;
pub(crate) use machine::WriteKind;
use stored::StoredSession;
use stored_reply::StoredReply;

use raft_core::error::RestoreError;
use raft_core::machine::{CommandNeeds, Position, SnapshotReader};
use raft_core::mark;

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
    /// The order in which sessions expire.
    expiry_order: IdleOrder,
    /// The order in which sessions lose their replies.
    discard_order: IdleOrder,
    /// The ids of the sessions that were opened, changed or removed since [`take_changed`](Self::take_changed). `None`
    /// until its first call, because only a database needs them.
    changed: Option<BTreeSet<u64>>,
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
    /// The needs of [`open`](Self::open).
    ///
    /// Opening a session does not count as growth. Sessions have their own memory limits, and a client needs one to
    /// delete data when the state is at its quota. It's urgent, because the write that waits for it may be.
    const OPEN_NEEDS: CommandNeeds = {
        let mut needs = CommandNeeds::of_version(1);
        needs.may_grow = false;
        needs.is_urgent = true;
        needs
    };

    /// Creates a table without sessions.
    pub(crate) fn new(limits: SessionLimits) -> Self {
        Self {
            limits,
            opened: 0,
            open: BTreeMap::new(),
            reply_bytes: 0,
            expiry_order: IdleOrder::default(),
            discard_order: IdleOrder::default(),
            changed: None,
        }
    }

    /// Raises the limit on sessions. Every server must call this at the same entry.
    pub(crate) const fn raise_limit(&mut self) {
        self.limits = self.limits.raised();
    }

    /// Opens a session and returns the encoded [`SessionReply`]. The least recently used session may expire.
    pub(crate) fn open(&mut self, at: &Position, client: u64, nonce: u64) -> Bytes {
        while self.open.len() >= self.limits.sessions()
            && let Some(oldest) = self.expiry_order.pop(&self.open, |_| true)
        {
            mark!(SessionEvicted);
            self.remove(oldest);
        }

        self.opened = self.opened.saturating_add(1);
        let session = session_id(self.opened, nonce);
        // Two hashes have collided. Replacing the existing session would discard its replies.
        if self.open.contains_key(&session) {
            return malformed("the id of the session is in use: draw another nonce");
        }
        self.record_use(session, at);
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

        self.record_use(request.session, at);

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
        let bytes_max = self.limits.reply_bytes();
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

        if sessions.open.len() > limits.sessions() || count > opened {
            return Err(RestoreError::new("more sessions than were opened, or than its limit allows"));
        }
        Ok(sessions)
    }

    pub(crate) fn get(&self, id: u64) -> Option<&Session> {
        self.open.get(&id).map(Arc::as_ref)
    }

    /// Returns the ids of the sessions that may have changed since the last call, including those that have expired.
    /// The first call returns all sessions.
    pub(crate) fn take_changed(&mut self) -> BTreeSet<u64> {
        self.changed.replace(BTreeSet::new()).unwrap_or_else(|| self.open.keys().copied().collect())
    }

    #[inline]
    fn record_use(&mut self, id: u64, at: &Position) {
        self.expiry_order.record_use(command_position(at));
        self.discard_order.record_use(command_position(at));
        self.record_change(id);
    }

    #[inline]
    fn record_change(&mut self, id: u64) {
        if let Some(changed) = &mut self.changed {
            changed.insert(id);
        }
    }

    fn insert(&mut self, id: u64, session: Session) {
        self.reply_bytes = self.reply_bytes.saturating_add(session.reply_bytes);
        self.open.insert(id, Arc::new(session));
    }

    fn remove(&mut self, id: u64) {
        if let Some(session) = self.open.remove(&id) {
            self.reply_bytes = self.reply_bytes.saturating_sub(session.reply_bytes);
            self.record_change(id);
        }
    }

    /// Discards all replies of the least recently used sessions, until the rest fits into [`TOTAL_REPLY_BYTES_MAX`].
    /// The sessions stay open.
    fn limit_total_replies(&mut self) {
        while self.reply_bytes > TOTAL_REPLY_BYTES_MAX
            && let Some(id) = self.discard_order.pop(&self.open, |session| session.reply_bytes > 0)
            && let Some(oldest) = self.open.get_mut(&id)
        {
            let freed = Arc::make_mut(oldest).limit_replies(0, None);
            self.reply_bytes = self.reply_bytes.saturating_sub(freed);
            self.record_change(id);
        }
    }
}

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

fn command_position(at: &Position) -> CommandPosition {
    (at.index.0, at.number)
}
