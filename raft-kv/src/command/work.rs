//! Estimates the most work that a command can cause, in any state of the store.
//!
//! Every server applies each command, and again at each replay of the log. So a small command that is costly to apply
//! could stall the whole cluster (fault P6). The unit of work is the copying of one byte.
//!
//! A server refuses an operation above [`CommandNeeds::WORK_MAX`] before it enters the log. The bound needs no state,
//! so it also holds when the entry is applied later, and at each replay. It relies on two properties of the store:
//!
//! * A put, a delete and an undo never copy or hash an old value.
//! * A comparison reads at most as many bytes as the expected value has.
//!
//! The worst case of most operations is far above their usual work. So the store counts their work while it applies
//! them (`machine/work_limit.rs`), and undoes a command that exceeds the limit.
//!
//! Only the removal of keys and of their history can exceed the bound. It happens once per write, and costs about as
//! much.

use raft_core::machine::CommandNeeds;

use super::{
    Condition, Key, KvQuery, Operation, Operations, READ_BYTES_MAX, TRANSACTION_OPERATIONS_MAX, VALUE_BYTES_MAX,
};

/// The needs of the operations of a command, summed up.
#[derive(Default)]
struct Estimate {
    /// The work that follows from the command alone. If it exceeds the limit, the command is refused.
    work: usize,
    /// The worst case of the work that the store counts while it applies the command. It never causes a refusal.
    counted_work: usize,
    /// Whether the command has a get.
    returns_values: bool,
    /// Whether it has a compare-and-swap, which returns the actual value if it fails. That ends the command, so it
    /// happens at most once.
    may_return_actual: bool,
    may_grow: bool,
}

impl Operations<&[u8]> {
    /// Returns the bounds by which a server decides whether, and when, this command enters the log.
    pub(crate) fn needs(&self) -> CommandNeeds {
        let mut estimate = Estimate::default();
        self.iter().for_each(|operation| estimate.add(operation));
        let Estimate { work, counted_work, returns_values, may_return_actual, may_grow } = estimate;

        let values = if returns_values { READ_BYTES_MAX } else { 0 };
        let actual = if may_return_actual { VALUE_BYTES_MAX } else { 0 };
        let fixed_work = work.saturating_add(values + actual);
        // The store stops the counted work at the limit, so that work can raise the estimate only up to there. Fixed
        // work above the limit remains, so that the command is refused.
        let capped_work = fixed_work.saturating_add(counted_work).min(CommandNeeds::WORK_MAX);
        let work = fixed_work.max(capped_work);

        let growth = self.iter().map(Operation::growth).fold(0, usize::saturating_add);
        // A renewal overtakes waiting writes, so that overload does not make leases expire.
        let is_urgent = matches!(self[..], [Operation::RenewLease { .. }]);
        let version = self.iter().map(Operation::version).max().unwrap_or(1);
        let mut needs = CommandNeeds::of_version(version);
        needs.work = work;
        needs.may_grow = may_grow;
        needs.growth = growth;
        needs.is_urgent = is_urgent;
        needs
    }
}

impl<B> Operation<B> {
    /// Whether the operation can add data. A server that is short of space refuses it. The history does not count,
    /// because it has a limit of its own.
    #[must_use]
    pub fn may_grow(&self) -> bool {
        match self {
            Self::Write { value, .. } => value.is_some(),
            Self::CompareAndSwap { .. }
            | Self::Add { .. }
            | Self::Edit { .. }
            | Self::Copy { .. }
            | Self::GrantLease { .. } => true,
            Self::ChangeUsers(change) => change.growth() > 0,
            Self::Delete { .. }
            | Self::Read { .. }
            | Self::If { .. }
            | Self::DeleteRange { .. }
            | Self::RenewLease { .. }
            | Self::RevokeLease { .. }
            | Self::Compact { .. }
            | Self::LimitHistory { .. }
            | Self::PublishUrls { .. } => false,
        }
    }
}

impl Estimate {
    fn add(&mut self, operation: &Operation<&[u8]>) {
        use Operation as Op;

        // The bytes of the command itself are not included. `usize::MAX` stands for work that depends on the size of
        // the store.
        let (work, counted) = match operation {
            Op::Write { key, value: Some(_), .. } | Op::Add { key, .. } => (key_work(key), 0),
            Op::Delete { .. } | Op::GrantLease { .. } | Op::RenewLease { .. } => (0, 0),
            Op::CompareAndSwap { .. } => {
                self.may_return_actual = true;
                (0, 0)
            }
            Op::Read { query, .. } => {
                self.returns_values |= matches!(**query, KvQuery::Get { .. });
                (requested_items(query).saturating_mul(ITEM_WORK), counted_work_of(query))
            }
            Op::If { conditions, .. } => (0, conditions.iter().map(condition_work).fold(0, usize::saturating_add)),
            // These copy a stored value, which may have any size.
            Op::Write { key, value: None, .. } | Op::Edit { key, .. } | Op::Copy { key, .. } => {
                (key_work(key), VALUE_BYTES_MAX)
            }
            Op::DeleteRange { keys } => (0, if keys.single().is_some() { ITEM_WORK } else { usize::MAX }),
            Op::PublishUrls { urls, .. } => (urls.len().saturating_mul(ITEM_WORK), 0),
            Op::RevokeLease { .. } | Op::Compact { .. } | Op::LimitHistory { .. } | Op::ChangeUsers(_) => {
                (0, usize::MAX)
            }
        };
        self.work = self.work.saturating_add(work);
        self.counted_work = self.counted_work.saturating_add(counted);
        self.may_grow |= operation.may_grow();
    }
}

