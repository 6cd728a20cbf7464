//! The list through which the dispatcher (`dispatch.rs`) wakes the task of a client. All watches of that task share
//! it, so an idle watch needs no future or signal of its own.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// The watches of one task that may have events to read. Only that task may wait for them.
#[derive(Debug, Default)]
pub(super) struct ActiveWatches {
    labels: Mutex<BTreeSet<WatchLabel>>,
    /// Notified when `labels` is no longer empty.
    wakeup: Notify,
}

/// The number by which a task tells its watches apart.
pub(crate) type WatchLabel = i64;

impl ActiveWatches {
    pub(super) fn insert(&self, label: WatchLabel) {
        let mut labels = self.labels.lock();
        if labels.is_empty() {
            self.wakeup.notify_one();
        }
        labels.insert(label);
    }

    pub(super) fn remove(&self, label: WatchLabel) {
        self.labels.lock().remove(&label);
    }

    /// Waits until there is an active watch.
    pub(super) async fn wait(&self) {
        // `Notify` stores a wakeup that nobody waited for, so a wakeup may be stale.
        while self.labels.lock().is_empty() {
            self.wakeup.notified().await;
        }
    }

    /// Returns up to `count_max` active watches in round-robin order, beginning after the label `previous`.
    pub(super) fn after(&self, previous: WatchLabel, count_max: usize) -> Vec<WatchLabel> {
        let labels = self.labels.lock();
        let in_turn = labels.range((Excluded(previous), Unbounded)).chain(labels.range(..=previous));
        in_turn.take(count_max).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn each_active_watch_gets_one_turn_per_round() {
        let active = ActiveWatches::default();
        for label in [7, i64::MAX, -3, 7, 0] {
            active.insert(label);
        }
        assert_eq!(active.after(0, 2), [7, i64::MAX]);
        assert_eq!(active.after(i64::MAX, 2), [-3, 0]);
        active.remove(0);
        assert_eq!(active.after(0, 9), [7, i64::MAX, -3]);
    }

    #[test]
    fn a_wait_ends_exactly_while_a_watch_is_active() {
        let active = ActiveWatches::default();
        active.insert(1);
        active.remove(1);
        let mut wait = pin!(active.wait());
        assert!(wait.as_mut().now_or_never().is_none(), "the wakeup is stale");

        active.insert(2);
        assert!(wait.now_or_never().is_some());
        assert!(active.wait().now_or_never().is_some(), "the watch is still active");
    }
}
