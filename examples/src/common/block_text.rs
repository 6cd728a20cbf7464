//! The text form of blocks, requests and keys.

use std::collections::BTreeMap;
use std::fmt::{self, Display};

use raft_core::internals::{Commands, SkipDecision, StateDigest};
use raft_core::{Configuration, LogIndex, Payload};
use raft_kv::internals::{BlockKind, Caller, KvCommand, Pair};
use raft_kv::literal::Literal;
use raft_kv::store::Operation;
use raft_typed::internals::{OperationId, client_id};

mod operations;

pub(crate) use operations::{canonical_text, command_text, date_text, operation_text, query_text};

/// A block shows neither whether its caller had the permission, nor whether a condition held.
pub(crate) const ONLY_REQUESTS: &str =
    "the log holds requests, not their results: a request may have failed, or may have been denied";

/// The content of a block.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Content {
    /// One line per request of a user.
    Requests(Vec<String>),
    /// One short phrase, for a block without such a request.
    Internal(String),
}

impl Content {
    /// Decodes the payload of a block of this [kind](raft_core::Payload::kind).
    pub(crate) fn of(kind: u8, payload: &[u8]) -> Self {
        let phrase = match BlockKind::of(kind) {
            // A leader begins its term with an empty block (§8).
            Some(BlockKind::Noop) => Some("no-op: first block of a new leader".into()),
            Some(BlockKind::Command) => match SkipDecision::from_payload(payload) {
                Some(SkipDecision::Skip(step)) => Some(format!("an operator skips step {step}")),
                Some(SkipDecision::ResumeTimers) => Some("an operator resumes the timers".into()),
                None => return Self::of_commands(payload),
            },
            Some(BlockKind::Configuration) => Configuration::from_bytes(payload).map(|members| {
                // The leader records the disk of each member that responds, so several blocks may list the same members.
                let disks = members.members().into_iter().map(|id| members.incarnation(id));
                let disks = disks.filter(|disk| disk.is_known() && !disk.is_vacant()).count();
                format!("members {members} (disk ids of {disks})")
            }),
            Some(BlockKind::StateDigest) => StateDigest::from_bytes(payload).map(|digest| {
                let what = if digest.is_dispute() { "the states differ" } else { "digest of the state" };
                format!("{what} after block {}", digest.index)
            }),
            Some(BlockKind::Genesis) => Some("genesis".into()),
            None => None,
        };
        Self::Internal(phrase.unwrap_or_else(|| format!("{} unreadable bytes of kind {kind}", payload.len())))
    }

    fn of_commands(payload: &[u8]) -> Self {
        let mut requests = Vec::new();
        let mut phrases = Vec::new();
        let mut sessions = Vec::new();
        for command in Commands::of(payload) {
            let opens_session = || matches!(Caller::decode_command(command), Ok((_, KvCommand::OpenSession { .. })));
            match internal_command(command) {
                Some(phrase) if opens_session() => sessions.push(phrase),
                Some(phrase) => phrases.push(phrase),
                None => requests.push(request(command)),
            }
        }
        if !requests.is_empty() {
            return Self::Requests(requests);
        }
        // Hundreds of clients may open their sessions in one block, while the servers only add a few commands.
        phrases.extend(match sessions.as_slice() {
            [] => None,
            [only] => Some(only.clone()),
            [first, others @ ..] => Some(format!("{first}, and {} more", others.len())),
        });
        if phrases.is_empty() {
            return Self::Internal("a timer, a new version or a recovery".into());
        }
        Self::Internal(phrases.join("; "))
    }
}

/// Marks retries in a sequence of blocks. A client that gets no response sends its write again, with the same session
/// and number. The log may then have several copies, which would look like a write that was applied twice.
#[derive(Default)]
pub(crate) struct RetryMarker {
    /// The first block of the sequence that has each write.
    first_blocks: BTreeMap<OperationId, LogIndex>,
}

impl RetryMarker {
    /// Decodes the next block, and adds a remark to each request that repeats an earlier one.
    pub(crate) fn content(&mut self, index: LogIndex, payload: &Payload) -> Content {
        let mut content = Content::of(payload.kind(), payload.bytes());
        let Content::Requests(lines) = &mut content else { return content };
        let requests = Commands::of(payload.bytes()).filter(|command| internal_command(command).is_none());
        for (line, command) in lines.iter_mut().zip(requests) {
            let Ok((_, KvCommand::Write { request, .. })) = Caller::decode_command(command) else { continue };
            if let Some(first) = self.first_blocks.get(&request) {
                *line = format!("{line}  # retry of block {first}, not applied twice");
            } else {
                self.first_blocks.insert(request, index);
            }
        }
        content
    }
}

