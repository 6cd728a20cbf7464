//! The watches of one server. A *watch* delivers each change of a range of keys to a client, as an *event*. A
//! [`Dispatcher`] does no I/O, so the servers and the simulator run the same one.
//!
//! A watch is only a position in the history of the store (its list of recent changes), which is the same on every
//! server. So it has no gaps and no repeats, also after a snapshot, and a slow one needs no queue. If the history
//! no longer has its position, the watch skips the lost revisions if it provably has no events there (`gap.rs`).
//! Otherwise it fails.
//!
//! An *active* watch may have events to read. An *idle* one has read them all:
//!
//! ```text
//!              `read` reaches the end of the history
//!   add ──> active ───────────────────────────────────> idle
//!              ^──────────────────────────────────────────┘
//!              `dispatch` finds a change that concerns it
//! ```
//!
//! The dispatcher reads the key of each change once, and looks it up in an index of the idle watches. So a write costs
//! nothing for the watches that it does not concern, and a burst wakes each watch once (fault P9). An idle watch moves
//! with the dispatcher, so a watch of quiet keys never falls behind.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::command::{EventDetail, EventPage, KeyEvent, KeyRange, StoreError};

mod gap;
mod range_index;

pub use gap::{GapProof, ProofOutcome};
use range_index::RangeIndex;

/// The watches of one server. Call [`dispatch`](Self::dispatch) when the store has changed, and [`read`](Self::read)
/// each watch until it [is idle](Self::is_idle).
#[derive(Debug, Default)]
pub struct Dispatcher {
    /// Ascending ids leave the map's nodes half empty, so boxes save memory.
    watches: BTreeMap<WatchId, Box<Watch>>,
    /// The ranges of the idle watches, with one index per filter, so that an omitted event wakes no watch. Invariant:
    /// contains exactly the idle watches.
    idle: BTreeMap<EventFilter, RangeIndex<WatchId>>,
    /// The next change to dispatch. Invariant: no idle watch has an unread event before it.
    position: EventPosition,
    /// A cache of the page that was read last. The watches of the same keys usually read the same page, one after the
    /// other.
    last_page: Option<Arc<(EventQuery, EventPage)>>,
    last_id: u64,
}

/// Identifies a watch of a [`Dispatcher`]. It is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WatchId(u64);

/// The history that watches read, such as that of a [`KvMachine`](crate::KvMachine).
pub trait EventSource {
    /// The current revision.
    fn revision(&self) -> u64;

    /// The next page of events.
    ///
    /// # Errors
    /// The history no longer has the position.
    fn events(&self, query: &EventQuery) -> Result<EventPage, StoreError>;

    /// Does the next slice of the proof for a watch whose position the history no longer has.
    fn prove(&self, proof: GapProof) -> ProofOutcome;
}

/// The events of a range of keys, from a position on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventQuery {
    /// The keys.
    pub keys: KeyRange,
    /// The first change.
    pub from: EventPosition,
    /// The contents of each event.
    pub detail: EventDetail,
}

/// A place in the history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct EventPosition {
    /// The revision.
    pub revision: u64,
    /// See [`EventPage::skip`].
    pub skip: u32,
}

/// The kinds of events that a watch omits. By default, it omits none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct EventFilter {
    /// Whether it omits the writes of keys.
    pub omits_puts: bool,
    /// Whether it omits their deletions.
    pub omits_deletes: bool,
}

/// A read of one watch, from [`Dispatcher::begin_read`].
#[derive(Debug)]
pub struct WatchRead {
    id: WatchId,
    unread: EventQuery,
    filter: EventFilter,
    proof: Option<Box<GapProof>>,
    last_page: Option<Arc<(EventQuery, EventPage)>>,
}

/// The state of one watch.
#[derive(Debug)]
struct Watch {
    /// The query for its next page. The position of an idle watch is only updated when it becomes active.
    unread: EventQuery,
    filter: EventFilter,
    /// The proof that the next read continues.
    proof: Option<Box<GapProof>>,
    is_idle: bool,
}

