//! Shrinks a failing plan to a small one that still fails.
//!
//! The minimizer changes the plan, runs it again, and keeps the change if the run still fails. It repeats four steps
//! until none of them helps:
//!
//! 1. Remove groups of faults, then smaller and smaller groups (delta debugging, Zeller and Hildebrandt, 2002).
//! 2. Simplify the cluster: no message loss, default limits, fewer clients and servers.
//! 3. Make each remaining fault earlier, shorter and simpler, such as a crash instead of a damaged disk.
//! 4. End the run earlier.

use std::collections::BTreeSet;

use crate::plan::{ClusterShape, FaultTarget, FirstStart, InjectedFault, RunPlan, ScheduledFault, ServerLimits};
use crate::time::Time;

/// The progress of [`minimize`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MinimizeProgress {
    /// Runs that were made.
    pub runs: usize,
    /// Faults that are left.
    pub faults: usize,
}

/// Returns the smallest failing plan that is found within `runs_max` runs.
///
/// `fails` returns whether a plan fails in the same way. Every returned plan has failed, except that `plan` itself is
/// not run. If that many suffice, every fault of the result is necessary: without it the run passes.
#[must_use]
pub fn minimize(
    plan: RunPlan,
    fails: impl FnMut(&RunPlan) -> bool,
    runs_max: usize,
    progress: impl FnMut(MinimizeProgress),
) -> RunPlan {
    let mut search = Minimizer { plan, fails, progress, tried: BTreeSet::new(), runs: 0, runs_max };
    loop {
        let before = search.plan.clone();
        search.remove_faults();
        search.simplify_shape();
        search.soften_faults();
        search.shorten_run();
        if search.plan == before || search.is_spent() {
            return search.plan;
        }
    }
}

struct Minimizer<F, P> {
    /// Invariant: this is the original plan, or it fails.
    plan: RunPlan,
    fails: F,
    progress: P,
    tried: BTreeSet<String>,
    runs: usize,
    runs_max: usize,
}

impl<F: FnMut(&RunPlan) -> bool, P: FnMut(MinimizeProgress)> Minimizer<F, P> {
    const fn is_spent(&self) -> bool {
        self.runs >= self.runs_max
    }

    /// Keeps the change if the plan still fails with it.
    fn try_change(&mut self, change: impl FnOnce(&mut RunPlan)) -> bool {
        let mut smaller = self.plan.clone();
        change(&mut smaller);
        let text = serde_json::to_string(&smaller).unwrap_or_default();
        if self.is_spent() || smaller == self.plan || self.tried.contains(&text) {
            return false;
        }
        self.runs += 1;
        let fails = (self.fails)(&smaller);
        if fails {
            self.plan = smaller;
        } else {
            self.tried.insert(text);
        }
        (self.progress)(MinimizeProgress { runs: self.runs, faults: self.plan.faults.len() });
        fails
    }

    fn remove_faults(&mut self) {
        let mut length = self.plan.faults.len();
        while length > 0 && !self.is_spent() {
            if !self.remove_groups(length) {
                length = if length == 1 { 0 } else { length.div_ceil(2) };
            }
            length = length.min(self.plan.faults.len());
        }
    }

    /// Removes each group of `length` consecutive faults that is not necessary.
    fn remove_groups(&mut self, length: usize) -> bool {
        let mut left_out = false;
        let mut start = 0;
        while start < self.plan.faults.len() && !self.is_spent() {
            let end = start.saturating_add(length).min(self.plan.faults.len());
            if self.try_change(|plan| drop(plan.faults.drain(start..end))) {
                left_out = true;
            } else {
                start = end;
            }
        }
        left_out
    }

    fn simplify_shape(&mut self) {
        for plainer in SIMPLIFICATIONS {
            self.try_change(|plan| plainer(&mut plan.shape));
        }
        self.shrink_field(1, |plan| u64::from(plan.shape.clients), |plan, value| plan.shape.clients = narrow(value));
        self.remove_servers();
    }

    /// If a fault alters a state, at least two voters remain: the state of a single voter is always that of the
    /// majority.
    fn remove_servers(&mut self) {
        let alters = |timed: &ScheduledFault| matches!(timed.fault, InjectedFault::AlteredState { .. });
        let least = if self.plan.faults.iter().any(alters) { 2 } else { 1 };
        while self.plan.shape.voters > least {
            let last = self.plan.shape.voters + self.plan.shape.others;
            let is_needed = self.plan.faults.iter().any(|timed| mentions(&timed.fault, last));
            if is_needed || !self.try_change(|plan| plan.shape.voters -= 1) {
                return;
            }
        }
    }

