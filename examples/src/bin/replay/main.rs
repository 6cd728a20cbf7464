//! `replay FILE`: replays a recording, up to the first step in which the node does not behave as recorded.

mod steps;

use std::io::{IsTerminal as _, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser as _;
use indicatif::ProgressBar;
use raft_examples::terminal::{check_output, finish, print_line, progress_bar};
use raft_kv::recording::{Recording, RecordingError, RecordingStart, Replay};

/// Replay the events that a server recorded. Prints the number, time and event of each step, the state after it, and
/// the actions. Exit codes: 0 no difference was found, 1 the node behaved differently, or the recording cannot be read
#[derive(Clone, Debug, clap::Parser)]
#[command(name = "replay", version)]
struct ReplayArgs {
    /// The recording: DIR/node-ID-N.rec, written by `server --record DIR`
    file: PathBuf,
    /// Print the steps from N on. Earlier ones are replayed too
    #[arg(long, value_name = "N", default_value_t = 1)]
    from: u64,
    /// Stop after step N
    #[arg(long, value_name = "N", default_value_t = u64::MAX, hide_default_value = true)]
    until: u64,
    /// Print only the result
    #[arg(short, long)]
    quiet: bool,
}

fn main() -> ExitCode {
    let print = |summary: Option<String>| _ = summary.as_deref().map(print_line);
    finish("replay", run(&ReplayArgs::parse()).map(print))
}

/// Returns the summary, or `None` if standard output was closed.
fn run(args: &ReplayArgs) -> Result<Option<String>, String> {
    let failed = |error: &dyn ToString| format!("{}: {}", args.file.display(), error.to_string());
    let size = std::fs::metadata(&args.file).map_err(|error| failed(&error))?.len();
    let recording = match Recording::open(&args.file) {
        // The server ended before it had written the start of the recording, or even the header of the file.
        Err(RecordingError::Empty) => return Ok(Some(NO_STEPS.into())),
        Err(RecordingError::NotARecording) if size == 0 => return Ok(Some(NO_STEPS.into())),
        result => result.map_err(|error| failed(&error))?,
    };
    let progress = progress(args, size);
    let mut out = std::io::BufWriter::new(std::io::stdout().lock());
    let start = recording.start().clone();
    let mut replay = Replay::new(recording).map_err(|error| failed(&error))?;
    if !args.quiet && !check_output(writeln!(out, "{}\n{}", first_line(&start), steps::state(replay.node()))) {
        return Ok(None);
    }
    let mut done = 0;
    while done < args.until {
        let Some(step) = replay.step().map_err(|error| failed(&error))? else { break };
        done = step.number;
        let difference = step.difference.clone();
        if !args.quiet && (done >= args.from || difference.is_some()) {
            let (event, actions) = steps::step(&step);
            let state = steps::state(replay.node());
            if !check_output(write!(out, "{event}\n{state}\n{actions}")) {
                return Ok(None);
            }
        }
        if let Some(difference) = difference {
            // The steps must be printed before the error.
            let _ = out.flush();
            return Err(failed(&format!("step {done}: {difference}")));
        }
        if done.is_multiple_of(PROGRESS_STEPS) {
            progress.set_position(replay.recording().bytes_read());
        }
    }
    progress.finish_and_clear();
    let end = match replay.recording().tail() {
        Some(tail) => format!("end of the recording: {tail}"),
        None => "stopped at --until".into(),
    };
    let result = match done {
        0 if args.until > 0 => format!("the recording contains no steps; {end}"),
        done => format!("{done} steps replayed as recorded; {end}"),
    };
    Ok(check_output(out.flush()).then_some(result))
}

/// Hidden if the steps are printed on the terminal.
fn progress(args: &ReplayArgs, size: u64) -> ProgressBar {
    if !args.quiet && std::io::stdout().is_terminal() {
        return ProgressBar::hidden();
    }
    progress_bar("{wide_bar} {bytes}/{total_bytes}, {eta} left", size)
}

fn first_line(start: &RecordingStart) -> String {
    let time = std::time::UNIX_EPOCH.checked_add(std::time::Duration::from_millis(start.unix_millis));
    let time = time.map(|time| humantime::format_rfc3339_millis(time).to_string()).unwrap_or_default();
    format!("start of server {} at {time}, {:?}", start.config.id, start.config)
}

const NO_STEPS: &str = "the recording contains no steps: the server ended before its first one";

const PROGRESS_STEPS: u64 = 1024;
