//! Limits on the size of commands and queries.
//!
//! The state machine checks each command with `size_error` before it applies it. The check needs no state, so a client
//! can make it before it sends the command. `work.rs` has the limit on the work of a command.

use super::{Condition, Key, KvQuery, Operation, Operations, QueryReply};

/// The maximum length of a key's canonical bytes, and of its literal: 64 KiB each.
pub const KEY_BYTES_MAX: usize = 64 << 10;

/// The maximum length of a value of type bytes or str: 1.5 MiB.
pub const TEXT_BYTES_MAX: usize = 3 << 19;

/// The maximum length of an encoded value: such a text, with its type and length.
pub const VALUE_BYTES_MAX: usize = TEXT_BYTES_MAX + 4;

/// The maximum number of operations in a transaction.
///
/// From version 2 of the store on, up to two [checks](Operation::If) at the start and a read of the
/// [status](KvQuery::Status) at the end don't count, because clients add them to the operations of their users.
pub const TRANSACTION_OPERATIONS_MAX: usize = 4096;

/// The maximum size of a transaction: 2 MiB.
pub const TRANSACTION_BYTES_MAX: usize = 2 << 20;

/// The maximum number of queries in one request.
pub const QUERIES_MAX: usize = 1024;

/// The maximum number of leases in a page, and of keys in a page of a scan.
pub const PAGE_ITEMS_MAX: u32 = 4096;

/// The maximum size of the values in the replies to several queries: 1 MiB.
pub const READ_BYTES_MAX: usize = 1 << 20;

const TOO_MANY_OPERATIONS: &str = "the transaction has too many operations: the limit is 4096";

impl<B: AsRef<[u8]>> Operations<B> {
    /// Returns an error message if the command is too large.
    #[must_use]
    pub fn size_error(&self) -> Option<&'static str> {
        // A single operation is not a transaction, so only the limits of its key and values apply.
        if let [single] = &self[..] {
            return single.size_error();
        }
        if self.counted_len() > TRANSACTION_OPERATIONS_MAX {
            return Some(TOO_MANY_OPERATIONS);
        }
        if self.iter().map(Operation::bytes).fold(0, usize::saturating_add) > TRANSACTION_BYTES_MAX {
            return Some("the transaction is too large: the limit is 2 MiB");
        }

        // A later operation may abort the transaction.
        if !self.iter().all(Operation::can_be_undone) {
            return Some("a transaction cannot change leases, users or the history");
        }
        self.iter().find_map(Operation::size_error)
    }

    /// Like [`size_error`](Self::size_error), for version 1 of the store, in which every operation counts.
    pub(crate) fn size_error_in_version_1(&self) -> Option<&'static str> {
        if self.len() > TRANSACTION_OPERATIONS_MAX { Some(TOO_MANY_OPERATIONS) } else { self.size_error() }
    }

    /// The single keys that the command may write.
    pub fn keys(&self) -> impl Iterator<Item = &Key<B>> {
        self.iter().filter_map(Operation::key)
    }

    /// The number of operations that count towards [`TRANSACTION_OPERATIONS_MAX`].
    fn counted_len(&self) -> usize {
        let checks = self.iter().take(2).take_while(|operation| matches!(operation, Operation::If { .. })).count();
        let reads_status = matches!(self.last(), Some(Operation::Read { query, .. }) if **query == KvQuery::Status);
        self.len() - checks - usize::from(reads_status)
    }
}

