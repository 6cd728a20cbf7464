//! The oracle's copy, or *shadow*, of a server's storage, rebuilt from its writes. In place of each entry it has a
//! *mark*: the term and the digest. This file reports no violations; `tap.rs` checks the writes.

use std::collections::VecDeque;
use std::sync::Arc;

use raft_core::error::StorageError;
use raft_core::message::Entries;
use raft_core::storage::{HardState, SnapshotMeta};
use raft_core::{Digest, LogIndex, Storage, Term};

/// Identifies the entry at a given index.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct EntryMark {
    pub(super) term: Term,
    /// The digest of this entry and all earlier ones. `None` if the storage computes no digests; only terms are
    /// compared then.
    pub(super) digest: Option<Digest>,
}

/// The marks of a log.
#[derive(Clone, Debug, Default)]
pub(super) struct ShadowLog {
    /// The last entry that compaction has removed, or 0.
    base: LogIndex,
    /// The mark of the entry at `base`.
    before: EntryMark,
    /// The marks of the entries after `base`.
    marks: VecDeque<EntryMark>,
    /// The last entry that the snapshot covers. It is above `base` if the log keeps some covered entries.
    pub(super) snapshot: LogIndex,
}

/// The content of a storage at one moment.
#[derive(Clone, Debug, Default)]
pub(super) struct ShadowState {
    pub(super) hard_state: HardState,
    pub(super) log: ShadowLog,
}

/// The effect of a write on a [`ShadowState`].
#[derive(Clone, Debug)]
pub(super) enum ShadowWrite {
    HardState(HardState),
    /// Removes the entries from this index on.
    Truncate(LogIndex),
    /// Appends entries, with their digests if the storage computes any.
    Append(Entries, Option<Arc<[Digest]>>),
    /// Has no effect, like writing or discarding a part of a snapshot that is not installed yet.
    Chunk,
    /// Installs the snapshot that ends at `index`. Removes the entries before `keep_from`, or all if that is `None`.
    Install {
        index: LogIndex,
        mark: EntryMark,
        keep_from: Option<LogIndex>,
    },
}

impl EntryMark {
    /// Returns the mark of the last entry that a snapshot covers.
    pub(super) fn of(meta: &SnapshotMeta) -> Self {
        Self { term: meta.last_included_term, digest: meta.digest }
    }

    /// Returns whether both may be the same entry with the same predecessors.
    pub(super) fn agrees(self, other: Self) -> bool {
        self.term == other.term && same(self.digest, other.digest)
    }
}

/// Whether two digests may be equal. An unknown digest matches all others.
pub(super) fn same(one: Option<Digest>, other: Option<Digest>) -> bool {
    one.zip(other).is_none_or(|(one, other)| one == other)
}

impl std::fmt::Display for EntryMark {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "an entry of term {}", self.term)?;
        self.digest.map_or(Ok(()), |digest| write!(f, " with digest {digest:.8}"))
    }
}

impl ShadowLog {
    pub(super) const fn base(&self) -> LogIndex {
        self.base
    }

    pub(super) fn last(&self) -> LogIndex {
        LogIndex(self.base.0.saturating_add(self.marks.len() as u64))
    }

    /// Returns the mark at `index`, if that is from `base` to the last entry.
    pub(super) fn get(&self, index: LogIndex) -> Option<EntryMark> {
        if index == self.base {
            return Some(self.before);
        }
        self.marks.get(self.offset(index)?).copied()
    }

    /// Whether the log has this entry. A compacted entry counts as present: `steps.rs` checks each snapshot of the
    /// current lineage against the committed entries.
    pub(super) fn holds(&self, index: LogIndex, mark: EntryMark) -> bool {
        index < self.base || self.get(index).is_some_and(|held| held.agrees(mark))
    }

    /// Returns the position of an entry in `marks`. `None` up to and including `base`.
    fn offset(&self, index: LogIndex) -> Option<usize> {
        usize::try_from(index.0.checked_sub(self.base.0)?.checked_sub(1)?).ok()
    }

    fn truncate(&mut self, from: LogIndex) {
        self.marks.truncate(self.offset(from).unwrap_or(0));
    }

    fn install(&mut self, index: LogIndex, mark: EntryMark, keep_from: Option<LogIndex>) {
        self.snapshot = index;
        let Some(first) = keep_from else {
            self.base = index;
            self.before = mark;
            self.marks.clear();
            return;
        };
        while self.base.next() < first
            && let Some(removed) = self.marks.pop_front()
        {
            self.base = self.base.next();
            self.before = removed;
        }
    }
}

impl ShadowState {
    /// Builds the shadow from the content of a storage.
    pub(super) fn read(storage: &impl Storage) -> Result<Self, StorageError> {
        let base = storage.first_index().prev();
        let mark = |index| -> Result<EntryMark, StorageError> {
            Ok(EntryMark { term: storage.term(index)?, digest: storage.digest(index)? })
        };
        let marks = (base.0.saturating_add(1)..=storage.last_index().0).map(|index| mark(LogIndex(index)));
        let log = ShadowLog {
            base,
            before: mark(base)?,
            marks: marks.collect::<Result<_, _>>()?,
            snapshot: storage.snapshot_meta()?.last_included_index,
        };
        Ok(Self { hard_state: storage.hard_state()?, log })
    }

    pub(super) fn apply(&mut self, op: &ShadowWrite) {
        match op {
            ShadowWrite::HardState(hard_state) => self.hard_state = *hard_state,
            ShadowWrite::Truncate(from) => self.log.truncate(*from),
            ShadowWrite::Append(entries, digests) => {
                let digests = digests.iter().flat_map(|digests| digests.iter().copied().map(Some));
                let marks = entries.iter().zip(digests.chain(std::iter::repeat(None)));
                self.log.marks.extend(marks.map(|(entry, digest)| EntryMark { term: entry.term, digest }));
            }
            ShadowWrite::Chunk => {}
            ShadowWrite::Install { index, mark, keep_from } => self.log.install(*index, *mark, *keep_from),
        }
    }

    /// Whether the storage has exactly this content.
    pub(super) fn is_held_by(&self, storage: &impl Storage) -> Result<bool, StorageError> {
        let log = &self.log;
        let last = self.log.last();
        let bounds = (storage.first_index().prev(), storage.last_index(), storage.snapshot_meta()?.last_included_index);
        if bounds != (log.base, last, log.snapshot) || storage.hard_state()? != self.hard_state {
            return Ok(false);
        }
        // A digest covers all earlier entries, so those at both ends suffice.
        for index in [log.base, last] {
            let digest = storage.digest(index)?;
            if !log.get(index).is_some_and(|mark| same(mark.digest, digest)) {
                return Ok(false);
            }
        }
        // The terms are compared too, because a storage may compute no digests.
        for (mark, index) in log.marks.iter().zip(log.base.0.saturating_add(1)..) {
            if storage.term(LogIndex(index))? != mark.term {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl std::fmt::Display for ShadowState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let hard_state = self.hard_state;
        let last = self.log.last();
        let vote = hard_state.voted_for.map_or_else(|| String::from("none"), |candidate| candidate.to_string());
        write!(
            f,
            "term {}, vote {vote}, snapshot at {}, entries {} to {last}",
            hard_state.current_term,
            self.log.snapshot,
            self.log.base.next()
        )?;
        self.log.get(last).map_or(Ok(()), |mark| write!(f, ", ending with {mark}"))
    }
}
