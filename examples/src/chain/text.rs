//! Blocks as text and as JSON.

use raft_core::internals::{Commands, SkipDecision, StateDigest};
use raft_core::{Configuration, LogIndex};
use raft_kv::internals::inspect::FoundBlock;
use raft_kv::internals::{BlockKind, Caller, KvCommand, Pair};
use raft_kv::log::Genesis;
use raft_kv::store::{Expiry, Operation};
use raft_typed::internals::client_id;
use serde_json::{Value as Json, json};

use crate::client::execute::merged;
use crate::common::block_text::{self, Content, canonical_text, literal, operation_text};

/// A block with its complete hashes.
pub(super) fn block(block: &FoundBlock) -> String {
    let content = content_lines(block).join("\n  ");
    let prev = block.prev_hash.map_or_else(|| "unknown: the previous block is damaged".into(), |hash| hash.to_string());
    format!("block {} term {}\n  {content}\n  prev {prev}\n  hash {}", block.height, block.term, block.hash)
}

/// Unlike [`Content`], this omits no command, and names the cluster.
fn content_lines(FoundBlock { kind, payload, .. }: &FoundBlock) -> Vec<String> {
    if BlockKind::of(*kind) == Some(BlockKind::Genesis)
        && let Some(genesis) = Genesis::from_bytes(payload)
    {
        return vec![genesis.to_string()];
    }
    let has_commands =
        *kind == 1 && SkipDecision::from_payload(payload).is_none() && Commands::of(payload).next().is_some();
    match Content::of(*kind, payload) {
        Content::Internal(phrase) if !has_commands => vec![phrase],
        _ => Commands::of(payload).map(request_with_caller).collect(),
    }
}

fn request_with_caller(command: &[u8]) -> String {
    let request = block_text::request(command);
    match Caller::decode_command(command) {
        // Opening a session needs no permission, so it has no caller.
        Ok((_, KvCommand::OpenSession { .. })) | Err(_) => request,
        Ok((caller, _)) => format!("{request}  # sent by {caller}"),
    }
}

/// The content is in `transactions`, `members`, `cluster` or, if it is unknown, `payload`.
pub(super) fn json(block: &FoundBlock) -> Json {
    let kind = match BlockKind::of(block.kind) {
        Some(BlockKind::Noop) => json!("noop"),
        Some(BlockKind::Command) => json!("command"),
        Some(BlockKind::Configuration) => json!("configuration"),
        Some(BlockKind::StateDigest) => json!("state digest"),
        Some(BlockKind::Genesis) => json!("genesis"),
        None => json!(block.kind),
    };
    let hash = block.hash.to_string();
    let prev_hash = block.prev_hash.map(|hash| hash.to_string());
    merged(
        json!({ "height": block.height.0, "term": block.term.0, "kind": kind, "hash": hash, "prev_hash": prev_hash }),
        content(block).unwrap_or_else(|| json!({ "payload": base16ct::lower::encode_string(&block.payload) })),
    )
}

/// A key and its value in the snapshot of this block.
pub(super) fn snapshot_pair(index: LogIndex, pair: &Pair) -> Json {
    json!({ "snapshot": index.0, "key": pair.key.to_string(), "value": literal(&pair.value.0) })
}

fn content(block: &FoundBlock) -> Option<Json> {
    let payload = &block.payload;
    Some(match BlockKind::of(block.kind)? {
        BlockKind::Noop => json!({}),
        BlockKind::Command => list_field("transactions", transactions(payload)?),
        BlockKind::Configuration => json!({ "members": Configuration::from_bytes(payload)?.to_string() }),
        BlockKind::StateDigest => {
            let StateDigest { index, state } = StateDigest::from_bytes(payload)?;
            json!({ "after": index.0, "state": state.to_string() })
        }
        BlockKind::Genesis => {
            let Genesis { cluster, group, .. } = Genesis::from_bytes(payload)?;
            json!({ "cluster": cluster.to_string(), "group": group.0 })
        }
    })
}

/// Returns `None` unless all bytes are valid requests.
fn transactions(payload: &[u8]) -> Option<Vec<Json>> {
    let mut commands = Commands::of(payload);
    let transactions = commands.by_ref().map(transaction);
    transactions.collect::<Option<_>>().filter(|_| commands.remainder().is_empty())
}

fn transaction(command: &[u8]) -> Option<Json> {
    let (caller, command) = Caller::decode_command(command).ok()?;
    let request = match command {
        // It has no caller, because it needs no permission.
        KvCommand::OpenSession { client, .. } => {
            return Some(json!({ "client": client_id(client), "operation": "open" }));
        }
        KvCommand::Write { request, operation, .. } => merged(
            json!({ "client": client_id(request.client), "session": request.session, "number": request.number }),
            command_json(&operation),
        ),
        KvCommand::Direct { operation } => command_json(&operation),
    };
    Some(merged(request, json!({ "caller": caller.to_string() })))
}

fn command_json(operations: &[Operation]) -> Json {
    if let [single] = operations {
        return operation_json(single);
    }
    let operations = operations.iter().map(operation_json).collect();
    merged(json!({ "operation": "transaction" }), list_field("operations", operations))
}

/// Returns an object with one field. `json!` would copy all the items.
fn list_field(name: &str, items: Vec<Json>) -> Json {
    Json::from_iter([(name, items)])
}

