//! The client's side of a session: encodes writes so that the servers apply each of them once (dissertation §6.3).
//!
//! A client that loses a response must retry, although its write may have been applied. So each write carries the id of
//! a session and a new number. The client sends the same bytes again, and gets the reply that the session has stored.
//! Each write also acknowledges all earlier numbers, whose replies the servers then discard.
//!
//! This file does no I/O. A client, such as that of `raft-net-tcp`, sends the commands and passes the replies back.

use bytes::{Buf as _, Bytes};
use raft_core::Digest;

use super::{OperationId, SessionCommand, SessionReply};
use crate::codec;

/// The client's side of a session, for one write at a time.
///
/// Send [`next_command`](Self::next_command), and pass the reply to [`on_reply`](Self::on_reply), until that returns a
/// result.
#[derive(Debug)]
pub struct SessionWriter {
    client: u64,
    /// The random number for the id of the session. It is increased for each new session.
    nonce: u64,
    /// `None` before the first session is open, and after a session has expired.
    session: Option<OpenSession>,
}

/// A write that was applied.
#[derive(Debug)]
pub struct AppliedWrite {
    /// The reply of the state machine.
    pub outcome: Bytes,
    /// The index of the entry that contains the write.
    pub height: u64,
    /// The hash of this entry, if the log has hashes.
    pub hash: Option<Digest>,
}

/// The reason why a write has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    /// The session has expired, or has discarded the reply.
    #[error("the write may have been applied, but the session no longer has its reply")]
    UnknownOutcome,
    /// The write was not applied.
    #[error("the write is malformed: {what}")]
    Malformed {
        /// The reason.
        what: String,
    },
    /// The write was not applied, because it has panicked.
    #[error("an operator has skipped the write")]
    Skipped,
    /// The reply has another type. The write may have been applied.
    #[error("unexpected reply: the servers run another state machine")]
    UnexpectedReply,
}

#[derive(Clone, Copy, Debug)]
struct OpenSession {
    id: u64,
    /// The number of the latest write; 0 before the first.
    last_number: u64,
}

impl SessionWriter {
    /// Creates a writer without a session. `nonce` must be a new random number for each writer. Otherwise two sessions
    /// could get the same id after a restore, and a new write would be taken for a retry (fault C6).
    #[must_use]
    pub const fn new(client: u64, nonce: u64) -> Self {
        Self { client, nonce, session: None }
    }

    /// Whether the next command opens a session, instead of containing the operation.
    #[must_use]
    pub const fn is_opening(&self) -> bool {
        self.session.is_none()
    }

    /// Encodes a new command: a request for a session if none is open, and otherwise the write of `operation`. To retry
    /// it, send the same bytes again. Another call would give the write another number.
    pub fn next_command(&mut self, operation: &[u8]) -> Vec<u8> {
        let client = self.client;
        match &mut self.session {
            None => {
                self.nonce = self.nonce.wrapping_add(1);
                SessionCommand::<()>::OpenSession { client, nonce: self.nonce }.encode()
            }
            Some(session) => {
                // Only one write is outstanding, so the caller has received all earlier replies, or has given up on
                // them.
                let acknowledged = session.last_number;
                session.last_number = acknowledged.saturating_add(1);
                let request = OperationId { client, session: session.id, number: session.last_number };
                codec::encode_with_tail(&SessionCommand::Write { request, acknowledged, operation: () }, operation)
            }
        }
    }

    /// Handles the reply to the last command, and returns the result of the write. Returns `None` if the write still
    /// has to be sent, with another call of [`next_command`](Self::next_command).
    ///
    /// `repeated` tells whether an earlier copy of the command may have been applied.
    pub fn on_reply(&mut self, mut reply: Bytes, repeated: bool) -> Result<Option<AppliedWrite>, SessionError> {
        // Decode the head, and leave only the outcome in `reply`. This avoids a copy of the outcome.
        let mut outcome = &reply[..];
        let head = codec::decode_next(&mut outcome).map_err(|_| SessionError::UnexpectedReply)?;
        reply.advance(reply.len().saturating_sub(outcome.len()));

        match (head, self.session) {
            (SessionReply::SessionOpened { session }, None) => {
                self.session = Some(OpenSession { id: session, last_number: 0 });
                Ok(None)
            }
            (SessionReply::Done { outcome: (), height, hash }, Some(_)) => {
                Ok(Some(AppliedWrite { outcome: reply, height, hash }))
            }
            // Retry in a new session, unless an earlier copy may have been applied in the old one.
            (SessionReply::SessionExpired, Some(_)) => {
                self.session = None;
                if repeated { Err(SessionError::UnknownOutcome) } else { Ok(None) }
            }
            (SessionReply::Stale, Some(_)) => Err(SessionError::UnknownOutcome),
            (SessionReply::Skipped, Some(_)) => Err(SessionError::Skipped),
            (SessionReply::Malformed { what }, _) => Err(SessionError::Malformed { what: what.into_owned() }),
            // The reply does not fit the command, such as `Done` for a request to open a session.
            _ => Err(SessionError::UnexpectedReply),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c6_each_session_has_another_nonce() {
        let mut writer = SessionWriter::new(7, 1);
        let first = writer.next_command(&[]);
        assert_ne!(first, SessionWriter::new(7, 9).next_command(&[]));
        assert_ne!(first, writer.next_command(&[]));
    }

    #[test]
    fn operations_are_numbered_in_a_session() {
        let mut writer = SessionWriter::new(7, 0);
        let open = SessionCommand::<u8>::decode(&writer.next_command(&[9]));
        assert!(matches!(open, Ok(SessionCommand::OpenSession { client: 7, .. })), "{open:?}");
        let opened = SessionReply::<()>::SessionOpened { session: 5 }.encode();
        assert!(writer.on_reply(opened.into(), false).unwrap().is_none());
        for number in 1..3 {
            let request = OperationId { client: 7, session: 5, number };
            let command = SessionCommand::Write { request, acknowledged: number - 1, operation: 9_u8 };
            assert_eq!(writer.next_command(&[9]), command.encode());
        }
    }
}
