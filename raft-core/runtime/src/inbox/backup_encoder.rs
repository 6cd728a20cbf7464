//! Encodes the fresh state of a backup on a thread, as fast as its reader takes the chunks.
//!
//! The thread runs the user's code, which may write from within an async driver's `block_on`. So it blocks on a channel
//! of the standard library, and never enters a runtime itself.

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

use raft_core::Bytes;
use raft_core::error::SnapshotError;
use raft_core::internals::BackupReceiver;
use raft_core::machine::FrozenState;
use raft_core::storage::{SnapshotChunk, SnapshotMeta};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::inbox::{Inbox, Shared};
use crate::threads::spawn_thread;

/// The reader's end of an encoder. Dropping it ends the thread.
#[derive(Debug)]
pub(super) struct EncodedChunks {
    chunks: UnboundedReceiver<Result<SnapshotChunk, SnapshotError>>,
    signals: Sender<Signal>,
}

/// Lets the server end an encoder's thread, which keeps a database open.
pub(crate) struct RunningEncoder {
    signals: Sender<Signal>,
    /// Disconnects when the thread has dropped the state.
    ended: Receiver<()>,
}

/// The thread's ends of the channels.
struct Encoder {
    chunks: UnboundedSender<Result<SnapshotChunk, SnapshotError>>,
    signals: Receiver<Signal>,
}

/// The encoder waits for one of these after each chunk.
enum Signal {
    Continue,
    Cancel,
}

impl EncodedChunks {
    /// Also returns the receiver for the captured state, which starts the encoder.
    pub(super) fn new(inbox: &Inbox) -> (Self, BackupReceiver) {
        let (chunk_sender, chunks) = unbounded_channel();
        let (signals, signal_receiver) = channel();
        // The encoder may be two chunks ahead of its reader.
        drop(signals.send(Signal::Continue));

        let encoder = Encoder { chunks: chunk_sender, signals: signal_receiver };
        let shared = inbox.shared.clone();
        let cancel = signals.clone();
        let receiver = BackupReceiver::new(move |meta, state| encoder.start(&shared, cancel, meta, state));
        (Self { chunks, signals }, receiver)
    }

    /// Waits for the next chunk. This is cancel safe.
    pub(super) async fn next(&mut self) -> Result<SnapshotChunk, SnapshotError> {
        let chunk = self.chunks.recv().await;
        // This fails if the encoder has finished.
        drop(self.signals.send(Signal::Continue));
        chunk.unwrap_or_else(|| Err(failed("the server has stopped or halted, or its state machine has panicked")))
    }
}

impl Drop for EncodedChunks {
    fn drop(&mut self) {
        drop(self.signals.send(Signal::Cancel));
    }
}

impl RunningEncoder {
    /// Fails the backup unless it's completely encoded, and blocks until its state is dropped.
    pub(crate) fn end(self) {
        drop(self.signals.send(Signal::Cancel));
        // Nothing is ever sent.
        _ = self.ended.recv();
    }
}

impl Encoder {
    fn start(self, shared: &Shared, signals: Sender<Signal>, meta: SnapshotMeta, state: FrozenState) {
        // A paused clock wouldn't wait for a thread, so the whole state is encoded at once.
        if shared.options.executor.is_virtual() {
            return self.encode(&meta, state, || Ok(()));
        }

        let (alive, ended) = channel();
        *shared.backup_encoder.lock() = Some(RunningEncoder { signals, ended });
        let chunks = self.chunks.clone();
        let run = move || {
            let _alive: Sender<()> = alive;
            self.encode(&meta, state, || self.wait_for_reader());
        };
        if let Err(error) = spawn_thread(shared.options.id, "-backup", run) {
            drop(chunks.send(Err(failed(&error.to_string()))));
        }
    }

    /// Sends the chunks of `state`, and then an empty last one or the error. Calls `wait` after each chunk with data.
    fn encode(&self, meta: &SnapshotMeta, state: FrozenState, wait: impl Fn() -> Result<(), SnapshotError>) {
        let mut offset = 0;
        let mut send = |data| {
            let chunk = SnapshotChunk { meta: meta.clone(), offset, data, done: false };
            offset += chunk.data.len() as u64;
            self.chunks.send(Ok(chunk)).map_err(|_| failed("its reader has left"))?;
            wait()
        };
        let written = state.write_to(&mut send).map(drop);
        let last = written.map(|()| SnapshotChunk { meta: meta.clone(), offset, data: Bytes::new(), done: true });
        drop(self.chunks.send(last));
    }

    fn wait_for_reader(&self) -> Result<(), SnapshotError> {
        match self.signals.recv_timeout(PAUSE_MAX) {
            Ok(Signal::Continue) => Ok(()),
            // If the reader has cancelled, it doesn't receive this error.
            Ok(Signal::Cancel) | Err(RecvTimeoutError::Disconnected) => Err(failed("the server has stopped")),
            Err(RecvTimeoutError::Timeout) => Err(failed("its reader has paused for too long")),
        }
    }
}

fn failed(what: &str) -> SnapshotError {
    SnapshotError::Failed { what: what.into() }
}

/// The longest wait for the reader. A frozen state keeps the values that are overwritten meanwhile, and delays the
/// other snapshots of a database, so a stalled reader must not hold it forever.
const PAUSE_MAX: Duration = Duration::from_mins(1);
