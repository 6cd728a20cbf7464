//! `hunt`: checks that the simulator finds deliberate bugs in a copy of the sources.

use std::fmt::Write as _;
use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;

use super::engine::SimEngine;
use super::interrupt::Interrupt;

pub(crate) mod bugs;
mod scratch;
pub(crate) mod search;
mod switches;

use bugs::{SEEDED_BUGS, SeededBug};
use scratch::ScratchCopy;
use search::{BugFound, Search};

/// Check that the simulator finds deliberate bugs
///
/// This builds a copy of the source code with a switch for each bug, and checks that the first seeds pass with all bugs
/// disabled. It then enables one bug at a time and runs seeds until one fails. For each bug, it prints how many seeds
/// and seconds that took, and which rule was broken.
///
/// To inspect a failing seed afterwards, run
/// `RAFT_SEEDED_BUG=NAME target/seeded-bugs/target/release/raft-sim replay --seed X`.
///
/// The exit code is 0 if every bug was caught, and 1 if a bug was missed or the hunt couldn't start.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct HuntArgs {
    /// Hunt only for this bug (can be repeated) [default: all]
    #[arg(long = "bug", value_name = "NAME")]
    pub(crate) bugs: Vec<String>,
    /// Run at most N seeds per bug
    #[arg(long, value_name = "N", default_value_t = 2_000)]
    pub(crate) seeds_max: u64,
    /// Number of seeds to run in parallel
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub(crate) threads: u16,
    /// Seed to start from for each bug
    #[arg(long, value_name = "X", default_value_t = 0)]
    pub(crate) first_seed: u64,
    /// Number of seeds that must pass with all bugs disabled before the hunt starts
    #[arg(long, value_name = "N", default_value_t = 20)]
    pub(crate) baseline: u64,
}

struct HuntedBug<'a> {
    bug: &'a SeededBug,
    seeds: u64,
    took: Duration,
    finding: Result<BugFound, String>,
}

/// Returns whether all bugs were caught.
pub(crate) fn main(args: &HuntArgs, engine: SimEngine) -> Result<bool, String> {
    let interrupt = Interrupt::listen();
    // An unknown name must not wait for the build.
    choose(&args.bugs, &SEEDED_BUGS)?;
    let spinner = ProgressBar::new_spinner().with_message("building the simulator with all bugs, which takes minutes");
    spinner.enable_steady_tick(Duration::from_millis(200));
    let scratch = ScratchCopy::build(&SEEDED_BUGS, args.threads)?;
    spinner.finish_and_clear();
    let search = |bug: &_, seeds| scratch.search(bug, &seeds);
    hunt(args, &SEEDED_BUGS, engine, search, &interrupt, &mut io::stdout())
}

pub(crate) fn hunt(
    args: &HuntArgs,
    all: &[SeededBug],
    engine: SimEngine,
    mut search: impl FnMut(&SeededBug, Range<u64>) -> Result<Search, String>,
    interrupt: &Interrupt,
    out: &mut impl io::Write,
) -> Result<bool, String> {
    let bugs = choose(&args.bugs, all)?;
    check_baseline(args, engine, interrupt)?;
    let width = bugs.iter().map(|bug| bug.name.len()).max().unwrap_or(0);
    let mut results = Vec::new();
    for bug in bugs {
        let result = hunt_one(args, engine, bug, &mut search);
        if interrupt.is_set() && result.finding.is_err() {
            break;
        }
        // A closed pipe must not end the hunt.
        let _ = writeln!(out, "{}", line(&result, width));
        results.push(result);
    }
    let _ = write!(out, "{}", summary(&results, interrupt));
    Ok(!interrupt.is_set() && results.iter().all(|result| result.finding.is_ok()))
}

fn choose<'a>(names: &[String], all: &'a [SeededBug]) -> Result<Vec<&'a SeededBug>, String> {
    if names.is_empty() {
        return Ok(all.iter().collect());
    }
    let find = |name: &String| {
        all.iter().find(|bug| bug.name == name).ok_or_else(|| {
            let known: Vec<_> = all.iter().map(|bug| bug.name).collect();
            format!("unknown bug '{name}'; known bugs: {}", known.join(", "))
        })
    };
    names.iter().map(find).collect()
}

/// A seed that fails without a bug would catch every bug.
fn check_baseline(args: &HuntArgs, engine: SimEngine, interrupt: &Interrupt) -> Result<(), String> {
    let seeds = args.first_seed..args.first_seed.saturating_add(args.baseline);
    match Search::run(engine, seeds, args.threads, interrupt).finding {
        Some(BugFound::Seed(seed, rule)) => Err(format!(
            "seed {seed} fails without a bug ({rule}), so a failure proves nothing\n  \
             fix that first, or choose another --first-seed"
        )),
        _ => Ok(()),
    }
}

fn hunt_one<'a>(
    args: &HuntArgs,
    engine: SimEngine,
    bug: &'a SeededBug,
    search: &mut impl FnMut(&SeededBug, Range<u64>) -> Result<Search, String>,
) -> HuntedBug<'a> {
    let began = Instant::now();
    let end = args.first_seed.saturating_add(args.seeds_max);
    let mut next = args.first_seed;
    loop {
        let found = search(bug, next..end);
        let (seeds, finding) = match found {
            Err(error) => (0, Err(error)),
            Ok(Search { seeds, finding: None }) => (next - args.first_seed + seeds, Err(String::from("NOT CAUGHT"))),
            Ok(Search { finding: Some(BugFound::Seed(seed, rule)), .. }) => {
                next = seed.saturating_add(1);
                if engine.run_seed(seed).failure.is_some() {
                    continue;
                }
                (next - args.first_seed, Ok(BugFound::Seed(seed, rule)))
            }
            Ok(Search { seeds, finding: Some(finding) }) => (seeds, Ok(finding)),
        };
        return HuntedBug { bug, seeds, took: began.elapsed(), finding };
    }
}

fn line(result: &HuntedBug<'_>, width: usize) -> String {
    let HuntedBug { bug: SeededBug { name, fault, .. }, seeds, took, finding } = result;
    let finding = match finding {
        Ok(BugFound::Seed(seed, rule)) => format!("seed {seed}: {rule}"),
        Ok(BugFound::Test(test)) => format!("test {test}"),
        Err(reason) => reason.clone(),
    };
    format!("{name:<width$}  {fault:<6}  {seeds:>6} seeds  {:>6.1} s  {finding}", took.as_secs_f64())
}

fn summary(results: &[HuntedBug<'_>], interrupt: &Interrupt) -> String {
    let mut out = String::new();
    if interrupt.is_set() {
        out += "\nstopped by Ctrl-C\n";
    }
    let missed: Vec<_> = results.iter().filter(|result| result.finding.is_err()).collect();
    for HuntedBug { bug, .. } in &missed {
        let _ = writeln!(out, "not caught: {} ({}): {}", bug.name, bug.fault, bug.effect);
    }
    let mut times: Vec<f64> = results.iter().map(|result| result.took.as_secs_f64()).collect();
    times.sort_by(f64::total_cmp);
    let median = times.get(times.len() / 2).copied().unwrap_or_default();
    let most = times.last().copied().unwrap_or_default();
    let caught = results.len() - missed.len();
    let all = results.len();
    let _ = writeln!(out, "hunt: caught {caught} of {all} bugs, median {median:.1} s, most {most:.1} s");
    out
}
