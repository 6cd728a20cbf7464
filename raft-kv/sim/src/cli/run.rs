//! `raft-sim run`: runs a range of seeds, reports the failures, and can minimize their plans.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io::{self, Write as _};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use raft_kv_sim::plan::RunPlan;
use raft_kv_sim::{Failure, minimize};

use super::engine::SimEngine;
use super::interrupt::Interrupt;
use super::parse;
use super::tables::RunTotals;
use super::workers::{SeedRange, work};

/// Run many seeds, each with its own cluster and faults
///
/// This prints a table of the injected faults and a summary line. For each seed that breaks a rule, it also prints a
/// command to replay that seed. If you press Ctrl-C, it prints the results so far.
///
/// The exit code is 0 if no rule was broken, and 1 if one was.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RunArgs {
    /// Seeds to run: A..B, A.. or A
    ///
    /// A..B runs seeds A through B-1, and A runs a single seed. A.. starts at A and keeps going until the --minutes
    /// limit is reached or you press Ctrl-C.
    #[arg(long, value_name = "A..B", value_parser = parse::seeds)]
    pub(crate) seeds: Range<u64>,
    /// Stop starting new seeds after M minutes
    #[arg(long, value_name = "M", value_parser = parse::minutes)]
    pub(crate) minutes: Option<Duration>,
    /// Number of seeds to run in parallel [default: one per core]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub(crate) threads: Option<u16>,
    /// Shrink each rule's first failure to a short plan and save it for `replay --plan`
    #[arg(long)]
    pub(crate) minimize: bool,
    /// Fail if any coverage mark is hit fewer than N times. Requires a build with the `marks` feature
    #[arg(long, value_name = "N")]
    pub(crate) marks_min: Option<u64>,
    /// Maximum number of runs to spend on shrinking a failure
    #[arg(long, value_name = "RUNS", default_value_t = 1000, requires = "minimize")]
    pub(crate) budget: usize,
    /// Directory to save the shrunken plans in [default: this package's tests/regressions]
    #[arg(long, value_name = "DIR", default_value = REGRESSIONS, hide_default_value = true, requires = "minimize")]
    pub(crate) save: PathBuf,
}

/// Returns whether all seeds passed.
pub(crate) fn main(args: &RunArgs, engine: SimEngine) -> bool {
    let (total, text) = run(args, engine, &Interrupt::listen());
    let rare = rare_marks(args, &(engine.marks)());
    // A closed pipe must not change the exit code.
    let _ = writeln!(io::stdout(), "{text}");
    if let Err(rare) = &rare {
        let _ = writeln!(io::stdout(), "{rare}");
    }
    total.failures.is_empty() && rare.is_ok()
}

pub(crate) fn rare_marks(args: &RunArgs, marks: &[(&str, u64)]) -> Result<(), String> {
    let Some(least) = args.marks_min else { return Ok(()) };
    if marks.is_empty() {
        return Err(format!("this build counts no marks; use {COMMAND_WITH_MARKS} run ..."));
    }
    let rare = marks.iter().filter(|(_, hits)| *hits < least);
    let rare: Vec<_> = rare.map(|(name, hits)| format!("{name} ({hits})")).collect();
    if rare.is_empty() { Ok(()) } else { Err(format!("marks hit fewer than {least} times: {}", rare.join(", "))) }
}

pub(crate) fn run(args: &RunArgs, engine: SimEngine, interrupt: &Interrupt) -> (RunTotals, String) {
    let began = Instant::now();
    let bar = bar(&args.seeds);
    let mut total = RunTotals::default();
    let cores = || std::thread::available_parallelism().map_or(1, usize::from);
    let seeds = SeedRange {
        engine,
        seeds: args.seeds.clone(),
        threads: args.threads.map_or_else(cores, usize::from),
        deadline: args.minutes.and_then(|minutes| began.checked_add(minutes)),
        until_failure: false,
    };
    work(&seeds, interrupt, |done| {
        if let Some(failure) = &done.failure {
            bar.println(format!("seed {} fails: {failure}", done.plan.seed));
        }
        total.add(done);
        bar.set_position(total.seeds);
        let hours = total.hours();
        let rate = total.rate(began.elapsed());
        let failures = total.failures.len();
        bar.set_message(format!("{hours:.2} simulated hours, {rate:.1} a minute, {failures} failures"));
    });
    bar.finish_and_clear();
    let took = began.elapsed();

    let mut out = total.tables(&(engine.marks)());
    for (seed, failure) in total.failures.iter().take(FAILURES_PRINTED) {
        let _ = writeln!(out, "\nseed {seed} fails: {failure}\n  replay it: {COMMAND} replay --seed {seed}");
    }
    if total.failures.len() > FAILURES_PRINTED {
        let _ = writeln!(out, "\n... and {} more seeds", total.failures.len() - FAILURES_PRINTED);
    }
    if args.minimize {
        out += &minimized(args, engine, &total, interrupt);
    }
    if interrupt.is_set() {
        out += "\nstopped by Ctrl-C\n";
    }
    let _ = write!(out, "\n{}", total.last_line(took));
    (total, out)
}

