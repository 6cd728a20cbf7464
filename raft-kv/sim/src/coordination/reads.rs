//! Checks the replies to queries against the events of the reference store.
//!
//! The reference store has applied at least as much as the server that answers, so it has the revision of each reply.

use bytes::Bytes;
use raft_kv::store::{
    CanonicalKey, EventDetail, EventPage, KeyEvent, KeyRange, KeyRecord, RangePage, RangeQuery, SortBy, StoreError,
    Value,
};

use super::reference::{Records, ReferenceStore, in_range};

/// A position in the history. It moves only by the pages that [`check_events`](ReferenceStore::check_events) accepts, so a watcher has no
/// gaps and no repeats.
#[derive(Clone, Debug)]
pub(super) struct WatchPosition {
    pub(super) keys: KeyRange,
    pub(super) from: u64,
    pub(super) skip: u32,
    pub(super) detail: EventDetail,
}

impl ReferenceStore {
    /// `page` has all slices.
    pub(super) fn check_range(&self, query: &RangeQuery, page: &RangePage) -> Result<(), String> {
        let revision = query.revision.unwrap_or(page.revision);
        let mut expected = select(query, &self.records_at(revision), page.revision);
        if !query.counts_all {
            expected.count = page.count;
        }
        if revision <= page.revision && *page == expected {
            return Ok(());
        }
        Err(format!("the range {query:?} is {page:?} instead of {expected:?}"))
    }

    pub(super) fn check_events(&self, watcher: &WatchPosition, page: &EventPage) -> Result<(), String> {
        let WatchPosition { keys, from, skip, detail } = watcher;
        let has_progress = match page.skip {
            _ if *from > page.revision => (page.next, page.skip) == (*from, *skip),
            0 => (from + 1..=page.revision + 1).contains(&page.next),
            // An idle watch skips the revisions of other keys.
            _ => (page.next, page.skip) > (*from, *skip),
        };
        let events = self.events.iter().skip(self.events.partition_point(|event| event.revision < *from));
        let in_whole_revisions = events.clone().take_while(|event| event.revision < page.next).count();
        let expected: Vec<KeyEvent> = events
            .take_while(|event| event.revision <= page.next)
            .take(in_whole_revisions + page.skip as usize)
            .skip(*skip as usize)
            .filter(|event| contains(keys, &event.key.canonical))
            .map(|event| KeyEvent {
                new: event.new.as_ref().map(|new| returned(new, *detail == EventDetail::Keys)),
                previous: event.previous.clone().filter(|_| *detail == EventDetail::PreviousValues),
                ..event.clone()
            })
            .collect();
        if has_progress && page.events == expected {
            return Ok(());
        }
        Err(format!("the watcher {watcher:?} receives {page:?} instead of {expected:?}"))
    }

    /// Whether a query for `revision` may fail so. `known` is the highest revision that a client had received when it was sent.
    pub(super) fn may_fail(&self, error: StoreError, revision: u64, is_watch: bool, known: u64) -> bool {
        match error {
            StoreError::Compacted { oldest } => {
                revision < oldest && oldest <= self.compacted.max(self.trimmed + u64::from(is_watch))
            }
            StoreError::FutureRevision { newest } => !is_watch && (known..revision).contains(&newest),
            _ => false,
        }
    }

    fn records_at(&self, revision: u64) -> Records {
        let mut records = self.records.clone();
        for KeyEvent { key, previous, .. } in self.events.iter().rev().take_while(|event| event.revision > revision) {
            records.remove(&key.canonical);
            records.extend(previous.clone().map(|record| (key.canonical.clone(), record)));
        }
        records
    }
}

/// Filters, sorts and limits. `revision` is that of the store.
pub(super) fn select(query: &RangeQuery, records: &Records, revision: u64) -> RangePage {
    let mut records: Vec<KeyRecord> = in_range(&query.keys, records).map(|it| returned(it, query.keys_only)).collect();
    let count = records.len() as u64;
    records.retain(|record| query.mod_revisions.contains(&record.meta.mod_revision));
    let sign = if query.is_descending { -1 } else { 1 };
    match query.sort_by {
        SortBy::Key if query.is_descending => records.reverse(),
        // The clients do not sort by value.
        SortBy::Key | SortBy::Value => {}
        SortBy::Version => records.sort_by_key(|it| sign * i128::from(it.meta.version)),
        SortBy::CreateRevision => records.sort_by_key(|it| sign * i128::from(it.meta.create_revision)),
        SortBy::ModRevision => records.sort_by_key(|it| sign * i128::from(it.meta.mod_revision)),
    }
    let more = records.len() as u64 > query.limit;
    records.truncate(usize::try_from(query.limit).unwrap_or(usize::MAX));
    RangePage { records, count, more, revision, next_slice: None }
}

pub(super) fn contains(keys: &KeyRange, key: &CanonicalKey) -> bool {
    keys.start <= *key && keys.end.as_ref().is_none_or(|end| key < end)
}

fn returned(record: &KeyRecord, omits_value: bool) -> KeyRecord {
    KeyRecord { value: if omits_value { Value(Bytes::new()) } else { record.value.clone() }, ..record.clone() }
}
