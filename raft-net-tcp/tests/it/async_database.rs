//! A database with an async driver waits with `block_on`, which panics on a thread that runs async tasks.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::sync::Arc;

use raft_net_tcp::{Cause, Database, MetadataRow, OnDisk, Options, Queries, Query, Raft, RaftClient};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, MutexGuard};
use tokio::task::block_in_place;

use crate::cluster::{PATIENCE, within};

#[tokio::test(flavor = "multi_thread")]
async fn a_database_may_call_block_on_in_each_method() -> Result<(), Cause> {
    let dir = tempfile::tempdir()?;
    let options = |id: u32| Options::new(id, [(id, "127.0.0.1:0")], dir.path().join(id.to_string()));

    // An import, a start, a write and a remote query.
    let existing = database(5);
    options(1).import(existing.unopened(), &[]).await?;
    let first = raft_net_tcp::start(options(1), existing).await?.with_timeout(PATIENCE);
    first.write(1).await?;
    let mut client = RaftClient::<OnDisk<Driver>>::new(first.address().unwrap(), within(PATIENCE));
    assert_eq!(client.read(&Sum).await?, 6);

    // A snapshot for a new server.
    first.add_member(1, first.address().unwrap()).await?;
    let second = raft_net_tcp::start(options(2).join("127.0.0.1:0"), database(0)).await?;
    first.add_member(2, second.address().unwrap()).await?;
    assert_eq!(sum(&second).await, 6);

    // A backup and its restore. That would probe the port of server 2, which another test may have taken by then.
    first.remove_member(2).await?;
    let backup = dir.path().join("backup");
    first.backup(&backup).await?;
    first.shutdown().await?;
    let restored = Options::new(1, [(1, "127.0.0.1:0")], dir.path().join("restored"));
    restored.clone().restore(&backup, database(0), &[]).await?;
    assert_eq!(sum(&raft_net_tcp::start(restored, database(0)).await?).await, 6);
    Ok(())
}

async fn sum(raft: &Raft<OnDisk<Driver>>) -> u64 {
    raft.with_timeout(PATIENCE).read(|driver| block_in_place(|| driver.content().sum)).await.unwrap()
}

fn database(sum: u64) -> OnDisk<Driver> {
    let runtime = Handle::current();
    let content = Arc::new(Mutex::new(Content { sum, rows: BTreeMap::new() }));
    OnDisk::new(move || Ok(Driver { runtime: runtime.clone(), content: content.clone() }))
}

/// It has no transactions, because nothing crashes in this test.
struct Driver {
    runtime: Handle,
    content: Arc<Mutex<Content>>,
}

#[derive(Default)]
struct Content {
    sum: u64,
    rows: BTreeMap<u32, Vec<u8>>,
}

impl Driver {
    fn content(&self) -> MutexGuard<'_, Content> {
        self.runtime.block_on(self.content.lock())
    }
}

#[derive(Serialize, Deserialize)]
struct Sum;

impl Query<Driver> for Sum {
    type Answer = u64;

    fn answer(self, driver: &Driver) -> u64 {
        driver.content().sum
    }
}

impl Database for Driver {
    type Command = u64;
    type Reply = ();

    const QUERIES: Queries<Self> = Queries::of::<Sum>();

    fn metadata_rows(&self) -> Result<Vec<MetadataRow>, Cause> {
        Ok(self.content().rows.clone().into_iter().collect())
    }

    fn has_data(&self) -> Result<bool, Cause> {
        Ok(self.content().sum > 0)
    }

    fn begin(&mut self) -> Result<(), Cause> {
        self.flush()
    }

    fn apply(&mut self, amount: u64) -> Result<(), Cause> {
        self.content().sum += amount;
        Ok(())
    }

    fn commit(&mut self, rows: impl Iterator<Item = MetadataRow>) -> Result<(), Cause> {
        self.content().rows.extend(rows);
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Cause> {
        drop(self.content());
        Ok(())
    }

    fn snapshot(&self) -> Result<impl FnOnce(&mut dyn Write) -> Result<(), Cause> + Send + 'static, Cause> {
        let sum = self.content().sum;
        let runtime = self.runtime.clone();
        Ok(move |out: &mut dyn Write| Ok(out.write_all(&runtime.block_on(async { sum.to_le_bytes() }))?))
    }

    fn restore(&mut self, snapshot: &mut dyn Read, rows: impl Iterator<Item = MetadataRow>) -> Result<(), Cause> {
        let mut sum = [0; 8];
        snapshot.read_exact(&mut sum)?;
        *self.content() = Content { sum: u64::from_le_bytes(sum), rows: rows.collect() };
        Ok(())
    }

    fn clear(&mut self) -> Result<(), Cause> {
        *self.content() = Content::default();
        Ok(())
    }

    fn checksum(&self) -> Result<u64, Cause> {
        Ok(self.content().sum)
    }

    fn size(&self) -> Result<Option<u64>, Cause> {
        Ok(Some(self.content().sum))
    }
}