fn operation_json(operation: &Operation) -> Json {
    let described =
        |name: &str, fields| merged(json!({ "operation": name, "text": operation_text(operation) }), fields);
    match operation {
        Operation::Write { key, value: Some(value), expiry: Expiry::Never } => {
            json!({ "operation": "put", "key": key.to_string(), "value": literal(&value.0) })
        }
        Operation::Delete { key } => json!({ "operation": "del", "key": key.to_string() }),
        Operation::CompareAndSwap { key, expected, new } => {
            let expected = literal(&expected.0);
            let new = literal(&new.0);
            json!({ "operation": "cas", "key": key.to_string(), "expected": expected, "new": new })
        }
        Operation::Add { key, amount } => {
            json!({ "operation": "add", "key": key.to_string(), "amount": amount })
        }
        Operation::Read { query, .. } => json!({ "operation": "read", "query": block_text::query_text(query) }),
        Operation::If { then, otherwise, .. } => described("if", json!({ "then": then, "else": otherwise })),
        Operation::Write { key, value, .. } => {
            described("put", json!({ "key": key.to_string(), "value": value.as_ref().map(|value| literal(&value.0)) }))
        }
        Operation::Edit { key, .. } => described("edit", json!({ "key": key.to_string() })),
        Operation::Copy { key, source } => {
            described("copy", json!({ "key": key.to_string(), "source": canonical_text(source) }))
        }
        Operation::DeleteRange { .. } => described("del_range", json!({})),
        Operation::GrantLease { ttl, .. } => described("grant_lease", json!({ "ttl": ttl.as_secs_f64() })),
        Operation::RenewLease { id } => described("renew_lease", json!({ "lease": id.to_string() })),
        Operation::RevokeLease { id } => described("revoke_lease", json!({ "lease": id.to_string() })),
        Operation::Compact { revision } => described("compact", json!({ "revision": revision })),
        Operation::ChangeUsers(_) => described("change_users", json!({})),
        Operation::LimitHistory { server, limits } => {
            described("limit_history", json!({ "server": server.0, "limits": limits }))
        }
        Operation::PublishUrls { server, urls } => {
            described("publish_urls", json!({ "server": server.0, "urls": urls }))
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_core::{Bytes, Digest, Term};
    use raft_kv::literal::Literal;
    use raft_kv::store::{Key, Value};
    use raft_typed::internals::OperationId;

    use super::*;

    fn of(kind: u8, payload: Vec<u8>) -> FoundBlock {
        let height = LogIndex(3);
        let term = Term(2);
        let payload = Bytes::from(payload);
        FoundBlock { height, term, kind, prev_hash: Some(Digest([1; 32])), hash: Digest([2; 32]), payload }
    }

    #[test]
    fn commands_are_decoded_and_an_unknown_payload_is_shown_in_hexadecimal() {
        let literal = |text: &str| Literal::parse(text).unwrap();
        let put = |key: &str| Operation::put(Key::from(&literal(key)), Value::from(&literal("[1]")));
        let request = OperationId { client: 7, session: 1, number: 2 };
        let operation = vec![put("'a'"), Operation::Delete { key: Key::from(&literal("1")) }].into();
        let mut batch = raft_core::internals::Batch::default();
        batch.push(&KvCommand::OpenSession { client: 7, nonce: 0 }.encode());
        batch.push(&KvCommand::Write { request, acknowledged: 1, operation }.encode());
        let payload = batch.into_payload().to_vec();
        let shown = json(&of(1, payload.clone()));
        let operations = json!([
            {"operation": "put", "key": "'a'", "value": "[1]"},
            {"operation": "del", "key": "1"},
        ]);
        let expected = json!([
            {"client": 7, "operation": "open"},
            {"client": 7, "session": 1, "number": 2, "operation": "transaction", "operations": operations,
             "caller": "an anonymous client"},
        ]);
        assert_eq!(shown["transactions"], expected);
        assert_eq!((&shown["kind"], &shown["height"], shown.get("payload")), (&json!("command"), &json!(3), None));
        for (kind, payload, hex) in
            [(1, [&payload[..], &[9]].concat(), None), (1, vec![7; 3], Some("070707")), (9, vec![0xab], Some("ab"))]
        {
            let shown = json(&of(kind, payload));
            assert!(shown["payload"].is_string() && hex.is_none_or(|hex| shown["payload"] == hex), "{shown}");
        }
    }

    #[test]
    fn a_block_is_printed_with_its_content() {
        let text = block(&of(0, Vec::new()));
        assert_eq!(text.lines().next(), Some("block 3 term 2"));
        assert!(text.contains("first block of a new leader") && text.ends_with(&format!("hash {}", "02".repeat(32))));
        assert!(block(&of(2, vec![1])).contains("1 unreadable bytes of kind 2"));
        let digest = StateDigest { index: LogIndex(2), state: Digest([0x9f; 32]) };
        let about = of(3, digest.to_bytes().to_vec());
        let shown = json(&about);
        let hex = "9f".repeat(32);
        assert!(block(&about).contains("digest of the state after block 2"));
        assert_eq!(
            (&shown["kind"], &shown["after"], &shown["state"]),
            (&json!("state digest"), &json!(2), &json!(hex))
        );
        assert!(block(&of(9, vec![1])).contains("1 unreadable bytes of kind 9"));
        assert!(block(&FoundBlock { prev_hash: None, ..of(0, Vec::new()) }).contains("prev unknown"));
    }
}
