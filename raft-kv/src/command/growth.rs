//! The most that an operation can add to the size of the store, in any state.
//!
//! The quota only sees writes that are applied, so those in flight can exceed it. To bound that, a server adds up the
//! growth of its unapplied writes (fault P8). The size of a command is not enough for that: a short `Copy` can create a
//! large value.
//!
//! The history does not count, because it has a limit of its own.

use super::{Edit, Operation, VALUE_BYTES_MAX};

impl Operation<&[u8]> {
    /// Returns the most bytes that this operation adds, besides those that it contains. See
    /// [`CommandNeeds::growth`](raft_core::machine::CommandNeeds::growth).
    pub(super) fn growth(&self) -> usize {
        if !self.may_grow() {
            return 0;
        }

        // The bytes of the new value that are not in the command.
        let created = match self {
            // The source may have any size.
            Self::Copy { .. } => VALUE_BYTES_MAX,
            // The gap before the offset is filled with zeros.
            Self::Edit { edit: Edit::Overwrite { offset, .. }, .. } => {
                usize::try_from(*offset).unwrap_or(usize::MAX).min(VALUE_BYTES_MAX)
            }
            // The sum of an `AddFloat` can have more digits than its argument.
            Self::Edit { edit: Edit::Append(_) | Edit::AddFloat(_), .. } => ITEM_BYTES,
            // Other writes contain their data, and add only the overhead below.
            Self::Write { .. }
            | Self::CompareAndSwap { .. }
            | Self::Add { .. }
            | Self::GrantLease { .. }
            | Self::ChangeUsers(_) => 0,
            // These never grow the store.
            Self::Delete { .. }
            | Self::Read { .. }
            | Self::If { .. }
            | Self::DeleteRange { .. }
            | Self::RenewLease { .. }
            | Self::RevokeLease { .. }
            | Self::Compact { .. }
            | Self::LimitHistory { .. }
            | Self::PublishUrls { .. } => 0,
        };
        // A timer has a copy of the key.
        self.key().map_or(0, |key| key.canonical.as_raw().len()).saturating_add(created + ITEM_BYTES)
    }
}

/// An upper bound for the fixed overhead of a lease, or of a key with its timer.
const ITEM_BYTES: usize = 400;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use raft_core::machine::Position;
    use raft_core::{LogIndex, StateMachine as _, Term};
    use raft_typed::codec;

    use super::*;
    use crate::KvMachine;
    use crate::store::{Expiry, Key, LeaseId, Operations, Value};

    #[test]
    fn p8_each_old_value_counts_once_while_a_snapshot_holds_it() {
        let at = Position { index: LogIndex(1), term: Term(1), number: 0, digest: None };
        let put = |key| Operation::put(Key::of_bytes(&[key]), Value::of_bytes(&[7; 1000]));
        let delete = |key| Operation::Delete { key: Key::of_bytes(&[key]) };
        let mut machine = KvMachine::default();
        machine.apply(&at, &codec::encode(&Operations::from(vec![put(1), put(2), put(3)])));
        let snapshot = machine.snapshot();
        machine.apply(&at, &codec::encode(&Operations::from(vec![put(1), put(1), delete(1), delete(2), put(4)])));
        assert_eq!(machine.usage().retained_size / 1000, 2);
        drop(snapshot);
        assert_eq!(machine.usage().retained_size, 0);
    }

    #[test]
    fn p8_no_operation_adds_more_than_its_bytes_and_its_growth() {
        let key = |byte| Key::of_bytes(&[byte; 1000]);
        let operations = [
            Operation::GrantLease { id: Some(LeaseId(7)), ttl: Duration::from_secs(9) },
            Operation::Write { key: key(1), value: Some(Value::of_bytes(b"")), expiry: Expiry::Lease(LeaseId(7)) },
            Operation::Edit { key: key(2), edit: Edit::Overwrite { offset: 1 << 20, bytes: "x".into() } },
            Operation::Edit { key: key(2), edit: Edit::Append("x".into()) },
            Operation::Edit { key: key(3), edit: Edit::AddFloat("1e390".into()) },
            Operation::Copy { key: key(4), source: key(2).canonical },
            Operation::Add { key: key(5), amount: i64::MIN },
        ];
        let mut machine = KvMachine::default();
        let size = |machine: &KvMachine| machine.usage().size.unwrap();
        for (number, operation) in (0..).zip(operations) {
            let command = codec::encode(&Operations::from(operation));
            let most = size(&machine) + (command.len() + KvMachine::check_command(&command).unwrap().growth) as u64;
            machine.apply(&Position { index: LogIndex(1), term: Term(1), number, digest: None }, &command);
            assert!(size(&machine) <= most, "operation {number}");
        }
    }
}
