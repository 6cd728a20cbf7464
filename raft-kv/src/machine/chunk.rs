//! A part of the history: consecutive changes, and the bytes of their short records.
//!
//! A short record is copied instead of being shared with the pairs. The history then writes and frees its memory in sequence, and a write
//! can reuse the memory of the key's previous value. That avoids several cache misses per write.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use super::canonical_key::CanonicalKey;
use super::stored::{StoredRef, StoredValue};

#[derive(Clone, Debug, Default)]
pub(super) struct Chunk {
    pub(super) changes: VecDeque<Change>,
    /// The bytes of the copied records, in the order of `changes`.
    copies: Vec<u8>,
}

/// Invariant: `before` or `after` exists.
#[derive(Clone, Debug)]
pub(super) struct Change {
    pub(super) canonical: CanonicalKey,
    pub(super) revision: u64,
    pub(super) before: Option<KeptRecord>,
    pub(super) after: Option<KeptRecord>,
    /// The number of the previous change of this key, or 0.
    pub(super) previous: u64,
    pub(super) hash: u128,
}

#[derive(Clone, Debug)]
pub(super) enum KeptRecord {
    /// Its bytes are at this place in [`Chunk::copies`].
    Copied(StoredValue<Range<usize>>),
    Shared(Arc<StoredValue>),
}

impl Chunk {
    /// Expects about as many bytes as this chunk has.
    pub(super) fn successor(&self) -> Self {
        let bytes = self.copies.len().saturating_add(self.copies.len() / 8);
        Self { changes: VecDeque::with_capacity(self.changes.len()), copies: Vec::with_capacity(bytes) }
    }

    /// The result belongs in the next change of this chunk.
    pub(super) fn keep(&mut self, stored: &Arc<StoredValue>) -> KeptRecord {
        if stored.bytes.len() > COPIED_BYTES_MAX {
            return KeptRecord::Shared(stored.clone());
        }
        let start = self.copies.len();
        self.copies.extend_from_slice(&stored.bytes);
        KeptRecord::Copied(stored.with_bytes(start..self.copies.len()))
    }

    pub(super) fn record<'a>(&'a self, kept: Option<&'a KeptRecord>) -> Option<StoredRef<'a>> {
        match kept? {
            KeptRecord::Copied(stored) => Some(stored.with_bytes(self.copies.get(stored.bytes.clone())?)),
            KeptRecord::Shared(stored) => Some(stored.borrowed()),
        }
    }

    /// Reverses [`keep`](Self::keep), for the newest record of this chunk.
    pub(super) fn take_back(&mut self, kept: KeptRecord) -> Arc<StoredValue> {
        match kept {
            KeptRecord::Copied(stored) => {
                Arc::new(stored.with_bytes(self.copies.drain(stored.bytes.clone()).collect()))
            }
            KeptRecord::Shared(stored) => stored,
        }
    }
}

impl KeptRecord {
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Copied(stored) => stored.bytes.len(),
            Self::Shared(stored) => stored.bytes.len(),
        }
    }

    pub(super) fn hash(&self) -> u128 {
        match self {
            Self::Copied(stored) => stored.hash,
            Self::Shared(stored) => stored.hash,
        }
    }
}

const COPIED_BYTES_MAX: usize = 1 << 10;
