//! The most work that an operation can cause, in any state of the store (fault P6).
//!
//! A server refuses an operation above [`CommandNeeds::WORK_MAX`] before it enters the log. The bound needs no state, so
//! it also holds when the entry is applied later, and at each replay. The store keeps its side of it:
//!
//! * A put, a delete and an undo never copy or hash an old value.
//! * A comparison decodes a stored literal only if it is about as large as the expected one.
//!
//! The worst case of most operations is far above their usual work. So the store counts their work while it applies them
//! (`machine/budget.rs`), and undoes a command that exceeds the limit.

use raft_core::CommandNeeds;

use super::{
    Condition, Field, Key, Operation, Operations, Query, READ_BYTES_MAX, TRANSACTION_OPERATIONS_MAX, VALUE_BYTES_MAX,
};
use crate::literal::Literal;

#[derive(Default)]
struct Estimate {
    work: usize,
    /// The worst case of the work that the store counts.
    counted_work: usize,
    returns_values: bool,
    may_return_actual: bool,
    may_grow: bool,
}

impl Operations<&[u8]> {
    pub(crate) fn needs(&self) -> CommandNeeds {
        let mut estimate = Estimate::default();
        self.iter().for_each(|operation| estimate.add(operation));
        let Estimate { work, counted_work, returns_values, may_return_actual, may_grow } = estimate;
        let replies = usize::from(returns_values) * READ_BYTES_MAX + usize::from(may_return_actual) * VALUE_BYTES_MAX;
        let work = work.saturating_add(replies);
        let work = work.max(work.saturating_add(counted_work).min(CommandNeeds::WORK_MAX));
        CommandNeeds { version: 1, work, may_grow }
    }
}

impl<B> Operation<B> {
    /// Whether the operation can add data. A server that is short of space refuses it. The history does not count, because it has a
    /// limit of its own.
    #[must_use]
    pub const fn may_grow(&self) -> bool {
        use Operation::{Add, CompareAndSwap, Copy, Edit, GrantLease, Write};
        matches!(
            self,
            Write { value: Some(_), .. }
                | CompareAndSwap { .. }
                | Add { .. }
                | Edit { .. }
                | Copy { .. }
                | GrantLease { .. }
        )
    }
}

impl Estimate {
    fn add(&mut self, operation: &Operation<&[u8]>) {
        use Operation as Op;
        let (work, counted) = match operation {
            Op::Write { key, value: Some(_), .. } | Op::Add { key, .. } => (key_work(key), 0),
            Op::Delete { .. } | Op::GrantLease { .. } | Op::RenewLease { .. } => (0, 0),
            Op::CompareAndSwap { expected, .. } => {
                self.may_return_actual = true;
                (comparison_work(expected.0), 0)
            }
            Op::Read { query, .. } => {
                self.returns_values |= matches!(**query, Query::Get { .. });
                (ITEM_WORK, counted_work_of(query))
            }
            Op::If { conditions, .. } => {
                let literals = conditions
                    .iter()
                    .filter_map(|it| if let Field::Value(value) = &it.field { Some(value) } else { None });
                let counted = conditions.iter().map(condition_work).fold(0, usize::saturating_add);
                (literals.map(|value| comparison_work(&value.0)).sum(), counted)
            }
            Op::Write { key, value: None, .. } | Op::Edit { key, .. } | Op::Copy { key, .. } => {
                (key_work(key), VALUE_BYTES_MAX)
            }
            Op::DeleteRange { keys, .. } => (0, if keys.single().is_some() { ITEM_WORK } else { usize::MAX }),
            Op::RevokeLease { .. } | Op::Compact { .. } | Op::LimitHistory { .. } => (0, usize::MAX),
        };
        self.work = self.work.saturating_add(work);
        self.counted_work = self.counted_work.saturating_add(counted);
        self.may_grow |= operation.may_grow();
    }
}

fn counted_work_of(query: &Query) -> usize {
    match query {
        Query::Get { .. } | Query::Status | Query::Written { .. } | Query::Lease { keys_from: None, .. } => 0,
        Query::Range(range) if range.keys.single().is_some() && range.revision.is_none() => {
            if range.returns_values() {
                VALUE_BYTES_MAX
            } else {
                0
            }
        }
        Query::Range(_) | Query::Events { .. } | Query::Lease { .. } | Query::Leases { .. } => usize::MAX,
    }
}

fn condition_work(condition: &Condition) -> usize {
    if condition.keys.single().is_some() { ITEM_WORK } else { usize::MAX }
}

/// Each later write of a key hashes its stored literal again, but need not contain it. So a literal that is far longer than the
/// canonical bytes counts for a whole transaction of such writes.
fn key_work(key: &Key<&[u8]>) -> usize {
    let excess =
        key.literal.map_or(0, <[u8]>::len).saturating_sub(key.canonical.len().saturating_mul(LENGTH_RATIO_MAX));
    excess.saturating_mul(TRANSACTION_OPERATIONS_MAX)
}

pub(crate) fn comparison_work(expected: &[u8]) -> usize {
    if Literal::is_encoded_text(expected) {
        return 0;
    }
    let elements = Literal::count_encoded(expected, CommandNeeds::WORK_MAX / ITEM_WORK);
    elements.saturating_mul(ITEM_WORK).saturating_add(expected.len().saturating_mul(COPIES_PER_COMPARISON))
}

