//! `raftkv server` as a program of its own.

use raft_examples::cli::Program;

fn main() -> std::process::ExitCode {
    Program::Server.run()
}