/// Returns the number of items for which a query is charged in advance.
///
/// A page of a scan counts in full, so that a command with too many pages does not enter the log. A scan without such a
/// limit counts as one item: it may find few keys, and the store counts its real work.
fn requested_items(query: &KvQuery) -> usize {
    match query {
        // A range of one key has at most one record, whatever its limit.
        KvQuery::Range(range) if range.keys.single().is_some() => 1,
        KvQuery::Range(range) if !range.counts_all && range.limit <= crate::command::PAGE_ITEMS_MAX.into() => {
            range.records_max()
        }
        _ => 1,
    }
}

/// Returns the worst case of the work that the store counts for a query.
fn counted_work_of(query: &KvQuery) -> usize {
    match query {
        KvQuery::Get { .. } | KvQuery::Status | KvQuery::Written { .. } | KvQuery::Lease { keys_from: None, .. } => 0,
        // The current record of one key needs neither a scan nor the history.
        KvQuery::Range(range) if range.keys.single().is_some() && range.revision.is_none() => {
            if range.returns_values() { VALUE_BYTES_MAX } else { 0 }
        }
        KvQuery::Range(_)
        | KvQuery::Events { .. }
        | KvQuery::Lease { .. }
        | KvQuery::Leases { .. }
        | KvQuery::Users(_) => usize::MAX,
    }
}

fn condition_work(condition: &Condition) -> usize {
    if condition.keys.single().is_some() { ITEM_WORK } else { usize::MAX }
}

/// Returns the work that a key causes for later writes, which is 0 for an ordinary key.
///
/// Each later write of a key hashes its stored literal again, but need not contain it. So a literal that is far longer
/// than the canonical bytes counts for a whole transaction of such writes.
fn key_work(key: &Key<&[u8]>) -> usize {
    let literal_len = key.literal.map_or(0, <[u8]>::len);
    let excess = literal_len.saturating_sub(key.canonical.as_raw().len().saturating_mul(LENGTH_RATIO_MAX));
    excess.saturating_mul(TRANSACTION_OPERATIONS_MAX)
}

/// The fixed work for one item, such as a record of a range: a few allocations.
pub(crate) const ITEM_WORK: usize = 256;

/// The encodings of equal literals differ at most by this factor: `True` has 1 byte, and `1+0j` has 17.
const LENGTH_RATIO_MAX: usize = 17;

#[cfg(test)]
mod tests {
    use raft_typed::session::Sessions;

    use raft_core::StateMachine as _;

    use super::*;
    use crate::KvMachine;
    use crate::command::{KvCommand, Value};
    use crate::literal::Literal;

    fn needs(operations: Vec<Operation>) -> CommandNeeds {
        let command = KvCommand::Direct { operation: operations.into() };
        Sessions::<KvMachine>::check_command(&command.encode()).unwrap()
    }

    fn is_accepted(operations: Vec<Operation>) -> bool {
        needs(operations).work <= CommandNeeds::WORK_MAX
    }

    fn swap(expected: &Literal) -> Operation {
        Operation::CompareAndSwap { key: Key::of_bytes(b"k"), expected: expected.into(), new: Value::of_bytes(b"") }
    }

    #[test]
    fn p6_a_page_counts_by_its_limit_and_a_whole_range_needs_an_entry_of_its_own() {
        let page = |limit| {
            Operation::read(KvQuery::Range(
                crate::command::RangeQuery { limit, ..crate::command::RangeQuery::new(crate::command::KeyRange::ALL) }
                    .into(),
            ))
        };
        assert!(is_accepted(vec![page(4096); 6]) && is_accepted(vec![page(10); 1024]));
        assert!(!is_accepted(vec![page(4096); 9]) && !is_accepted(vec![page(100); 1024]));
        assert_eq!([1, 1024].map(|count| needs(vec![page(u64::MAX); count]).work), [CommandNeeds::WORK_MAX; 2]);
        assert!(is_accepted(vec![Operation::read(KvQuery::Get { key: "".into() }); 1024]));
    }

    #[test]
    fn p6_a_comparison_does_not_count_the_elements_of_a_literal() {
        let list = |count| vec![swap(&Literal::List(vec![Literal::None; count]))];
        assert_eq!(needs(list(1_000_000)), needs(list(1)));
    }

    #[test]
    fn p6_a_short_key_cannot_have_a_long_literal() {
        let put = |key| Operation::put(key, Value::of_bytes(b"v"));
        assert_eq!(needs(vec![put(Key::of_bytes(&[7; 60_000])), put(Key::of_bytes(b""))]).work, 0);
        assert!(is_accepted(vec![put(Key::from(&Literal::Int(num_bigint::BigInt::from(1) << 14_000)))]));
        assert!(!is_accepted(vec![put(Key { canonical: "k".into(), literal: Some(vec![7; 60_000].into()) })]));
    }

    #[test]
    fn d17_only_deletes_and_reads_cannot_grow_the_store() {
        let delete = Operation::Delete { key: Key::of_bytes(b"k") };
        let add = Operation::Add { key: Key::of_bytes(b"k"), amount: 1 };
        assert!(!needs(vec![Operation::read(KvQuery::Status), delete.clone()]).may_grow);
        assert!(needs(vec![add, delete]).may_grow && needs(vec![swap(&Literal::None)]).may_grow);
        assert!(
            !Sessions::<KvMachine>::check_command(&KvCommand::OpenSession { client: 1, nonce: 1 }.encode())
                .unwrap()
                .may_grow
        );
    }
}
