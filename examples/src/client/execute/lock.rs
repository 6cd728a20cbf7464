//! `lock <name> -- <command>`: runs a program while this client holds a lock.
//!
//! ```text
//!   renewal sent                              SIGTERM      SIGKILL   earliest expiry
//!   ├──────────────────────────────────────────────┼────────────┼──┤
//!   0                                           75 %         95 %  100 % of the ttl
//! ```
//!
//! Each renewal begins this time again. The program has a process group of its own, so that the signals also reach its children.

use std::io::{self, IsTerminal as _};
use std::pin::pin;
use std::process::{Child, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use raft_net_kv::{KvClient, KvError, Lock};
use raft_net_tcp::ClientError;
use serde_json::json;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout, timeout_at};

use super::{CommandOutput, CommandResult, CommandSource, Console, Exit};
use crate::client::command::LockCommand;
use crate::client::watchdog::{LAUNCH, NOT_STARTED, Watchdog};
use crate::common::signals::{self, Signals};
use crate::common::system::{self, Signal};
use crate::common::terminal::print_error;

struct Program {
    group: u32,
    watchdog: Watchdog,
    /// The last signal that was passed on to it.
    forwarded: Option<Signal>,
}

pub(super) async fn run(client: &mut KvClient, command: &LockCommand, console: Console) -> CommandResult {
    if let Err(reason) = system::check_signals() {
        let error = format!("{reason}: the program could outlive the lock. Run this client on Linux");
        return Ok(CommandOutput::error("lock", &error, Exit::Failed));
    }
    let source = console.source;
    let timed_out = sleep(console.timeout.unwrap_or(Duration::MAX));
    if let Some(holder) = client.leader(&command.name).await? {
        print_error(&format!("lock: waiting for the holder, whose key is {}", holder.key));
    }
    let lease = client.keep_lease(command.ttl).await?;
    let id = lease.id();
    let mut signals = Signals::catch();
    let acquired = tokio::select! {
        lock = client.lock(&command.name, lease) => Ok(lock?),
        signal = signals.next() => Err(signal),
        () = timed_out => {
            drop(signals);
            drop(release(client.revoke_lease(id), true).await);
            let error = "timed out: the lock was not acquired, and the command was not started";
            return Ok(CommandOutput::error("lock", error, Exit::Failed));
        }
    };
    let (output, signal) = match acquired {
        Ok(lock) => run_locked(client, lock, command, source, signals).await,
        Err(signal) => {
            drop(signals);
            // Otherwise later contenders wait until the lease expires.
            drop(release(client.revoke_lease(id), source == CommandSource::Prompt).await);
            let exit = Exit::Program(signals::exit_code(signal as i32));
            (CommandOutput::error("lock", "interrupted: the command was not started", exit), Some(signal))
        }
    };
    match (signal, source) {
        (Some(signal), CommandSource::Script) => signals::exit(signal),
        (Some(signal), CommandSource::Prompt) if signal == Signal::Terminate => signals::exit(signal),
        _ => Ok(output),
    }
}

/// Also returns the signal that this process has received, if any.
async fn run_locked(
    client: &mut KvClient,
    lock: Lock,
    command: &LockCommand,
    source: CommandSource,
    signals: Signals,
) -> (CommandOutput, Option<Signal>) {
    let (mut output, signal) = match Program::start(command, &lock, source) {
        Ok((mut program, child)) => match program.supervise(child, &lock, command.ttl / 5, signals).await {
            Ok(status) => (finished(status, lock.token()), program.forwarded),
            Err(error) => {
                let message = format!("the command was stopped: {error}");
                return (CommandOutput::error("lock", &message, Exit::Unknown), program.forwarded);
            }
        },
        Err(error) => {
            let message = format!("cannot start {}: {error}", command.program);
            (CommandOutput::error("lock", &message, Exit::Program(NOT_STARTED)), None)
        }
    };
    if let Err(error) = release(client.unlock(lock), signal.is_some() && source == CommandSource::Prompt).await {
        output.note.get_or_insert(format!("lock: it could not be released, and ends with its lease: {error}"));
    }
    (output, signal)
}

