//! Commands that may write, and their replies.
//!
//! A command that fails must not undo the others in its transaction. So each operation that needs an existing key is in a branch that
//! checks this.

use raft_kv::store::{
    Condition, EditError, Operation, OperationOutcome, QueryReply, TRANSACTION_BYTES_MAX, TRANSACTION_OPERATIONS_MAX,
    Value,
};

use super::read::value_or_null;
use super::{NOT_INTEGER, OneOrMore, RedisCommand, Translation, UNEXPECTED_REPLY, WRONG_TYPE};
use crate::resp::reply_buffer::ReplyBuffer;

#[derive(Debug)]
pub(in crate::resp) struct WriteCommand {
    pub(in crate::resp) operations: OneOrMore<Operation>,
    form: WriteReplyForm,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteReplyForm {
    Ok,
    /// `SET` with `NX` or `XX`.
    OkOrNull,
    /// 1 if the condition of the first operation holds, else 0.
    Flag,
    /// The value that the first operation reads.
    OldValue,
    /// `DEL`.
    Count,
    /// The sum of `INCR` and its relatives, or the length after `APPEND` and `SETRANGE`.
    Number,
    /// `INCRBYFLOAT`: the value that the second operation reads.
    NewValue,
    Rename,
    /// `RENAMENX`.
    RenameIfMissing,
    /// `CAS`.
    Swap,
    /// `FLUSHDB`, `FLUSHALL`.
    Flush,
}

pub(super) fn write(form: WriteReplyForm, operations: impl IntoIterator<Item = Operation>) -> Translation {
    let write = WriteCommand { operations: operations.into_iter().collect(), form };
    // Otherwise the machine would refuse the whole transaction, with the commands of the same batch.
    let error = if write.operations.len() > TRANSACTION_OPERATIONS_MAX || write.bytes() > TRANSACTION_BYTES_MAX {
        Some("the command is too large: a write can have at most 4096 keys and 2 MiB, split it")
    } else {
        write.operations.iter().find_map(Operation::size_error)
    };
    Ok(error.map_or(RedisCommand::Write(write), |error| RedisCommand::Refused(format!("ERR {error}"))))
}

/// Applies the operations only if all conditions hold.
pub(super) fn only_if(
    conditions: impl IntoIterator<Item = Condition>,
    operations: impl IntoIterator<Item = Operation>,
) -> Vec<Operation> {
    Operation::branch(conditions.into_iter().collect(), operations.into_iter().collect(), Vec::new())
}

impl WriteCommand {
    /// A `CAS` that does not swap would undo the group, and the values that a transaction returns are limited.
    pub(in crate::resp) const fn can_be_grouped(&self) -> bool {
        use WriteReplyForm::{Flush, NewValue, OldValue, Swap};
        !matches!(self.form, Swap | OldValue | NewValue | Flush)
    }

    pub(in crate::resp) fn may_grow(&self) -> bool {
        self.operations.iter().any(Operation::may_grow)
    }

    pub(in crate::resp) fn bytes(&self) -> usize {
        self.operations.iter().map(Operation::bytes).sum()
    }

    pub(in crate::resp) fn reply(&self, outcomes: &[OperationOutcome], out: &mut ReplyBuffer) {
        use OperationOutcome::{Added, Checked, Deleted, Edited, NotAdded, NotEdited, NotSwapped, Read, Swapped};
        use WriteReplyForm as Form;
        match (self.form, outcomes) {
            (Form::Ok | Form::Flush, _)
            | (Form::OkOrNull, [Checked { holds: true }, ..])
            | (Form::Rename, [Checked { holds: true }, ..]) => out.simple("OK"),
            (Form::OkOrNull, [Checked { .. }, ..]) => out.null(),
            (Form::Rename | Form::RenameIfMissing, [Checked { holds: false }, ..]) => out.error("ERR no such key"),
            (Form::Flag, [Checked { holds }, ..]) | (Form::RenameIfMissing, [_, Checked { holds }, ..]) => {
                out.integer(u8::from(*holds))
            }
            // `WRONGTYPE` would mean that nothing was changed (fault C9).
            (Form::OldValue, [Read { reply: QueryReply::Value { value: Some(old) }, .. }, ..])
                if Value::text(&old.0).is_none() =>
            {
                out.error("UNKNOWN the command was executed, but the old value is a Python literal that has no text");
            }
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

const fn edit_error(error: EditError) -> &'static str {
    match error {
        EditError::NoText => WRONG_TYPE,
        EditError::TooLarge => "ERR string exceeds maximum allowed size (1.5 MiB)",
        EditError::Overflow => "ERR increment or decrement would overflow",
        EditError::NotFloat => "ERR value is not a valid float",
        EditError::NotFinite => "ERR increment would produce NaN or Infinity",
    }
}
