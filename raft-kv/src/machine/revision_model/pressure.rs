//! The bounds of the history (fault K1), and work that grows with the data (fault P9).

use super::*;

const MIB: u64 = 1 << 20;

fn ten_minutes(quota: u64) -> HistoryLimits {
    HistoryLimits { bytes: quota, age: Some(Duration::from_secs(600)), bytes_max: quota / 4, quota }
}

fn with_quota(quota: u64) -> Run {
    let mut run = Run::new();
    run.apply(Operation::LimitHistory { server: NodeId(1), limits: Some(ten_minutes(quota)) });
    run
}

fn put(run: &mut Run, key: u8, bytes: usize) {
    assert_eq!(run.apply(write(&[key], &vec![7; bytes], Expiry::Never)).error(), None);
}

fn all_at(revision: u64) -> RangeQuery {
    RangeQuery { revision: Some(revision), ..RangeQuery::new(KeyRange::ALL) }
}

#[test]
fn k1_the_history_lasts_for_its_age_and_then_shrinks_to_its_default_size() {
    let mut run = with_quota(100 * MIB);
    put(&mut run, 0, 1);
    run.wait(60);
    (0..12).for_each(|_| put(&mut run, 0, 1_000_000));
    run.machine.restore_from(&run.machine.encoded()).unwrap();
    run.wait(599);
    assert_eq!(run.machine.status().compact_revision, 0);
    assert_eq!(run.machine.next_deadline(), Some(Duration::from_secs(660)));
    run.wait(1);
    let status = run.machine.status();
    assert_eq!((status.history_bytes / 1_000_000, status.revisions_lost_early), (4, 0));
    assert_eq!(run.machine.next_deadline(), None);
}

#[test]
fn k1_the_history_stays_within_its_space_and_gives_way_to_the_data() {
    let mut run = with_quota(MIB);
    (0..100).for_each(|_| put(&mut run, 0, 10_000));
    assert!((MIB / 5..=MIB / 4).contains(&run.machine.usage().reclaimable_size));
    let lost = run.machine.status().revisions_lost_early;
    for key in 0..95 {
        run.wait(1);
        put(&mut run, key, 10_000);
        assert!(total_size(&run.machine) <= MIB);
    }
    (95..110).for_each(|key| put(&mut run, key, 10_000));
    assert!((MIB / 20..=MIB / 16).contains(&run.machine.usage().reclaimable_size));
    assert!(0 < lost && lost < run.machine.status().revisions_lost_early);
}

#[test]
fn p8_a_full_store_keeps_the_last_second_of_steady_overwrites_for_watchers() {
    let mut run = with_quota(MIB);
    (0..105).for_each(|key| put(&mut run, key, 10_000));
    for round in 0..50 {
        run.time.now += Duration::from_millis(100);
        run.wait(0);
        put(&mut run, 0, 10_000);
        let status = run.machine.status();
        assert!(status.compact_revision <= status.revision - 10, "{round}: {status:?}");
        assert!(status.history_bytes <= MIB / 4);
    }
}

#[test]
fn k1_each_value_is_held_once_in_memory_and_in_a_snapshot() {
    let mut run = Run::new();
    (0..3).for_each(|_| put(&mut run, 0, 1000));
    for _ in 0..2 {
        let store = &run.machine.store;
        let changes = store.history.since(0, 0).flat_map(|change| change.before.iter().chain(&change.after));
        let mut records: Vec<_> = changes.chain(store.pairs.iter().map(|(_, slot)| &slot.stored)).collect();
        records.dedup_by_key(|stored| stored.value().as_ptr());
        let snapshot = run.machine.encoded();
        assert_eq!((records.len(), snapshot.len() / 1000, total_size(&run.machine) / 1000), (3, 3, 3));
        run.machine.restore_from(&snapshot).unwrap();
    }
}

#[test]
fn k1_frequent_compactions_do_not_postpone_each_other() {
    let mut run = Run::new();
    for revision in 2..20 {
        put(&mut run, 0, 1);
        run.apply(Operation::Compact { revision });
        run.time.now += Duration::from_millis(500);
        run.wait(0);
        assert!(run.machine.store.history.len() <= 5);
    }
}