    fn shorten_run(&mut self) {
        let set = |plan: &mut RunPlan, value| plan.shape.duration = Time(value);
        let last = self.plan.faults.iter().map(ScheduledFault::end).max().unwrap_or(Time::ZERO);
        self.try_change(|plan| plan.shape.duration = plan.shape.duration.min(last));
        self.shrink_field(0, |plan| plan.shape.duration.0, set);
    }

    fn soften_faults(&mut self) {
        for at in 0..self.plan.faults.len() {
            self.shrink_field(0, |plan| gap(plan, at), |plan, value| set_gap(plan, at, value));
            self.shrink_field(0, |plan| duration(plan, at), |plan, value| set_duration(plan, at, value));
            self.shrink_field(STRENGTH_MIN, |plan| strength(plan, at), |plan, value| set_strength(plan, at, value));
            let Some(ScheduledFault { fault, .. }) = self.plan.faults.get(at) else { return };
            for plainer in simpler_forms(fault) {
                self.try_change(|plan| {
                    if let Some(timed) = plan.faults.get_mut(at) {
                        timed.fault = plainer;
                    }
                });
            }
        }
    }

    /// Uses bisection, and stops within an eighth of the best value to save runs.
    fn shrink_field(&mut self, least: u64, value: impl Fn(&RunPlan) -> u64, set: impl Fn(&mut RunPlan, u64)) {
        if value(&self.plan) <= least || self.try_change(|plan| set(plan, least)) {
            return;
        }
        // Invariant: the plan fails with the current value, and passes with `low`.
        let mut low = least;
        loop {
            let high = value(&self.plan);
            let middle = low + (high.saturating_sub(low)) / 2;
            if middle <= low || high - low <= high / 8 || self.is_spent() {
                return;
            }
            if !self.try_change(|plan| set(plan, middle)) {
                low = middle;
            }
        }
    }
}

const SIMPLIFICATIONS: [fn(&mut ClusterShape); 31] = [
    |shape| shape.first_start = FirstStart::Ordinary,
    |shape| (shape.begins_with_init, shape.first_start) = (false, FirstStart::Ordinary),
    |shape| shape.has_moves = false,
    |shape| shape.hosting = None,
    |shape| shape.hosting.iter_mut().for_each(|hosting| hosting.groups = 1),
    |shape| shape.others = 0,
    |shape| shape.network.loss = 0,
    |shape| shape.network.duplication = 0,
    |shape| shape.network.late = 0,
    |shape| shape.network.late_max = Time::ZERO,
    |shape| shape.network.in_order = true,
    |shape| shape.network.capacity = None,
    |shape| {
        shape.network.is_stream = shape.steady.is_some();
        shape.network.has_control_lane = false;
    },
    |shape| shape.network.latency_mean = shape.network.latency_mean.min(Time::millis(1)),
    |shape| shape.network.latency_min = shape.network.latency_min.min(Time::millis(1)),
    |shape| shape.disk.sync_mean = shape.disk.sync_mean.min(Time::millis(1)),
    |shape| shape.disk.sync_min = shape.disk.sync_min.min(Time::millis(1)),
    |shape| shape.batch_window = Time::ZERO,
    |shape| shape.machine_task = Time::ZERO,
    |shape| shape.snapshot_task = Time::ZERO,
    |shape| shape.limits = ServerLimits::default(),
    |shape| shape.limits.max_append_bytes = ServerLimits::default().max_append_bytes,
    |shape| shape.limits.max_inflight = ServerLimits::default().max_inflight,
    |shape| shape.limits.max_inflight_bytes = ServerLimits::default().max_inflight_bytes,
    |shape| shape.limits.max_uncommitted_bytes = ServerLimits::default().max_uncommitted_bytes,
    |shape| shape.limits.max_apply_bytes = ServerLimits::default().max_apply_bytes,
    |shape| shape.limits.cache_bytes = ServerLimits::default().cache_bytes,
    |shape| shape.limits.max_chunk_bytes = ServerLimits::default().max_chunk_bytes,
    |shape| shape.limits.tail_entries = ServerLimits::default().tail_entries,
    |shape| shape.limits.max_batch_bytes = ServerLimits::default().max_batch_bytes,
    |shape| shape.limits.snapshot_every_bytes = None,
];

