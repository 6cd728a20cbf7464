//! Connects the command line to the simulator, or to a fake one in tests.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use raft_kv_sim::plan::RunPlan;
use raft_kv_sim::{Failure, Report, Time, draw_plan, run_plan};

#[derive(Clone, Copy, Debug)]
pub(crate) struct SimEngine {
    pub(crate) draw: fn(u64) -> RunPlan,
    pub(crate) simulate: fn(RunPlan, bool) -> Report,
    pub(crate) marks: fn() -> Vec<(&'static str, u64)>,
}

impl SimEngine {
    pub(crate) const REAL: Self = Self { draw: draw_plan, simulate: run_plan, marks };

    /// Returns a failure if drawing the plan panics.
    pub(crate) fn plan(&self, seed: u64) -> Result<RunPlan, Failure> {
        catch(|| (self.draw)(seed))
    }

    /// A panic is reported as a failure without events.
    pub(crate) fn run(&self, plan: RunPlan, with_trace: bool) -> Report {
        catch(|| (self.simulate)(plan.clone(), with_trace)).unwrap_or_else(|failure| empty_report(plan, Some(failure)))
    }

    /// If drawing the plan panics, the report has a plan without servers.
    pub(crate) fn run_seed(&self, seed: u64) -> Report {
        match self.plan(seed) {
            Ok(plan) => self.run(plan, false),
            Err(failure) => empty_report(RunPlan::calm(seed, 0), Some(failure)),
        }
    }
}

fn empty_report(plan: RunPlan, failure: Option<Failure>) -> Report {
    let simulated = Time::ZERO;
    let faults = BTreeMap::new();
    let trace = Vec::new();
    Report { plan, simulated, faults, steps: 0, operations: 0, committed: 0, fingerprint: 0, failure, trace }
}

fn catch<T>(run: impl FnOnce() -> T) -> Result<T, Failure> {
    catch_unwind(AssertUnwindSafe(run)).map_err(|payload| {
        let message = PANIC.take().or_else(|| payload.downcast_ref::<&str>().map(ToString::to_string));
        Failure::new("no panic", message.unwrap_or_else(|| "a panic without a message".into()))
    })
}

pub(crate) fn catch_panics_quietly() {
    std::panic::set_hook(Box::new(|panic| PANIC.set(Some(panic.to_string().replace('\n', " ")))));
}

fn marks() -> Vec<(&'static str, u64)> {
    #[cfg(feature = "marks")]
    return raft_core::internals::marks::all().collect();
    #[cfg(not(feature = "marks"))]
    Vec::new()
}

thread_local! {
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}
