//! A closed log that has lost some entries, and that a recovery can repair in place.
//!
//! It works with any storage, because the entries stay on the simulated disk. They are withheld until the recovery has
//! fetched the same ones from another server, which is what a hash chain would verify.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use raft_core::error::StorageError;
use raft_core::storage::{Damage, DamagedStorage, FormerMembership, GapState};
use raft_core::{Entry, LogIndex, Storage};
use rand::RngExt as _;

use crate::time::{Rng, chance};

/// The log of a server that can't start. The default has lost the server's vote too, so it can only be reset.
#[derive(Default)]
pub(super) struct DamagedLog {
    /// The lost entries of each gap that is still open, in the order of the log. `None` if a repair is impossible.
    gaps: Option<VecDeque<Vec<Entry>>>,
    /// The entries that were fetched for the first gap, and that nothing has verified yet.
    fetched: Vec<Entry>,
}

const GAPS_MAX: usize = 3;

/// The probability that the damage is near the end of the log, where entries may be uncommitted.
const RECENT_PERMILLE: u32 = 500;

const RECENT_ENTRIES: usize = 20;

impl DamagedLog {
    /// Draws the gaps in the log of `storage`.
    pub(super) fn with_gaps(storage: &impl Storage, rng: &mut Rng) -> Result<Self, StorageError> {
        let mut log: Vec<Entry> = Vec::new();
        let mut next = storage.first_index();
        while next <= storage.last_index() {
            log.extend(storage.entries(next, storage.last_index(), usize::MAX)?);
            next = log.last().map_or(next, |entry| entry.index).next();
        }
        if chance(rng, RECENT_PERMILLE) {
            log.drain(..log.len().saturating_sub(RECENT_ENTRIES));
        }

        let mut gaps = VecDeque::new();
        while !log.is_empty() && gaps.len() < GAPS_MAX {
            log.drain(..rng.random_range(0..log.len()));
            gaps.push_back(log.drain(..rng.random_range(1..=log.len())).collect());
        }
        Ok(Self { gaps: Some(gaps), fetched: Vec::new() })
    }

    /// The first and the last lost entry.
    pub(super) fn extent(&self) -> Option<RangeInclusive<Entry>> {
        let gaps = self.gaps.as_ref()?;
        Some(gaps.front()?.first()?.clone()..=gaps.back()?.last()?.clone())
    }
}

impl DamagedStorage for DamagedLog {
    fn place(&self) -> String {
        "the disk".into()
    }

    /// The world replaces the disk when the recovery has ended.
    fn reset(&mut self, _: FormerMembership) -> Result<String, StorageError> {
        Ok("the old disk".into())
    }

    fn diagnose(&mut self) -> Result<Damage, StorageError> {
        let Some(gaps) = &self.gaps else { return Ok(Damage::Unrepairable { what: "the storage is damaged".into() }) };
        self.fetched.clear();
        Ok(Damage::Repairable { findings: gaps.iter().map(|gap| format!("{} entries are lost", gap.len())).collect() })
    }

    fn missing(&self) -> Option<(LogIndex, LogIndex)> {
        let gap = self.gaps.as_ref()?.front()?;
        Some((gap.get(self.fetched.len())?.index, gap.last()?.index))
    }

    fn add_entries(&mut self, entries: &[Entry]) -> Result<GapState, StorageError> {
        let begins_right = self.missing().zip(entries.first()).is_some_and(|((first, _), entry)| first == entry.index);
        let Some(gaps) = self.gaps.as_mut().filter(|_| begins_right) else {
            return Err(misuse("adds entries that aren't the next missing ones"));
        };
        let len = gaps.front().map_or(0, Vec::len);
        self.fetched.extend(entries.iter().take(len.saturating_sub(self.fetched.len())).cloned());
        if self.fetched.len() < len {
            return Ok(GapState::Open);
        }
        let fetched = std::mem::take(&mut self.fetched);
        Ok(gaps.pop_front_if(|lost| *lost == fetched).map_or(GapState::Mismatch, |_| GapState::Filled))
    }

    fn discard_entries(&mut self) -> Result<(), StorageError> {
        self.fetched.clear();
        Ok(())
    }

    fn finish(&mut self) -> Result<(), StorageError> {
        self.missing().map_or(Ok(()), |_| Err(misuse("ends while entries are missing")))
    }
}

fn misuse(what: &str) -> StorageError {
    StorageError::Io { what: format!("the repair {what}") }
}
