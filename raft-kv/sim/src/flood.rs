//! Clients that send short commands with much growth, wait for no response, and often hang up (fault P8).

use raft_core::NodeId;
use raft_core::error::Refusal;
use raft_core_sim::Time;
use raft_core_sim::internals::{between, chance, rng};
use raft_core_sim::plan::{FaultTarget, InjectedFault, RunPlan};
use raft_core_sim::workload::{Call, CallOutcome, ClientContext, Workload};
use raft_kv::internals::KvCommand;
use raft_kv::store::{Edit, Key, Operation};
use rand::RngExt as _;

/// The simulator checks the size of the state, so these clients check nothing.
#[derive(Debug, Default)]
pub(crate) struct FloodWorkload {
    calls: u64,
    applied: u64,
    /// The clients delete keys until this time, so that the state reaches its quota again and again.
    deletes_until: Time,
    is_finished: bool,
}

/// Draws a plan with a quota, in which the state machines fall behind and the leaders change.
pub(crate) fn plan(seed: u64) -> RunPlan {
    let rng = &mut rng(seed, "flood");
    let mut plan = RunPlan::calm(seed, 2 * rng.random_range(0..3) + 1);
    let shape = &mut plan.shape;
    shape.limits.max_state_bytes = Some(QUOTA_BYTES);
    shape.limits.snapshot_every_bytes = Some(50_000);
    shape.hang_ups = Some(rng.random_range(500..=1500).min(1000));
    shape.machine_task = if chance(rng, 500) { Time::millis(500) } else { between(rng, Time::ZERO, Time::millis(30)) };
    shape.think = Time::millis(10);
    for second in 1..=rng.random_range(0..8) {
        let server = FaultTarget::Server(rng.random_range(1..=plan.shape.voters));
        let target = if chance(rng, 500) { FaultTarget::Leader } else { server };
        let lasts = between(rng, Time::ZERO, Time::secs(2));
        let fault = match rng.random_range(0..3) {
            0 => InjectedFault::Crash { target, down: lasts },
            1 => InjectedFault::Isolate { target, lasts },
            _ => InjectedFault::HungMachine { target, lasts },
        };
        plan = plan.with(Time::secs(second), fault);
    }
    plan
}

impl Workload for FloodWorkload {
    fn wake(&mut self, _client: u32, io: &mut ClientContext<'_>) {
        if self.is_finished {
            return;
        }
        let key = Key::of_bytes(&io.rng.random_range(0..1000_u16).to_be_bytes());
        let operation = if io.now < self.deletes_until {
            Operation::Delete { key }
        } else {
            let offset = io.rng.random_range(0..QUOTA_BYTES / 80);
            Operation::Edit { key, edit: Edit::Overwrite { offset, bytes: "x".into() } }
        };
        let command = KvCommand::Direct { operation: operation.into() }.encode();
        self.calls += 1;
        let server = io.any_server();
        io.calls.push((server, self.calls, Call::Command(command.into())));
        io.wake_at = Some(io.now + between(io.rng, Time::ZERO, io.think.times(2)));
    }

    fn receive_response(&mut self, _: u32, _: NodeId, _: u64, outcome: CallOutcome, io: &mut ClientContext<'_>) {
        match outcome {
            CallOutcome::Applied { .. } => self.applied += 1,
            CallOutcome::Refused(Refusal::QuotaExceeded { .. }) if chance(io.rng, 5) => {
                self.deletes_until = io.now + Time::millis(500);
            }
            _ => {}
        }
    }

    fn finish(&mut self) {
        self.is_finished = true;
    }

    fn pending(&self) -> usize {
        0
    }

    fn completed(&self) -> u64 {
        self.applied
    }

    fn check(&self) -> Result<(), String> {
        Ok(())
    }
}

const QUOTA_BYTES: u64 = 400_000;
