//! Histories with thousands of operations.

use raft_kv_sim::Time;
use raft_kv_sim::internals::linearizability::{CheckError, NotLinearizable, check_within};
use raft_kv_sim::internals::rng;
use raft_kv_sim::model::{KvInput, KvModel, KvOperation, KvOutput};
use rand::RngExt;

use super::histories::{Shape, truth, written};
use super::{bytes, did, is_linearizable, pending, verdict};

const SHAPE: Shape =
    Shape { operations: 4_000, clients: 5, values: None, pending: 10, mix: [300, 50, 150], apart: false };

fn repetitions() -> u64 {
    8_u64.div_ceil(raft_suite::internals::stride() as u64)
}

fn assert_easy(history: &[KvOperation]) {
    let limit = 100 * history.len() as u64;
    assert_eq!(check_within(&KvModel, history, limit), Ok(()));
}

fn reads(history: &[KvOperation]) -> Vec<(usize, Time)> {
    let is_read = |one: &KvOperation| matches!(one.returned, Some((_, KvOutput::Value(_))));
    (0..history.len()).filter(|at| is_read(&history[*at])).map(|at| (at, history[at].invoked)).collect()
}

/// Changes the result of a read. The checker must report that read.
fn falsify(history: &mut [KvOperation], read: usize, value: bytes::Bytes) -> Box<NotLinearizable> {
    history[read].returned.as_mut().unwrap().1 = KvOutput::Value(Some(value));
    let why = verdict(history).expect_err("the history is accepted");
    assert_eq!(why.stuck, read);
    why
}

#[test]
fn correct_histories_are_accepted() {
    for seed in 0..repetitions() {
        assert_easy(&truth(&mut rng(seed, "large"), SHAPE));
        assert_easy(&truth(&mut rng(seed, "few values"), Shape { values: Some(3), ..SHAPE }));
        assert_easy(&truth(&mut rng(seed, "few clients"), Shape { clients: 3, pending: 100, ..SHAPE }));
    }
    assert_easy(&truth(&mut rng(0, "very large"), Shape { operations: 40_000, ..SHAPE }));
}

#[test]
fn a_read_of_a_value_that_was_never_written_is_found() {
    let mut rng = rng(1, "what nobody wrote");
    for _ in 0..repetitions() {
        let mut history = truth(&mut rng, SHAPE);
        let reads = reads(&history);
        let (read, _) = reads[rng.random_range(0..reads.len())];
        let why = falsify(&mut history, read, bytes("nobody"));
        let ended_before = |one: &&KvOperation| {
            let ends = |one: &KvOperation| one.returned.as_ref().map(|(at, _)| *at);
            ends(one).is_some_and(|end| Some(end) < ends(&history[read]))
        };
        assert!(why.order.len() >= history.iter().filter(ended_before).count());
    }
}

#[test]
fn a_read_of_a_value_that_was_overwritten_long_ago_is_found() {
    let mut rng = rng(2, "overwritten");
    let mut changed = 0;
    for _ in 0..repetitions() {
        let mut history = truth(&mut rng, SHAPE);
        let reads = reads(&history);
        let (read, began) = reads[rng.random_range(reads.len() / 2..reads.len())];
        // Values are unique, so no correct read returns it again.
        let old = history.iter().find(|one| {
            matches!(one.input, KvInput::Put(_)) && one.returned.as_ref().is_some_and(|(end, _)| end.times(2) < began)
        });
        let Some(value) = old.and_then(|one| written(&one.input)) else { continue };
        falsify(&mut history, read, value);
        changed += 1;
    }
    assert!(changed > repetitions() / 2, "{changed}");
}

#[test]
fn a_false_success_of_a_swap_is_found() {
    let mut rng = rng(3, "swaps");
    let mut changed = 0;
    for _ in 0..repetitions() {
        let mut history = truth(&mut rng, SHAPE);
        let failed = |one: &KvOperation| matches!(one.returned, Some((_, KvOutput::NotSwapped { .. })));
        let Some(at) = history.iter().rposition(failed) else { continue };
        let KvInput::CompareAndSwap { expected, .. } = &mut history[at].input else { continue };
        *expected = bytes("nobody");
        history[at].returned.as_mut().unwrap().1 = KvOutput::Swapped;
        assert!(!is_linearizable(&history));
        changed += 1;
    }
    assert!(changed > repetitions() / 2, "{changed}");
}

#[test]
fn many_pending_writes_are_checked_quickly() {
    let put = |value: String| KvInput::Put(bytes(&value));
    // Each of these writes may take effect at any time.
    let mut history: Vec<_> = (0..200).map(|n| pending(n, put(n.to_string()), u64::from(n))).collect();
    for n in 0..200_u64 {
        let at = 1_000 + 10 * n;
        let seen = if n % 3 == 0 { n.to_string() } else { format!("own {n}") };
        history.push(did(500, put(format!("own {n}")), at, at + 2, KvOutput::Success));
        history.push(did(500, KvInput::Get, at + 4, at + 6, KvOutput::Value(Some(bytes(&seen)))));
    }
    assert_easy(&history);
    history.push(did(501, KvInput::Get, 9_000, 9_001, KvOutput::Value(Some(bytes("30")))));
    let why = verdict(&history).expect_err("the history is accepted");
    assert_eq!(why.stuck, history.len() - 1);
    history.pop();
    let unseen = (0..200).filter(|n| n % 3 != 0).count();
    for n in 0..=unseen {
        let at = 9_000 + 10 * n as u64;
        history.push(did(501, KvInput::Delete, at, at + 1, KvOutput::Deleted { existed: true }));
    }
    assert!(is_linearizable(&history));
    history.push(did(501, KvInput::Delete, 90_000, 90_001, KvOutput::Deleted { existed: true }));
    let history = std::collections::BTreeMap::from([((), history)]);
    let error = raft_kv_sim::model::check_keys(&history).expect_err("it is accepted");
    assert!(matches!(error.error, CheckError::NotLinearizable(_)), "{error}");
}
