//! Limits on the size of operations.

use bytes::Bytes;

use super::{
    KEY_BYTES_MAX, Key, Operation, Pair, SingleOperation, SingleQuery, SingleReply, TRANSACTION_BYTES_MAX,
    TRANSACTION_OPERATIONS_MAX, VALUE_BYTES_MAX,
};

impl<B: AsRef<[u8]>> Operation<B> {
    /// Returns an error message if the operation is too large.
    #[must_use]
    pub fn size_error(&self) -> Option<&'static str> {
        let Self::Transaction { operations } = self else {
            return self.single_size_error();
        };
        if operations.len() > TRANSACTION_OPERATIONS_MAX {
            return Some("the transaction has too many operations: the limit is 1024");
        }
        let before_condition = operations.iter().rposition(SingleOperation::is_condition).unwrap_or(0);
        let undone = operations.iter().take(before_condition).filter_map(SingleOperation::key);
        if undone.count() > UNDONE_MAX {
            return Some("the transaction has too many writes before a condition: the limit is 128");
        }
        if operations.iter().map(SingleOperation::bytes).fold(0, usize::saturating_add) > TRANSACTION_BYTES_MAX {
            return Some("the transaction is too large: the limit is 2 MiB");
        }
        operations.iter().find_map(SingleOperation::size_error)
    }

    /// The keys that the operation may write.
    pub fn keys(&self) -> impl Iterator<Item = &Key<B>> {
        let operations = if let Self::Transaction { operations } = self { &operations[..] } else { &[] };
        self.key().into_iter().chain(operations.iter().filter_map(SingleOperation::key))
    }
}

impl<B: AsRef<[u8]>> SingleOperation<B> {
    /// Returns an error message if the operation is too large.
    #[must_use]
    pub fn size_error(&self) -> Option<&'static str> {
        self.single_size_error()
    }

    /// Whether this operation can undo a transaction.
    pub(crate) const fn is_condition(&self) -> bool {
        matches!(self, Self::CompareAndSwap { .. } | Self::Read { expected: Some(_), .. })
    }
}

/// Each of these writes keeps the old value in memory, which can have 1 MiB.
const UNDONE_MAX: usize = 128;

impl<B: AsRef<[u8]>, List> Operation<B, List> {
    /// Keys and values have separate limits, because a snapshot combines those of different commands in one record.
    fn single_size_error(&self) -> Option<&'static str> {
        let (key, values) = self.parts()?;
        if key.canonical.as_ref().len().max(literal_len(key)) > KEY_BYTES_MAX {
            return Some("the key is too large: the limit is 64 KiB");
        }
        values
            .into_iter()
            .flatten()
            .any(|value| value.as_ref().len() > VALUE_BYTES_MAX)
            .then_some("the value is too large: the limit is 1 MiB")
    }

    /// The key that is written; `None` for a transaction and a query.
    #[must_use]
    pub fn key(&self) -> Option<&Key<B>> {
        self.parts().map(|(key, _)| key)
    }

    /// The size; 0 for a transaction.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let Some((key, values)) = self.parts() else {
            let Self::Read { query, expected } = self else { return 0 };
            return query.bytes().saturating_add(expected.as_deref().map_or(0, SingleReply::bytes));
        };
        let values = values.into_iter().flatten().map(|value| value.as_ref().len());
        values.fold(key.canonical.as_ref().len().saturating_add(literal_len(key)), usize::saturating_add)
    }

    fn parts(&self) -> Option<(&Key<B>, [Option<&B>; 2])> {
        match self {
            Self::Put { key, value } | Self::PutIf { key, value, .. } => Some((key, [Some(&value.0), None])),
            Self::Delete { key } | Self::Add { key, .. } => Some((key, [None, None])),
            Self::CompareAndSwap { key, expected, new } => Some((key, [Some(&expected.0), Some(&new.0)])),
            Self::Transaction { .. } | Self::Read { .. } => None,
        }
    }
}

fn literal_len<B: AsRef<[u8]>>(key: &Key<B>) -> usize {
    key.literal.as_ref().map_or(0, |literal| literal.as_ref().len())
}

impl SingleQuery {
    fn bytes(&self) -> usize {
        match self {
            Self::Get { key } | Self::Written { key } => key.len(),
            Self::Scan { prefix, after, .. } => [prefix, after].into_iter().flatten().map(Bytes::len).sum(),
            Self::Size | Self::Several { .. } => 0,
        }
    }
}

impl SingleReply {
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Value { value } => value.as_ref().map_or(0, |value| value.0.len()),
            Self::Page { pairs, .. } => {
                let lengths = pairs.len().saturating_mul(PAIR_LENGTHS_BYTES);
                pairs.iter().map(Pair::bytes).fold(lengths, usize::saturating_add)
            }
            Self::Size { .. } | Self::Written { .. } | Self::Malformed { .. } | Self::Several { .. } => 0,
        }
    }
}

/// The size of the encoded lengths of a pair.
pub(crate) const PAIR_LENGTHS_BYTES: usize = 25;
