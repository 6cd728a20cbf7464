//! The incremental hash of all sessions, for the digest of the state.
//!
//! Headers and replies are hashed separately, so that a write hashes only its own reply. Hashing is deferred, because
//! most replies are soon discarded, and most headers soon change.

use super::{HashSum, Session};

/// The hash of a set of sessions with their replies.
#[derive(Clone, Debug, Default)]
pub struct SessionSum(HashSum);

/// The parts of a session that a sum includes.
///
/// Invariant: if it includes the header, it includes all replies.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SummedParts {
    pub(super) header: bool,
    /// The sum includes the replies up to this number.
    replies_to: u64,
}

impl SummedParts {
    pub(super) fn all(session: &Session) -> Self {
        let replies_to = session.replies.back().map_or(session.summed.replies_to, |(number, _)| *number);
        Self { header: true, replies_to }
    }

    pub(super) const fn has_reply(self, number: u64) -> bool {
        number <= self.replies_to
    }
}

impl SessionSum {
    /// Adds a whole session, regardless of the parts that the sum of its table includes.
    pub fn add(&mut self, id: u64, session: &Session) {
        self.add_header(id, session);
        session.replies.iter().for_each(|(number, reply)| self.add_reply(id, *number, reply.as_deref()));
    }

    pub(super) fn add_missing(&mut self, id: u64, session: &Session) {
        if !session.summed.header {
            self.add_header(id, session);
        }
        let missing = session.replies.iter().rev().take_while(|(number, _)| !session.summed.has_reply(*number));
        for (number, reply) in missing {
            self.add_reply(id, *number, reply.as_deref());
        }
    }

    pub(super) fn remove(&mut self, id: u64, session: &Session) {
        self.remove_header(id, session);
        for (number, reply) in session.replies.iter().take_while(|(number, _)| session.summed.has_reply(*number)) {
            self.remove_reply(id, *number, reply.as_deref());
        }
    }

    fn add_header(&mut self, id: u64, session: &Session) {
        let hash = self.0.hash(|out| write_header(id, session, out));
        self.0.add(hash);
    }

    pub(super) fn remove_header(&mut self, id: u64, session: &Session) {
        if session.summed.header {
            let hash = self.0.hash(|out| write_header(id, session, out));
            self.0.remove(hash);
        }
    }

    /// `None` if the reply was discarded.
    pub(super) fn add_reply(&mut self, id: u64, number: u64, reply: Option<&[u8]>) {
        let hash = self.hash_reply(id, number, reply);
        self.0.add(hash);
    }

    pub(super) fn remove_reply(&mut self, id: u64, number: u64, reply: Option<&[u8]>) {
        let hash = self.hash_reply(id, number, reply);
        self.0.remove(hash);
    }

    fn hash_reply(&mut self, id: u64, number: u64, reply: Option<&[u8]>) -> u128 {
        self.0.hash(|out| write_reply(id, number, reply, out))
    }

    /// The hash, in little-endian order.
    #[must_use]
    pub fn to_bytes(&self) -> [u8; 16] {
        self.0.to_bytes()
    }
}

/// Starts with 0, and a reply with 1, so that their bytes always differ.
fn write_header(id: u64, session: &Session, out: &mut Vec<u8>) {
    let (index, number) = session.last_used;
    let mut header = [0; 37];
    header[1..9].copy_from_slice(&id.to_le_bytes());
    header[9..17].copy_from_slice(&session.client.to_le_bytes());
    header[17..25].copy_from_slice(&index.to_le_bytes());
    header[25..29].copy_from_slice(&number.to_le_bytes());
    header[29..37].copy_from_slice(&session.acknowledged.to_le_bytes());
    out.extend_from_slice(&header);
}

fn write_reply(id: u64, number: u64, reply: Option<&[u8]>, out: &mut Vec<u8>) {
    let mut header = [1; 18];
    header[1..9].copy_from_slice(&id.to_le_bytes());
    header[9..17].copy_from_slice(&number.to_le_bytes());
    header[17] = u8::from(reply.is_some());
    out.extend_from_slice(&header);
    out.extend_from_slice(reply.unwrap_or_default());
}

#[cfg(test)]
mod tests {

    use bytes::Bytes;
    use raft_core::{LogIndex, Position, Term};

    use super::*;
    use crate::session::stored_reply::StoredReply;
    use crate::session::{OperationId, SessionLimits, SessionTable, session_id};

    fn stored(reply: &'static [u8]) -> Option<StoredReply> {
        Some(StoredReply::from(&Bytes::from_static(reply)))
    }

    fn session() -> Session {
        let replies = [(6, stored(b"r")), (9, None)].into();
        Session { replies, reply_bytes: 1, ..Session::new(7001, (3, 1), 5) }
    }

    fn sum(id: u64, session: &Session) -> [u8; 16] {
        let mut sum = SessionSum::default();
        sum.add(id, session);
        sum.to_bytes()
    }

