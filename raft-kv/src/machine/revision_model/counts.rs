//! Counts of ranges. A query needs no scan for them, but a command keeps its scan (fault P9).

use super::*;

fn key(number: u32) -> CanonicalKey {
    Key::of_bytes(&number.to_be_bytes()).canonical
}

fn keys(start: u32, end: u32) -> KeyRange {
    KeyRange { start: key(start), end: Some(key(end)) }
}

fn first_page(keys: KeyRange, revision: u64) -> RangeQuery {
    RangeQuery { revision: Some(revision), limit: 5, counts_all: true, ..RangeQuery::new(keys) }
}

/// Returns the first slice, and its work.
fn read(run: &Run, query: &RangeQuery, mut work_limit: WorkLimit) -> (RangePage, usize) {
    (run.machine.store.range(query, &mut work_limit).unwrap(), work_limit.spent())
}

#[test]
fn p9_a_query_counts_an_earlier_revision_with_a_small_part_of_the_work_of_a_command() {
    let mut run = Run::new();
    run.fill(0..30_000, Expiry::Never);
    let query = first_page(KeyRange::ALL, run.machine.status().revision);
    run.fill(29_500..30_500, Expiry::Never);
    run.apply(Operation::DeleteRange { keys: keys(100, 300) });

    let (page, work) = read(&run, &query, WorkLimit::of_query());
    let (scanned, scan_work) = read(&run, &query, WorkLimit::of_command());
    assert_eq!((&page, page.count), (&scanned, 30_000));
    assert!(work < scan_work / 10, "{work} and {scan_work}");
}

#[test]
fn p9_a_small_range_at_an_old_revision_does_not_pay_for_the_history() {
    let mut run = Run::new();
    run.fill(0..20, Expiry::Never);
    let query = first_page(keys(0, 20), run.machine.status().revision);
    run.fill(20..10_000, Expiry::Never);
    assert_eq!(read(&run, &query, WorkLimit::of_query()), read(&run, &query, WorkLimit::of_command()));
}

#[test]
fn p6_a_count_after_very_many_creations_is_a_scan_in_a_few_slices() {
    let mut run = Run::new();
    run.fill(0..25_000, Expiry::Never);
    let query = first_page(KeyRange::ALL, run.machine.status().revision);
    run.fill(25_000..50_000, Expiry::Never);
    let mut slices = 0;
    assert_eq!(run.range(query, |_| slices += 1).unwrap().count, 25_000);
    assert!((2..10).contains(&slices), "{slices}");
}

proptest! {
    #[test]
    fn a_query_counts_like_a_scan_at_each_revision(
        changes in prop::collection::vec((any::<bool>(), 0..700_u32, 1..80_u32), 0..8),
        start in 0..400_u32, end in 300..800_u32, written_from in 0..5_u64
    ) {
        let mut run = Run::new();
        run.fill(100..600, Expiry::Never);
        for (deletes, first, len) in changes {
            if deletes {
                run.apply(Operation::DeleteRange { keys: keys(first, first + len) });
            } else {
                run.fill(first..first + len, Expiry::Never);
            }
        }
        for revision in 1..=run.machine.status().revision {
            let query = RangeQuery { mod_revisions: written_from..=u64::MAX, ..first_page(keys(start, end), revision) };
            prop_assert_eq!(read(&run, &query, WorkLimit::of_query()).0, read(&run, &query, WorkLimit::of_command()).0);
        }
    }
}
