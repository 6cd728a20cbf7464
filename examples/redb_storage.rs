//! A storage of your own: three servers that keep their logs in redb, an embedded database.
//!
//! ```sh
//! cargo run --features redb --example redb_storage     # each run continues the count of the previous one
//! ```
//!
//! The calls of redb block. [`BlockingStorage`] commits on a thread of its own, and all writes that wait share one
//! transaction. `tests/applications/redb_storage.rs` shows how to check a storage with the conformance suite.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use raft_net_tcp::raft_core::{Message, NodeId, Transport};
use raft_net_tcp::{
    Application, BackendChange, BlockingBackend, BlockingStorage, Cause, Inbox, Raft, RaftOptions, StorageContext,
};
use redb::{Database, ReadableDatabase as _, ReadableTable as _, TableDefinition};

const TABLE: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("raft");

pub(crate) struct Redb(pub(crate) Database);

impl Redb {
    /// Creates the file and its directories if they do not exist. Only their owner can use them, because the log has
    /// all data.
    fn open(path: &Path) -> Result<Self, redb::Error> {
        let path = std::path::absolute(path)?;
        let dirs = path.ancestors().skip(1);
        let missing_dirs = dirs.clone().take_while(|dir| !dir.exists()).count();
        let mut new_dir = DirBuilder::new();
        let mut new_file = File::options();
        #[cfg(unix)]
        {
            use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
            new_dir.mode(0o700);
            new_file.mode(0o600);
        }
        path.parent().map_or(Ok(()), |dir| new_dir.recursive(true).create(dir))?;
        new_file.create(true).append(true).open(&path)?;
        let backend = Self(Database::create(&path)?);
        // redb syncs only the file, but a power failure can undo a new name until its directory is synced too.
        // `File::open` can't open a directory on Windows.
        if cfg!(unix) {
            for dir in dirs.take(missing_dirs + 1) {
                File::open(dir)?.sync_all()?;
            }
        }
        // Creates the table, which a read cannot do.
        backend.commit(&[])?;
        Ok(backend)
    }
}

impl BlockingBackend for Redb {
    type Error = redb::Error;

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, redb::Error> {
        let table = self.0.begin_read()?.open_table(TABLE)?;
        Ok(table.get(key)?.map(|value| value.value().to_vec()))
    }

    fn commit(&self, changes: &[BackendChange]) -> Result<(), redb::Error> {
        let transaction = self.0.begin_write()?;
        let mut table = transaction.open_table(TABLE)?;
        for change in changes {
            match change {
                BackendChange::Put { key, value } => drop(table.insert(&key[..], &value[..])?),
                BackendChange::Delete(keys) => table.retain_in(&keys.start[..]..&keys.end[..], |_, _| false)?,
            }
        }
        drop(table);
        Ok(transaction.commit()?)
    }
}

/// Connects the servers of this process. Any other transport works as well.
#[derive(Clone, Default)]
pub(crate) struct Network(Arc<Mutex<BTreeMap<NodeId, Inbox>>>);

impl Network {
    fn connect(self, inbox: Inbox) -> Result<Self, Cause> {
        self.0.lock().map_err(|error| error.to_string())?.insert(inbox.options().id, inbox);
        Ok(self)
    }
}

impl Transport for Network {
    fn send(&mut self, message: Message) {
        if let Some(inbox) = self.0.lock().ok().and_then(|inboxes| inboxes.get(&message.to).cloned()) {
            inbox.receive(message);
        }
    }
}

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Counter(pub(crate) u64);

impl Application for Counter {
    type Command = u64;
    type Reply = ();

    fn apply(&mut self, amount: u64) {
        self.0 += amount;
    }
}

pub(crate) async fn start(options: RaftOptions, dir: PathBuf, network: Network) -> Result<Raft<Counter>, Cause> {
    let path = dir.join(format!("{}.redb", options.id));
    let builder = Raft::builder(options)
        .storage(move |context: &StorageContext| Ok(BlockingStorage::open(Redb::open(&path)?, context)?))
        .transport(|inbox| network.connect(inbox));
    Ok(builder.start(Counter::default()).await?)
}

#[tokio::main]
async fn main() -> Result<(), Cause> {
    let members = [(1, "one"), (2, "two"), (3, "three")];
    let network = Network::default();
    let start = |id: u32| start(RaftOptions::new(id, members), "data/redb".into(), network.clone());
    let servers = [start(1).await?, start(2).await?, start(3).await?];
    for raft in &servers {
        raft.write(1).await?;
        println!("server {}: the counter is {}", raft.id(), raft.read(|counter| counter.0).await?);
    }
    for raft in servers {
        raft.shutdown().await?;
    }
    Ok(())
}
