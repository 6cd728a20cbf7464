//! Ends the command of `lock` before its lease can expire, even if the client itself is killed or suspended.
//!
//! The watchdog is a second process that runs the client's binary, and it's the command's parent. On Linux it also
//! adopts the command's orphans, so every process that the command starts remains its descendant. The client sends it
//! [`Order`]s and receives [`Report`]s, as lines of JSON on a socket. This file has the client's side, and
//! `supervisor.rs` has the watchdog's.
//!
//! The client starts the watchdog through a [`guard`], which kills the command if the watchdog is killed:
//!
//! ```text
//!   client ── guard ── watchdog ── command
//! ```
//!
//! The guard finds the command only on Linux, and may be killed too. So the client also kills the command's process
//! group if the watchdog fails, and the command must not run before the client knows that group. The group has no id
//! until its process exists. The process therefore begins as a *launcher*, which suspends itself. The watchdog reports
//! it, and resumes it once the client has sent a deadline. The launcher then replaces itself with the command, or gives
//! up if the watchdog has ended.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, ExitCode};
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use crate::common::system::{self, Signal};
use crate::common::terminal::print_error;

pub(crate) mod guard;
mod supervisor;

pub(crate) use supervisor::main;

/// With this first argument, a program must call [`main`].
pub(crate) const ARGUMENT: &str = "--lock-watchdog";

/// With this first argument, a program must call [`launch`].
pub(crate) const LAUNCH: &str = "--lock-launcher";

/// The exit code for a command that cannot start, as in a shell.
pub(crate) const NOT_STARTED: u8 = 127;

/// The client's handle of a watchdog. Dropping it ends the watchdog, and kills the command unless that has finished.
pub(crate) struct Watchdog {
    guard: Child,
    orders: File,
    reports: UnboundedReceiver<Report>,
    /// The id of the program and of its process group, until the program has ended.
    program: Option<u32>,
    has_finished: bool,
}

/// A message from the client to the watchdog.
#[derive(Serialize, Deserialize)]
enum Order {
    /// Kill all processes after this time, unless another such order follows.
    KillAfter(Duration),
    /// Send this signal to all processes.
    Signal(Signal),
}

/// A message from the watchdog to the client.
#[derive(Serialize, Deserialize)]
enum Report {
    /// The program will have this process id.
    Started(u32),
    /// The program has ended, so another process may get its id.
    ProgramEnded,
    /// The lock may be released. This is the program's exit code, as a shell reports it.
    Finished(u8),
}

impl Watchdog {
    /// Prepares a program, which starts with the first [`kill_at`](Self::kill_at). It gets these additional environment
    /// variables, and this process's standard input if `has_input` is set.
    pub(crate) fn start(
        program: &str,
        arguments: &[String],
        variables: [(&str, String); 2],
        has_input: bool,
    ) -> io::Result<Self> {
        let mut command = system::this_program()?;
        command.args([guard::ARGUMENT, program]).args(arguments).envs(variables);
        // In a group of its own, it receives neither Ctrl-C nor Ctrl-Z.
        let (guard, orders) = system::spawn_with_socket(command, guard::NAME, has_input)?;
        let (sender, reports) = unbounded_channel();
        let mut watchdog = Self { guard, orders, reports, program: None, has_finished: false };
        let mut received = receive(watchdog.orders.try_clone()?);
        // The watchdog counts from the moment at which it reads an order, so a slow start would extend the deadline.
        let Some(Report::Started(id)) = received.next() else {
            return Err(io::Error::other("the watchdog process has failed"));
        };
        watchdog.program = Some(id);
        std::thread::Builder::new().spawn(move || received.try_for_each(|report| sender.send(report).ok()))?;
        Ok(watchdog)
    }

    pub(crate) fn kill_at(&self, deadline: Instant) {
        self.order(&Order::KillAfter(deadline.saturating_duration_since(Instant::now())));
    }

    pub(crate) fn signal(&self, signal: Signal) {
        self.order(&Order::Signal(signal));
    }

    /// Waits until the command has finished, and returns its exit code. Returns `None` if the watchdog has failed. It
    /// is cancel safe.
    pub(crate) async fn finished(&mut self) -> Option<u8> {
        loop {
            match self.reports.recv().await? {
                Report::Started(_) => {}
                Report::ProgramEnded => self.program = None,
                Report::Finished(code) => {
                    self.has_finished = true;
                    return Some(code);
                }
            }
        }
    }

    fn order(&self, order: &Order) {
        // If the watchdog has ended, `finished` reports that.
        let _ = send(&self.orders, order);
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        if !self.has_finished {
            // The guard has all descendants, including a watchdog that hangs. If the guard was killed, only those of
            // the program can be found.
            for root in self.program.into_iter().chain([self.guard.id()]) {
                system::signal_descendants(root, self.program, Some(Signal::Kill));
            }
        }
        let _ = self.guard.kill().and_then(|()| self.guard.wait());
    }
}

/// Runs the launcher. The words are the process id of the watchdog, a program, and its arguments. Returns only if that
/// program cannot start.
pub(crate) fn launch(mut words: impl Iterator<Item = String>) -> ExitCode {
    let watchdog = words.next().and_then(|id| id.parse().ok()).unwrap_or_default();
    let program = words.next().unwrap_or_default();
    let error = system::exec_when_resumed(Command::new(&program).args(words), watchdog);
    print_error(&format!("lock: cannot start {program}: {error}"));
    ExitCode::from(NOT_STARTED)
}

fn send(mut socket: &File, message: &impl Serialize) -> io::Result<()> {
    socket.write_all((serde_json::to_string(message)? + "\n").as_bytes())
}

/// Returns the messages of the other process, until that ends.
fn receive<T: DeserializeOwned>(socket: File) -> impl Iterator<Item = T> {
    BufReader::new(socket).lines().map_while(|line| serde_json::from_str(&line.ok()?).ok())
}
