//! Future events, by time. Events with the same time keep their order.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use slab::Slab;

use crate::time::Time;

#[derive(Debug)]
pub(crate) struct EventQueue<T> {
    /// The time of each event, its sequence number, and its key in `events`.
    heap: BinaryHeap<Reverse<(Time, u64, usize)>>,
    events: Slab<T>,
    pushed: u64,
}

impl<T> EventQueue<T> {
    pub(crate) const fn new() -> Self {
        Self { heap: BinaryHeap::new(), events: Slab::new(), pushed: 0 }
    }

    pub(crate) fn push(&mut self, at: Time, event: T) {
        self.pushed = self.pushed.saturating_add(1);
        self.heap.push(Reverse((at, self.pushed, self.events.insert(event))));
    }

    pub(crate) fn last(&self, matches: impl Fn(&T) -> bool) -> Option<Time> {
        let matching = self.heap.iter().filter(|Reverse((.., key))| self.events.get(*key).is_some_and(&matches));
        matching.map(|Reverse((at, ..))| *at).max()
    }

    pub(crate) fn retain(&mut self, keeps: impl Fn(&T) -> bool) {
        self.events.retain(|_, event| keeps(event));
        self.heap.retain(|Reverse((.., key))| self.events.contains(*key));
    }

    pub(crate) fn next_time(&self) -> Option<Time> {
        self.heap.peek().map(|Reverse((at, ..))| *at)
    }

    pub(crate) fn pop(&mut self) -> Option<(Time, T)> {
        let Reverse((at, _, key)) = self.heap.pop()?;
        Some((at, self.events.try_remove(key)?))
    }
}