/// Whether two literals with different encodings can be equal. The time depends only on the shorter one.
pub(super) fn may_be_equal(one: &[u8], other: &[u8]) -> bool {
    let (short, long) = if one.len() <= other.len() { (one, other) } else { (other, one) };
    if [one, other].into_iter().any(Literal::is_encoded_text) || long.len() / LENGTH_RATIO_MAX > short.len() {
        return false;
    }
    let elements = Literal::count_encoded(short, usize::MAX);
    Literal::count_encoded(long, elements.saturating_add(1)) == elements
}

/// The work for a record of a range, or for an element of a literal: a few allocations.
pub(crate) const ITEM_WORK: usize = 256;

/// Both literals are decoded, and then converted to canonical bytes.
const COPIES_PER_COMPARISON: usize = 4;

/// The encodings of equal literals differ at most by this factor: `True` has 1 byte, and `1+0j` has 17.
const LENGTH_RATIO_MAX: usize = 17;

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use raft_core::StateMachine as _;

    use super::*;
    use crate::{KvCommand, KvMachine, Value};

    fn needs(operations: Vec<Operation>) -> CommandNeeds {
        let command = KvCommand::Direct { operation: operations.into() };
        KvMachine::check_command(&command.encode()).unwrap()
    }

    fn is_accepted(operations: Vec<Operation>) -> bool {
        needs(operations).work <= CommandNeeds::WORK_MAX
    }

    fn swap(expected: &Literal) -> Operation {
        Operation::CompareAndSwap { key: Key::of_bytes(b"k"), expected: expected.into(), new: Value::of_bytes(b"") }
    }

    fn encoded(text: &str) -> Vec<u8> {
        Literal::parse(text).unwrap().encode()
    }

    #[test]
    fn p6_a_range_may_need_all_work_of_an_entry() {
        let range = Operation::read(Query::Range(crate::RangeQuery::new(crate::KeyRange::ALL).into()));
        assert_eq!([1, 1024].map(|count| needs(vec![range.clone(); count]).work), [CommandNeeds::WORK_MAX; 2]);
        assert!(is_accepted(vec![Operation::read(Query::Get { key: Bytes::new() }); 1024]));
    }

    #[test]
    fn p6_comparisons_count_by_their_elements() {
        let list = |count| Literal::List(vec![Literal::None; count]);
        assert!(is_accepted(vec![swap(&list(25_000))]) && !is_accepted(vec![swap(&list(30_000))]));
        assert!(!is_accepted(vec![swap(&list(100)); 1024]));
        assert!(!is_accepted(vec![swap(&Literal::Tuple(vec![list(100); 1000]))]));
        let text = Literal::Str("a".repeat(1_000_000));
        assert!(is_accepted(vec![swap(&text); 2]) && is_accepted(vec![swap(&Literal::List(vec![text]))]));
    }

    #[test]
    fn p6_a_short_key_cannot_have_a_long_literal() {
        let put = |key| Operation::put(key, Value::of_bytes(b"v"));
        assert_eq!(needs(vec![put(Key::of_bytes(&[7; 60_000])), put(Key::of_bytes(b""))]).work, 0);
        assert!(is_accepted(vec![put(Key::from(&Literal::Int(num_bigint::BigInt::from(1) << 14_000)))]));
        assert!(!is_accepted(vec![put(Key { canonical: "k".into(), literal: Some(vec![7; 60_000].into()) })]));
    }

    #[test]
    fn p6_a_large_literal_is_not_decoded_for_a_small_one() {
        let many = format!("[{}]", "None,".repeat(500));
        let (long_text, short_text) = (format!("['{}']", "a".repeat(1000)), format!("['{}']", "a".repeat(100)));
        for (one, other) in [(&many[..], &short_text[..]), (&long_text, "['']"), ("'a'", "'b'"), ("b'a'", "1")] {
            let (one, other) = (encoded(one), encoded(other));
            assert!(!may_be_equal(&one, &other) && !may_be_equal(&other, &one));
        }
        let largest = format!("0x{}{}", "fffffffffffff8", "0".repeat(242));
        for (one, other) in
            [("True", "1+0j"), (&largest, "1.7976931348623157e308"), ("{1: [0], 2: ''}", "{2: '', 1.0: [0j]}")]
        {
            assert!(Value::same_literal(&encoded(one), &encoded(other)), "{one} == {other}");
        }
    }

    #[test]
    fn d17_only_deletes_and_reads_cannot_grow_the_store() {
        let (delete, add) =
            (Operation::Delete { key: Key::of_bytes(b"k") }, Operation::Add { key: Key::of_bytes(b"k"), amount: 1 });
        assert!(!needs(vec![Operation::read(Query::Status), delete.clone()]).may_grow);
        assert!(needs(vec![add, delete]).may_grow && needs(vec![swap(&Literal::None)]).may_grow);
        assert!(!KvMachine::check_command(&KvCommand::OpenSession { client: 1, nonce: 1 }.encode()).unwrap().may_grow);
    }
}
