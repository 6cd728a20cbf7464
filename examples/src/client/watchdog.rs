//! Kills the command of `lock` before its lease can expire, also if the client itself is killed or suspended.
//!
//! The watchdog is a second process of the client's program. Each line of its input has the id of a process group, and the milliseconds
//! that the group may still run. It kills the group when that time is over, or when the input ends.

use std::io::{self, Write as _};
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use crate::common::system::{self, Signal};

/// With this first argument, a program must call [`main`].
pub const ARGUMENT: &str = "--lock-watchdog";

/// Dropping it ends the watchdog, and leaves the group alone.
pub(crate) struct Watchdog(Child);

impl Watchdog {
    pub(crate) fn start() -> io::Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        // In a group of its own, it receives neither Ctrl-C nor Ctrl-Z.
        system::spawn_group(command.arg(ARGUMENT).stdin(Stdio::piped()).stdout(Stdio::null())).map(Self)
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
    let Ok((mut group, mut remaining)) = orders.recv() else { return ExitCode::SUCCESS };
    while let Ok(order) = orders.recv_timeout(remaining) {
        (group, remaining) = order;
    }
    system::signal_group(group, Signal::Kill);
    ExitCode::SUCCESS
}

fn parse(line: &str) -> Option<(u32, Duration)> {
    let (group, millis) = line.split_once(' ')?;
    Some((group.parse().ok()?, Duration::from_millis(millis.parse().ok()?)))
}
