//! The key-value store: see `raftkv --help`.

use raftkv::cli::Program;

fn main() -> std::process::ExitCode {
    Program::Raftkv.run()
}