impl Dispatcher {
    /// Adds an active watch.
    pub fn add(&mut self, unread: EventQuery, filter: EventFilter) -> WatchId {
        self.last_id = self.last_id.saturating_add(1);
        let id = WatchId(self.last_id);
        self.watches.insert(id, Box::new(Watch { unread, filter, proof: None, is_idle: false }));
        id
    }

    /// Removes a watch.
    pub fn remove(&mut self, id: WatchId) {
        // This takes an idle watch out of the index.
        self.activate(id, self.position.revision);
        self.watches.remove(&id);
    }

    /// Whether the watch exists, and has nothing to read until [`dispatch`](Self::dispatch) wakes it.
    #[must_use]
    pub fn is_idle(&self, id: WatchId) -> bool {
        self.watches.get(&id).is_some_and(|watch| watch.is_idle)
    }

    /// Whether the last read of the watch has ended within a proof. Its position then hasn't moved, and only further
    /// reads of the same watch make progress.
    #[must_use]
    pub fn is_proving(&self, id: WatchId) -> bool {
        self.watches.get(&id).is_some_and(|watch| watch.proof.is_some())
    }

    /// Reads the next page of changes, and calls `wake` for each watch that becomes active. Returns whether to call it
    /// again.
    pub fn dispatch(&mut self, source: &impl EventSource, mut wake: impl FnMut(WatchId)) -> bool {
        // There is nothing to do if all changes are dispatched, or if no watch is idle: active ones read the history
        // themselves. Without idle ones, `position` may fall behind: `make_idle` sets it again.
        if !self.has_idle_watches() || self.position.revision > source.revision() {
            return false;
        }

        let changes = EventQuery { keys: KeyRange::ALL, from: self.position, detail: EventDetail::Keys };
        let Ok(page) = source.events(&changes) else {
            // The changes are lost. Each watch finds out in its own read whether it has missed any.
            self.wake_all(wake);
            return false;
        };

        for event in &page.events {
            for id in self.idle_watches_of(event) {
                self.activate(id, event.revision);
                wake(id);
            }
        }
        self.position = EventPosition::after(&page);
        page.next <= page.revision
    }

    /// Makes all idle watches active, and calls `wake` for each.
    pub fn wake_all(&mut self, mut wake: impl FnMut(WatchId)) {
        let idle = self.watches.iter().filter(|(_, watch)| watch.is_idle);
        for id in idle.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.activate(id, self.position.revision);
            wake(id);
        }
    }

    /// Returns the next page of a watch, which may be empty, and has no event after the revision `last`. All events
    /// before [`EventPage::next`] have then been returned. Returns `None` if there is no such watch.
    ///
    /// # Errors
    /// The history no longer has the position of the watch, which may have missed an event.
    pub fn read(&mut self, id: WatchId, source: &impl EventSource, last: u64) -> Result<Option<EventPage>, StoreError> {
        let Some(mut read) = self.begin_read(id) else { return Ok(None) };
        let page = read.page(source, last)?;
        self.end_read(read, &page);
        Ok(Some(page))
    }

    /// The first of the three steps of [`read`](Self::read). The costly second one, [`WatchRead::page`], needs no
    /// dispatcher, so threads that share one need not lock it meanwhile. The store must not change until the third,
    /// [`end_read`](Self::end_read).
    pub fn begin_read(&mut self, id: WatchId) -> Option<WatchRead> {
        self.activate(id, self.position.revision);
        let Watch { unread, filter, proof, .. } = &mut **self.watches.get_mut(&id)?;
        Some(WatchRead {
            id,
            unread: unread.clone(),
            filter: *filter,
            proof: proof.take(),
            last_page: self.last_page.clone(),
        })
    }

    /// Moves a watch past the page that it has read.
    pub fn end_read(&mut self, read: WatchRead, page: &EventPage) {
        self.last_page = read.last_page;
        let Some(watch) = self.watches.get_mut(&read.id) else { return };
        watch.unread.from = EventPosition::after(page);
        watch.proof = read.proof;
        let is_up_to_date = page.next > page.revision;
        if is_up_to_date {
            self.make_idle(read.id, page.revision);
        }
    }

    /// Makes a watch active, if it is idle. It continues at `revision`, before which it must have no unread event.
    fn activate(&mut self, id: WatchId, revision: u64) {
        let Some(watch) = self.watches.get_mut(&id).filter(|watch| watch.is_idle) else { return };
        watch.is_idle = false;

        // The watch may be further ahead, for example if it begins at a future revision.
        watch.unread.from = watch.unread.from.max(revision.into());
        self.idle.entry(watch.filter).or_default().remove(&watch.unread.keys, id);
    }

    /// Makes a watch idle that has read all events up to `revision`.
    fn make_idle(&mut self, id: WatchId, revision: u64) {
        // The dispatcher must continue early enough for both this watch and the other idle ones.
        let next = revision.saturating_add(1).into();
        self.position = if self.has_idle_watches() { self.position.min(next) } else { next };

        let Some(watch) = self.watches.get_mut(&id) else { return };
        watch.is_idle = true;
        self.idle.entry(watch.filter).or_default().insert(&watch.unread.keys, id);
    }

    fn has_idle_watches(&self) -> bool {
        !self.idle.values().all(RangeIndex::is_empty)
    }

    /// Returns the idle watches whose range and filter include this event.
    fn idle_watches_of(&self, event: &KeyEvent) -> Vec<WatchId> {
        let mut found = Vec::new();
        for (_, index) in self.idle.iter().filter(|(filter, _)| filter.admits(event)) {
            index.find(event.key.canonical.as_raw(), &mut found);
        }
        found
    }
}

