//! The demo: see `cluster --help`.

use std::process::ExitCode;

use clap::Parser as _;
use raft_examples::client::watchdog;
use raft_examples::common::terminal::finish;
use raft_examples::demo;
use raft_examples::demo::processes;

fn main() -> ExitCode {
    let mut arguments = std::env::args().skip(1).peekable();
    if arguments.next_if(|argument| argument == processes::SERVE).is_some() {
        return processes::serve(arguments);
    }
    if arguments.next_if(|argument| argument == watchdog::ARGUMENT).is_some() {
        return watchdog::main();
    }
    finish("cluster", demo::run(&demo::ClusterArgs::parse()))
}
