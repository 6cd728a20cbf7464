//! Operations as text: in the syntax of `client`, as far as it has them.

use std::time::{Duration, UNIX_EPOCH};

use humantime::format_duration;
use raft_kv::literal::Literal;
use raft_kv::store::{CanonicalKey, Comparison, Condition, Edit, Expiry, Field, Key, KvQuery, Operation};

use super::literal;

pub(crate) fn command_text(operations: &[Operation]) -> String {
    match operations {
        [single] => operation_text(single),
        _ => format!("transaction: {}", sequence_text(operations, NESTING_MAX)),
    }
}

pub(crate) fn operation_text(operation: &Operation) -> String {
    match operation {
        Operation::Delete { key } => format!("del {key}"),
        Operation::CompareAndSwap { key, expected, new } => {
            format!("cas {key} {} {}", literal(&expected.0), literal(&new.0))
        }
        Operation::Add { key, amount } => format!("add {key} {amount}"),
        Operation::Read { query, .. } => query_text(query),
        Operation::If { conditions, .. } if conditions.is_empty() => "if True".into(),
        Operation::If { conditions, .. } => {
            format!("if {}", conditions.iter().map(condition_text).collect::<Vec<_>>().join(" and "))
        }
        Operation::Write { key, value, expiry } => {
            let value = value.as_ref().map_or_else(|| "<its value>".into(), |value| literal(&value.0));
            format!("put {key} {value} {}", expiry_text(*expiry)).trim_end().into()
        }
        Operation::Edit { key, edit: Edit::Append(bytes) } => format!("append {key} {}", bytes_text(bytes)),
        Operation::Edit { key, edit: Edit::Overwrite { offset, bytes } } => {
            format!("overwrite {key} from byte {offset} with {}", bytes_text(bytes))
        }
        Operation::Edit { key, edit: Edit::AddFloat(amount) } => {
            format!("add {key} {}", bytes_text(amount))
        }
        Operation::Copy { key, source } => format!("copy {} to {key}", canonical_text(source)),
        Operation::DeleteRange { keys } => format!("del {keys}"),
        Operation::GrantLease { id: None, ttl } => format!("lease grant {}", format_duration(*ttl)),
        Operation::GrantLease { id: Some(id), ttl } => format!("lease grant {} with id {id}", format_duration(*ttl)),
        Operation::RenewLease { id } => format!("lease renew {id}"),
        Operation::RevokeLease { id } => format!("lease revoke {id}"),
        Operation::Compact { revision } => format!("compact {revision}"),
        Operation::LimitHistory { server, .. } => format!("update the history limits of server {server}"),
        Operation::PublishUrls { server, .. } => format!("update the etcd URLs of server {server}"),
        Operation::ChangeUsers(change) => change.to_string(),
    }
}

/// The branches of an `If` follow it in the list. Beyond `levels` of them, they are shown without brackets.
fn sequence_text(mut operations: &[Operation], levels: u32) -> String {
    let mut texts = Vec::new();
    while let Some(operation) = operations.split_off_first() {
        let mut text = operation_text(operation);
        if let (Operation::If { then, otherwise, .. }, Some(levels)) = (operation, levels.checked_sub(1)) {
            for (word, opposite, count) in [("then", "else", *then), ("else", "then", *otherwise)] {
                let count = usize::try_from(count).unwrap_or(usize::MAX);
                // A branch may reach beyond the one that contains its `If`, as in the Redis port's `GETSET`.
                let beyond = count.saturating_sub(operations.len());
                if let Some(branch @ [_, ..]) = operations.split_off(..count - beyond) {
                    text += &format!(" {word} ({})", sequence_text(branch, levels));
                }
                if beyond > 0 {
                    text += &format!(" {opposite} skip the next {beyond}");
                }
            }
        }
        texts.push(text);
    }
    texts.join("; ")
}

/// A query in a transaction.
pub(crate) fn query_text(query: &KvQuery) -> String {
    match query {
        KvQuery::Get { key } => format!("get {}", canonical_text(key)),
        KvQuery::Written { key } => format!("last write of {}", canonical_text(key)),
        KvQuery::Range(range) => {
            let at = range.revision.map(|revision| format!(" --at {revision}")).unwrap_or_default();
            format!("get {}{at}", range.keys)
        }
        KvQuery::Events { keys, from, .. } => format!("changes of {keys} from revision {from}"),
        KvQuery::Lease { id, .. } => format!("lease show {id}"),
        KvQuery::Leases { .. } => "lease list".into(),
        KvQuery::Users(_) => "read users or roles".into(),
        KvQuery::Status => "get the revision".into(),
    }
}