    #[test]
    fn any_difference_between_sessions_changes_the_sum() {
        let of = |change: fn(&mut Session)| {
            let mut session = session();
            change(&mut session);
            sum(1, &session)
        };
        let sums = [
            of(|_| {}),
            sum(2, &session()),
            of(|session| session.client = 7002),
            of(|session| session.last_used = (4, 1)),
            of(|session| session.last_used = (3, 2)),
            of(|session| session.acknowledged = 4),
            of(|session| session.replies[0].1 = None),
            of(|session| session.replies[0].1 = stored(b"s")),
            of(|session| session.replies[1].1 = stored(b"")),
            of(|session| _ = session.replies.pop_back()),
        ];
        for (at, one) in sums.iter().enumerate() {
            assert!(sums.iter().skip(at + 1).all(|other| one != other), "{at}");
        }
    }

    #[test]
    fn a_removed_session_leaves_no_trace() {
        let mut sum = SessionSum::default();
        let mut session = session();
        sum.add_missing(1, &session);
        session.summed = SummedParts::all(&session);
        sum.remove(1, &session);
        assert_eq!(sum.to_bytes(), [0; 16]);
    }

    #[test]
    fn a_partly_summed_session_is_completed_and_removed_correctly() {
        for replies_to in [0, 5, 6, 9, 10] {
            for header in [false, true].into_iter().take(1 + usize::from(replies_to >= 9)) {
                let mut session = session();
                session.summed = SummedParts { header, replies_to };
                let mut parts = SessionSum::default();
                parts.add_missing(1, &session);
                session.summed = SummedParts::all(&session);
                parts.add_missing(1, &session);
                session.summed = SummedParts { header, replies_to };
                let whole = u128::from_le_bytes(sum(1, &session)).wrapping_sub(u128::from_le_bytes(parts.to_bytes()));
                let mut summed = SessionSum::default();
                summed.remove(1, &session);
                assert_eq!(u128::from_le_bytes(summed.to_bytes()).wrapping_neg(), whole, "{replies_to} {header}");
            }
        }
    }

    #[test]
    fn the_sum_includes_all_sessions_whatever_is_deferred() {
        let mut sessions = SessionTable::new(SessionLimits { sessions_max: 5, reply_bytes_max: 40 });
        let (mut shared, mut completed) = (Vec::new(), 0);
        for index in 0..20_000_u64 {
            let at = Position { index: LogIndex(index), term: Term(1), number: 0, digest: None };
            match index % 3000 {
                0 => _ = sessions.open(&at, 1, 0),
                1000 => shared = sessions.shared().collect(),
                2000 => shared.clear(),
                _ => {}
            }
            // Some of these sessions have expired, and some numbers arrive late.
            let session = session_id(sessions.opened().saturating_sub(index % 7), 0);
            let request = OperationId { client: 1, session, number: index + 1 - index % 3 };
            let acknowledged = index.saturating_sub(3 + index % 40);
            let reply = || Bytes::from(vec![7; usize::try_from(index % 19).unwrap()]);
            sessions.reply_once(&at, &request, acknowledged.min(request.number - 1), reply);
            completed += u32::from(sessions.changes == 0);
            if index % 97 == 0 || sessions.changes < 2 {
                let mut expected = SessionSum::default();
                sessions.iter().for_each(|(id, session)| expected.add(id, session));
                assert_eq!(sessions.sum().to_bytes(), expected.to_bytes(), "{index}");
            }
        }
        assert_eq!(completed, 4);
    }

    #[test]
    fn large_replies_are_not_deferred_for_long() {
        let mut sessions = SessionTable::new(SessionLimits { sessions_max: 100, reply_bytes_max: 1 << 20 });
        let reply = Bytes::from(vec![7; 1 << 20]);
        for index in 0..100 {
            let at = Position { index: LogIndex(index), term: Term(1), number: 0, digest: None };
            sessions.open(&at, 1, 0);
            let request = OperationId { client: 1, session: session_id(sessions.opened(), 0), number: 1 };
            assert!(sessions.reply_once(&at, &request, 0, || reply.clone()) == reply, "the write is new");
            let is_deferred =
                |session: &Session| session.replies.iter().any(|(number, _)| !session.summed.has_reply(*number));
            let deferred = sessions.iter().filter(|(_, session)| is_deferred(session)).count();
            assert!(deferred <= 5, "{deferred} MiB are still to be hashed");
        }
    }

    #[test]
    fn the_hashed_bytes_do_not_change_between_versions() {
        let mut bytes = Vec::new();
        write_header(1, &session(), &mut bytes);
        assert_eq!(
            bytes,
            [&[0, 1][..], &[0; 7], &[0x59, 0x1b], &[0; 6], &[3], &[0; 7], &[1, 0, 0, 0, 5], &[0; 7]].concat()
        );
        bytes.clear();
        write_reply(1, 6, Some(b"r"), &mut bytes);
        assert_eq!(bytes, [&[1, 1][..], &[0; 7], &[6], &[0; 7], &[1, b'r']].concat());
    }
}
