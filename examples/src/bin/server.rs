//! `raftkv server` as a program of its own.

use raftkv::cli::Program;

fn main() -> std::process::ExitCode {
    Program::Server.run()
}
