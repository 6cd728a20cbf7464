//! Compares the checker with the definition and with another checker, on random small histories.

use std::cell::Cell;

use bytes::Bytes;
use itertools::Itertools;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use raft_kv_sim::internals::rng;
use raft_kv_sim::model::{KvInput, KvOperation, KvOutput};
use stateright::semantics::{ConsistencyTester, LinearizabilityTester, SequentialSpec};

use super::histories::{Shape, apply, truth, with_a_lie};
use super::{bytes, did, is_linearizable, pending};

fn anything() -> impl Strategy<Value = KvOperation> {
    let value = || (0..2_u32).prop_map(|value| bytes(&value.to_string()));
    let maybe = || prop::option::of(value());
    let calls = prop_oneof![
        value().prop_map(|value| (KvInput::Put(value), KvOutput::Success)),
        any::<bool>().prop_map(|existed| (KvInput::Delete, KvOutput::Deleted { existed })),
        (value(), value()).prop_map(|(expected, new)| (KvInput::CompareAndSwap { expected, new }, KvOutput::Swapped)),
        (value(), value(), maybe()).prop_map(|(expected, new, actual)| {
            (KvInput::CompareAndSwap { expected, new }, KvOutput::NotSwapped { actual })
        }),
        maybe().prop_map(|value| (KvInput::Get, KvOutput::Value(value))),
        maybe().prop_map(|value| (KvInput::Get, KvOutput::Value(value))),
    ];
    (calls, 0..12_u64, 0..9_u64, 0..5_u8).prop_map(|((input, output), from, length, lost)| match lost {
        0 => pending(0, input, from),
        _ => did(0, input, from, from + length, output),
    })
}

fn small() -> impl Strategy<Value = Vec<KvOperation>> {
    let shaped = (any::<u64>(), 1..7_usize, any::<bool>()).prop_map(|(seed, operations, lie)| {
        let mut rng = rng(seed, "small");
        let shape = Shape { operations, clients: 3, values: Some(2), pending: 200, mix: [350, 150, 200], apart: false };
        let history = truth(&mut rng, shape);
        if lie { with_a_lie(&mut rng, history) } else { history }
    });
    prop_oneof![prop::collection::vec(anything(), 0..7), shaped]
}

/// For some choice of pending operations that took effect, some order respects time and gives all outputs.
fn by_definition(history: &[KvOperation]) -> bool {
    let (completed, pending): (Vec<_>, Vec<_>) = history.iter().partition(|operation| operation.returned.is_some());
    pending.into_iter().powerset().any(|mut chosen| {
        chosen.extend(&completed);
        let mut orders = chosen.iter().copied().permutations(chosen.len());
        orders.any(|order| respects_time(&order) && gives_every_output(&order))
    })
}

fn respects_time(order: &[&KvOperation]) -> bool {
    let ended_before = |one: &KvOperation, other: &KvOperation| {
        one.returned.as_ref().is_some_and(|(returned, _)| *returned < other.invoked)
    };
    (0..order.len()).all(|at| order[at..].iter().all(|later| !ended_before(later, order[at])))
}

fn gives_every_output(order: &[&KvOperation]) -> bool {
    let mut state = None;
    order.iter().all(|operation| {
        let output = apply(&mut state, &operation.input);
        operation.returned.as_ref().is_none_or(|(_, expected)| *expected == output)
    })
}

/// Both must be frequent, because an oracle with a constant verdict proves nothing.
fn compare(cases: u32, strategy: impl Strategy<Value = Vec<KvOperation>>, oracle: impl Fn(&[KvOperation]) -> bool) {
    let right = Cell::new(0);
    let wrong = Cell::new(0);
    let config = Config { cases, failure_persistence: None, ..Config::default() };
    let outcome = TestRunner::new(config).run(&strategy, |history| {
        let linearizable = oracle(&history);
        let count = if linearizable { &right } else { &wrong };
        count.set(count.get() + 1);
        prop_assert_eq!(is_linearizable(&history), linearizable);
        Ok(())
    });
    if let Err(error) = outcome {
        panic!("{error}");
    }
    let right = right.get();
    let wrong = wrong.get();
    assert!(right > cases / 4 && wrong > cases / 4, "{right} are linearizable, {wrong} are not");
}

#[test]
fn the_verdict_agrees_with_the_definition() {
    compare(1_500, small(), by_definition);
}

#[derive(Clone, Debug, Default, PartialEq)]
struct Machine(Option<Bytes>);

impl SequentialSpec for Machine {
    type Op = KvInput;
    type Ret = KvOutput;

    fn invoke(&mut self, input: &KvInput) -> KvOutput {
        apply(&mut self.0, input)
    }
}

/// The other checker requires that a client has one operation at a time, and that no two events happen at the same
/// instant.
fn sequential() -> impl Strategy<Value = Vec<KvOperation>> {
    (any::<u64>(), 1..13_usize, 0..6_u32).prop_map(|(seed, operations, lies)| {
        let mut rng = rng(seed, "sequential");
        let shape = Shape { operations, clients: 3, values: Some(3), pending: 60, mix: [300, 100, 250], apart: true };
        let mut history = truth(&mut rng, shape);
        for _ in 0..lies {
            history = with_a_lie(&mut rng, history);
        }
        // A client whose operation is pending continues as another client.
        let lost: Vec<_> = history.iter().filter(|one| one.returned.is_none()).cloned().collect();
        for one in &mut history {
            let before = |lost: &&KvOperation| lost.client == one.client && lost.invoked < one.invoked;
            one.client += 3 * u32::try_from(lost.iter().filter(before).count()).unwrap_or(0);
        }
        history
    })
}

fn by_stateright(history: &[KvOperation]) -> bool {
    let mut events = Vec::new();
    for operation in history {
        events.push((operation.invoked, operation, None));
        events.extend(operation.returned.as_ref().map(|(returned, output)| (*returned, operation, Some(output))));
    }
    events.sort_by_key(|(time, _, _)| *time);
    let mut tester = LinearizabilityTester::new(Machine::default());
    for (_, operation, output) in events {
        match output {
            None => tester.on_invoke(operation.client, operation.input.clone()),
            Some(output) => tester.on_return(operation.client, output.clone()),
        }
        .expect("the history is invalid");
    }
    tester.is_consistent()
}

#[test]
fn the_verdict_agrees_with_another_checker() {
    compare(1_500, sequential(), by_stateright);
}
