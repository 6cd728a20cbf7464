//! The guard process, which is the watchdog's parent and kills the command if the watchdog is killed.
//!
//! The client and the watchdog have the name of our binary, so `killall -KILL raftkv` hits both. Linux then kills the
//! watchdog's child, but none of the processes that this child has started. The guard has another name and adopts them.

use std::io;
use std::process::ExitCode;

use super::supervisor::KILL_INTERVAL;
use crate::common::system::{self, Signal};
use crate::common::terminal::finish;

/// With this first argument, a program must call [`main`].
pub(crate) const ARGUMENT: &str = "--lock-guard";

/// The name in the process list. It must not contain the name of one of our binaries.
pub(super) const NAME: &str = "lock-guard";

/// Runs the guard. The words are a program and its arguments.
pub(crate) fn main(words: impl Iterator<Item = String>) -> ExitCode {
    finish("lock", run(words).map_err(|error| error.to_string()))
}

fn run(words: impl Iterator<Item = String>) -> io::Result<()> {
    system::set_name(NAME);
    system::adopt_orphans()?;
    // The watchdog inherits the client's socket. We keep it open too, so that the client notices a failure
    // only after the command has been killed.
    let mut watchdog = system::spawn_group(system::this_program()?.arg(super::ARGUMENT).args(words))?;
    system::block_stop_signals();
    // A watchdog that has done its work leaves only daemons, which may keep running.
    if watchdog.wait()?.success() {
        return Ok(());
    }
    // A process may fork between a search and its signal.
    while system::signal_descendants(std::process::id(), None, Some(Signal::Kill)).has_permitted {
        std::thread::sleep(KILL_INTERVAL);
    }
    Ok(())
}
