//! The text form of blocks, requests and keys.

use raft_core::message::StateDigest;
use raft_core::replica::{Commands, SkipDecision};
use raft_core::{Configuration, Digest, Entry, LogIndex};
use raft_kv::literal::Literal;
use raft_kv::log::{GENESIS_KIND, Genesis};
use raft_kv::store::{Key, KvCommand, Pair};
use raft_kv::users::Caller;
use raft_typed::session::client_id;

mod operations;

pub(crate) use operations::{canonical_text, command_text, date_text, operation_text, permission_text, query_text};

/// A block as text.
#[must_use]
pub fn block(entry: &Entry, prev: Option<Digest>, hash: Option<Digest>, commit_index: LogIndex) -> String {
    let state = if entry.index <= commit_index { "committed" } else { "not committed" };
    let content = content(entry.payload.kind(), entry.payload.bytes());
    let [prev, hash] = [prev, hash].map(|digest| digest.map_or_else(|| "none".into(), |digest| digest.to_string()));
    format!("block {} term {} {state}{content}\n  prev {prev}\n  hash {hash}", entry.index, entry.term)
}

/// The content of a block of this [kind](raft_core::Payload::kind). A line break precedes each line.
pub(crate) fn content(kind: u8, payload: &[u8]) -> String {
    fn shown(decoded: Option<impl ToString>) -> String {
        decoded.map_or_else(|| "unreadable".into(), |decoded| decoded.to_string())
    }
    let digest = |record: StateDigest| {
        let state = if record.is_dispute() { "disputed".into() } else { record.state.to_string() };
        format!("{state} after block {}", record.index)
    };
    match kind {
        // A leader begins its term with an empty block (§8).
        0 => "\n  (no requests: first block of a new leader)".into(),
        1 => match SkipDecision::from_payload(payload) {
            Some(SkipDecision::Skip(step)) => format!("\n  (no requests: an operator has skipped step {step})"),
            Some(SkipDecision::ResumeTimers) => "\n  (no requests: an operator has resumed the timers)".into(),
            None if Commands::of(payload).next().is_none() => {
                "\n  (no requests: a timer, a new version or a recovery)".into()
            }
            None => Commands::of(payload).map(|command| format!("\n  {}", request(command))).collect(),
        },
        2 => format!("\n  (no requests: members {})", shown(Configuration::from_bytes(payload))),
        3 => format!("\n  (no requests: state digest {})", shown(StateDigest::from_bytes(payload).map(digest))),
        GENESIS_KIND => format!("\n  {}", shown(Genesis::from_bytes(payload))),
        _ => format!("\n  ({} bytes of unknown kind {kind})", payload.len()),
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
    format!("{}: {}", key_text(&pair.key), literal(&pair.value.0))
}

pub(crate) fn key_text(key: &Key) -> String {
    key.to_literal().map_or_else(|| canonical_text(&key.canonical), |literal| literal.to_string())
}

/// The Python literal that the bytes encode.
#[must_use]
pub fn literal(bytes: &[u8]) -> String {
    Literal::decode(bytes)
        .map_or_else(|error| format!("<{} bytes: {error}>", bytes.len()), |literal| literal.to_string())
}

#[cfg(test)]
mod tests {
    use raft_core::replica::Batch;
    use raft_core::{Payload, Term};
    use raft_kv::store::{Operation, Value};
    use raft_typed::session::OperationId;

    use super::*;

    #[test]
    fn a_block_shows_its_requests_and_whether_it_is_committed() {
        let literal = |text| Literal::parse(text).unwrap();
        let operation = Operation::put(Key::from(&literal("'a'")), Value::from(&literal("[1, None]")));
        let request = OperationId { client: 7, session: 1, number: 2 };
        let mut batch = Batch::default();
        batch.push(&KvCommand::Write { request, acknowledged: 1, operation: operation.into() }.encode());
        batch.push(b"garbage");
        let direct = KvCommand::Direct { operation: Operation::Delete { key: Key::from(&literal("1")) }.into() };
        assert_eq!(super::request(&direct.encode()), "(server) del 1");
        let entry = Entry { index: LogIndex(3), term: Term(2), payload: Payload::Command(batch.into_payload()) };
        let text = block(&entry, Some(Digest([1; 32])), Some(Digest([2; 32])), LogIndex(2));
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "block 3 term 2 not committed");
        assert_eq!(lines[1], "  (7, 2) put 'a' [1, None]");
        assert!(lines[2].starts_with("  (unreadable request: "));
        assert_eq!(lines[3], format!("  prev {}", "01".repeat(32)));
        assert_eq!(lines[4], format!("  hash {}", "02".repeat(32)));
        assert!(block(&entry, None, None, LogIndex(3)).starts_with("block 3 term 2 committed"));
    }
}