/// Waits for the request that revokes the lease. After Ctrl-C at a prompt or a timeout, the command must also end if
/// there is no majority.
async fn release<T>(request: impl Future<Output = Result<T, KvError>>, is_urgent: bool) -> Result<T, KvError> {
    const URGENT_WAIT: Duration = Duration::from_secs(1);
    let limit = if is_urgent { URGENT_WAIT } else { Duration::MAX };
    timeout(limit, request).await.map_err(|_| ClientError::Timeout { unknown: true })?
}

impl Program {
    fn start(command: &LockCommand, lock: &Lock, source: CommandSource) -> io::Result<(Self, Child)> {
        let mut watchdog = Watchdog::start()?;
        // The input may have further commands. A read from the terminal would suspend a process outside of its group.
        let has_input = source == CommandSource::Arguments && !io::stdin().is_terminal();
        let mut launcher = system::this_program()?;
        launcher
            .args([LAUNCH, &std::process::id().to_string(), &command.program])
            .args(&command.arguments)
            .env("RAFT_LOCK_TOKEN", lock.token().to_string())
            .env("RAFT_LOCK_KEY", lock.key().to_string())
            .stdin(if has_input { Stdio::inherit() } else { Stdio::null() });
        let child = system::spawn_group(&mut launcher)?;
        let group = child.id();
        watchdog.kill_at(group, lock.lease().valid_until());
        system::wait_until_suspended(&child);
        // This client may have been suspended, or the launcher slow. `supervise` then reports the lost lease.
        if Instant::now() < lock.lease().valid_until() {
            system::set_suspended(&child, false);
        } else {
            system::signal_group(group, Signal::Kill);
        }
        Ok((Self { group, watchdog, forwarded: None }, child))
    }

    /// Waits until the program ends. It gets SIGTERM if the lease has less time than `grace`.
    async fn supervise(
        &mut self,
        mut child: Child,
        lock: &Lock,
        grace: Duration,
        mut signals: Signals,
    ) -> Result<Option<ExitStatus>, KvError> {
        let mut ended = spawn_blocking(move || child.wait().ok());
        let mut lost = pin!(lock.lost());
        let error = loop {
            let deadline = lock.lease().valid_until();
            self.watchdog.kill_at(self.group, deadline);
            if deadline.saturating_duration_since(Instant::now()) <= grace {
                self.signal(Signal::Terminate);
                drop(timeout_at(deadline.into(), &mut ended).await);
                break KvError::LeaseLost(lock.lease().id());
            }
            tokio::select! {
                biased;
                error = &mut lost => break error,
                status = &mut ended => {
                    if Instant::now() < deadline {
                        // Its children must not outlive the lock.
                        self.signal(Signal::Kill);
                        return Ok(status.ok().flatten());
                    }
                    // This process was suspended, and the watchdog has killed the program.
                    break KvError::LeaseLost(lock.lease().id());
                }
                signal = signals.next() => {
                    // The program may ignore Ctrl-C, and the user must still get the prompt back.
                    let is_repeated = signal == Signal::Interrupt && self.forwarded == Some(signal);
                    if signal == Signal::Interrupt && !is_repeated {
                        print_error("lock: the program is interrupted; if it continues, another Ctrl-C kills it");
                    }
                    self.signal(if is_repeated { Signal::Kill } else { signal });
                    self.forwarded = Some(signal);
                }
                () = sleep(CHECK_INTERVAL) => {}
            }
        };
        self.signal(Signal::Kill);
        Err(error)
    }

    fn signal(&self, signal: Signal) {
        system::signal_group(self.group, signal);
    }
}

fn finished(status: Option<ExitStatus>, token: u64) -> CommandOutput {
    let code_of = |status: ExitStatus| {
        system::ending_signal(status).map(signals::exit_code).or_else(|| status.code()?.try_into().ok())
    };
    let code = status.and_then(code_of).unwrap_or(u8::MAX);
    let output = CommandOutput::ok("lock", String::new(), json!({"ok": code == 0, "token": token, "status": code}));
    CommandOutput { exit: if code == 0 { Exit::Ok } else { Exit::Program(code) }, ..output }
}

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
