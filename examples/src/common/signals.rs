//! Catches SIGINT and SIGTERM while one command runs.
//!
//! Tokio never removes a signal handler. So a thread receives these signals from the first use on, and passes each to the
//! newest [`Signals`]. If there is none, the signal ends the process, except for Ctrl-C in a program with a prompt.

use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::system::{self, Signal};

/// Receives the signals until it is dropped, except while a newer one exists.
pub(crate) struct Signals(UnboundedReceiver<Signal>);

impl Signals {
    pub(crate) fn catch() -> Self {
        let (sender, receiver) = unbounded_channel();
        senders().push(sender);
        start_thread();
        Self(receiver)
    }

    pub(crate) async fn next(&mut self) -> Signal {
        match self.0.recv().await {
            Some(signal) => signal,
            None => std::future::pending().await,
        }
    }
}

/// From now on, Ctrl-C ends only an [`interruptible`] command, and never the process.
pub(crate) fn enter_prompt() {
    HAS_PROMPT.store(true, Ordering::Relaxed);
    start_thread();
}

/// Runs a command. At a prompt, Ctrl-C drops it, and the result is `None`. If calls are nested, only the innermost ends.
pub(crate) async fn interruptible<T>(command: impl Future<Output = T>) -> Option<T> {
    if !HAS_PROMPT.load(Ordering::Relaxed) {
        return Some(command.await);
    }
    let mut signals = Signals::catch();
    let (output, signal) = tokio::select! {
        biased;
        output = command => (Some(output), signals.0.try_recv().ok()),
        signal = signals.next() => (None, Some(signal)),
    };
    match signal {
        // Ends the line on which the terminal has printed ^C.
        Some(Signal::Interrupt) => super::terminal::print_error(""),
        Some(signal) => exit(signal),
        None => {}
    }
    output
}

/// Whether a signal has arrived since the last call.
pub(crate) fn take_interruption() -> bool {
    WAS_INTERRUPTED.swap(false, Ordering::Relaxed)
}

/// The exit code that a shell reports for a process which this signal has ended.
pub(crate) fn exit_code(signal: i32) -> u8 {
    u8::try_from(signal.saturating_add(128)).unwrap_or(u8::MAX)
}

pub(crate) fn exit(signal: Signal) -> ! {
    std::process::exit(exit_code(signal as i32).into())
}

/// The senders of all existing [`Signals`], oldest first.
fn senders() -> MutexGuard<'static, Vec<UnboundedSender<Signal>>> {
    static SENDERS: Mutex<Vec<UnboundedSender<Signal>>> = Mutex::new(Vec::new());
    let mut senders = SENDERS.lock();
    senders.retain(|sender| !sender.is_closed());
    senders
}

fn start_thread() {
    static START: Once = Once::new();
    START.call_once(|| {
        let (started, start) = std::sync::mpsc::channel::<()>();
        // If the thread fails, the signals end the process, as they do by default.
        std::thread::spawn(|| crate::runtime().map(|runtime| runtime.block_on(forward(|| drop(started)))));
        let _ = start.recv();
    });
}

async fn forward(on_start: impl FnOnce()) -> std::io::Result<()> {
    let mut next_signal = system::stop_signals()?;
    on_start();
    loop {
        let signal = next_signal().await;
        WAS_INTERRUPTED.store(true, Ordering::Relaxed);
        let is_caught = senders().last().is_some_and(|sender| sender.send(signal).is_ok());
        let is_ignored = signal == Signal::Interrupt && HAS_PROMPT.load(Ordering::Relaxed);
        if !is_caught && !is_ignored {
            exit(signal);
        }
    }
}

static HAS_PROMPT: AtomicBool = AtomicBool::new(false);

static WAS_INTERRUPTED: AtomicBool = AtomicBool::new(false);