fn duration(plan: &RunPlan, at: usize) -> u64 {
    plan.faults.get(at).and_then(|timed| timed.fault.duration()).map_or(0, |lasts| lasts.0)
}

fn set_duration(plan: &mut RunPlan, at: usize, value: u64) {
    if let Some(lasts) = plan.faults.get_mut(at).and_then(|timed| timed.fault.duration_mut()) {
        *lasts = Time(value);
    }
}

fn gap(plan: &RunPlan, at: usize) -> u64 {
    let begins = |at: usize| plan.faults.get(at).map_or(Time::ZERO, |timed| timed.at);
    let before = at.checked_sub(1).map_or(Time::ZERO, begins);
    (begins(at) - before).0
}

/// All later faults move with this one.
fn set_gap(plan: &mut RunPlan, at: usize, value: u64) {
    let less = Time(gap(plan, at).saturating_sub(value));
    for timed in plan.faults.iter_mut().skip(at) {
        timed.at = timed.at - less;
    }
}

/// Returns 0 if the fault has no strength.
fn strength(plan: &RunPlan, at: usize) -> u64 {
    match plan.faults.get(at).map(|timed| &timed.fault) {
        Some(InjectedFault::CrashAtWrite { writes: count, .. } | InjectedFault::Jump { ticks: count, .. }) => {
            u64::from(*count)
        }
        Some(InjectedFault::SlowDisk { factor: count, .. }) => u64::from(*count),
        _ => 0,
    }
}

fn set_strength(plan: &mut RunPlan, at: usize, value: u64) {
    if let Some(
        InjectedFault::CrashAtWrite { writes: count, .. }
        | InjectedFault::Jump { ticks: count, .. }
        | InjectedFault::SlowDisk { factor: count, .. },
    ) = plan.faults.get_mut(at).map(|timed| &mut timed.fault)
    {
        *count = narrow(value);
    }
}

fn simpler_forms(fault: &InjectedFault) -> Vec<InjectedFault> {
    match fault {
        InjectedFault::CrashAtWrite { target, down, .. } => vec![InjectedFault::Crash { target: *target, down: *down }],
        InjectedFault::Drift { target, lasts, .. } => vec![InjectedFault::Pause { target: *target, lasts: *lasts }],
        InjectedFault::LostFiles { target, down, torn: true } => {
            vec![InjectedFault::LostFiles { target: *target, down: *down, torn: false }]
        }
        InjectedFault::BitRot { target, down }
        | InjectedFault::LostEntries { target, down }
        | InjectedFault::LostFiles { target, down, torn: false }
        | InjectedFault::FailedWrite { target, down } => {
            vec![InjectedFault::Crash { target: *target, down: *down }]
        }
        InjectedFault::LackingResources { target, lasts } => vec![
            InjectedFault::StuckDisk { target: *target, lasts: *lasts },
            InjectedFault::FailedReads { target: *target, lasts: *lasts },
        ],
        InjectedFault::NextSnapshot { target } => vec![InjectedFault::Snapshot { target: *target }],
        InjectedFault::OneWay { target, lasts, .. } => vec![InjectedFault::Isolate { target: *target, lasts: *lasts }],
        InjectedFault::Membership { voters, learners, catch_up: true } => {
            vec![InjectedFault::Membership { voters: voters.clone(), learners: learners.clone(), catch_up: false }]
        }
        _ => Vec::new(),
    }
}

fn mentions(fault: &InjectedFault, server: u32) -> bool {
    match fault {
        InjectedFault::Partition { sides, .. } => sides.iter().any(|side| side.contains(&server)),
        InjectedFault::Clog { from, to, .. } | InjectedFault::Detour { from, to, .. } => {
            *from == server || *to == server
        }
        InjectedFault::Membership { voters, learners, .. } => voters.contains(&server) || learners.contains(&server),
        InjectedFault::Transfer { to } => *to == server,
        _ => fault.target() == Some(FaultTarget::Server(server)),
    }
}

fn narrow(value: u64) -> u32 {
    u32::try_from(value).unwrap_or(u32::MAX)
}

/// A disk that is slowed down by a factor of 1 is not slow.
const STRENGTH_MIN: u64 = 2;

#[cfg(test)]
mod tests;
