//! Decides when a lease renewal is submitted to the log.
//!
//! Renewals trickle in from many clients, so each of them would cost a disk sync on every server. To avoid that, a
//! server holds them and submits them together, at most once per `INTERVAL`. All client threads submit theirs at the
//! same instant, and group commit does the rest.
//!
//! Three kinds of renewals aren't held:
//!
//! * A lone renewal, which arrives more than an interval after the last batch.
//! * A renewal on a connection that was opened, or has had a renewal answered, within the last interval. Its client may
//!   be renewing one lease after another, and the delays would add up until its last leases expired.
//! * A renewal soon after a batch that only one connection has waited for. That wait saved no sync, and the client may
//!   be renewing one lease after another through a pool of connections.

use std::cell::Cell;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The schedule that all connections of a server share.
#[derive(Default)]
pub(in crate::etcd) struct RenewalSchedule {
    /// The newest batch. A connection takes this lock at most once per interval.
    batch: Mutex<Option<Batch>>,
}

/// The renewals that are submitted at the same instant.
struct Batch {
    /// When they are submitted, which may be in the past or the future.
    at: Instant,
    /// How long the first connection has to wait, or zero once a second one has joined.
    wasted: Duration,
}

/// The last time at which a connection was opened, had a renewal answered, or took part in a batch. It's in the future
/// while the connection waits for a batch.
pub(in crate::etcd) struct RenewalActivity(Cell<Instant>);

impl RenewalSchedule {
    /// Returns when to submit a renewal that arrives `now` on the connection with this `activity`. The result is less
    /// than an interval after `now`.
    pub(super) fn submit_at(&self, activity: &RenewalActivity, now: Instant) -> Instant {
        if now >= activity.0.get() + INTERVAL {
            activity.record(self.next_batch(now));
        }
        // The renewals of a burst follow the first one, whether it was held or not.
        activity.0.get().max(now)
    }

    /// Returns the time of the batch that is still open, or begins a new batch. Returns `now` while holds are paused.
    fn next_batch(&self, now: Instant) -> Instant {
        let mut batch = self.batch.lock();
        let at = match &mut *batch {
            Some(open) if open.at >= now => {
                open.wasted = Duration::ZERO;
                return open.at;
            }
            Some(previous) if now < previous.at + previous.wasted * PAUSE_FACTOR => return now,
            Some(previous) => now.max(previous.at + INTERVAL),
            None => now,
        };
        *batch = Some(Batch { at, wasted: at - now });
        at
    }
}

impl RenewalActivity {
    pub(in crate::etcd) const fn new(opened: Instant) -> Self {
        Self(Cell::new(opened))
    }

    pub(super) fn record(&self, at: Instant) {
        self.0.set(at);
    }
}

/// The shortest time between two batches, and the longest that a renewal is held. It's small compared with the two
/// thirds of a TTL that a client usually has left.
const INTERVAL: Duration = Duration::from_millis(100);

/// After a wasted wait, holds pause for this many times as long. A client that is alone therefore spends at most a
/// tenth of its time waiting, however many connections it uses.
const PAUSE_FACTOR: u32 = 9;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// A schedule whose times are milliseconds since its start.
    struct Fixture {
        schedule: RenewalSchedule,
        start: Instant,
    }

    impl Fixture {
        fn new() -> Self {
            Self { schedule: RenewalSchedule::default(), start: Instant::now() }
        }

        fn at(&self, millis: u64) -> Instant {
            self.start + Duration::from_millis(millis)
        }

        fn connect(&self, now: u64) -> RenewalActivity {
            RenewalActivity::new(self.at(now))
        }

        /// Returns when the renewal is submitted.
        fn renew(&self, connection: &RenewalActivity, now: u64) -> u64 {
            (self.schedule.submit_at(connection, self.at(now)) - self.start).as_millis().try_into().unwrap()
        }

        /// Renews on a connection that has been idle since the start.
        fn renew_after_pause(&self, now: u64) -> u64 {
            self.renew(&self.connect(0), now)
        }
    }

    #[test]
    fn a_lone_renewal_is_not_held() {
        let fixture = Fixture::new();
        for now in [1000, 1100, 1201, 5000] {
            assert_eq!(fixture.renew_after_pause(now), now);
        }
    }

    #[test]
    fn the_renewals_of_many_connections_share_one_batch_per_interval() {
        let fixture = Fixture::new();
        let mut batches = BTreeSet::new();
        for now in (1000..2000).step_by(3) {
            let submitted = fixture.renew_after_pause(now);
            assert!((now..now + 100).contains(&submitted));
            batches.insert(submitted);
        }
        assert_eq!(batches, (1000..=2000).step_by(100).collect());
    }

    #[test]
    fn a_client_that_renews_one_lease_after_another_is_held_at_most_once() {
        let fixture = Fixture::new();
        let connection = fixture.connect(0);
        fixture.renew_after_pause(1000);
        let mut now = fixture.renew(&connection, 1010);
        assert_eq!(now, 1100);

        for (write_time, round_trip) in [(1, 0), (1, 99), (500, 1), (1, 1)] {
            now += write_time;
            connection.record(fixture.at(now));
            now += round_trip;
            // Other clients keep the schedule busy.
            fixture.renew_after_pause(now - 1);
            assert_eq!(fixture.renew(&connection, now), now);
        }
    }

    #[test]
    fn a_client_that_rotates_through_a_pool_of_connections_is_not_throttled() {
        for size in [2, 4, 20, 1000] {
            let fixture = Fixture::new();
            let pool: Vec<_> = (0..size).map(|_| fixture.connect(0)).collect();
            let mut now = 1000;
            for connection in pool.iter().cycle().take(1000) {
                now = fixture.renew(connection, now) + 2;
                connection.record(fixture.at(now));
            }
            assert!(now <= 3300, "{size} connections: 2000 ms of renewals took {} ms", now - 1000);
        }
    }

    #[test]
    fn holds_resume_after_a_wasted_wait() {
        let fixture = Fixture::new();
        let submitted = [1000, 1090, 1110, 1189, 1190, 1191, 1192, 1201].map(|now| fixture.renew_after_pause(now));
        assert_eq!(submitted, [1000, 1100, 1110, 1189, 1200, 1200, 1200, 1300]);
    }

    #[test]
    fn a_renewal_on_a_new_connection_is_not_held() {
        let fixture = Fixture::new();
        for now in (1000..1300).step_by(7) {
            fixture.renew_after_pause(now - 1);
            assert_eq!(fixture.renew(&fixture.connect(now - 5), now), now);
        }
    }

    #[test]
    fn a_burst_follows_its_first_renewal() {
        let fixture = Fixture::new();
        let burst = |connection, arrivals: [u64; 3]| arrivals.map(|now| fixture.renew(&connection, now));
        assert_eq!(burst(fixture.connect(0), [1000, 1001, 1002]), [1000, 1001, 1002]);
        assert_eq!(burst(fixture.connect(0), [1098, 1099, 1101]), [1100, 1100, 1101]);
    }

    #[test]
    fn a_connection_is_held_again_after_a_pause() {
        let fixture = Fixture::new();
        let connection = fixture.connect(0);
        connection.record(fixture.at(1000));
        fixture.renew_after_pause(1050);
        assert_eq!(fixture.renew(&connection, 1100), 1150);
    }
}
