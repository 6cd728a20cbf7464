//! The command `txn`.
//!
//! ```text
//! transaction := operations | 'if' condition ('and' condition)* 'then' operations ['else' operations]
//! operations  := operation (';' operation)*
//! operation   := 'get' key | 'put' key new [--ttl time | --lease id] | 'del' key [--prefix | --end key]
//! new         := value | 'encoded' bytes
//! condition   := 'exists' key | 'missing' key | key ('==' | '!=') value | 'lease' key ('==' | '!=') id
//!              | ('version' | 'created' | 'modified') key ('==' | '!=' | '<' | '>') number
//! ```

use raft_kv::literal::Literal;
use raft_kv::store::{Comparison, Condition, Field, KvQuery, Operation, TRANSACTION_OPERATIONS_MAX, Value};

use super::arguments::Arguments;
use super::{ClientCommand, UsageError, keys};

pub(super) const USAGE: &str = "txn [if <conditions> then] <commands> [else <commands>], for example: txn if 'a' == 1 then put 'a' 2; del 'b' else get 'a'";

pub(super) fn transaction(arguments: &mut Arguments<'_>) -> Result<ClientCommand, UsageError> {
    let mut conditions = Vec::new();
    if arguments.eat("if") {
        conditions = separated(arguments, "and", condition, usize::MAX)?;
        if !arguments.eat("then") {
            return Err(arguments.error_with("expected `and` or `then` after a condition"));
        }
    }
    let then = separated(arguments, ";", operation, TRANSACTION_OPERATIONS_MAX)?;
    let has_else = !conditions.is_empty() && arguments.eat("else");
    let room = TRANSACTION_OPERATIONS_MAX - then.len();
    let otherwise = if has_else { separated(arguments, ";", operation, room)? } else { Vec::new() };
    Ok(ClientCommand::Transaction { conditions, then, otherwise })
}

/// Reads one or more items. Stops at the first one that exceeds `room`, so that a long line needs little memory.
fn separated<T>(
    arguments: &mut Arguments<'_>,
    separator: &str,
    item: fn(&mut Arguments<'_>) -> Result<T, UsageError>,
    room: usize,
) -> Result<Vec<T>, UsageError> {
    let mut items = Vec::new();
    while items.is_empty() || arguments.eat(separator) {
        if items.len() == room {
            let problem = format!("the transaction has too many operations: the limit is {TRANSACTION_OPERATIONS_MAX}");
            return Err(UsageError::Syntax(problem));
        }
        items.push(item(arguments)?);
    }
    Ok(items)
}

fn operation(arguments: &mut Arguments<'_>) -> Result<Operation, UsageError> {
    if arguments.eat("get") {
        Ok(Operation::read(KvQuery::Get { key: arguments.literal()?.key() }))
    } else if arguments.eat("put") {
        let key = (&arguments.literal()?).into();
        let value = new_value(arguments)?;
        Ok(Operation::Write { key, value: Some(value), expiry: keys::expiry(arguments)? })
    } else if arguments.eat("del") {
        let key = arguments.literal()?;
        Ok(match keys::range_from(&key, arguments)? {
            Some(keys) => Operation::DeleteRange { keys },
            None => Operation::Delete { key: (&key).into() },
        })
    } else {
        Err(arguments.error_with("expected get, put or del"))
    }
}

/// Reads a literal, or the bytes that the store keeps for a value.
fn new_value(arguments: &mut Arguments<'_>) -> Result<Value, UsageError> {
    let is_encoded = arguments.eat("encoded");
    match arguments.literal()? {
        literal if !is_encoded => Ok((&literal).into()),
        Literal::Bytes(bytes) => Ok(Value(bytes.into())),
        _ => Err(arguments.error_with("expected bytes after `encoded`")),
    }
}

fn condition(arguments: &mut Arguments<'_>) -> Result<Condition, UsageError> {
    let name =
        ["exists", "missing", "version", "created", "modified", "lease"].into_iter().find(|it| arguments.eat(it));
    let key = arguments.literal()?.key();
    if let Some(name @ ("exists" | "missing")) = name {
        return Ok(Condition::exists(&key, name == "exists"));
    }
    let operator = OPERATORS.into_iter().find(|(symbol, _)| arguments.eat(symbol));
    let (_, comparison) = operator.ok_or_else(|| arguments.error_with("expected ==, !=, < or > after the key"))?;
    let field = match name {
        Some("version") => Field::Version(arguments.number()?),
        Some("created") => Field::CreateRevision(arguments.number()?),
        Some("modified") => Field::ModRevision(arguments.number()?),
        _ if matches!(comparison, Comparison::Less | Comparison::Greater) => {
            return Err(UsageError::Syntax("values and leases have no order: compare them with == or !=".into()));
        }
        Some(_) => Field::Lease(arguments.lease()?),
        None => Field::Value((&arguments.literal()?).into()),
    };
    Ok(Condition::new(&key, comparison, field))
}

const OPERATORS: [(&str, Comparison); 4] =
    [("==", Comparison::Equal), ("!=", Comparison::NotEqual), ("<", Comparison::Less), (">", Comparison::Greater)];
