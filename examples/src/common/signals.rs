//! Catches SIGINT and SIGTERM while one command runs.
//!
//! Tokio never removes a signal handler. So a thread receives these signals from the first use on, and ends the process if no command
//! catches them.

use std::sync::{Mutex, PoisonError};

use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

/// Receives the signals until it is dropped.
pub(crate) struct Signals(UnboundedReceiver<Signal>);

/// `None` until the thread runs.
static SENDER: Mutex<Option<UnboundedSender<Signal>>> = Mutex::new(None);

impl Signals {
    pub(crate) fn catch() -> Self {
        let (sender, receiver) = unbounded_channel();
        if SENDER.lock().unwrap_or_else(PoisonError::into_inner).replace(sender).is_none() {
            let (started, start) = std::sync::mpsc::channel::<()>();
            // If the thread fails, the signals end the process, as they do by default.
            std::thread::spawn(|| crate::runtime().map(|runtime| runtime.block_on(forward(|| drop(started)))));
            let _ = start.recv();
        }
        Self(receiver)
    }

    pub(crate) async fn next(&mut self) -> Signal {
        match self.0.recv().await {
            Some(signal) => signal,
            None => std::future::pending().await,
        }
    }
}

/// The exit code that a shell reports for a process which this signal has ended.
pub(crate) fn exit_code(signal: i32) -> u8 {
    u8::try_from(signal.saturating_add(128)).unwrap_or(u8::MAX)
}

pub(crate) fn exit(signal: Signal) -> ! {
    std::process::exit(exit_code(signal.as_raw()).into())
}

async fn forward(on_start: impl FnOnce()) -> std::io::Result<()> {
    let mut interrupt = unix::signal(SignalKind::interrupt())?;
    let mut terminate = unix::signal(SignalKind::terminate())?;
    on_start();
    loop {
        let signal = tokio::select! {
            _ = interrupt.recv() => Signal::INT,
            _ = terminate.recv() => Signal::TERM,
        };
        let sender = SENDER.lock().unwrap_or_else(PoisonError::into_inner);
        if sender.as_ref().is_none_or(|sender| sender.send(signal).is_err()) {
            exit(signal);
        }
    }
}
