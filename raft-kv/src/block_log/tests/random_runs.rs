//! Random operations, crashes and restarts, compared with a simple model.

use super::*;

#[derive(Clone, Debug)]
enum Step {
    Write(LogOperation),
    /// Makes some quarters of the submitted operations durable.
    Sync(u64),
    Poll,
    /// Keeps some 64ths of the submitted data, and of that the sectors in this mask.
    Crash(u64, u64),
}

fn step() -> impl Strategy<Value = Step> {
    let length = prop_oneof![4 => 0_usize..40, 1 => 300_usize..1500];
    let snapshots = (0_u64..4, 0_usize..900, 1_usize..4, 0_u64..5, prop::bool::weighted(0.2));
    let snapshots = snapshots.prop_map(|(back, len, chunks, tail, beyond)| {
        if beyond { LogOperation::Beyond { len, chunks, terms: 0 } } else { snapshot(back, len, chunks, tail) }
    });
    let operation = prop_oneof![
        6 => prop::collection::vec((0_u64..2, length), 1..4).prop_map(LogOperation::Append),
        2 => (1_u64..5).prop_map(LogOperation::Truncate),
        2 => (0_u64..99, 0_u64..4).prop_map(|(term, id)| LogOperation::HardState(term, id.pow(30))),
        2 => snapshots,
        1 => Just(LogOperation::Incomplete),
    ];
    prop_oneof![
        13 => operation.prop_map(Step::Write),
        4 => (1_u64..5).prop_map(Step::Sync),
        3 => Just(Step::Poll),
        2 => (0_u64..65, prop_oneof![Just(u64::MAX), any::<u64>()]).prop_map(|(share, mask)| Step::Crash(share, mask)),
    ]
}

/// Received chunks do not change a log's contents, so these may also be as before.
fn run_operations(steps: Vec<Step>, options: LogOptions) -> Result<(), TestCaseError> {
    let mut log = create(options);
    let mut writer = WriterModel::of(LogModel::new());
    // The contents after each write.
    let mut states = vec![read(&log)];
    let mut decided = BTreeMap::new();
    for step in steps {
        let before = states.last().unwrap().clone();
        match step {
            Step::Sync(share) => {
                let durable = log.disk_mut().durable().unwrap();
                let to = durable + (log.disk().submitted() - durable) * share / 4;
                log.disk_mut().sync_to(to);
            }
            Step::Poll => {
                log.persisted().unwrap();
            }
            Step::Crash(share, mask) => {
                let reported = log.persisted().unwrap().0 as usize;
                let kept = log.disk().unsynced() * share / 64;
                let crashed = log.disk().crash(kept, |_, sector| mask & (1 << (sector % 64)) != 0);
                log = open(crashed, options).unwrap();
                let found = read(&log);
                prop_assert!(states[reported..].contains(&found), "{found:?} is none of {:?}", &states[reported..]);
                let again = log.disk().crash(0, |_, _| false);
                prop_assert_eq!(&read(&open(again, options).unwrap()), &found);
                decided.retain(|height, _| *height <= found.snapshot.last_included_index);
                writer = WriterModel::of(found.clone());
                states = vec![found];
            }
            Step::Write(step) => {
                for op in writes(&log, &step) {
                    states.push(writer.write(&mut log, op).clone());
                    // Snapshots can be read only when they are durable.
                    let mut disk = log.disk().clone();
                    disk.sync();
                    let whole = disk.crash(0, |_, _| true);
                    prop_assert_eq!(&LogModel::read(&open(whole, options)?)?, &writer.model);
                }
            }
        }
        let last = states.last().unwrap();
        prop_assert_eq!((log.last_index(), log.first_index()), (last.last().height, last.before.height.next()));
        prop_assert_eq!(log.hard_state().unwrap(), last.hard_state);
        prop_assert_eq!(log.configurations().unwrap(), last.configurations());
        let covered = last.snapshot.last_included_index;
        if covered <= before.last().height {
            let blocks = before.blocks.iter().filter(|(entry, _)| entry.index <= covered);
            decided.extend(blocks.map(|(entry, hash)| (entry.index, *hash)));
        }
    }
    sync(&mut log);
    check_archive(&log, &decided)
}

/// The archive has all blocks that snapshots covered, except those that this server never received.
fn check_archive(log: &Log, decided: &BTreeMap<LogIndex, Digest>) -> Result<(), TestCaseError> {
    let dir = copy_with_archive(log);
    let found = inspect::Inspection::of(dir.path(), |_, _| ())?;
    let first = log.first_index();
    let mut is_whole = true;
    for height in (1..first.0).map(LogIndex) {
        if let Some(block) = found.block(height)? {
            prop_assert!(decided.get(&height).is_none_or(|decided| *decided == block.hash), "block {height}");
            prop_assert!(block.whole().unwrap().is_intact());
        } else {
            is_whole = false;
        }
    }
    let came = (1..first.0).all(|height| decided.contains_key(&LogIndex(height)));
    prop_assert!(is_whole || !came || !log.options.archive, "blocks that snapshots covered are gone");
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: ProptestConfig::default().cases.div_ceil(4), ..ProptestConfig::default() })]

    /// The log has the contents after some write since the last reported one.
    #[test]
    fn random_operations_survive_crashes(
        steps in prop::collection::vec(step(), 1..60), segment_bytes in 0_u64..4096, archive in any::<bool>(),
    ) {
        run_operations(steps, LogOptions { segment_bytes, archive })?;
    }
}