fn condition_text(Condition { keys, comparison, field, .. }: &Condition) -> String {
    let (name, constant) = match (field, comparison) {
        (Field::Version(0), Comparison::Equal) => return format!("missing {keys}"),
        (Field::Version(0), Comparison::NotEqual) => return format!("exists {keys}"),
        (Field::Version(version), _) => ("version ", version.to_string()),
        (Field::CreateRevision(revision), _) => ("created ", revision.to_string()),
        (Field::ModRevision(revision), _) => ("modified ", revision.to_string()),
        (Field::LastChange(revision), _) => ("modified or deleted ", revision.to_string()),
        (Field::Lease(id), _) => ("lease ", id.to_string()),
        (Field::Value(value), _) => ("", literal(&value.0)),
        (Field::Text(text), _) => ("", bytes_text(text)),
        (Field::Expiry(Expiry::Never), _) => ("expiry ", "never".into()),
        (Field::Expiry(expiry), _) => ("expiry ", expiry_text(*expiry)),
    };
    let operator = match comparison {
        Comparison::Equal => "==",
        Comparison::NotEqual => "!=",
        Comparison::Less => "<",
        Comparison::Greater => ">",
    };
    format!("{name}{keys} {operator} {constant}")
}

fn expiry_text(expiry: Expiry) -> String {
    match expiry {
        Expiry::Never => String::new(),
        Expiry::Keep => "--keep-ttl".into(),
        Expiry::Lease(id) => format!("--lease {id}"),
        Expiry::After(ttl) => format!("--ttl {}", format_duration(ttl)),
        Expiry::At(unix) => format!("--until {}", date_text(unix)),
    }
}

/// Dates after the year 9999 have no such form, and are shown as its end.
pub(crate) fn date_text(since_1970: Duration) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + since_1970.min(LAST_DATE)).to_string()
}

/// Only strings and bytes can be read from their canonical form.
pub(crate) fn canonical_text(canonical: &CanonicalKey) -> String {
    Key { canonical: canonical.clone(), literal: None }.to_string()
}

fn bytes_text(bytes: &[u8]) -> String {
    Literal::Bytes(bytes.into()).to_string()
}

const NESTING_MAX: u32 = 32;

const LAST_DATE: Duration = Duration::from_secs(253_402_300_799);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::command::ClientCommand;

    #[test]
    fn a_transaction_is_shown_as_it_was_typed() {
        let conditions = "if 'a' == [1] and missing b'b' and created 'c' < 7 and lease 'd' != 00000000000000ff";
        let then = "put 1 2 --ttl 1m; del 'j/' --prefix";
        let otherwise = "get 'a'; del 'a' --end 'c'; get None";
        let parsed = ClientCommand::parse(&format!("txn {conditions} then {then} else {otherwise}"));
        let expected =
            format!("transaction: {conditions} then ({then}) else ({})", otherwise.replace("None", "<key 01>"));
        let Ok(Some(ClientCommand::Transaction { conditions, then, otherwise })) = parsed else { panic!("{parsed:?}") };
        let operations = Operation::branch(conditions, then, otherwise);
        assert_eq!(command_text(&operations), expected);
    }

    #[test]
    fn a_branch_that_reaches_beyond_the_outer_one_shows_what_it_skips() {
        let check = Operation::If { conditions: Vec::new(), then: 1, otherwise: 0 };
        let text = command_text(&[check.clone(), check, Operation::Compact { revision: 2 }]);
        assert!(text.contains("if True then (if True else skip the next 1); compact 2"), "{text}");
    }

    #[test]
    fn invalid_branches_and_distant_dates_can_be_shown() {
        let operations = vec![Operation::If { conditions: Vec::new(), then: u32::MAX, otherwise: 9 }; 1024];
        assert_eq!(command_text(&operations).matches("if True").count(), 1024);
        assert_eq!(date_text(Duration::MAX), "9999-12-31T23:59:59.000Z");
    }
}
