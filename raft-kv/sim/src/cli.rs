//! The command line.

use std::io::{self, Write as _};
use std::process::ExitCode;

use clap::Parser as _;

mod engine;
mod hunt;
mod interrupt;
mod parse;
mod replay;
mod run;
mod tables;
#[cfg(test)]
mod toy;
mod workers;

use engine::SimEngine;

/// Run Raft servers with a simulated network, disk and clock, inject faults, and check invariants
///
/// A run is determined entirely by its seed, so you can reproduce and inspect any failure.
#[derive(Debug, clap::Parser)]
#[command(name = "raft-sim", version, after_help = EXAMPLES)]
struct SimulatorArgs {
    #[command(subcommand)]
    command: SimulatorCommand,
}

#[derive(Debug, clap::Subcommand)]
enum SimulatorCommand {
    Run(run::RunArgs),
    Replay(replay::ReplayArgs),
    Hunt(hunt::HuntArgs),
    #[command(hide = true)]
    Search(hunt::search::SearchArgs),
}

pub(crate) fn main() -> ExitCode {
    let SimulatorArgs { command } = SimulatorArgs::parse();
    engine::catch_panics_quietly();
    let passed = match command {
        SimulatorCommand::Run(args) => Ok(run::main(&args, SimEngine::REAL)),
        SimulatorCommand::Replay(args) => replay::main(&args, SimEngine::REAL),
        SimulatorCommand::Hunt(args) => hunt::main(&args, SimEngine::REAL),
        SimulatorCommand::Search(args) => return hunt::search::main(&args, SimEngine::REAL),
    };
    if let Err(error) = &passed {
        let _ = writeln!(io::stderr(), "raft-sim: {error}");
    }
    if passed == Ok(true) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

const EXAMPLES: &str = "Examples:
  raft-sim run --seeds 0..1000              run a thousand seeds on all cores
  raft-sim run --seeds 0.. --minutes 5      run as many seeds as possible in five minutes
  raft-sim run --seeds 17 --minimize        shrink a failing plan and save it
  raft-sim replay --seed 17                 print the events of a run
  raft-sim replay --seed 17 --html out.html draw those events on a web page
  raft-sim hunt                             check that the simulator finds deliberate bugs";

#[cfg(test)]
mod tests;
