//! `raftkv client` as a program of its own.

use raftkv::cli::Program;

fn main() -> std::process::ExitCode {
    Program::Client.run()
}
