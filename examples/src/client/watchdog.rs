//! Kills the command of `lock` before its lease can expire, also if the client itself is killed or suspended.
//!
//! The watchdog is a second process of the client's program. Each line of its input has the id of a process group, and the milliseconds
//! that the group may still run. It kills the group when that time is over, or when the input ends.
//!
//! The client may fail at any moment, so the command must not run before the watchdog knows its group. That group has
//! no id until its process exists. The process therefore begins as a *launcher*, which suspends itself. The client tells
//! the watchdog, and resumes the launcher, which then replaces itself with the command. The client does not resume it once
//! the lease has run out, and the launcher gives up if the client has ended.

use std::io::{self, Read as _, Write as _};
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use crate::common::system::{self, Signal};
use crate::common::terminal::print_error;

/// With this first argument, a program must call [`main`].
pub const ARGUMENT: &str = "--lock-watchdog";

/// With this first argument, a program must call [`launch`].
pub(crate) const LAUNCH: &str = "--lock-launcher";

/// The exit code for a command that cannot start, as in a shell.
pub(crate) const NOT_STARTED: u8 = 127;

/// Dropping it ends the watchdog, and leaves the group alone.
pub(crate) struct Watchdog(Child);

impl Watchdog {
    pub(crate) fn start() -> io::Result<Self> {
        let mut command = system::this_program()?;
        // In a group of its own, it receives neither Ctrl-C nor Ctrl-Z.
        let mut watchdog =
            Self(system::spawn_group(command.arg(ARGUMENT).stdin(Stdio::piped()).stdout(Stdio::piped()))?);
        // It counts from the moment at which it reads a line, so a slow start would extend the deadline.
        if let Some(ready) = &mut watchdog.0.stdout {
            ready.read_exact(&mut [0])?;
        }
        Ok(watchdog)
    }

    pub(crate) fn kill_at(&mut self, group: u32, deadline: Instant) {
        let millis = deadline.saturating_duration_since(Instant::now()).as_millis();
        let line = format!("{group} {millis}\n");
        // Without the watchdog, the client still stops the command.
        let _ = self.0.stdin.as_mut().map(|input| input.write_all(line.as_bytes()));
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Runs the watchdog.
#[must_use]
pub fn main() -> ExitCode {
    let (sender, orders) = channel();
    std::thread::spawn(move || {
        io::stdin().lines().map_while(|line| parse(&line.ok()?)).try_for_each(|it| sender.send(it))
    });
    // Tells the client that the watchdog is ready. If the client has ended, so has the input.
    let _ = writeln!(io::stdout());
    let Ok((mut group, mut remaining)) = orders.recv() else { return ExitCode::SUCCESS };
    while let Ok(order) = orders.recv_timeout(remaining) {
        (group, remaining) = order;
    }
    system::signal_group(group, Signal::Kill);
    ExitCode::SUCCESS
}

/// Runs the launcher. The words are the process id of the client, a program, and its arguments. Returns only if that
/// program cannot start.
pub(crate) fn launch(mut words: impl Iterator<Item = String>) -> ExitCode {
    let client = words.next().and_then(|id| id.parse().ok()).unwrap_or_default();
    let program = words.next().unwrap_or_default();
    let error = system::exec_when_resumed(Command::new(&program).args(words), client);
    print_error(&format!("lock: cannot start {program}: {error}"));
    ExitCode::from(NOT_STARTED)
}

fn parse(line: &str) -> Option<(u32, Duration)> {
    let (group, millis) = line.split_once(' ')?;
    Some((group.parse().ok()?, Duration::from_millis(millis.parse().ok()?)))
}