/// Describes a command that a client or a server sends by itself. Returns `None` for the request of a user.
fn internal_command(command: &[u8]) -> Option<String> {
    match Caller::decode_command(command).ok()?.1 {
        KvCommand::OpenSession { client, .. } => Some(format!("client {} opens a session", client_id(client))),
        KvCommand::Direct { operation }
            if matches!(*operation, [Operation::LimitHistory { .. } | Operation::PublishUrls { .. }]) =>
        {
            Some(command_text(&operation))
        }
        KvCommand::Direct { .. } | KvCommand::Write { .. } => None,
    }
}

/// A client request: `(client, number) operation`. A request without a session is `(server) operation`.
#[must_use]
pub fn request(command: &[u8]) -> String {
    match Caller::decode_command(command).map(|(_, command)| command) {
        Ok(KvCommand::OpenSession { client, .. }) => format!("({}, 0) open a session", client_id(client)),
        Ok(KvCommand::Write { request, operation, .. }) => {
            format!("({}, {}) {}", client_id(request.client), request.number, command_text(&operation))
        }
        Ok(KvCommand::Direct { operation }) => format!("(server) {}", command_text(&operation)),
        Err(error) => format!("(unreadable request: {error})"),
    }
}

/// A key and its value.
#[must_use]
pub fn pair(pair: &Pair) -> String {
    format!("{}: {}", pair.key, literal(&pair.value.0))
}

/// The Python literal that the bytes encode.
#[must_use]
pub fn literal(bytes: &[u8]) -> String {
    display_literal(bytes).to_string()
}

/// Like [`literal`], without building a string.
pub(crate) fn display_literal(bytes: &[u8]) -> impl Display {
    fmt::from_fn(move |f| match Literal::decode(bytes) {
        Ok(literal) => literal.fmt(f),
        Err(error) => write!(f, "<{} bytes: {error}>", bytes.len()),
    })
}

#[cfg(test)]
mod tests {
    use raft_core::internals::Batch;
    use raft_kv::store::{Key, Value};

    use super::*;

    #[test]
    fn a_block_is_internal_unless_it_has_a_request_of_a_user() {
        let literal = |text| Literal::parse(text).unwrap();
        let operation = Operation::put(Key::from(&literal("'a'")), Value::from(&literal("[1, None]")));
        let request = OperationId { client: 7, session: 1, number: 2 };
        let write = KvCommand::Write { request, acknowledged: 1, operation: operation.into() }.encode();
        let open = KvCommand::OpenSession { client: 7, nonce: 0 }.encode();
        let direct = |operation: Operation| KvCommand::Direct { operation: operation.into() }.encode();
        let delete = direct(Operation::Delete { key: Key::from(&literal("1")) });
        let limit = direct(Operation::LimitHistory { server: 1.into(), limits: None });
        let content = |commands: &[&[u8]]| {
            let mut batch = Batch::default();
            for command in commands {
                batch.push(command);
            }
            Content::of(1, &batch.into_payload())
        };
        let listed = "update the history limits of server 1; client 7 opens a session, and 1 more";
        assert_eq!(content(&[&open, &limit, &open]), Content::Internal(listed.into()));
        let Content::Requests(lines) = content(&[&open, &write, &delete, b"garbage"]) else { panic!("no requests") };
        assert_eq!(lines[..2], ["(7, 2) put 'a' [1, None]", "(server) del 1"]);
        assert!(lines[2].starts_with("(unreadable request: "));
    }

    #[test]
    fn only_a_write_with_the_same_session_and_number_is_marked_as_a_retry() {
        let mut marker = RetryMarker::default();
        let mut block = |index, session, number| {
            let operation = Operation::Delete { key: Key::from(&Literal::parse("1").unwrap()) };
            let request = OperationId { client: 7, session, number };
            let mut batch = Batch::default();
            // This command gets no line, and must not shift the remark.
            batch.push(&KvCommand::OpenSession { client: 8, nonce: 0 }.encode());
            batch.push(&KvCommand::Write { request, acknowledged: 0, operation: operation.into() }.encode());
            marker.content(LogIndex(index), &Payload::Command(batch.into_payload()))
        };
        let line = |text: &str| Content::Requests(vec![text.into()]);
        assert_eq!(block(10, 1, 1), line("(7, 1) del 1"));
        assert_eq!(block(11, 2, 1), line("(7, 1) del 1"), "another session");
        assert_eq!(block(12, 1, 2), line("(7, 2) del 1"), "another number");
        for index in [13, 14] {
            assert_eq!(block(index, 1, 1), line("(7, 1) del 1  # retry of block 10, not applied twice"));
        }
    }
}
