//! How a server opens its storage.

use std::task::Waker;

use raft_core::{Configuration, Incarnation, NodeId, Storage};

use crate::error::Cause;

/// Opens the storage of a server: at its start, and again after a fault. A closure `|context: &StorageContext|` that
/// returns a `Result` implements this trait.
pub trait OpenStorage: Send + 'static {
    /// The open storage.
    type Storage: Storage + 'static;

    /// Opens the storage, or creates it from `context`. Runs on the thread of the server, and may block.
    fn open(&mut self, context: &StorageContext) -> Result<Self::Storage, Cause>;

    /// Closes the storage at the end of a run. May block. Default: drops it.
    fn close(&mut self, storage: &mut Self::Storage) {
        let _ = storage;
    }
}

/// The parameters of a storage.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StorageContext {
    /// The server.
    pub id: NodeId,
    /// The name of its cluster.
    pub cluster: String,
    /// Whether the server was started to join a running cluster.
    pub join: bool,
    /// The initial members, for a new storage.
    pub configuration: Configuration,
    /// A random identifier, for a new storage (fault M10).
    pub incarnation: Incarnation,
    /// A storage that writes in the background wakes this whenever a write has become durable, or has failed.
    pub waker: Waker,
}

impl<S: Storage + 'static, F: FnMut(&StorageContext) -> Result<S, Cause> + Send + 'static> OpenStorage for F {
    type Storage = S;

    fn open(&mut self, context: &StorageContext) -> Result<S, Cause> {
        self(context)
    }
}
