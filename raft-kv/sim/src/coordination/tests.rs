//! The checks must find each kind of wrong machine.

use std::time::Duration;

use raft_core::Digest;
use raft_core::error::RestoreError;
use raft_core::machine::{FrozenState, SnapshotReader};
use raft_core_sim::Simulation;
use raft_kv::KvMachine;
use raft_kv::internals::KvCommand;
use raft_kv::store::{Expiry, Field, InlineList, KvQuery, Operation, QueryReply, StoreError};
use raft_typed::codec;
use raft_typed::session::Sessions;

use super::*;
use crate::with_short_history;

/// Changes the inputs and outputs of a correct machine.
#[derive(Clone, Copy)]
struct Distortion {
    operation: fn(&mut [Operation]),
    query: fn(&mut KvQuery),
    reply: fn(&mut QueryReply),
    time: fn(&mut LogTime),
    has_timers: bool,
}

const CORRECT: Distortion =
    Distortion { operation: |_| (), query: |_| (), reply: |_| (), time: |_| (), has_timers: true };

struct WrongMachine {
    machine: Sessions<KvMachine>,
    distortion: Distortion,
}

impl StateMachine for WrongMachine {
    delegate::delegate! {
        to self.machine {
            fn snapshot(&self) -> FrozenState;
            fn restore(&mut self, snapshot: &mut SnapshotReader<'_>) -> Result<(), RestoreError>;
            fn digest(&self) -> Digest;
        }
    }

    fn apply(&mut self, at: &Position, command: &[u8]) -> Bytes {
        let Ok(KvCommand::Direct { mut operation }) = KvCommand::decode(command) else { panic!("{command:?}") };
        (self.distortion.operation)(&mut operation);
        self.machine.apply(at, &KvCommand::Direct { operation }.encode())
    }

    fn query(&self, query: &[u8]) -> Bytes {
        let mut query = codec::decode::<InlineList<KvQuery>>(query).unwrap().pop().unwrap();
        (self.distortion.query)(&mut query);
        let mut replies = self.machine.machine().read(&[query]);
        replies.iter_mut().for_each(self.distortion.reply);
        codec::encode(&replies).into()
    }

    fn advance(&mut self, index: LogIndex, mut time: LogTime) {
        (self.distortion.time)(&mut time);
        self.machine.advance(index, time);
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.machine.next_deadline().filter(|_| self.distortion.has_timers)
    }
}

fn failure(distortion: Distortion) -> Option<String> {
    let machine = move || WrongMachine { machine: with_short_history(Sessions::<KvMachine>::default()), distortion };
    let mut plan = RunPlan::calm(5, 1);
    plan.shape.duration = Time::secs(4);
    Simulation::new(machine, CoordinationWorkload::new).run_plan(plan, false).failure.map(|failure| failure.details)
}

#[track_caller]
fn assert_found(distortion: Distortion, text: &str) {
    let failure = failure(distortion);
    assert!(failure.as_ref().is_some_and(|failure| failure.contains(text)), "{failure:?}");
}

fn in_transaction(operations: &mut [Operation], change: impl Fn(&mut Operation)) {
    if operations.len() > 1 {
        operations.iter_mut().for_each(change);
    }
}

#[test]
fn a_correct_machine_passes() {
    assert_eq!(failure(CORRECT), None);
}

#[test]
fn a_gap_a_repeat_and_a_wrong_order_of_events_are_found() {
    let gap = |query: &mut KvQuery| {
        if let KvQuery::Events { from, .. } = query {
            *from += 1;
        }
    };
    assert_found(Distortion { query: gap, ..CORRECT }, "the watcher");
    let repeat = |reply: &mut QueryReply| {
        if let QueryReply::Events(page) = reply {
            page.next -= u64::from(!page.events.is_empty());
        }
    };
    let disorder = |reply: &mut QueryReply| {
        if let QueryReply::Events(page) = reply {
            page.events.reverse();
        }
    };
    assert_found(Distortion { reply: repeat, ..CORRECT }, "the watcher");
    assert_found(Distortion { reply: disorder, ..CORRECT }, "the watcher");
}

#[test]
fn a_history_that_is_lost_without_a_reason_is_found() {
    let reply = |reply: &mut QueryReply| {
        if let QueryReply::Events(page) = reply
            && !page.events.is_empty()
        {
            *reply = QueryReply::Failed(StoreError::Compacted { oldest: page.next });
        }
    };
    assert_found(Distortion { reply, ..CORRECT }, "has the reply Failed(Compacted");
}

#[test]
fn a_read_of_another_revision_and_a_stale_read_are_found() {
    let query = |query: &mut KvQuery| {
        if let KvQuery::Range(range) = query {
            range.revision = None;
        }
    };
    assert_found(Distortion { query, ..CORRECT }, "the range");
    let reply = |reply: &mut QueryReply| {
        if let QueryReply::Range(page) = reply {
            page.revision = 1;
        }
    };
    assert_found(Distortion { reply, ..CORRECT }, "the order in real time");
}

#[test]
fn an_ignored_guard_and_a_lost_part_of_a_transaction_are_found() {
    let ignores_guard = |operations: &mut [Operation]| {
        in_transaction(operations, |single| {
            if let Operation::If { conditions, .. } = single {
                conditions.retain(|condition| !matches!(condition.field, Field::CreateRevision(_)));
            }
        });
    };
    assert_found(Distortion { operation: ignores_guard, ..CORRECT }, "Checked { holds: false }");
    // The outcomes stay the same.
    let loses_value = |operations: &mut [Operation]| {
        in_transaction(operations, |single| {
            if let Operation::Write { value: Some(value), .. } = single {
                value.0.clear();
            }
        });
    };
    assert_found(Distortion { operation: loses_value, ..CORRECT }, "instead of");
}

#[test]
fn an_early_expiry_and_a_missing_one_are_found() {
    assert_found(Distortion { time: |time| time.now *= 2, ..CORRECT }, "instead of");
    let permanent = |operations: &mut [Operation]| {
        if let [Operation::Write { expiry: expiry @ Expiry::Lease(_), .. }] = operations {
            *expiry = Expiry::Never;
        }
    };
    assert_found(Distortion { operation: permanent, ..CORRECT }, "instead of");
    assert_found(Distortion { has_timers: false, ..CORRECT }, "new operations have no reply");
}
