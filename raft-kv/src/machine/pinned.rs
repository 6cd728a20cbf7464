//! Counts the memory of the *pinned* pairs: those that have left the store, but that a running snapshot may still hold.
//!
//! A snapshot shares the records of the store while another thread writes it. Overwriting or deleting such a record
//! frees no memory until the snapshot ends, although the size of the store no longer includes it. The machine reports
//! these bytes as `retained_size`, so that the server can speed up the snapshot or refuse large writes (fault P8).

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

/// The size of the pinned pairs. Each running snapshot holds a clone of the `Arc`. Not a part of the replicated state.
#[derive(Debug, Default)]
pub(super) struct PinnedPairs(Arc<Counters>);

/// They are atomic because a snapshot begins with a shared reference to the store.
#[derive(Debug, Default)]
struct Counters {
    /// The newest snapshot has the pairs that the changes before this number have written.
    next_change: AtomicU64,
    /// The size of the pinned pairs. It is stale while no snapshot runs.
    bytes: AtomicUsize,
}

/// The snapshots of a store do not count for its clone.
impl Clone for PinnedPairs {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl PinnedPairs {
    /// Starts counting for a snapshot, which runs until the result is dropped. `next_change` is the number that the
    /// history will give to its next change.
    pub(super) fn begin_snapshot(&self, next_change: u64) -> impl Send + use<> {
        self.0.next_change.store(next_change, Relaxed);

        // This resets the count to 0, unless an earlier snapshot still runs.
        self.0.bytes.store(self.bytes(), Relaxed);
        self.0.clone()
    }

    /// Returns the size of the pinned pairs, which is 0 while no snapshot runs.
    pub(super) fn bytes(&self) -> usize {
        if Arc::strong_count(&self.0) > 1 { self.0.bytes.load(Relaxed) } else { 0 }
    }

    /// Counts a pair that leaves the store, if the snapshot has it. `last_change` is the number of the change that
    /// wrote it.
    pub(super) fn on_removed(&mut self, last_change: u64, bytes: usize) {
        if self.is_in_snapshot(last_change) {
            self.0.bytes.store(self.bytes().saturating_add(bytes), Relaxed);
        }
    }

    /// Stops counting a pinned pair that a rollback returns to the store.
    pub(super) fn on_added(&mut self, last_change: u64, bytes: usize) {
        if self.is_in_snapshot(last_change) {
            self.0.bytes.store(self.bytes().saturating_sub(bytes), Relaxed);
        }
    }

    fn is_in_snapshot(&self, last_change: u64) -> bool {
        last_change < self.0.next_change.load(Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use raft_core::machine::Position;
    use raft_core::{LogIndex, StateMachine as _, Term};
    use raft_typed::codec;

    use super::*;
    use crate::KvMachine;
    use crate::store::{Key, Operation, Operations, Value};

    #[test]
    fn a_snapshot_counts_against_the_quota_but_a_backup_does_not() {
        let overwrite = |machine: &mut KvMachine, index| {
            let put = Operations::from(Operation::put(Key::of_bytes(b"k"), Value::of_bytes(&[7; 1000])));
            let position = Position { index: LogIndex(index), term: Term(1), number: 0, digest: None };
            machine.apply(&position, &codec::encode(&put));
            machine.usage().retained_size
        };
        let mut machine = KvMachine::default();
        overwrite(&mut machine, 1);
        let _backup = machine.backup().unwrap();
        assert_eq!(overwrite(&mut machine, 2), 0);
        let _snapshot = machine.snapshot();
        assert!(overwrite(&mut machine, 3) >= 1000);
    }

    #[test]
    fn p8_a_pair_is_pinned_until_a_rollback_or_the_end_of_the_snapshot() {
        let mut pinned = PinnedPairs::default();
        let snapshot = pinned.begin_snapshot(5);
        pinned.on_removed(3, 100);
        pinned.on_removed(4, 20);
        pinned.on_removed(5, 3);
        assert_eq!((pinned.bytes(), pinned.clone().bytes()), (120, 0));
        pinned.on_added(4, 20);
        assert_eq!(pinned.bytes(), 100);
        drop(snapshot);
        let _next = pinned.begin_snapshot(9);
        assert_eq!(pinned.bytes(), 0);
    }
}
