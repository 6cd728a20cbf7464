//! Finds the least recently used session, without a search of all sessions each time (fault P6).
//!
//! Keeping the sessions sorted would slow down every write. Instead, one search collects all of them in a heap. A
//! session that is used or opened afterwards is newer than every session in that heap, so the heap has the right answer
//! until it's empty. It's only a cache: a server that has just restored a snapshot finds the same session.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;

use super::{CommandPosition, Session};

/// Sessions in the order of their last use.
#[derive(Clone, Debug, Default)]
pub(super) struct IdleOrder {
    /// The last use and the id of each session, at the time of the search.
    heap: BinaryHeap<Reverse<(CommandPosition, u64)>>,
    /// The latest of those uses.
    newest: CommandPosition,
}

impl IdleOrder {
    /// Must be called whenever a session is used or opened.
    #[inline]
    pub(super) fn record_use(&mut self, at: CommandPosition) {
        // An import begins a new log, so its sessions may have later positions than new commands do.
        if at <= self.newest {
            self.heap.clear();
        }
    }

    /// Returns the id of the least recently used session for which `is_candidate` holds. The caller must then remove
    /// the session or make it no candidate, and only a use may make it one again.
    pub(super) fn pop(
        &mut self,
        open: &BTreeMap<u64, Arc<Session>>,
        is_candidate: fn(&Session) -> bool,
    ) -> Option<u64> {
        while let Some(Reverse((last_used, id))) = self.heap.pop() {
            if open.get(&id).is_some_and(|session| session.last_used == last_used) {
                return Some(id);
            }
        }

        let candidates = open.iter().filter(|(_, session)| is_candidate(session));
        self.heap = candidates.map(|(id, session)| Reverse((session.last_used, *id))).collect();
        self.newest = self.heap.iter().map(|Reverse((last_used, _))| *last_used).max()?;
        self.heap.pop().map(|Reverse((_, id))| id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c2_the_cache_finds_the_same_session_as_a_search_even_if_positions_go_back() {
        let mut order = IdleOrder::default();
        let mut open = BTreeMap::new();
        for step in 1..2000_u64 {
            let at = (step % 301, 0);
            order.record_use(at);
            open.insert(step * step % 47, Arc::new(Session::new(0, at, 0)));
            if step % 3 == 0 {
                let oldest = open.iter().min_by_key(|(_, session)| session.last_used).map(|(id, _)| *id);
                assert_eq!(order.pop(&open, |_| true), oldest, "step {step}");
                open.remove(&oldest.unwrap());
            }
        }
    }
}
