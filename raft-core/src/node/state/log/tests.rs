use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::types::Payload;
use crate::types::action::{HardState, Write};
use crate::types::message::SnapshotMeta;
use crate::types::quorum::Configuration;

/// The reference: the log as one list, and every write.
#[derive(Default)]
struct PlainLog {
    entries: Vec<Entry>,
    /// The log after each write.
    writes: Vec<Vec<Entry>>,
    persisted: usize,
    commit: u64,
    stored: u64,
}

#[derive(Clone, Debug)]
enum LogOperation {
    Append { terms: u64, entries: usize, size: usize },
    Truncate { back: u64 },
    Persist { writes: usize },
    Commit { ahead: u64 },
    Apply { max_bytes: usize },
    Slice { first: u64, max_bytes: usize },
}

fn digest_of(entries: &[Entry]) -> Digest {
    entries.iter().fold(Digest([0; 32]), |prev, entry| link(&prev, entry))
}

fn link(prev: &Digest, entry: &Entry) -> Digest {
    let mut digest = *prev;
    digest.0[0] = digest.0[0].wrapping_mul(31).wrapping_add(entry.term.0 as u8);
    digest.0[1] = digest.0[1].wrapping_mul(31).wrapping_add(entry.payload.bytes().len() as u8);
    digest
}

impl Storage for PlainLog {
    fn incarnation(&self) -> crate::types::Incarnation {
        crate::types::Incarnation::UNKNOWN
    }
    fn hard_state(&self) -> Result<HardState, StorageError> {
        Ok(HardState::default())
    }
    fn snapshot_meta(&self) -> Result<SnapshotMeta, StorageError> {
        Ok(SnapshotMeta::genesis(Configuration::new([])))
    }
    fn first_index(&self) -> LogIndex {
        LogIndex(1)
    }
    fn snapshot_chunk(&self, index: LogIndex, offset: u64, _: usize) -> Result<Bytes, StorageError> {
        Err(StorageError::NoSnapshot { index, offset })
    }
    fn last_index(&self) -> LogIndex {
        LogIndex(self.entries.len() as u64)
    }
    fn term(&self, index: LogIndex) -> Result<Term, StorageError> {
        assert!(index.0 <= self.durable_index(), "contract 4: {index} is not durable yet");
        Ok(self.term_of(index))
    }
    fn digest(&self, index: LogIndex) -> Result<Option<Digest>, StorageError> {
        assert!(index.0 <= self.durable_index(), "contract 4: {index} is not durable yet");
        Ok(Some(digest_of(&self.entries[..index.0 as usize])))
    }
    fn entries(&self, first: LogIndex, last: LogIndex, max_bytes: usize) -> Result<Vec<Entry>, StorageError> {
        assert!(last.0 <= self.durable_index(), "contract 4: {last} is not durable yet");
        let mut bytes = 0;
        let mut more = true;
        let range = &self.entries[first.0 as usize - 1..last.0 as usize];
        let fits = |entry: &&Entry| {
            bytes += entry.counted_bytes();
            core::mem::replace(&mut more, bytes < max_bytes)
        };
        Ok(range.iter().take_while(fits).cloned().collect())
    }
    fn link(&self, prev: &Digest, entry: &Entry) -> Option<Digest> {
        Some(link(prev, entry))
    }
    fn write(&mut self, _write: Write) -> Result<(), StorageError> {
        Ok(())
    }
    fn persisted(&mut self) -> Result<WriteId, StorageError> {
        Ok(WriteId(self.persisted as u64))
    }
}

impl PlainLog {
    fn term_of(&self, index: LogIndex) -> Term {
        index.0.checked_sub(1).map_or(Term(0), |at| self.entries[at as usize].term)
    }

    /// The number of entries that are durable when this number of writes is.
    fn durable_after(&self, writes: usize) -> u64 {
        let durable = self.writes[..writes].last().into_iter().flatten();
        durable.zip(&self.entries).take_while(|(a, b)| a == b).count() as u64
    }

    fn durable_index(&self) -> u64 {
        self.durable_after(self.persisted)
    }
}

fn operation() -> impl Strategy<Value = LogOperation> {
    let append = |(terms, entries, size)| LogOperation::Append { terms, entries, size };
    prop_oneof![
        6 => (0_u64..2, 1_usize..5, 0_usize..20).prop_map(append),
        2 => (1_u64..8).prop_map(|back| LogOperation::Truncate { back }),
        4 => (1_usize..4).prop_map(|writes| LogOperation::Persist { writes }),
        3 => (1_u64..6).prop_map(|ahead| LogOperation::Commit { ahead }),
        3 => (1_usize..200).prop_map(|max_bytes| LogOperation::Apply { max_bytes }),
        6 => (0_u64..64, 0_usize..200).prop_map(|(first, max_bytes)| LogOperation::Slice { first, max_bytes }),
    ]
}

