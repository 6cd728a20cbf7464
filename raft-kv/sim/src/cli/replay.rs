//! `replay`: shows the events of one run.

use std::io;
use std::path::{Path, PathBuf};

use raft_kv_sim::plan::RunPlan;
use raft_kv_sim::trace::{html, timeline};
use raft_kv_sim::{Report, Time};

use super::engine::SimEngine;
use super::{parse, run};

/// Replay a seed or plan and print its events
///
/// The output has one line per event and one column per server. Frequent events are summarized.
///
/// The exit code is 0 if no rule was broken, and 1 if a rule was broken or a file couldn't be read or written.
#[derive(Clone, Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("what").required(true))]
pub(crate) struct ReplayArgs {
    /// Replay this seed
    #[arg(long, value_name = "X", group = "what")]
    pub(crate) seed: Option<u64>,
    /// Replay a plan file written by `run --minimize` or --save
    #[arg(long, value_name = "FILE", group = "what")]
    pub(crate) plan: Option<PathBuf>,
    /// Show events from S seconds into the run [default: the start, or 5 seconds before the end with --html]
    #[arg(long, value_name = "S", value_parser = parse::seconds)]
    pub(crate) from: Option<Time>,
    /// Show events up to S seconds into the run
    #[arg(long, value_name = "S", value_parser = parse::seconds)]
    pub(crate) until: Option<Time>,
    /// Print a line for each message and each commit
    #[arg(long)]
    pub(crate) messages: bool,
    /// Print a line for each step that a client takes
    #[arg(long)]
    pub(crate) clients: bool,
    /// Write the events to an HTML page instead of printing them
    #[arg(long, value_name = "FILE")]
    pub(crate) html: Option<PathBuf>,
    /// Save the run's plan to a file, for example so that you can edit it
    #[arg(long, value_name = "FILE")]
    pub(crate) save: Option<PathBuf>,
}

/// Returns whether the run passed.
pub(crate) fn main(args: &ReplayArgs, engine: SimEngine) -> Result<bool, String> {
    replay(args, engine, &mut io::BufWriter::new(io::stdout().lock())).map(|report| report.failure.is_none())
}

pub(crate) fn replay(args: &ReplayArgs, engine: SimEngine, out: &mut impl io::Write) -> Result<Report, String> {
    let plan = match (&args.plan, args.seed) {
        (Some(file), _) => read(file)?,
        (None, seed) => engine.plan(seed.unwrap_or_default()).map_err(|failure| failure.to_string())?,
    };
    if let Some(file) = &args.save {
        run::save(&plan, file).map_err(|error| format!("{}: {error}", file.display()))?;
    }
    let report = engine.run(plan, true);
    let written = match &args.html {
        Some(file) => {
            write_page(args, &report, file)?;
            write!(out, "{}\n{}", file.display(), timeline(&report).from(Time(u64::MAX)))
        }
        None => {
            let from = args.from.unwrap_or(Time::ZERO);
            let until = args.until.unwrap_or(Time(u64::MAX));
            let timeline = timeline(&report).from(from).until(until).messages(args.messages).clients(args.clients);
            write!(out, "{timeline}")
        }
    };
    // The reader may have closed the pipe.
    let _ = written.and_then(|()| out.flush());
    Ok(report)
}

fn read(file: &Path) -> Result<RunPlan, String> {
    let with_name = |error: &dyn ToString| format!("{}: {}", file.display(), error.to_string());
    let text = std::fs::read_to_string(file).map_err(|error| with_name(&error))?;
    serde_json::from_str(&text).map_err(|error| with_name(&format!("not a plan: {error}")))
}

fn write_page(args: &ReplayArgs, report: &Report, file: &Path) -> Result<(), String> {
    let mut page = html(report);
    if let Some(from) = args.from {
        page = page.from(from);
    }
    if let Some(until) = args.until {
        page = page.until(until);
    }
    std::fs::write(file, page.to_string()).map_err(|error| format!("{}: {error}", file.display()))
}
