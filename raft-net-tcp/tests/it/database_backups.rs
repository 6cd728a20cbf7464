//! Local and remote backups of a `Database`, which are new snapshots.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use raft_core::NodeId;
use raft_net_tcp::{BackupError, BackupInfo, Cause, Client, Database, MetadataRow, OnDisk, Options, Raft, RaftClient};
use raft_typed::codec;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::cluster::{PATIENCE, within};

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_has_no_deleted_value_from_the_log_or_from_a_stored_reply() -> Result<(), Cause> {
    let dir = tempfile::tempdir()?;
    let notes = Notes::new();
    let raft = start(dir.path(), &notes).await?;
    let mut writer = RaftClient::<OnDisk<Notes>>::new(raft.address().unwrap(), within(PATIENCE));
    writer.write(&(1, Some("kept".into()))).await?;
    writer.write(&(2, Some("forgotten".into()))).await?;
    assert_eq!(writer.write(&(2, None)).await?.as_deref(), Some("forgotten"));

    let [local, remote] = ["local", "remote"].map(|name| dir.path().join(name));
    raft.backup(&local).await?;
    operator(&raft).backup(&remote).await?;
    raft.shutdown().await?;
    assert_eq!(notes.snapshots.borrow().taken, 2, "no snapshot is written to the log's directory");

    for path in [local, remote] {
        assert!(!String::from_utf8_lossy(&std::fs::read(&path)?).contains("forgotten"), "{path:?}");
        let options = Options::new(1, [(1, "127.0.0.1:0")], path.with_extension("restored"));
        let restored = Notes::new();
        options.clone().restore(&path, restored.on_disk(), &[]).await?;
        let raft = raft_net_tcp::start(options, restored.on_disk()).await?.with_timeout(PATIENCE);
        assert_eq!(raft.read(Notes::rows).await?, [(1, "kept".into())].into());
        raft.shutdown().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn other_backups_and_snapshots_wait_for_a_backup_but_writes_do_not() -> Result<(), Cause> {
    let dir = tempfile::tempdir()?;
    let notes = Notes::new();
    let raft = start(dir.path(), &notes).await?;
    let (resume, stalled) = begin_stalled_backup(&raft, &notes).await;
    raft.write((1, Some("later".into()))).await?;

    let client = operator(&raft);
    let [local, remote] = ["local", "remote"].map(|name| dir.path().join(name));
    let mut others = pin!(async { tokio::join!(raft.backup(&local), client.backup(&remote), raft.snapshot()) });
    // This is longer than the server holds back a request for the first chunk.
    assert!(timeout(Duration::from_secs(1), &mut others).await.is_err());
    drop(resume);

    let (local, remote, snapshot) = others.await;
    snapshot?;
    let first = stalled.await??;
    assert!(local?.last > first.last && remote?.last > first.last);
    assert_eq!(notes.snapshots.borrow().most_at_once, 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_ends_a_stalled_backup_and_releases_its_snapshot() -> Result<(), Cause> {
    let dir = tempfile::tempdir()?;
    let notes = Notes::new();
    let raft = start(dir.path(), &notes).await?;
    let (_resume, _stalled) = begin_stalled_backup(&raft, &notes).await;
    raft.shutdown().await?;
    assert_eq!(notes.snapshots.borrow().open, 0);
    Ok(())
}

/// Starts a server, and writes until it has compacted its log.
async fn start(dir: &Path, notes: &Notes) -> Result<Raft<OnDisk<Notes>>, Cause> {
    let mut options = Options::new(1, [(1, "127.0.0.1:0")], dir.join("log"));
    options.raft.limits.snapshot_every_bytes = Some(10_000);
    let raft = raft_net_tcp::start(options, notes.on_disk()).await?.with_timeout(PATIENCE);
    while raft.status().borrow().as_ref().is_none_or(|status| status.snapshot_index.0 == 0) {
        raft.write((0, Some("x".repeat(10_000)))).await?;
        raft.write((0, None)).await?;
    }
    Ok(raft)
}

fn operator(raft: &Raft<OnDisk<Notes>>) -> Client {
    Client::new([(NodeId(1), raft.address().unwrap())], within(PATIENCE))
}

/// Begins a backup whose output blocks until the returned sender is dropped.
async fn begin_stalled_backup(
    raft: &Raft<OnDisk<Notes>>,
    notes: &Notes,
) -> (mpsc::Sender<()>, JoinHandle<Result<BackupInfo, BackupError>>) {
    let (resume, resumed) = mpsc::channel();
    let client = operator(raft);
    let backup = tokio::spawn(async move { client.backup_to(StalledOutput(resumed)).await });
    let mut snapshots = notes.snapshots.subscribe();
    timeout(PATIENCE, snapshots.wait_for(|snapshots| snapshots.open == 1)).await.unwrap().unwrap();
    (resume, backup)
}

struct StalledOutput(mpsc::Receiver<()>);

impl Write for StalledOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.recv().unwrap_err();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Texts by their numbers. A command replaces or deletes one, and returns the previous text.
#[derive(Clone)]
struct Notes {
    rows: Arc<Mutex<BTreeMap<u32, String>>>,
    metadata_rows: Arc<Mutex<BTreeMap<u32, Vec<u8>>>>,
    snapshots: watch::Sender<Snapshots>,
    runtime: Handle,
}

#[derive(Default)]
struct Snapshots {
    taken: u32,
    open: u32,
    most_at_once: u32,
}

/// Stands for the read transaction of a snapshot.
struct OpenSnapshot(watch::Sender<Snapshots>);

impl Drop for OpenSnapshot {
    fn drop(&mut self) {
        self.0.send_modify(|snapshots| snapshots.open -= 1);
    }
}

impl Notes {
    fn new() -> Self {
        let snapshots = watch::Sender::default();
        Self { rows: Arc::default(), metadata_rows: Arc::default(), snapshots, runtime: Handle::current() }
    }

    fn on_disk(&self) -> OnDisk<Self> {
        let notes = self.clone();
        OnDisk::new(move || Ok(notes.clone()))
    }

    fn rows(&self) -> BTreeMap<u32, String> {
        self.rows.lock().unwrap().clone()
    }
}

impl Database for Notes {
    type Command = (u32, Option<String>);
    type Reply = Option<String>;

    fn metadata_rows(&self) -> Result<Vec<MetadataRow>, Cause> {
        Ok(self.metadata_rows.lock().unwrap().clone().into_iter().collect())
    }

    fn has_data(&self) -> Result<bool, Cause> {
        Ok(!self.rows().is_empty())
    }

    fn begin(&mut self) -> Result<(), Cause> {
        Ok(())
    }

    fn apply(&mut self, (number, text): Self::Command) -> Result<Self::Reply, Cause> {
        let mut rows = self.rows.lock().unwrap();
        Ok(if let Some(text) = text { rows.insert(number, text) } else { rows.remove(&number) })
    }

    fn commit(&mut self, metadata_rows: impl Iterator<Item = MetadataRow>) -> Result<(), Cause> {
        self.metadata_rows.lock().unwrap().extend(metadata_rows);
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Cause> {
        Ok(())
    }

    fn snapshot(&self) -> Result<impl FnOnce(&mut dyn Write) -> Result<(), Cause> + Send + 'static, Cause> {
        self.snapshots.send_modify(|snapshots| {
            snapshots.taken += 1;
            snapshots.open += 1;
            snapshots.most_at_once = snapshots.most_at_once.max(snapshots.open);
        });
        let open = OpenSnapshot(self.snapshots.clone());
        let bytes = [vec![0; PADDING_BYTES], codec::encode(&self.rows())].concat();
        let runtime = self.runtime.clone();
        Ok(move |out: &mut dyn Write| {
            let _open = open;
            // An async driver writes its rows like this.
            Ok(runtime.block_on(async { out.write_all(&bytes) })?)
        })
    }

    fn restore(&mut self, snapshot: &mut dyn Read, rows: impl Iterator<Item = MetadataRow>) -> Result<(), Cause> {
        let mut bytes = Vec::new();
        snapshot.read_to_end(&mut bytes)?;
        *self.rows.lock().unwrap() = codec::decode(&bytes[PADDING_BYTES..])?;
        self.commit(rows)
    }

    fn clear(&mut self) -> Result<(), Cause> {
        self.rows.lock().unwrap().clear();
        self.metadata_rows.lock().unwrap().clear();
        Ok(())
    }
}

/// Makes a snapshot longer than the chunks that the server encodes ahead of a backup's reader.
const PADDING_BYTES: usize = 5 << 20;