impl<B: AsRef<[u8]>> Operation<B> {
    /// Returns an error message if the operation is too large.
    ///
    /// Keys and values have separate limits, because a snapshot combines those of different commands in one record.
    #[must_use]
    pub fn size_error(&self) -> Option<&'static str> {
        let (key, values) = self.parts()?;
        if key.canonical.as_raw().len().max(literal_len(key)) > KEY_BYTES_MAX {
            return Some("the key is too large: the limit is 64 KiB");
        }
        if values.into_iter().any(|value| value.len() > VALUE_BYTES_MAX) {
            return Some("the value is too large: the limit is 1.5 MiB");
        }
        None
    }

    /// The key that is written; `None` unless the operation has exactly one.
    #[must_use]
    pub fn key(&self) -> Option<&Key<B>> {
        self.parts().map(|(key, _)| key)
    }

    /// The size of its keys and values.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Self::Write { .. }
            | Self::Delete { .. }
            | Self::CompareAndSwap { .. }
            | Self::Add { .. }
            | Self::Edit { .. }
            | Self::Copy { .. } => self.parts().map_or(0, |(key, values)| {
                let key_bytes = key.canonical.as_raw().len().saturating_add(literal_len(key));
                values.into_iter().map(<[u8]>::len).fold(key_bytes, usize::saturating_add)
            }),
            Self::Read { query, expected } => {
                query.bytes().saturating_add(expected.as_deref().map_or(0, QueryReply::bytes))
            }
            Self::If { conditions, .. } => conditions.iter().map(Condition::bytes).sum(),
            Self::DeleteRange { keys } => keys.bytes(),
            Self::PublishUrls { urls, .. } => urls.iter().map(String::len).sum(),
            Self::GrantLease { .. }
            | Self::RenewLease { .. }
            | Self::RevokeLease { .. }
            | Self::Compact { .. }
            | Self::LimitHistory { .. }
            | Self::ChangeUsers(_) => 0,
        }
    }

    /// Returns whether a rollback can undo this operation. It uses the history, which has only the changes of keys.
    const fn can_be_undone(&self) -> bool {
        match self {
            Self::Write { .. }
            | Self::Delete { .. }
            | Self::CompareAndSwap { .. }
            | Self::Add { .. }
            | Self::Edit { .. }
            | Self::Copy { .. }
            | Self::Read { .. }
            | Self::If { .. }
            | Self::DeleteRange { .. } => true,
            Self::GrantLease { .. }
            | Self::RenewLease { .. }
            | Self::RevokeLease { .. }
            | Self::Compact { .. }
            | Self::LimitHistory { .. }
            | Self::ChangeUsers(_)
            | Self::PublishUrls { .. } => false,
        }
    }

    /// Returns the key that is written, and the other byte strings, of which unused ones are empty. Returns `None`
    /// unless the operation writes exactly one key.
    fn parts(&self) -> Option<(&Key<B>, [&[u8]; 2])> {
        match self {
            Self::Write { key, value: Some(value), .. } => Some((key, [value.as_ref(), &[]])),
            Self::Delete { key } | Self::Add { key, .. } | Self::Write { key, value: None, .. } => {
                Some((key, [&[], &[]]))
            }
            Self::CompareAndSwap { key, expected, new } => Some((key, [expected.as_ref(), new.as_ref()])),
            Self::Edit { key, edit } => Some((key, [edit.bytes(), &[]])),
            Self::Copy { key, source } => Some((key, [source.as_raw(), &[]])),
            Self::Read { .. }
            | Self::If { .. }
            | Self::DeleteRange { .. }
            | Self::GrantLease { .. }
            | Self::RenewLease { .. }
            | Self::RevokeLease { .. }
            | Self::Compact { .. }
            | Self::LimitHistory { .. }
            | Self::ChangeUsers(_)
            | Self::PublishUrls { .. } => None,
        }
    }
}

fn literal_len<B: AsRef<[u8]>>(key: &Key<B>) -> usize {
    key.literal.as_ref().map_or(0, |literal| literal.as_ref().len())
}

impl KvQuery {
    /// Returns the size of the keys in this query.
    fn bytes(&self) -> usize {
        match self {
            Self::Get { key } | Self::Written { key } => key.as_raw().len(),
            Self::Range(range) => range.keys.bytes(),
            Self::Events { keys, .. } => keys.bytes(),
            Self::Lease { keys_from, .. } => keys_from.as_ref().map_or(0, |key| key.as_raw().len()),
            Self::Leases { .. } | Self::Status | Self::Users(_) => 0,
        }
    }
}

impl QueryReply {
    /// Returns the size of the value in the reply to a get. Other replies have 0, because the store charges them to its
    /// work limit while it creates them.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Value { value } => value.as_ref().map_or(0, |value| value.0.len()),
            Self::Written { .. }
            | Self::Malformed { .. }
            | Self::Range(_)
            | Self::Events(_)
            | Self::Lease(_)
            | Self::Leases(_)
            | Self::Status(_)
            | Self::Failed(_)
            | Self::Users(_) => 0,
        }
    }
}
