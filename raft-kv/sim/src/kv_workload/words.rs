//! Short descriptions of commands, queries and replies, for the trace.

use raft_kv::store::{KvQuery, Operation, QueryReply, Value};

use super::mix::name;

pub(super) fn command(operations: &[Operation]) -> String {
    let words = operations.iter().map(operation).collect::<Vec<_>>().join("; ");
    if operations.len() == 1 { words } else { format!("transaction [{words}]") }
}

fn operation(operation: &Operation) -> String {
    match operation {
        Operation::Write { key, value: Some(new), .. } => {
            format!("put {} = {}", text(key.canonical.as_raw()), value(new))
        }
        Operation::Delete { key } => format!("del {}", text(key.canonical.as_raw())),
        Operation::CompareAndSwap { key, expected, new } => {
            format!("cas {} {} -> {}", text(key.canonical.as_raw()), value(expected), value(new))
        }
        // The simulated clients do not use the others.
        other => format!("{other:?}"),
    }
}

pub(super) fn query(query: &KvQuery) -> String {
    match query {
        KvQuery::Get { key } => format!("get {}", text(key.as_raw())),
        KvQuery::Range(range) => {
            format!("scan from {}, {} at most", range.keys.start.as_raw().escape_ascii(), range.limit)
        }
        other => format!("{other:?}"),
    }
}

pub(super) fn found(reply: &QueryReply) -> String {
    match reply {
        QueryReply::Value { value: Some(found) } => value(found),
        QueryReply::Value { value: None } => "not found".into(),
        QueryReply::Range(page) => {
            let pairs = page
                .records
                .iter()
                .map(|pair| format!("{} = {}", text(pair.key.canonical.as_raw()), value(&pair.value)));
            format!("[{}]{}", pairs.collect::<Vec<_>>().join(", "), if page.more { " and more" } else { "" })
        }
        QueryReply::Malformed { what } => format!("malformed: {what}"),
        other => format!("{other:?}"),
    }
}

fn value(value: &Value) -> String {
    text(&name(value))
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
