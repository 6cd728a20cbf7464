//! Elections, downtime and recoveries.

use raft_core::machine::TimeGap;

use super::*;
use crate::command::EventDetail;

const TTL: Duration = Duration::from_secs(10);

impl Run {
    /// The state passes through a snapshot before and after the gap.
    fn interrupt(&mut self, gap: TimeGap, downtime: Duration) {
        self.machine.restore_from(&self.machine.encoded()).unwrap();
        self.time.unix += downtime;
        self.machine.advance(LogIndex(self.index), LogTime { gap: Some(gap), ..self.time });
        self.machine.restore_from(&self.machine.encoded()).unwrap();
    }

    fn with_lease(ttl: Duration) -> Self {
        let mut run = Self::new();
        run.apply(Operation::GrantLease { id: Some(LeaseId(1)), ttl });
        run.fill(0..1, Expiry::Lease(LeaseId(1)));
        run
    }
}

#[test]
fn k2_a_recovery_skips_the_lost_revisions_and_ends_older_watches() {
    let mut run = Run::new();
    run.fill(0..3, Expiry::Never);
    run.interrupt(TimeGap::Recovery(Term(1_800_000_000_000)), TTL);
    let oldest = run.machine.status().revision;
    assert!((10_u64.pow(12)..10_u64.pow(13)).contains(&oldest) && run.machine.len() == 3);
    let fails = [2, 3, 1_000_000, oldest, oldest + 1].map(|from| {
        let query = KvQuery::Events { keys: KeyRange::ALL, from, skip: 0, detail: EventDetail::Keys };
        run.machine.read(&[query]).pop() == Some(QueryReply::Failed(StoreError::Compacted { oldest }))
    });
    assert_eq!(fails, [true, true, true, false, false]);
    let lost = RangeQuery { revision: Some(9), ..RangeQuery::new(KeyRange::ALL) };
    assert_eq!(run.range(lost, |_| ()), Err(StoreError::Compacted { oldest }));
}

#[test]
fn k2_revisions_have_14_digits_for_decades_and_a_wrong_clock_never_lowers_them() {
    let mut run = Run::new();
    let mut recover_in = |year: u64| {
        run.interrupt(TimeGap::Recovery(Term((year - 1970) * 31_556_952_000)), TTL);
        run.machine.status().revision
    };
    let revisions = [1971, 2027, 2088, 2027].map(&mut recover_in);
    assert!(revisions[0] > 1_000_000_000 && revisions.is_sorted_by(|a, b| a < b), "{revisions:?}");
    assert!(revisions[3] < 10_u64.pow(14));
}

#[test]
fn k4_downtime_counts_for_keys_but_not_for_leases() {
    let mut run = Run::with_lease(TTL);
    run.fill(1..2, Expiry::After(TTL));
    run.fill(2..3, Expiry::At(TTL));
    run.fill(3..4, Expiry::After(100 * TTL));
    run.interrupt(TimeGap::Election, 99 * TTL);
    assert_eq!((run.machine.len(), run.machine.next_deadline()), (2, Some(TTL)));
}

#[test]
fn k4_a_corrected_wall_clock_does_not_shorten_later_keys() {
    let mut run = Run::new();
    run.interrupt(TimeGap::Election, 1000 * TTL);
    run.time.unix = Duration::ZERO;
    run.wait(0);
    run.fill(0..1, Expiry::At(TTL));
    assert_eq!((run.machine.len(), run.machine.next_deadline()), (1, Some(TTL)));
}

#[test]
fn k4_elections_extend_a_lease_once_per_renewal() {
    for (ttl, extension) in [(TTL, TTL), (100 * TTL, Duration::from_secs(60))] {
        let mut run = Run::with_lease(ttl);
        for _ in 0..2 {
            run.apply(Operation::RenewLease { id: LeaseId(1) });
            let deadline = run.time.now + ttl + extension;
            for _ in 0..3 {
                run.wait(6);
                run.interrupt(TimeGap::Election, Duration::ZERO);
                assert_eq!(run.machine.next_deadline(), Some(deadline));
            }
        }
        run.wait((ttl + extension).as_secs() - 18);
        assert!(run.machine.is_empty());
    }
}
