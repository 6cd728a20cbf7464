//! Encodes writes so that a state machine with sessions applies each of them once (dissertation §6.3, fault C1).
//!
//! Each write carries the id of a session and a new number. If a response is lost, the client sends the same bytes
//! again, and gets the stored reply. Each write also acknowledges all earlier numbers, whose replies the machine then
//! discards.

use raft_core::Digest;
use raft_kv::{OperationId, SessionCommand, SessionReply, codec};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::{ClientError, RequestError};

/// Send [`next_command`](Self::next_command), and pass the reply to [`on_reply`](Self::on_reply), until that returns a
/// result.
#[derive(Debug)]
pub(crate) struct SessionWriter {
    client: u64,
    session: Option<OpenSession>,
    command: Vec<u8>,
}

#[derive(Debug)]
#[cfg_attr(not(feature = "kv"), allow(dead_code, reason = "only the key-value client returns the block"))]
pub(crate) struct AppliedWrite<R> {
    pub(crate) outcome: R,
    pub(crate) height: u64,
    pub(crate) hash: Option<Digest>,
}

#[derive(Clone, Copy, Debug)]
struct OpenSession {
    id: u64,
    last_number: u64,
}

impl SessionWriter {
    pub(crate) const fn new(client: u64) -> Self {
        Self { client, session: None, command: Vec::new() }
    }

    pub(crate) const fn is_opening(&self) -> bool {
        self.session.is_none()
    }

    pub(crate) fn next_command<O: Serialize>(&mut self, operation: &O) -> &[u8] {
        let client = self.client;
        let command = match &mut self.session {
            None => SessionCommand::OpenSession { client, nonce: rand::random() },
            Some(session) => {
                let acknowledged = session.last_number;
                session.last_number = acknowledged.saturating_add(1);
                let request = OperationId { client, session: session.id, number: session.last_number };
                SessionCommand::Write { request, acknowledged, operation }
            }
        };
        self.command.clear();
        self.command.shrink_to(KEPT_BYTES_MAX);
        codec::encode_into(&command, &mut self.command);
        &self.command
    }

    /// Returns `None` if another command must follow. `repeated` tells whether an earlier copy may have been applied.
    pub(crate) fn on_reply<R: DeserializeOwned>(
        &mut self,
        reply: &[u8],
        repeated: bool,
    ) -> Result<Option<AppliedWrite<R>>, RequestError> {
        let reply = codec::decode(reply).map_err(|_| RequestError::UnexpectedReply)?;
        let unknown = || ClientError::Timeout { unknown: true }.into();
        match (reply, self.session) {
            (SessionReply::SessionOpened { session }, None) => {
                self.session = Some(OpenSession { id: session, last_number: 0 });
                Ok(None)
            }
            (SessionReply::Done { outcome, height, hash }, Some(_)) => Ok(Some(AppliedWrite { outcome, height, hash })),
            // Retry in a new session, unless an earlier copy may have been applied in the old one.
            (SessionReply::SessionExpired, Some(_)) => {
                self.session = None;
                if repeated { Err(unknown()) } else { Ok(None) }
            }
            (SessionReply::Stale, Some(_)) => Err(unknown()),
            (SessionReply::Malformed { what }, _) => Err(RequestError::Malformed { what: what.into_owned() }),
            _ => Err(RequestError::UnexpectedReply),
        }
    }
}

/// Returns the client of a [`SessionCommand`]. Both kinds of commands begin with it.
#[must_use]
pub fn session_client(command: &[u8]) -> Option<u64> {
    let (_kind, client): (u32, u64) = codec::decode_next(&mut &*command).ok()?;
    Some(client)
}

const KEPT_BYTES_MAX: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use raft_kv::{Key, KvCommand, KvReply, Operation, OperationOutcome, Value};

    use super::*;

    #[test]
    fn c6_writers_with_the_same_client_id_ask_for_different_sessions() {
        assert_ne!(SessionWriter::new(7).next_command(&()), SessionWriter::new(7).next_command(&()));
    }

    #[test]
    fn operations_are_numbered_in_a_session() {
        let key = Key { canonical: vec![1; 9].into(), literal: Some(vec![2; 9].into()) };
        let operation = Operation::Put { key, value: Value(vec![3; 99].into()) };
        let mut writer = SessionWriter::new(7);
        let open = KvCommand::decode(writer.next_command(&operation));
        assert!(matches!(open, Ok(KvCommand::OpenSession { client: 7, .. })), "{open:?}");
        let opened = KvReply::SessionOpened { session: 5 }.encode();
        assert!(writer.on_reply::<OperationOutcome>(&opened, false).unwrap().is_none());
        for number in 1..3 {
            let (request, operation) = (OperationId { client: 7, session: 5, number }, operation.clone());
            let command = KvCommand::Write { request, acknowledged: number - 1, operation: operation.clone() };
            assert_eq!(writer.next_command(&operation), command.encode());
        }
    }
}
