//! The guarantees about real time, as clients see them. All times are those of the [`FastestClock`].

use std::collections::BTreeMap;
use std::time::Duration;

use raft_core::LogIndex;
use raft_core_sim::Time;
use raft_core_sim::plan::{InjectedFault, RunPlan};
use raft_kv::store::LeaseId;

/// Runs at least as fast as the clock of each server. A client must allow for this drift when it relies on a lease.
#[derive(Debug)]
pub(super) struct FastestClock {
    /// The beginning and the duration of each drift, and its gain in thousandths.
    drifts: Vec<(Time, Time, u32)>,
}

#[derive(Debug, Default)]
pub(super) struct Promises {
    /// Each timer must not fire before this time: its TTL after an acknowledged request was sent.
    not_before: BTreeMap<Timer, Duration>,
    /// When a client first received a reply from this entry or a later one. Both ascend.
    committed: Vec<(LogIndex, Duration)>,
    /// The last fencing token that a client has relied on, and until when it does.
    holder: (u64, Duration),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    Lease(LeaseId),
    Key { mod_revision: u64 },
}

impl FastestClock {
    pub(super) fn of(plan: &RunPlan) -> Self {
        let drifts = plan.faults.iter().filter_map(|timed| match timed.fault {
            InjectedFault::Drift { permille, lasts, .. } => Some((timed.at, lasts, permille.checked_sub(1000)?)),
            _ => None,
        });
        // After the faults, a broken server may keep a clock that runs three times as fast.
        Self { drifts: drifts.chain([(plan.shape.duration, Time(u64::MAX), 2000)]).collect() }
    }

    pub(super) fn at(&self, now: Time) -> Duration {
        let gains = self.drifts.iter().map(|(from, lasts, gain)| (now - *from).min(*lasts).0 * u64::from(*gain));
        Duration::from_micros(now.0) + Duration::from_nanos(gains.sum())
    }
}

impl Promises {
    pub(super) fn add(&mut self, timer: Timer, until: Duration) {
        let promised = self.not_before.entry(timer).or_default();
        *promised = until.max(*promised);
    }

    pub(super) fn saw_entry(&mut self, index: LogIndex, now: Duration) {
        if self.committed.last().is_none_or(|(last, _)| *last < index) {
            self.committed.push((index, now));
        }
    }

    /// The reply to a renewal may arrive after the expiry, so this runs at the end.
    pub(super) fn check(&self, expiries: &[(Timer, LogIndex)]) -> Result<(), String> {
        for (timer, index) in expiries {
            let seen = self.committed.get(self.committed.partition_point(|(committed, _)| committed < index));
            if let Some(((_, seen), promised)) = seen.zip(self.not_before.get(timer))
                && seen < promised
            {
                return Err(format!("{timer:?} expires early, in entry {index}: at {seen:?} instead of {promised:?}"));
            }
        }
        Ok(())
    }

    /// A client has got the lock, or has renewed its lease.
    pub(super) fn hold(&mut self, token: u64, now: Duration, until: Duration) -> Result<(), String> {
        let (other, other_until) = self.holder;
        if until <= now {
            return Ok(());
        } else if token < other {
            return Err(format!("the fencing token {token} is valid after the token {other}"));
        } else if token != other && now < other_until {
            return Err(format!("the lock has two holders, with the tokens {other} and {token}"));
        }
        self.holder = (token, until);
        Ok(())
    }

    pub(super) const fn release(&mut self, token: u64) {
        if self.holder.0 == token {
            self.holder.1 = Duration::ZERO;
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_core_sim::plan::FaultTarget;

    use super::*;

    const fn secs(secs: u64) -> Duration {
        Duration::from_secs(secs)
    }

    #[test]
    fn only_a_fast_clock_gains_time() {
        let drift = |permille| InjectedFault::Drift { target: FaultTarget::Leader, permille, lasts: Time::secs(2) };
        let clock =
            FastestClock::of(&RunPlan::calm(1, 3).with(Time::secs(1), drift(3000)).with(Time::secs(2), drift(300)));
        assert_eq!([1, 2, 9].map(|now| clock.at(Time::secs(now))), [1, 4, 13].map(secs));
    }

    #[test]
    fn an_expiry_before_the_latest_promise_is_found() {
        let mut promises = Promises::default();
        let timer = Timer::Lease(LeaseId(1));
        [5, 3].into_iter().for_each(|until| promises.add(timer, secs(until)));
        [(7, 4), (6, 5), (9, 5)].into_iter().for_each(|(index, now)| promises.saw_entry(LogIndex(index), secs(now)));
        let is_in_time = [6, 7, 8, 10].map(|index| promises.check(&[(timer, LogIndex(index))]).is_ok());
        assert_eq!(is_in_time, [false, false, true, true]);
    }

    #[test]
    fn two_holders_and_a_lower_token_are_found() {
        let mut promises = Promises::default();
        assert_eq!(promises.hold(7, secs(1), secs(3)), Ok(()));
        assert!(promises.hold(8, secs(2), secs(4)).unwrap_err().contains("two holders"));
        assert!(promises.hold(6, secs(3), secs(4)).unwrap_err().contains("fencing token"));
        assert_eq!(promises.hold(6, secs(2), secs(2)), Ok(()), "this reply has arrived too late to rely on it");
        promises.release(7);
        assert_eq!(promises.hold(8, secs(2), secs(4)), Ok(()));
    }
}
