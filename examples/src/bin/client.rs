//! A client of the cluster: see `client --help`.

use std::process::ExitCode;

use raft_examples::client;
use raft_examples::client::{bench, watchdog};
use raft_examples::common::settings::parse_client;
use raft_examples::common::terminal::exit_code;

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    if arguments.first().is_some_and(|argument| argument == watchdog::ARGUMENT) {
        return watchdog::main();
    }
    if arguments.first().is_some_and(|argument| argument == "bench") {
        // clap shows the first argument as the name of the program.
        let arguments = std::iter::once("client bench".into()).chain(arguments.into_iter().skip(1));
        return exit_code(bench::main(&parse_client(arguments)));
    }
    exit_code(client::main(&parse_client(std::env::args_os())))
}
