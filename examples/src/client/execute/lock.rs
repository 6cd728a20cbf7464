//! `lock <name> -- <command>`: runs a program while this client holds a lock.
//!
//! ```text
//!   renewal sent                              SIGTERM      SIGKILL   earliest expiry
//!   ├──────────────────────────────────────────────┼────────────┼──┤
//!   0                                           75 %         95 %  100 % of the ttl
//! ```
//!
//! Each renewal begins this time again. A [`Watchdog`] runs the program, and sends the signals to its descendants too.

use std::io::{self, IsTerminal as _};
use std::pin::pin;
use std::time::{Duration, Instant};

use raft_net_kv::{KvClient, KvError, Lock};
use raft_net_tcp::ClientError;
use serde_json::json;
use tokio::time::{sleep, timeout, timeout_at};

use super::{CommandOutput, CommandResult, CommandSource, Console, Exit};
use crate::client::command::LockCommand;
use crate::client::watchdog::{NOT_STARTED, Watchdog};
use crate::common::signals::{self, Signals};
use crate::common::system::{self, Signal};
use crate::common::terminal::print_error;

struct Program {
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
        Ok(mut program) => match program.supervise(&lock, command.ttl / 5, signals).await {
            Ok(code) => (finished(code, lock.token()), program.forwarded),
            Err(reason) => {
                let message = format!("the command was stopped: {reason}");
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
    fn start(command: &LockCommand, lock: &Lock, source: CommandSource) -> io::Result<Self> {
        // The input may have further commands. A read from the terminal would suspend a process outside of its group.
        let has_input = source == CommandSource::Arguments && !io::stdin().is_terminal();
        let variables = [("RAFT_LOCK_TOKEN", lock.token().to_string()), ("RAFT_LOCK_KEY", lock.key().to_string())];
        let watchdog = Watchdog::start(&command.program, &command.arguments, variables, has_input)?;
        Ok(Self { watchdog, forwarded: None })
    }

    /// Waits until the command has finished, and returns its exit code or the reason why it was stopped. It gets
    /// SIGTERM if the lease has less time than `grace`.
    async fn supervise(&mut self, lock: &Lock, grace: Duration, mut signals: Signals) -> Result<u8, String> {
        let lease_lost = || KvError::LeaseLost(lock.lease().id()).to_string();
        let mut lost = pin!(lock.lost());
        let reason = loop {
            let deadline = lock.lease().valid_until();
            self.watchdog.kill_at(deadline);
            if deadline.saturating_duration_since(Instant::now()) <= grace {
                self.watchdog.signal(Signal::Terminate);
                match timeout_at(deadline.into(), self.watchdog.finished()).await {
                    Ok(_) => return Err(lease_lost()),
                    Err(_) => break lease_lost(),
                }
            }
            tokio::select! {
                biased;
                error = &mut lost => break error.to_string(),
                code = self.watchdog.finished() => {
                    return match code {
                        Some(code) if Instant::now() < deadline => Ok(code),
                        // This process was suspended, and the watchdog has killed the program.
                        Some(_) => Err(lease_lost()),
                        None => Err("its watchdog process has failed".into()),
                    };
                }
                signal = signals.next() => self.forward(signal),
                () = sleep(CHECK_INTERVAL) => {}
            }
        };
        self.watchdog.signal(Signal::Kill);
        let _ = timeout(KILL_TIME, self.watchdog.finished()).await;
        Err(reason)
    }

    fn forward(&mut self, signal: Signal) {
        // The program may ignore Ctrl-C, and the user must still get the prompt back.
        let is_repeated = signal == Signal::Interrupt && self.forwarded == Some(signal);
        if signal == Signal::Interrupt && !is_repeated {
            print_error("lock: the program is interrupted; if it continues, another Ctrl-C kills it");
        }
        self.watchdog.signal(if is_repeated { Signal::Kill } else { signal });
        self.forwarded = Some(signal);
    }
}

fn finished(code: u8, token: u64) -> CommandOutput {
    let output = CommandOutput::ok("lock", String::new(), json!({"ok": code == 0, "token": token, "status": code}));
    CommandOutput { exit: if code == 0 { Exit::Ok } else { Exit::Program(code) }, ..output }
}

const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The longest wait for killed processes. One that hangs in the kernel ends only later, but runs no more of its code.
const KILL_TIME: Duration = Duration::from_secs(2);
