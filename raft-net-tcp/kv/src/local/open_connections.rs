//! The open connections of the clients on the port of a foreign protocol.
//!
//! If there are too many, the oldest stranger is closed, or else the one that has been idle for longest. So neither can lock out others
//! (faults N7, N14).

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use metrics::gauge;
use tokio::task::AbortHandle;

#[derive(Debug)]
pub(crate) struct OpenConnections {
    /// The name of the metric for their number.
    gauge: &'static str,
    connections: RefCell<BTreeMap<u64, Rc<ConnectionUsage>>>,
}

#[derive(Debug, Default)]
pub(crate) struct ConnectionUsage {
    /// The last input. `None` while a command is executed, or replies are not sent yet.
    pub(crate) idle_since: Cell<Option<Instant>>,
    /// The start of a connection that no user has used yet.
    pub(crate) stranger_since: Cell<Option<Instant>>,
    task: OnceCell<AbortHandle>,
}

impl OpenConnections {
    pub(crate) fn new(gauge: &'static str) -> Self {
        Self { gauge, connections: RefCell::default() }
    }

    pub(crate) fn len(&self) -> usize {
        self.connections.borrow().len()
    }

    /// Returns `false` if there are `max` connections, and none of them is a stranger or idle.
    pub(crate) fn make_room(&self, max: usize, now: Instant) -> bool {
        if self.len() < max {
            return true;
        }
        let oldest = {
            let connections = self.connections.borrow();
            let oldest_by = |since: fn(&ConnectionUsage) -> Option<Instant>| {
                let candidates =
                    connections.iter().filter_map(|(id, usage)| Some((since(usage)?, *id, usage.task.get()?)));
                candidates.min_by_key(|(since, ..)| *since)
            };
            let oldest = oldest_by(|usage| usage.stranger_since.get()).or_else(|| {
                oldest_by(|usage| usage.idle_since.get())
                    .filter(|(since, ..)| now.saturating_duration_since(*since) >= IDLE_MIN)
            });
            oldest.inspect(|(.., task)| task.abort()).map(|(_, id, _)| id)
        };
        // The task ends later.
        oldest.inspect(|id| self.remove(*id)).is_some()
    }

    pub(crate) fn insert(&self, id: u64) -> Rc<ConnectionUsage> {
        let usage = Rc::<ConnectionUsage>::default();
        self.connections.borrow_mut().insert(id, usage.clone());
        self.record_number();
        usage
    }

    pub(crate) fn set_task(&self, id: u64, task: AbortHandle) {
        if let Some(usage) = self.connections.borrow().get(&id) {
            // It is set only once.
            let _ = usage.task.set(task);
        }
    }

    pub(crate) fn remove(&self, id: u64) {
        self.connections.borrow_mut().remove(&id);
        self.record_number();
    }

    fn record_number(&self) {
        gauge!(self.gauge).set(u32::try_from(self.len()).unwrap_or(u32::MAX));
    }
}

/// A connection that is used more often than this is not closed for a new one.
const IDLE_MIN: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn n7_the_connection_that_is_idle_for_longest_makes_room_for_a_new_one() {
        let open = OpenConnections::new("test");
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let tasks: Vec<_> = (0..3).map(|_| tokio::spawn(std::future::pending::<()>())).collect();
        for (id, idle_since) in [(0, None), (1, Some(after(2))), (2, Some(after(1)))] {
            let usage = open.insert(id);
            open.set_task(id, tasks[usize::try_from(id).unwrap()].abort_handle());
            usage.idle_since.set(idle_since);
        }
        assert!(open.make_room(4, after(9)) && !open.make_room(3, after(1)), "all were used within the last second");
        assert!(open.make_room(3, after(9)));
        let mut ended = Vec::new();
        for task in tasks {
            ended.push(tokio::time::timeout(Duration::from_millis(100), task).await.is_ok());
        }
        assert_eq!(ended, [false, false, true]);
    }
}
