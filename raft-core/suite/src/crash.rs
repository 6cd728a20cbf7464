//! Crash tests: at every point of two scripts, and at random points of random runs.

use raft_core::storage::WriteOp;
use raft_core::{LogIndex, Term};
use rand::RngExt;

use super::model::{ExpectedState, WriteGenerator};
use super::run::StorageRun;
use super::storage::{INVALID_WRITES, create, generator, refuse};
use super::{Clause, StorageHarness, Violation};

type ScriptStep = fn(&mut WriteGenerator, &ExpectedState) -> WriteOp;

/// Some entries replace truncated ones at the same index.
const VOTES_AND_ENTRIES: &[ScriptStep] = &[
    |generator, state| generator.hard_state(state, 1),
    |generator, state| generator.append(state, 3),
    |generator, state| generator.append(state, 1),
    |generator, state| generator.hard_state(state, 1),
    |_, _| WriteOp::Truncate(LogIndex(3)),
    |generator, state| generator.append(state, 2),
    |_, _| WriteOp::Truncate(LogIndex(3)),
    |generator, state| generator.append(state, 2),
    |generator, state| generator.hard_state(state, 0),
    |_, _| WriteOp::Truncate(LogIndex(1)),
    |generator, state| generator.append(state, 2),
];

const SNAPSHOTS: &[ScriptStep] = &[
    |generator, state| generator.hard_state(state, 1),
    |generator, state| generator.append(state, 3),
    |generator, state| generator.first_chunk(state, LogIndex(2), Some(40)),
    |generator, state| generator.last_chunk(state),
    |_, _| WriteOp::InstallSnapshot { index: LogIndex(2), keep_from: Some(LogIndex(2)) },
    |generator, state| generator.append(state, 1),
    |generator, state| generator.first_chunk(state, LogIndex(3), Some(10)),
    |generator, state| generator.first_chunk(state, LogIndex(9), None),
    |_, _| WriteOp::InstallSnapshot { index: LogIndex(9), keep_from: None },
    |generator, state| generator.append(state, 2),
];

/// Maximum number of crash points to test after each step, if at most one write is not reported yet.
const POINTS_OF_ONE_WRITE: u64 = 100;

/// The same if several writes are not reported yet.
const POINTS_OF_SEVERAL_WRITES: u64 = 12;

/// Contracts 2 and 3.
pub(super) fn check_scripts<H: StorageHarness>(harness: &mut H) -> Result<(), Violation> {
    check_script(harness, VOTES_AND_ENTRIES)?;
    check_script(harness, SNAPSHOTS)
}

fn check_script<H: StorageHarness>(harness: &mut H, script: &[ScriptStep]) -> Result<(), Violation> {
    for begun in 0..=script.len() {
        for reported in 0..=begun {
            let has_one_write = begun.saturating_sub(reported) <= 1;
            let points_max = if has_one_write { POINTS_OF_ONE_WRITE } else { POINTS_OF_SEVERAL_WRITES };
            let mut point = 0;
            loop {
                let points = crash_script(harness, script, (reported, begun), point).map_err(|violation| {
                    violation
                        .in_test(format_args!("script (writes: {begun}, reported: {reported}, crash point: {point})"))
                })?;
                let Some(points) = points else { break };
                // An even stride would skip half of the kinds of points if a harness alternates them.
                let stride = points.div_ceil(points_max) | 1;
                let last = points.saturating_sub(1);
                if point >= last {
                    break;
                }
                point = point.saturating_add(stride).min(last);
            }
        }
    }
    Ok(())
}

/// Returns the number of crash points, or `None` if `point` does not exist.
fn crash_script<H: StorageHarness>(
    harness: &mut H,
    script: &[ScriptStep],
    (reported, begun): (usize, usize),
    point: u64,
) -> Result<Option<u64>, Violation> {
    let mut run = create(harness)?;
    let mut generator = generator(2);
    run.traced(|run| {
        for (step, write) in (1..=begun).zip(script) {
            run.write(&write(&mut generator, &run.now))?;
            if step == reported {
                run.wait_until_durable()?;
            }
        }
        run.poll()
    })?;
    let points = run.harness.crash_points(&run.storage);
    if point >= points {
        return Ok(None);
    }
    check_after_crash(run.crash(point)?, &mut generator)?;
    Ok(Some(points))
}

fn check_after_crash<H: StorageHarness>(
    run: StorageRun<'_, H>,
    generator: &mut WriteGenerator,
) -> Result<(), Violation> {
    let mut run = run.crash(0).map_err(|violation| Violation { clause: Clause::Reopen, ..violation })?;
    run.traced(|run| {
        run.write(&generator.append(&run.now, 2))?;
        run.wait_until_durable()?;
        run.check_reads()
    })?;
    run.crash(0).map(drop)
}

const RANDOM_STEPS: u32 = 60;

pub(super) fn check_random<H: StorageHarness>(harness: &mut H, seed: u64) -> Result<(), Violation> {
    let mut run = create(harness)?;
    let mut generator = generator(seed);
    for _ in 0..RANDOM_STEPS {
        run.traced(|run| random_step(run, &mut generator))?;
        let points = run.harness.crash_points(&run.storage);
        if points > 0 && generator.rng.random_ratio(1, 20) {
            run = run.crash(generator.rng.random_range(0..points))?;
        }
    }
    run.traced(|run| run.wait_until_durable().and_then(|()| run.check_reads()))
}

fn random_step<H: StorageHarness>(
    run: &mut StorageRun<'_, H>,
    generator: &mut WriteGenerator,
) -> Result<(), Violation> {
    let now = run.now.clone();
    match generator.rng.random_range(0..100) {
        0..35 => {
            let count = generator.rng.random_range(1..4);
            run.write(&generator.append(&now, count))
        }
        35..50 => {
            let terms = generator.rng.random_range(0..3);
            run.write(&generator.hard_state(&now, terms))
        }
        50..57 => generator.truncate(&now).map_or(Ok(()), |write| run.write(&write)),
        57..60 if now.hard_state.current_term > Term(0) => {
            run.write(&generator.append(&now, 1))?;
            run.write(&WriteOp::Truncate(now.last_index().next()))?;
            run.write(&generator.hard_state(&now, 1))?;
            run.write(&generator.append(&run.now, 1))
        }
        60..72 => generator.snapshot_write(&now).map_or(Ok(()), |write| run.write(&write)),
        72..80 => run.poll(),
        80..88 => run.advance(),
        88..92 => run.check_reads(),
        92..96 => {
            let kind = generator.rng.random_range(0..INVALID_WRITES);
            refuse(run, generator, kind)
        }
        _ => {
            run.wait_until_durable()?;
            run.check_reads()?;
            let (first, last) = (now.first_index(), now.last_index());
            if first <= last {
                let from = generator.rng.random_range(first.0..=last.0);
                run.check_range(LogIndex(from), LogIndex(generator.rng.random_range(from..=last.0)))?;
            }
            Ok(())
        }
    }
}
