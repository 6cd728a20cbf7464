//! Adds up the reports of many runs, and formats the totals.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use raft_kv_sim::{Failure, Report, Time};

#[derive(Clone, Debug, Default)]
pub(crate) struct RunTotals {
    pub(crate) seeds: u64,
    pub(crate) simulated: Time,
    pub(crate) failures: BTreeMap<u64, Failure>,
    faults: BTreeMap<&'static str, u64>,
    steps: u64,
    operations: u64,
    committed: u64,
    fingerprint: u64,
}

impl RunTotals {
    pub(crate) fn add(&mut self, done: Report) {
        self.seeds += 1;
        self.simulated = self.simulated + done.simulated;
        for (kind, count) in done.faults {
            *self.faults.entry(kind).or_default() += count;
        }
        self.steps += done.steps;
        self.operations += done.operations;
        self.committed += done.committed;
        // A sum does not depend on the order. The seed is included, so that exchanged fingerprints change the sum.
        let mixed = done.fingerprint.rotate_left(23) ^ done.plan.seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.fingerprint = self.fingerprint.wrapping_add(mixed.wrapping_mul(0xff51_afd7_ed55_8ccd));
        self.failures.extend(done.failure.map(|failure| (done.plan.seed, failure)));
    }

    pub(crate) fn hours(&self) -> f64 {
        self.simulated.as_secs_f64() / 3600.0
    }

    /// Simulated hours per minute of real time.
    pub(crate) fn rate(&self, took: Duration) -> f64 {
        self.hours() / (took.as_secs_f64() / 60.0).max(1e-9)
    }

    pub(crate) fn tables(&self, marks: &[(&str, u64)]) -> String {
        let mut out = table("faults", self.faults.iter().map(|(kind, count)| (*kind, *count)));
        out += &table("coverage marks", marks.iter().copied());
        let Self { steps, operations, committed, fingerprint, .. } = self;
        let _ = writeln!(
            out,
            "{steps} steps, {operations} operations ended, {committed} entries committed, fingerprint {fingerprint:016x}"
        );
        out
    }

    pub(crate) fn last_line(&self, took: Duration) -> String {
        let seeds = self.seeds;
        let hours = self.hours();
        let seconds = took.as_secs_f64();
        let rate = self.rate(took);
        let faults = self.faults.values().sum::<u64>();
        let failures = self.failures.len();
        format!(
            "sim: {seeds} seeds, {hours:.2} simulated hours, {seconds:.1} s, {rate:.1} simulated hours/min, \
             {faults} faults, {failures} failures"
        )
    }
}

fn table<'a>(title: &str, rows: impl Iterator<Item = (&'a str, u64)>) -> String {
    let rows: Vec<_> = rows.collect();
    let Some(names) = rows.iter().map(|(name, _)| name.chars().count()).max() else { return String::new() };
    let mut out = format!("{title}\n");
    for (name, count) in rows {
        let _ = writeln!(out, "  {name:<names$}  {count:>10}");
    }
    out.push('\n');
    out
}