fn perform(log: &mut Log, model: &mut PlainLog, operation: &LogOperation, term: &mut u64, cache_bytes: usize) {
    match *operation {
        LogOperation::Append { terms, entries, size } => {
            *term += terms;
            let first = model.entries.len() as u64 + 1;
            let payload = |index: u64| Payload::Command(Bytes::from(alloc::vec![index as u8; size]));
            let entry = |index| Entry { index: LogIndex(index), term: Term(*term), payload: payload(index) };
            let entries: Vec<Entry> = (first..).take(entries).map(entry).collect();
            log.append(model, &entries.clone().into()).unwrap();
            model.entries.extend_from_slice(&entries);
            model.writes.push(model.entries.clone());
            log.write_begun(WriteId(model.writes.len() as u64));
        }
        LogOperation::Truncate { back } => {
            let from = (model.entries.len() as u64 + 1).saturating_sub(back).max(model.commit + 1);
            if from <= model.entries.len() as u64 {
                *term += 1;
                log.truncate(model, LogIndex(from)).unwrap();
                model.entries.truncate(from as usize - 1);
                model.writes.push(model.entries.clone());
            }
        }
        LogOperation::Persist { writes } => {
            model.persisted = (model.persisted + writes).min(model.writes.len());
            log.persisted(WriteId(model.persisted as u64));
        }
        LogOperation::Commit { ahead } => {
            let to = (model.commit + ahead).min(model.entries.len() as u64);
            assert_eq!(log.commit(LogIndex(model.commit + ahead)), to > model.commit);
            model.commit = to;
        }
        LogOperation::Apply { max_bytes } => {
            if let Some((first, last)) = log.next_to_apply(max_bytes) {
                let mut next = first;
                while next <= last {
                    let entries = log.entries(model, next, last).unwrap();
                    assert!(!entries.is_empty());
                    let at = next.0 as usize - 1;
                    assert_eq!(&entries[..], &model.entries[at..at + entries.len()]);
                    next = LogIndex(next.0 + entries.len() as u64);
                }
                assert_eq!(next, last.next());
                let before_last = &model.entries[first.0 as usize - 1..last.0 as usize - 1];
                let in_memory = first > log.cache_base.index;
                let counted_bytes: usize = before_last.iter().map(Entry::counted_bytes).sum();
                assert!(
                    !in_memory || before_last.is_empty() || counted_bytes < max_bytes,
                    "the range exceeds max_bytes"
                );
                assert!(last.0 <= model.durable_index(), "{last} is applied but not durable");
                log.applied(last, cache_bytes);
            }
        }
        LogOperation::Slice { first, max_bytes } => {
            let first = first % (model.entries.len() as u64 + 1) + 1;
            let (slice, counted_bytes) = log.slice(model, LogIndex(first), max_bytes).unwrap();
            let rest = &model.entries[first as usize - 1..];
            assert_eq!(&slice[..], &rest[..slice.len()]);
            assert_eq!(slice.is_empty(), rest.is_empty());
            let bytes: usize = slice.iter().map(Entry::counted_bytes).sum();
            assert_eq!(counted_bytes, bytes);
            assert!(bytes <= max_bytes || slice.len() == 1, "{bytes} bytes, limit {max_bytes}");
        }
    }
}

fn check(log: &Log, model: &PlainLog) {
    let last = LogIndex(model.entries.len() as u64);
    assert_eq!((log.last().index, log.commit_index().0), (last, model.commit));
    let persisted = log.persisted_index().0;
    let durable = model.durable_index();
    assert!(persisted <= durable, "a truncated write counts as durable: {persisted} > {durable}");
    if model.persisted == model.writes.len() {
        assert_eq!(log.persisted_index(), last);
    }
    for index in 0..=last.0 {
        let meta = log.entry_meta(model, LogIndex(index)).unwrap();
        assert_eq!(meta.term, model.term_of(LogIndex(index)));
        assert_eq!(log.term(model, LogIndex(index)).unwrap(), meta.term);
        assert_eq!(meta.digest, Some(digest_of(&model.entries[..index as usize])));
        let terms = model.entries[..index as usize].iter();
        let expected = terms.take_while(|entry| entry.term < meta.term).count() as u64;
        let earlier = Term(meta.term.0.saturating_sub(1));
        assert_eq!(log.last_of_term(model, LogIndex(index), earlier).unwrap().0, LogIndex(expected));
        let writes = log.write_for(LogIndex(index)).map_or(model.persisted, |write| write.0 as usize);
        assert!(index <= model.durable_after(writes), "{index} is not durable after write {writes}");
    }
    assert!(log.entry_meta(model, last.next()).is_err());
    assert!(
        log.cache_base.index <= log.last_applied().max(LogIndex(model.stored)),
        "an entry is neither applied nor in memory"
    );
    let cached: usize =
        log.cache.appends_from(LogIndex(0)).flat_map(|append| append.entries.iter()).map(Entry::counted_bytes).sum();
    assert_eq!(log.cache.bytes(), cached);
}

