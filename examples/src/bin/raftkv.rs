//! The key-value store: see `raftkv --help`.

use raft_examples::cli::Program;

fn main() -> std::process::ExitCode {
    Program::Raftkv.run()
}
