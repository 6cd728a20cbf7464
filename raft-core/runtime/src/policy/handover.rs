//! Decides when the requests of a group pass to the event loop.
//!
//! A thread switch costs as much as a small request. So the client thread collects the requests of one pass over its
//! sockets, and wakes the event loop once. (The *client thread* serves all remote clients.) A caller on any other
//! thread wakes the event loop at once.
//!
//! The requests themselves are in the queues of the inbox (`inbox/shared.rs`). This state only says whether the event
//! loop may take them, and which task must be woken.

/// The state of the writes and reads in an inbox.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Handover {
    /// No request has arrived since the event loop last took them.
    #[default]
    Empty,
    /// The client thread still adds requests, so the event loop leaves them. So far it has added this number of reads,
    /// and writes with this total size.
    Collecting { reads: usize, bytes: usize },
    /// The event loop was woken, and takes all requests.
    Ready,
}

/// The kind and the size of a new request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Request {
    Read,
    Write { bytes: usize },
}

/// The task that must run after a request was added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wake {
    /// The task on the client thread that calls [`finish`](Handover::finish) after the current pass.
    Collector,
    EventLoop,
}

impl Handover {
    /// Counts a new request, and returns the task to wake, unless that was already woken. `is_remote` says whether the
    /// request comes from the client thread.
    pub(crate) const fn add(&mut self, request: Request, is_remote: bool) -> Option<Wake> {
        let (mut reads, mut bytes, wake) = match *self {
            // Only the first request of a collection wakes the collector.
            Self::Empty => (0, 0, Some(Wake::Collector)),
            Self::Collecting { reads, bytes } => (reads, bytes, None),
            // To collect again would hold back the requests that are ready.
            Self::Ready => return None,
        };
        match request {
            Request::Read => reads += 1,
            Request::Write { bytes: more } => bytes = bytes.saturating_add(more),
        }

        // A local caller must not wait for the client thread, and a full collection gains nothing from more requests.
        let is_full = reads >= READS_MAX || bytes >= BYTES_MAX;
        if is_remote && !is_full {
            *self = Self::Collecting { reads, bytes };
            wake
        } else {
            *self = Self::Ready;
            Some(Wake::EventLoop)
        }
    }

    /// Ends the collection, and returns whether there was one. Each tick does so too, because the client thread may
    /// hang (fault P9).
    pub(crate) const fn finish(&mut self) -> bool {
        let was_collecting = matches!(self, Self::Collecting { .. });
        if was_collecting {
            *self = Self::Ready;
        }
        was_collecting
    }

    /// Returns whether the event loop may take the requests now. If so, it must take all of them.
    pub(crate) const fn take(&mut self) -> bool {
        let may_take = !matches!(self, Self::Collecting { .. });
        if may_take {
            *self = Self::Empty;
        }
        may_take
    }
}

/// A collection ends at this number of reads. Reads share no disk sync, so a larger one saves little. The event loop
/// confirms these while the client thread decodes the next ones.
const READS_MAX: usize = 32;

/// A collection ends at this size of its writes. From here on, the bytes of a batch cost more than its sync. So the
/// servers write it while the client thread reads the next one.
const BYTES_MAX: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use std::mem::take;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_requests_of_one_pass_share_a_wake_up_unless_they_are_large() {
        let mut handover = Handover::default();
        let wakes = [1, 1, BYTES_MAX, 1].map(|bytes| handover.add(Request::Write { bytes }, true));
        assert_eq!(wakes, [Some(Wake::Collector), None, Some(Wake::EventLoop), None]);
    }

    #[derive(Clone, Copy, Debug)]
    enum Step {
        Add(Request, bool),
        /// These tasks run only if they were woken.
        Collector,
        EventLoop,
        Tick,
    }

    fn step() -> impl Strategy<Value = Step> {
        let request = prop_oneof![Just(Request::Read), (0..BYTES_MAX).prop_map(|bytes| Request::Write { bytes })];
        let add = (request, any::<bool>()).prop_map(|(request, is_remote)| Step::Add(request, is_remote));
        prop_oneof![add, proptest::sample::select(vec![Step::Collector, Step::EventLoop, Step::Tick])]
    }

    proptest! {
        #[test]
        fn each_request_is_taken_without_a_tick_and_a_tick_takes_all(steps in vec(step(), 0..60)) {
            let mut handover = Handover::default();
            let mut waiting = 0;
            let mut is_collector_woken = false;
            let mut is_loop_woken = false;
            for step in steps.into_iter().chain([Step::Collector, Step::EventLoop]) {
                match step {
                    Step::Add(request, is_remote) => {
                        waiting += 1;
                        let wake = handover.add(request, is_remote);
                        is_collector_woken |= wake == Some(Wake::Collector);
                        is_loop_woken |= wake == Some(Wake::EventLoop);
                        prop_assert!(is_remote || is_loop_woken, "a local caller waits for the client thread");
                    }
                    Step::Collector => is_loop_woken |= take(&mut is_collector_woken) && handover.finish(),
                    Step::EventLoop => {
                        if take(&mut is_loop_woken) && handover.take() {
                            waiting = 0;
                        }
                    }
                    Step::Tick => {
                        handover.finish();
                        prop_assert!(handover.take());
                        waiting = 0;
                    }
                }
            }
            prop_assert_eq!(waiting, 0);
        }
    }
}