impl WatchRead {
    /// Returns the page that [`Dispatcher::read`] describes.
    ///
    /// # Errors
    /// The history no longer has the position of the watch, which may have missed an event.
    pub fn page(&mut self, source: &impl EventSource, last: u64) -> Result<EventPage, StoreError> {
        // A proof belongs to one position, so it ends if this read finds that position in the history.
        let proof = self.proof.take();

        // The cached page is valid only for the same query at the same revision of the store.
        let mut page = match self.last_page.as_deref() {
            Some((query, page)) if *query == self.unread && page.revision == source.revision() => page.clone(),
            _ => {
                let page = match source.events(&self.unread) {
                    Ok(page) => page,
                    Err(lost) => return self.skip_gap(source, proof).ok_or(lost),
                };
                self.last_page = Some(Arc::new((self.unread.clone(), page.clone())));
                page
            }
        };

        // The events after `last` are left for the next read. The position must not move backwards, which it would if
        // the watch is in the middle of that revision.
        if let Some(later) = page.events.iter().find(|event| event.revision > last) {
            let next = self.unread.from.max(later.revision.into());
            page.next = next.revision;
            page.skip = next.skip;
        }
        page.events.retain(|event| event.revision <= last && self.filter.admits(event));
        Ok(page)
    }

    /// Begins or continues the proof that the watch has no events in the revisions that the history has lost. Returns
    /// an empty page, which moves the watch once the proof is complete, or `None` if the proof fails.
    #[cold]
    fn skip_gap(&mut self, source: &impl EventSource, proof: Option<Box<GapProof>>) -> Option<EventPage> {
        let proof = proof.map_or_else(|| GapProof::new(&self.unread, self.filter), |proof| *proof);
        let position = match source.prove(proof) {
            ProofOutcome::Proven { next } => next.into(),
            ProofOutcome::Unfinished(rest) => {
                self.proof = Some(rest.into());
                self.unread.from
            }
            ProofOutcome::Failed => return None,
        };
        Some(EventPage {
            events: Vec::new(),
            next: position.revision,
            skip: position.skip,
            revision: source.revision(),
        })
    }
}

impl EventPosition {
    /// The position of the page that follows this one.
    #[must_use]
    pub const fn after(page: &EventPage) -> Self {
        Self { revision: page.next, skip: page.skip }
    }
}

/// The beginning of a revision.
impl From<u64> for EventPosition {
    fn from(revision: u64) -> Self {
        Self { revision, skip: 0 }
    }
}

impl EventFilter {
    const fn admits(self, event: &KeyEvent) -> bool {
        if event.new.is_some() { !self.omits_puts } else { !self.omits_deletes }
    }
}

#[cfg(test)]
mod tests;
