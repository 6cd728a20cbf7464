use bytes::Bytes;
use raft_core::machine::Position;
use raft_core::{LogIndex, StateMachine as _, Term};
use raft_typed::codec;

use super::*;
use crate::KvMachine;
use crate::store::{Key, Operation, Operations, Value};

#[derive(Default)]
struct Server {
    machine: KvMachine,
    dispatcher: Dispatcher,
}

/// A history that has lost the revisions before this one.
struct Since<'a>(u64, &'a KvMachine);

impl Server {
    fn idle_watch(&mut self, keys: KeyRange, filter: EventFilter) -> WatchId {
        let from = (self.machine.revision() + 1).into();
        let id = self.dispatcher.add(EventQuery { keys, from, detail: EventDetail::Keys }, filter);
        assert_eq!(self.revisions(id), [0; 0]);
        id
    }

    fn watch(&mut self, keys: KeyRange) -> WatchId {
        self.idle_watch(keys, EventFilter::default())
    }

    fn apply(&mut self, operations: impl Into<Operations>) {
        let at = Position { index: LogIndex(1), term: Term(1), number: 0, digest: None };
        self.machine.apply(&at, &codec::encode(&operations.into()));
    }

    fn dispatch(&mut self) -> Vec<WatchId> {
        let mut woken = Vec::new();
        while self.dispatcher.dispatch(&self.machine, |id| woken.push(id)) {}
        woken.sort();
        woken
    }

    /// The revisions of the events that the watch reads until it is idle.
    fn revisions(&mut self, id: WatchId) -> Vec<u64> {
        let mut events = Vec::new();
        while !self.dispatcher.is_idle(id) {
            events.extend(self.dispatcher.read(id, &self.machine, u64::MAX).unwrap().unwrap().events);
        }
        events.iter().map(|event| event.revision).collect()
    }
}

impl EventSource for Since<'_> {
    fn revision(&self) -> u64 {
        self.1.revision()
    }

    fn events(&self, query: &EventQuery) -> Result<EventPage, StoreError> {
        if query.from.revision < self.0 { Err(StoreError::Compacted { oldest: self.0 }) } else { self.1.events(query) }
    }

    fn prove(&self, _: GapProof) -> ProofOutcome {
        ProofOutcome::Failed
    }
}

fn key(name: &str) -> Key {
    name.into()
}

fn put(name: &str) -> Operation {
    Operation::put(key(name), Value(Bytes::new()))
}

#[test]
fn p9_a_change_wakes_only_the_watches_of_its_key() {
    let mut server = Server::default();
    let between = KeyRange { start: "ab".into(), end: Some("c".into()) };
    let ranges = [KeyRange::key(b"a"), between, KeyRange::key(b"aa"), KeyRange::prefix(b"a"), KeyRange::ALL];
    let ids = ranges.map(|keys| server.watch(keys));
    assert_eq!(server.dispatch(), []);
    server.apply(vec![put("c"), put("aa")]);
    assert_eq!(server.dispatch(), ids[2..]);
}

#[test]
fn p9_a_burst_wakes_a_watch_once_and_only_for_the_events_that_it_admits() {
    let mut server = Server::default();
    let all = server.watch(KeyRange::key(b"a"));
    let deletes = server.idle_watch(KeyRange::key(b"a"), EventFilter { omits_puts: true, omits_deletes: false });
    server.apply(vec![put("a"); 4000]);
    assert_eq!(server.dispatch(), [all]);
    assert_eq!(server.revisions(all), [2; 4000]);
    server.apply(vec![put("a"), Operation::Delete { key: key("a") }]);
    assert_eq!(server.dispatch(), [all, deletes]);
    assert_eq!(server.revisions(deletes), [3]);
}

#[test]
fn an_idle_watch_skips_other_revisions_but_none_of_its_own() {
    let mut server = Server::default();
    let [busy, quiet] = [b"a", b"q"].map(|name| server.watch(KeyRange::key(name)));
    for name in ["x", "a", "a"] {
        server.apply(put(name));
        server.dispatch();
    }
    for (id, oldest, events) in [(busy, 3, 2), (quiet, 5, 0)] {
        let page = server.dispatcher.read(id, &Since(oldest, &server.machine), u64::MAX);
        assert_eq!(page.unwrap().unwrap().events.len(), events);
    }
}

#[test]
fn a_watch_that_has_read_an_older_state_misses_nothing() {
    let mut server = Server::default();
    let [_quiet, busy] = [b"q", b"a"].map(|name| server.watch(KeyRange::key(name)));
    server.apply(put("a"));
    assert_eq!(server.dispatch(), [busy]);
    server.dispatcher.read(busy, &KvMachine::default(), u64::MAX).unwrap();
    assert_eq!((server.dispatch(), server.revisions(busy)), (vec![busy], vec![2]));
}

#[test]
fn a_read_leaves_the_events_after_its_last_revision() {
    let mut server = Server::default();
    let id = server.watch(KeyRange::ALL);
    ["a", "b", "c"].into_iter().for_each(|name| server.apply(put(name)));
    assert_eq!(server.dispatcher.read(id, &server.machine, 2).unwrap().unwrap().events.len(), 1);
    assert_eq!(server.revisions(id), [3, 4]);
}

#[test]
fn no_watch_skips_the_revisions_that_the_dispatcher_has_missed() {
    let mut server = Server::default();
    let id = server.watch(KeyRange::key(b"a"));
    server.apply(put("x"));
    let mut woken = None;
    server.dispatcher.dispatch(&Since(3, &server.machine), |id| woken = Some(id));
    assert_eq!(woken, Some(id));
    assert!(server.dispatcher.read(id, &Since(3, &server.machine), u64::MAX).is_err());
}

#[test]
fn a_removed_watch_leaves_nothing_behind() {
    let mut server = Server::default();
    let ids = [KeyRange::key(b"a"), KeyRange::prefix(b"b"), KeyRange::key(b"a")].map(|keys| server.watch(keys));
    ids[..2].iter().for_each(|id| server.dispatcher.remove(*id));
    server.apply(put("a"));
    assert_eq!(server.dispatch(), ids[2..]);
    server.dispatcher.remove(ids[2]);
    assert!(server.dispatcher.watches.is_empty() && !server.dispatcher.has_idle_watches());
}

#[test]
fn p9_a_watch_of_few_keys_reads_past_other_changes_in_one_page() {
    let mut server = Server::default();
    let id = server.watch(KeyRange::prefix(b"a"));
    let other = vec![put(&"x".repeat(50_000)); 20];
    for own in [put("ab"), put("aa"), Operation::Delete { key: key("ab") }] {
        server.apply(own);
        server.apply(other.clone());
    }
    let page = server.dispatcher.read(id, &server.machine, u64::MAX).unwrap().unwrap();
    assert_eq!((Vec::from_iter(page.events.iter().map(|event| event.revision)), page.next), (vec![2, 4, 6], 8));
}
