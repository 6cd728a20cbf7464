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
use raft_kv::store::{
    Comparison, Condition, Field, KvQuery, Operation, TRANSACTION_BYTES_MAX, TRANSACTION_OPERATIONS_MAX, Value,
};

use super::arguments::Arguments;
use super::{ClientCommand, UsageError, keys};

pub(super) const USAGE: &str = "txn [if <conditions> then] <commands> [else <commands>], for example: txn if 'a' == 1 then put 'a' 2; del 'b' else get 'a'";

/// The rest of a transaction's limits. Parsing stops at the first item that exceeds them, so that a long line needs
/// little memory.
struct Room {
    operations: usize,
    bytes: usize,
}

pub(super) fn transaction(arguments: &mut Arguments<'_>) -> Result<ClientCommand, UsageError> {
    let mut room = Room { operations: TRANSACTION_OPERATIONS_MAX, bytes: TRANSACTION_BYTES_MAX };
    let mut conditions = Vec::new();
    if arguments.eat("if") {
        while conditions.is_empty() || arguments.eat("and") {
            let condition = condition(arguments)?;
            room.take(0, condition.bytes())?;
            conditions.push(condition);
        }
        if !arguments.eat("then") {
            return Err(arguments.error_with("expected `and` or `then` after a condition"));
        }
    }
    let then = operations(arguments, &mut room)?;
    let has_else = !conditions.is_empty() && arguments.eat("else");
    let otherwise = if has_else { operations(arguments, &mut room)? } else { Vec::new() };
    Ok(ClientCommand::Transaction { conditions, then, otherwise })
}

impl Room {
    fn take(&mut self, operations: usize, bytes: usize) -> Result<(), UsageError> {
        let too_many = || format!("the transaction has too many operations: the limit is {TRANSACTION_OPERATIONS_MAX}");
        let too_large = || format!("the transaction is too large: the limit is {} MiB", TRANSACTION_BYTES_MAX >> 20);
        self.operations = self.operations.checked_sub(operations).ok_or_else(too_many).map_err(UsageError::Syntax)?;
        self.bytes = self.bytes.checked_sub(bytes).ok_or_else(too_large).map_err(UsageError::TooLarge)?;
        Ok(())
    }
}

fn operations(arguments: &mut Arguments<'_>, room: &mut Room) -> Result<Vec<Operation>, UsageError> {
    let mut operations = Vec::new();
    while operations.is_empty() || arguments.eat(";") {
        let operation = operation(arguments)?;
        room.take(1, operation.bytes())?;
        operations.push(operation);
    }
    Ok(operations)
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