#[test]
fn p9_a_read_skips_most_changes_of_a_busy_key_with_the_same_work_after_a_restore() {
    let mut run = Run::new();
    (0..30).for_each(|_| _ = run.apply(vec![write(b"k", b"", Expiry::Never); 1000]));
    run.apply(Operation::Compact { revision: 3 });
    run.wait(1);
    let work = |run: &Run| {
        Vec::from_iter((3..=31).map(|revision| {
            let mut work_limit = WorkLimit::of_query();
            let page = run.machine.store.range(&all_at(revision), &mut work_limit).unwrap();
            assert_eq!(page.records[0].meta.version, (revision - 1) * 1000);
            work_limit.spent()
        }))
    };
    let before = work(&run);
    run.machine.restore_from(&run.machine.encoded()).unwrap();
    assert!(before == work(&run) && before.iter().all(|work| *work < 200_000), "{before:?}");
}

#[test]
fn p9_all_keys_of_a_full_store_are_deleted_in_one_revision_that_watchers_can_read() {
    let mut run = with_quota(8 * MIB);
    run.fill(0..39_000, Expiry::Never);
    assert!(run.machine.usage().size >= Some(8 * MIB));
    run.machine.store.revisions.backoff_end = Duration::MAX;
    let delete = |keys| Operation::DeleteRange { keys };
    let then = vec![delete(KeyRange::ALL), write(b"k", b"", Expiry::Never), delete(KeyRange::ALL)];
    let otherwise = vec![Operation::read(KvQuery::Range(all_at(99).into()))];
    let outcomes = run.apply(Operation::branch(vec![], then, otherwise));
    assert_eq!(outcomes[1], OperationOutcome::DeletedRange { count: 39_000, revision: 41 });
    assert_eq!(run.machine.usage().size, Some(0));
    run.wait(2);
    let some = KeyRange::ALL.after(&Key::of_bytes(&29_999_u32.to_be_bytes()).canonical);
    assert_eq!(run.events(&some, 41).map(|events| events.len()), Ok(9002));
    put(&mut run, 0, 1_000_000);
    assert!(total_size(&run.machine) < 2 * MIB, "the deleted values give way");
}

#[test]
fn p9_the_length_of_a_scanned_key_counts_as_work() {
    for (length, error) in [(1, None), (60_000, Some(StoreError::TooMuchWork))] {
        let mut run = Run::new();
        (0..10).for_each(|key| _ = run.apply(write(&vec![key + 1; length], b"", Expiry::Never)));
        let count = Operation::read(KvQuery::Range(RangeQuery { limit: 0, counts_all: true, ..all_at(10) }.into()));
        assert_eq!(run.apply(vec![count; 100]).error(), error);
    }
}

#[test]
fn p9_small_commands_report_their_real_work() {
    let mut run = Run::new();
    let key = Key::of_bytes(&[0]);
    let touch = Operation::Write { key: key.clone(), value: None, expiry: Expiry::After(Duration::from_secs(9)) };
    run.apply(Operation::DeleteRange { keys: KeyRange::ALL });
    run.apply(Operation::Edit { key, edit: Edit::Append("x".into()) });
    run.apply(touch.clone());
    assert!(run.machine.usage().work_done < 100);
    put(&mut run, 0, 100_000);
    run.apply(touch);
    assert!(run.machine.usage().work_done > 100_000);
}

#[test]
fn p8_a_restore_drops_a_large_store_before_it_reads_the_pairs() {
    let mut run = Run::new();
    put(&mut run, 0, 1);
    let snapshot = run.machine.encoded();
    (0..9).for_each(|key| put(&mut run, key, 1_000_000));
    run.machine.restore_from(b"another format").unwrap_err();
    assert_eq!(run.machine.len(), 9);
    run.machine.restore_from(&snapshot[..snapshot.len() - 1]).unwrap_err();
    assert_eq!(total_size(&run.machine), 0);
}
