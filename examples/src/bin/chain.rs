//! Inspects the block chain in the directory of a stopped server: see `chain --help`.

use std::process::ExitCode;

use clap::Parser as _;
use raft_examples::chain;
use raft_examples::common::terminal::exit_code;

fn main() -> ExitCode {
    exit_code(chain::main(&chain::ChainArgs::parse()))
}