fn bar(seeds: &Range<u64>) -> ProgressBar {
    let (bar, template) = match seeds.end {
        u64::MAX => (ProgressBar::no_length(), "{spinner} {pos} seeds in {elapsed}: {msg}"),
        end => (ProgressBar::new(end - seeds.start), "{bar:30} {pos}/{len} seeds, {eta} left: {msg}"),
    };
    bar.with_style(ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar()))
}

fn minimized(args: &RunArgs, engine: SimEngine, total: &RunTotals, interrupt: &Interrupt) -> String {
    let mut out = String::new();
    let mut rules = BTreeSet::new();
    for (seed, failure) in &total.failures {
        if interrupt.is_set() || !rules.insert(failure.rule) {
            continue;
        }
        // If drawing the plan panics, there is nothing to shrink.
        let Ok(plan) = engine.plan(*seed) else { continue };
        let faults = plan.faults.len();
        let small = shrunk(args, engine, plan, failure, interrupt);
        let _ = writeln!(out, "\nseed {seed} shrunk from {faults} faults to {}:", small.faults.len());
        for timed in &small.faults {
            let lasts = timed.fault.duration().map(|lasts| format!(" for {lasts} s")).unwrap_or_default();
            let _ = writeln!(out, "  {} s: {}{lasts}", timed.at, timed.fault);
        }
        let file = args.save.join(format!("{}-{seed}.json", slug(failure.rule)));
        let _ = match save(&small, &file) {
            Ok(()) => writeln!(out, "  replay it: {COMMAND} replay --plan {}", shown(&file).display()),
            Err(error) => writeln!(out, "  it could not be saved as {}: {error}", file.display()),
        };
    }
    out
}

fn shrunk(args: &RunArgs, engine: SimEngine, plan: RunPlan, failure: &Failure, interrupt: &Interrupt) -> RunPlan {
    let template = "{bar:30} {pos}/{len} runs to shrink seed {prefix}: {msg}";
    let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    let bar = ProgressBar::new(u64::try_from(args.budget).unwrap_or(u64::MAX)).with_style(style);
    bar.set_prefix(plan.seed.to_string());
    let breaks_the_same = |plan: &RunPlan| {
        !interrupt.is_set() && engine.run(plan.clone(), false).failure.is_some_and(|other| other.rule == failure.rule)
    };
    let small = minimize(plan, breaks_the_same, args.budget, |progress| {
        bar.inc(1);
        bar.set_message(format!("{} faults left", progress.faults));
    });
    bar.finish_and_clear();
    small
}

pub(crate) fn save(plan: &RunPlan, file: &Path) -> io::Result<()> {
    if let Some(directory) = file.parent() {
        std::fs::create_dir_all(directory)?;
    }
    let mut text = serde_json::to_string_pretty(plan)?;
    text.push('\n');
    std::fs::write(file, text)
}

fn slug(rule: &str) -> String {
    let plain = rule.to_lowercase().replace(|char: char| !char.is_ascii_alphanumeric(), " ");
    plain.split_whitespace().collect::<Vec<_>>().join("-")
}

fn shown(file: &Path) -> &Path {
    std::env::current_dir().ok().and_then(|here| file.strip_prefix(here).ok()).unwrap_or(file)
}

const COMMAND: &str = "cargo run --release -p raft-kv-sim --";
const COMMAND_WITH_MARKS: &str = "cargo run --release -p raft-kv-sim --features marks --";
const REGRESSIONS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/regressions");
/// Further failures are only counted.
const FAILURES_PRINTED: usize = 20;
