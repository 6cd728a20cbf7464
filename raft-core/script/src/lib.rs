//! The interpreter of the scenario scripts, on a cluster that checks the safety properties after each step.
//!
//! The tests of `raft-core` use it, and so does the playground, for which `wasm/` compiles it to WebAssembly.
//! `raft-core/tests/scripts/README.md` explains the language.
#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    missing_docs,
    unreachable_pub,
    reason = "this is unpublished test code, and a check fails by panicking"
)]

pub mod cluster;
mod expect;
mod interpreter;
pub mod lesson;
pub mod notation;
pub mod play;
mod safety;
mod setup;
mod trace;

pub use interpreter::Interpreter;

/// Runs a script. Returns its text with the actual trace.
pub fn execute(name: &str, script: &str) -> Result<String, String> {
    let mut interpreter = Interpreter::new(true);
    let mut text = String::new();
    for (line, number) in script.lines().zip(1..) {
        let is_trace = line.starts_with(' ');
        if is_trace {
            continue;
        }
        text += line;
        text.push('\n');
        if !is_command(line) {
            continue;
        }
        // If a safety property breaks, the output of the test ends with the command that caused it.
        let position = format!("{name}.script:{number}: {line}");
        println!("{position}");
        for line in interpreter.execute(line).map_err(|error| format!("{position}\n{error}"))? {
            println!("  {line}");
            text += &format!("  {line}\n");
        }
    }
    Ok(text)
}

/// The other lines are the trace, comments, and the sentences and links of the playground.
fn is_command(line: &str) -> bool {
    !line.is_empty() && !line.starts_with([' ', '#', '>', '@'])
}
