//! Reads ranges of keys, at any revision in the history, and the events of that history.

use std::iter;

use bytes::Bytes;
use raft_core::mark;

use super::budget::Budget;
use super::canonical_key::CanonicalKey;
use super::history::Change;
use super::store::Store;
use super::stored::StoredValue;
use crate::command::{EventDetail, EventPage, KeyEvent, KeyRange, RangePage, RangeQuery, StoreError};

/// A key that exists, or whose deletion is in the history.
#[derive(Clone, Copy)]
pub(super) struct KnownKey<'a> {
    canonical: &'a CanonicalKey,
    current: Option<&'a StoredValue>,
    last_change: u64,
}

impl Store {
    /// Ends the slice once the budget is exceeded.
    pub(super) fn range(&self, query: &RangeQuery, budget: &mut Budget) -> Result<RangePage, StoreError> {
        let revision = query.revision.map_or(Ok(self.revision()), |revision| self.check_readable(revision))?;
        let mut page = RangePage { revision: self.revision(), ..RangePage::default() };
        let mut selected = Vec::new();
        for key in self.keys_at(&query.keys, revision) {
            if budget.is_exceeded() {
                mark!(RangeSliced);
                page.next_slice = Some(Bytes::copy_from_slice(key.canonical));
                break;
            }
            let Some(stored) = self.record_at(key, revision, budget) else { continue };
            page.count = page.count.saturating_add(1);
            let meta = stored.meta();
            if !query.selects(&meta) {
                continue;
            }
            if query.limit == 0 || (query.is_in_key_order() && selected.len() >= query.records_max()) {
                page.more = true;
                if query.counts_all { continue } else { break }
            }
            count_record(key.canonical, stored, query.returns_values(), budget);
            selected.push((key.canonical, meta, stored));
        }
        if !query.is_in_key_order() {
            page.more |=
                query.sort_and_limit(&mut selected, |(canonical, meta, stored)| (canonical, meta, stored.value()));
        }
        page.records = selected
            .into_iter()
            .map(|(canonical, _, stored)| stored.record(canonical, query.returns_values()))
            .collect();
        Ok(page)
    }

    fn check_readable(&self, revision: u64) -> Result<u64, StoreError> {
        if revision > self.revisions.committed {
            Err(StoreError::FutureRevision { newest: self.revisions.committed })
        } else if revision < self.revisions.compacted {
            Err(StoreError::Compacted { oldest: self.revisions.compacted })
        } else {
            Ok(revision)
        }
    }

    /// The keys in the range that may have existed at this revision, in order.
    pub(super) fn keys_at<'a>(&'a self, keys: &'a KeyRange, revision: u64) -> impl Iterator<Item = KnownKey<'a>> {
        let existing = self.pairs.starting_at(&keys.start);
        let mut existing = existing
            .map(|(canonical, slot)| KnownKey { canonical, current: Some(&slot.stored), last_change: slot.last_change })
            .peekable();
        let deleted =
            (revision < self.revision()).then(|| self.history.deleted_from(&keys.start)).into_iter().flatten();
        let mut deleted =
            deleted.map(|(canonical, last_change)| KnownKey { canonical, current: None, last_change }).peekable();
        let merged = iter::from_fn(move || {
            let is_first = |key: &KnownKey<'_>| existing.peek().is_none_or(|other| key.canonical < other.canonical);
            deleted.next_if(is_first).or_else(|| existing.next())
        });
        merged.take_while(|key| keys.ends_after(key.canonical))
    }

    pub(super) fn record_at<'a>(
        &'a self,
        key: KnownKey<'a>,
        revision: u64,
        budget: &mut Budget,
    ) -> Option<&'a StoredValue> {
        let KnownKey { canonical, current, last_change } = key;
        budget.scan(canonical);
        if current.is_some_and(|stored| stored.mod_revision() <= revision) {
            return current;
        }
        self.history.record_at(revision, current, last_change, budget)
    }

    /// Ends the page once the budget is exceeded. Only the revision `from` can be split.
    pub(super) fn events(
        &self,
        keys: &KeyRange,
        (from, skip): (u64, u32),
        detail: EventDetail,
        budget: &mut Budget,
    ) -> Result<EventPage, StoreError> {
        if from.max(1) <= self.revisions.removed {
            mark!(WatcherBehind);
            return Err(StoreError::Compacted { oldest: self.revisions.removed.saturating_add(1) });
        }
        let revision = self.revisions.committed;
        if from > revision {
            return Ok(EventPage { events: Vec::new(), next: from, skip, revision });
        }
        let mut page = EventPage { events: Vec::new(), next: revision.saturating_add(1), skip: 0, revision };
        let few = if skip == 0 { self.few_changes(keys, from, budget) } else { None };
        let all = few.is_none().then(|| (u64::from(skip)..).zip(self.history.since(from, skip)));
        let changes = few.into_iter().flatten().chain(all.into_iter().flatten());
        for (position, change) in changes.take_while(|(_, change)| change.revision <= revision) {
            let is_later = change.revision > from;
            if budget.is_exceeded() && (is_later || !page.events.is_empty()) || is_later && skip > 0 {
                mark!(EventsPaged);
                page.next = change.revision;
                if is_later {
                    page.events.retain(|event| event.revision < change.revision);
                } else {
                    page.skip = u32::try_from(position).unwrap_or(u32::MAX);
                }
                break;
            }
            budget.scan(&change.canonical);
            page.events.extend(keys.contains(&change.canonical).then(|| event(change, detail, budget)).flatten());
        }
        Ok(page)
    }

    /// The changes of these keys from the revision `from` on, each with its position among the changes of all keys since then. Returns
    /// `None` unless they are a small part of those. So a watch does not pay for the writes that do not concern it (fault P9).
    fn few_changes(&self, keys: &KeyRange, from: u64, budget: &mut Budget) -> Option<Vec<(u64, &Change)>> {
        let first = self.history.first_since(from);
        let mut attempt = Budget::of_shortcut(self.history.end().saturating_sub(first));
        let mut scan = |compared: &[u8]| {
            attempt.scan(compared);
            budget.scan(compared);
            attempt.check().ok()
        };
        scan(&[])?;
        let mut changes = Vec::new();
        for key in self.keys_at(keys, 0) {
            scan(key.canonical)?;
            for (number, change) in self.history.of_key(key.last_change).take_while(|(number, _)| *number >= first) {
                scan(&[])?;
                changes.push((number - first, change));
            }
        }
        changes.sort_unstable_by_key(|(position, _)| *position);
        Some(changes)
    }
}

fn event(change: &Change, detail: EventDetail, budget: &mut Budget) -> Option<KeyEvent> {
    let Change { canonical, revision, before, after, .. } = change;
    let before = before.as_ref();
    let mut record = |stored: &StoredValue| {
        count_record(canonical, stored, detail != EventDetail::Keys, budget);
        stored.record(canonical, detail != EventDetail::Keys)
    };
    let new = after.as_ref().map(&mut record);
    let previous = before.filter(|_| detail == EventDetail::PreviousValues).map(&mut record);
    let key = new.as_ref().map_or_else(|| Some(before?.owned_key(canonical)), |new| Some(new.key.clone()))?;
    budget.reply_with(canonical.len());
    Some(KeyEvent { revision: *revision, key, new, previous })
}

fn count_record(canonical: &[u8], stored: &StoredValue, with_value: bool, budget: &mut Budget) {
    budget.reply_with(stored.pair_bytes(canonical).saturating_sub(if with_value { 0 } else { stored.value().len() }));
}
