use raft_kv::{Operation, Query, QueryReply, Value};

use super::mix::name;

pub(super) fn operation(operation: &Operation) -> String {
    match operation {
        Operation::Put { key, value: new } => format!("put {} = {}", text(&key.canonical), value(new)),
        Operation::Delete { key } => format!("del {}", text(&key.canonical)),
        Operation::CompareAndSwap { key, expected, new } => {
            format!("cas {} {} -> {}", text(&key.canonical), value(expected), value(new))
        }
        Operation::Transaction { operations } => {
            let operations: Vec<String> = operations.iter().map(|one| self::operation(&one.clone().into())).collect();
            format!("transaction [{}]", operations.join("; "))
        }
        // The simulated clients do not use the others.
        other => format!("{other:?}"),
    }
}

pub(super) fn query(query: &Query) -> String {
    match query {
        Query::Get { key } => format!("get {}", text(key)),
        Query::Scan { after, limit, .. } => {
            let after = after.as_ref().map(|after| format!(" after {}", text(after))).unwrap_or_default();
            format!("scan{after}, {limit} at most")
        }
        other => format!("{other:?}"),
    }
}

pub(super) fn found(reply: &QueryReply) -> String {
    match reply {
        QueryReply::Value { value: Some(found) } => value(found),
        QueryReply::Value { value: None } => "not found".into(),
        QueryReply::Page { pairs, more } => {
            let pairs = pairs.iter().map(|pair| format!("{} = {}", text(&pair.key.canonical), value(&pair.value)));
            format!("[{}]{}", pairs.collect::<Vec<_>>().join(", "), if *more { " and more" } else { "" })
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