/// A durable and committed log. `batches` has the number of entries of each append.
fn log_of(batches: &[usize], counted_bytes: usize) -> Log {
    let model = PlainLog::default();
    let mut log = Log::open(&model, usize::MAX).unwrap();
    for (entries, id) in batches.iter().zip(1..) {
        let payload = || Payload::Command(Bytes::from(alloc::vec![0; counted_bytes - Entry::counted_bytes_of(&[])]));
        let first = log.last().index.0 + 1;
        let entry = |index| Entry { index: LogIndex(index), term: Term(1), payload: payload() };
        log.append(&model, &(first..).take(*entries).map(entry).collect()).unwrap();
        log.write_begun(WriteId(id));
        log.persisted(WriteId(id));
    }
    log.commit(log.last().index);
    log
}

#[test]
fn only_committed_entries_count_towards_their_limit() {
    for (max_bytes, cache_base) in [(300, 0), (299, 1), (100, 2), (0, 3)] {
        let mut log = log_of(&[1, 1, 1, 1, 1], 100);
        log.commit_index = LogIndex(3);
        log.limit_committed(max_bytes);
        assert_eq!(log.cache_base.index, LogIndex(cache_base), "limit {max_bytes}");
    }
}

#[test]
fn applied_entries_are_evicted_until_the_cache_meets_its_limit() {
    for (cache_bytes, cache_base) in [(301, 0), (300, 0), (299, 1), (200, 1), (199, 2), (0, 3)] {
        let mut log = log_of(&[1, 1, 1], 100);
        let (_, last) = log.next_to_apply(usize::MAX).unwrap();
        log.applied(last, cache_bytes);
        assert_eq!(log.cache_base.index, LogIndex(cache_base), "cache limit {cache_bytes}");
    }
}

#[test]
fn a_snapshot_that_replaces_the_log_clears_the_cache() {
    let mut log = log_of(&[1, 2], 100);
    log.replace_by_snapshot(EntryMeta { index: LogIndex(9), term: Term(2), digest: None }, WriteId(9));
    assert!(log.cache.append_at(LogIndex(2)).is_none());
    assert_eq!(log.cache.bytes(), 0);
}

#[test]
fn entries_appended_together_are_sent_without_a_copy() {
    let log = log_of(&[2, 2], 100);
    let model = PlainLog::default();
    let shared = |first, max_bytes| {
        let (entries, bytes) = log.slice(&model, LogIndex(first), max_bytes).unwrap();
        let append = log.cache.append_at(LogIndex(first)).unwrap();
        (Arc::ptr_eq(&entries, &append.entries), entries.len(), bytes)
    };
    assert_eq!(shared(1, 200), (true, 2, 200), "one whole append fits exactly");
    assert_eq!(shared(3, 1000), (true, 2, 200), "nothing follows the append");
    assert_eq!(shared(1, 300), (false, 3, 300), "part of the next append fits too");
    assert_eq!(shared(2, 1000), (false, 3, 300), "the range begins inside an append");
    assert_eq!(shared(1, 199), (false, 1, 100), "the append is too large");
    assert_eq!(shared(1, 100), (false, 1, 100), "the first entry fits exactly");
    assert_eq!(shared(4, 10), (false, 1, 100), "at least one entry");
    let single = log_of(&[1, 1], 100);
    let (entries, _) = single.slice(&model, LogIndex(1), 10).unwrap();
    assert!(
        Arc::ptr_eq(&entries, &single.cache.append_at(LogIndex(1)).unwrap().entries),
        "a single entry above the limit"
    );
}

proptest! {
    #[test]
    fn the_log_equals_a_plain_list(
        stored in 0_usize..6, cache_bytes in 0_usize..150, operations in prop::collection::vec(operation(), 1..50),
    ) {
        let mut model = PlainLog::default();
        let mut term = 1;
        let before = LogOperation::Append { terms: 0, entries: stored, size: 3 };
        if stored > 0 {
            perform(&mut Log::open(&PlainLog::default(), usize::MAX).unwrap(), &mut model, &before, &mut term, 0);
            (model.persisted, model.stored) = (1, stored as u64);
        }
        let mut log = Log::open(&model, usize::MAX).unwrap();
        for operation in &operations {
            perform(&mut log, &mut model, operation, &mut term, cache_bytes);
            check(&log, &model);
        }
    }
}
