//! Redis commands that may write, and their replies.
//!
//! A [`WriteCommand`] has two halves: the operations that the connection sends to the store, and the *form* that turns
//! their outcomes into the Redis reply. The functions in `strings.rs`, `keys.rs` and `expiry.rs` choose both.
//!
//! Several commands may share one transaction of the store, in which an operation that fails undoes all others. In
//! Redis, a command fails alone. So each operation that needs an existing key is in a *branch*: an operation that
//! checks conditions, and skips the following ones unless they hold. Its outcome is `Checked`.

use raft_kv::store::{
    Condition, EditError, Operation, OperationOutcome, TRANSACTION_BYTES_MAX, TRANSACTION_OPERATIONS_MAX,
};

use super::read::value_or_null;
use super::{NOT_INTEGER, OneOrMore, RedisCommand, Translation, UNEXPECTED_REPLY, WRONG_TYPE};
use crate::resp::reply_buffer::ReplyBuffer;

/// A translated command that may change keys.
#[derive(Debug)]
pub(in crate::resp) struct WriteCommand {
    pub(in crate::resp) operations: OneOrMore<Operation>,
    form: WriteReplyForm,
}

/// How the outcomes of the operations become the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteReplyForm {
    /// Always `OK`, as for a plain `SET`.
    Ok,
    /// `SET` with `NX` or `XX`.
    OkOrNull,
    /// 0 if the conditions have skipped the last operation, else 1.
    Flag,
    /// The value that the first operation reads.
    OldValue,
    /// `DEL`.
    Count,
    /// The sum of `INCR` and its relatives, or the length after `APPEND` and `SETRANGE`.
    Number,
    /// `INCRBYFLOAT`: the value that the second operation reads.
    NewValue,
    /// `RENAME`.
    Rename,
    /// `RENAMENX`.
    RenameIfMissing,
    /// `CAS`.
    Swap,
    /// `FLUSHDB`, `FLUSHALL`.
    Flush,
}

/// Returns a command with these operations, or a refusal if they exceed a limit of the store.
pub(super) fn write(form: WriteReplyForm, operations: impl IntoIterator<Item = Operation>) -> Translation {
    let write = WriteCommand { operations: operations.into_iter().collect(), form };
    // Check the limits here. The store would refuse the whole transaction, with the other commands of the same
    // pipeline.
    let error = if write.operations.len() > TRANSACTION_OPERATIONS_MAX || write.bytes() > TRANSACTION_BYTES_MAX {
        Some("the command is too large: a write can have at most 4096 keys and 2 MiB, split it")
    } else {
        write.operations.iter().find_map(Operation::size_error)
    };
    match error {
        Some(error) => Ok(RedisCommand::Refused(format!("ERR {error}"))),
        None => Ok(RedisCommand::Write(write)),
    }
}

/// Returns a branch that applies the operations only if all conditions hold.
pub(super) fn only_if(
    conditions: impl IntoIterator<Item = Condition>,
    operations: impl IntoIterator<Item = Operation>,
) -> Vec<Operation> {
    Operation::branch(conditions.into_iter().collect(), operations.into_iter().collect(), Vec::new())
}

impl WriteCommand {
    /// Whether this command may share a transaction with the pipelined writes around it.
    ///
    /// A `CAS` that does not swap would undo the group. And a flush can delete any number of keys only if no later
    /// operation may abort the transaction.
    pub(in crate::resp) const fn can_be_grouped(&self) -> bool {
        !matches!(self.form, WriteReplyForm::Swap | WriteReplyForm::Flush)
    }

    /// Whether the command may add data, so that a full store refuses it.
    pub(in crate::resp) fn may_grow(&self) -> bool {
        self.operations.iter().any(Operation::may_grow)
    }

    pub(in crate::resp) fn bytes(&self) -> usize {
        self.operations.iter().map(Operation::bytes).sum()
    }

    /// Appends the reply to this command. `outcomes` has the result of each of its operations.
    pub(in crate::resp) fn reply(&self, outcomes: &[OperationOutcome], out: &mut ReplyBuffer) {
        use OperationOutcome::{Added, Checked, Deleted, Edited, NotAdded, NotEdited, NotSwapped, Read, Swapped};
        use WriteReplyForm as Form;
        match (self.form, outcomes) {
            (Form::Ok | Form::Flush, _)
            | (Form::OkOrNull, [Checked { holds: true }, ..])
            | (Form::Rename, [Checked { holds: true }, ..]) => out.simple("OK"),
            (Form::OkOrNull, [Checked { .. }, ..]) => out.null(),
            (Form::Rename | Form::RenameIfMissing, [Checked { holds: false }, ..]) => out.error("ERR no such key"),
            // `RENAMENX` has two branches: the outer one checks the source, and the inner one the target.
            (Form::RenameIfMissing, [_, Checked { holds }, ..]) => out.integer(u8::from(*holds)),
            (Form::Flag, [.., last]) => out.integer(u8::from(*last != OperationOutcome::Skipped)),
            (Form::OldValue, [Read { reply, .. }, ..]) | (Form::NewValue, [Edited { .. }, Read { reply, .. }]) => {
                value_or_null(reply, out);
            }
            (Form::Count, _) => {
                out.integer(outcomes.iter().filter(|it| matches!(it, Deleted { existed: true })).count())
            }
            (Form::Number, [Added { sum }]) => out.integer(*sum),
            (Form::Number, [Edited { length }]) => out.integer(*length),
            (Form::Number, [NotAdded]) => out.error(NOT_INTEGER),
            (Form::Number | Form::NewValue, [NotEdited(error), ..]) => out.error(edit_error(*error)),
            (Form::Swap, [Swapped]) => out.integer(1),
            (Form::Swap, [NotSwapped { .. }]) => out.integer(0),
            _ => out.error(UNEXPECTED_REPLY),
        }
    }
}

/// Returns Redis's error for a value that could not be changed in place.
const fn edit_error(error: EditError) -> &'static str {
    match error {
        EditError::NoText => WRONG_TYPE,
        EditError::TooLarge => "ERR string exceeds maximum allowed size (1.5 MiB)",
        EditError::Overflow => "ERR increment or decrement would overflow",
        EditError::NotFloat => "ERR value is not a valid float",
        EditError::NotFinite => "ERR increment would produce NaN or Infinity",
        _ => "ERR the value cannot be changed",
    }
}
