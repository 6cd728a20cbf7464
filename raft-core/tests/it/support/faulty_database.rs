//! A database in memory with a simulated disk. It is correct, or has one deliberate mistake.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use raft_suite::DatabaseHarness;
use raft_typed::{Cause, Database, MetadataRow, decode, encode};
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DatabaseFault {
    IgnoresCommands,
    RandomReply,
    RandomData,
    StateInMemory,
    NoTransaction,
    MigratesOutsideTransaction,
    CommitsDataFirst,
    CommitsMetadataFirst,
    CommitsCollectedMetadataFirst,
    DropsEmptyMetadata,
    DoesNotFlush,
    LiveSnapshot,
    RestoreIgnoresMetadata,
    RestoreMerges,
    RestoreDeletesFirst,
    RestoreCommitsDataFirst,
    RestoreIgnoresErrors,
    ClearKeepsData,
    ClearKeepsMetadata,
    ConstantChecksum,
    ChecksumOfCommittedData,
    ChecksumInMemory,
    StaleReader,
    NeverHasData,
    AlwaysHasData,
    TakesMetadataForData,
}

use DatabaseFault::*;

/// A command inserts a row, and its reply is the number of rows.
pub struct Table {
    disk: SharedDisk,
    fault: Option<DatabaseFault>,
    /// Includes the open transaction.
    current: Content,
    /// Number of commands since the database was opened.
    applied: u64,
}

#[derive(Clone, Debug, Default)]
pub struct Content {
    pub data: Data,
    metadata_rows: BTreeMap<u32, Vec<u8>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Data {
    pub rows: Vec<u64>,
    pub migrations: Vec<u32>,
}

#[derive(Clone, Default)]
pub struct SharedDisk(Arc<Mutex<Disk>>);

#[derive(Clone, Default)]
pub struct Disk {
    pub flushed: Content,
    /// The content after each later transaction.
    pub unflushed: Vec<Content>,
    /// Whether `apply` and `snapshot` fail.
    pub is_full: bool,
    pub fails_checksums: bool,
    /// Numbers of calls.
    pub applied: usize,
    pub snapshots: usize,
}

impl SharedDisk {
    pub fn lock(&self) -> MutexGuard<'_, Disk> {
        self.0.lock().unwrap()
    }

    pub fn committed(&self) -> Content {
        let disk = self.lock();
        disk.unflushed.last().unwrap_or(&disk.flushed).clone()
    }

    pub fn open(&self, fault: Option<DatabaseFault>) -> Table {
        Table { disk: self.clone(), fault, current: self.committed(), applied: 0 }
    }

    /// Undoes the last transactions, unless they were flushed.
    pub fn power_failure(&self, transactions: usize) {
        let unflushed = &mut self.lock().unflushed;
        unflushed.truncate(unflushed.len().saturating_sub(transactions));
    }
}

impl Table {
    fn has(&self, fault: DatabaseFault) -> bool {
        self.fault == Some(fault)
    }

    fn check_space(&self) -> Result<(), Cause> {
        if self.disk.lock().is_full { Err("the disk is full".into()) } else { Ok(()) }
    }

    fn store(&self) {
        self.disk.lock().unflushed.push(self.current.clone());
    }

    fn store_if(&self, fault: DatabaseFault) {
        if self.has(fault) {
            self.store();
        }
    }

    fn store_only_metadata(&self) {
        let content = Content { metadata_rows: self.current.metadata_rows.clone(), ..self.disk.committed() };
        self.disk.lock().unflushed.push(content);
    }
}

impl Database for Table {
    type Command = u64;
    type Reply = u64;

    const VERSION: u32 = 2;

    fn metadata_rows(&self) -> Result<Vec<MetadataRow>, Cause> {
        Ok(self.current.metadata_rows.clone().into_iter().collect())
    }

    fn has_data(&self) -> Result<bool, Cause> {
        Ok(match self.fault {
            Some(NeverHasData) => false,
            Some(AlwaysHasData) => true,
            Some(TakesMetadataForData) => !self.current.metadata_rows.is_empty(),
            _ => !self.current.data.rows.is_empty(),
        })
    }

    fn begin(&mut self) -> Result<(), Cause> {
        Ok(())
    }

    fn apply(&mut self, row: u64) -> Result<u64, Cause> {
        static RANDOM: AtomicU64 = AtomicU64::new(0);
        self.check_space()?;
        self.disk.lock().applied += 1;
        self.applied += 1;
        match self.fault {
            Some(IgnoresCommands) => {}
            Some(RandomData) => self.current.data.rows.push(RANDOM.fetch_add(1, Ordering::Relaxed)),
            _ => self.current.data.rows.push(row),
        }
        self.store_if(NoTransaction);
        Ok(match self.fault {
            Some(RandomReply) => RANDOM.fetch_add(1, Ordering::Relaxed),
            Some(StateInMemory) => self.applied,
            _ => self.current.data.rows.len() as u64,
        })
    }

    fn commit(&mut self, metadata_rows: impl Iterator<Item = MetadataRow>) -> Result<(), Cause> {
        self.store_if(CommitsDataFirst);
        for (key, value) in metadata_rows {
            if !(self.has(DropsEmptyMetadata) && value.is_empty()) {
                self.current.metadata_rows.insert(key, value);
            }
            if self.has(CommitsMetadataFirst) {
                self.store_only_metadata();
            }
        }
        if self.has(CommitsCollectedMetadataFirst) {
            self.store_only_metadata();
        }
        self.store();
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Cause> {
        if !self.has(DoesNotFlush) {
            let flushed = self.disk.committed();
            let mut disk = self.disk.lock();
            disk.flushed = flushed;
            disk.unflushed = Vec::new();
        }
        Ok(())
    }

    fn snapshot(&self) -> Result<impl FnOnce(&mut dyn Write) -> Result<(), Cause> + Send + 'static, Cause> {
        self.check_space()?;
        self.disk.lock().snapshots += 1;
        let frozen = self.disk.committed();
        let live = self.has(LiveSnapshot).then(|| self.disk.clone());
        Ok(move |out: &mut dyn Write| Ok(out.write_all(&encode(&live.map_or(frozen, |it| it.committed()).data)?)?))
    }

    fn restore(
        &mut self,
        snapshot: &mut dyn Read,
        metadata_rows: impl Iterator<Item = MetadataRow>,
    ) -> Result<(), Cause> {
        let old = std::mem::take(&mut self.current.data);
        self.store_if(RestoreDeletesFirst);
        let mut bytes = Vec::new();
        match snapshot.read_to_end(&mut bytes) {
            Err(_) if self.has(RestoreIgnoresErrors) => {}
            result => self.current.data = result.map(|_| decode(&bytes))??,
        }
        if self.has(RestoreMerges) {
            let rows = &mut self.current.data.rows;
            rows.extend(old.rows.into_iter().skip(rows.len()));
        }
        self.store_if(RestoreCommitsDataFirst);
        if !self.has(RestoreIgnoresMetadata) {
            self.current.metadata_rows.extend(metadata_rows);
        }
        self.store();
        Ok(())
    }

    fn clear(&mut self) -> Result<(), Cause> {
        match self.fault {
            Some(ClearKeepsData) => self.current.metadata_rows.clear(),
            Some(ClearKeepsMetadata) => self.current.data = Data::default(),
            _ => self.current = Content::default(),
        }
        self.store();
        Ok(())
    }

    fn checksum(&self) -> Result<u64, Cause> {
        if self.disk.lock().fails_checksums {
            return Err("a page is unreadable".into());
        }
        let of = |content: &Content| content.data.rows.iter().fold(1, |sum: u64, row| sum.rotate_left(7) ^ row);
        Ok(match self.fault {
            Some(ConstantChecksum) => 1,
            Some(ChecksumOfCommittedData) => of(&self.disk.committed()),
            Some(ChecksumInMemory) => self.applied,
            _ => of(&self.current),
        })
    }

    fn reader(&self) -> Result<Option<Self>, Cause> {
        Ok(self.has(StaleReader).then(|| self.disk.open(None)))
    }

    fn migrate(&mut self, version: u32) -> Result<(), Cause> {
        self.current.data.migrations.push(version);
        self.store_if(MigratesOutsideTransaction);
        Ok(())
    }
}

pub struct TableHarness {
    fault: Option<DatabaseFault>,
    disks: BTreeMap<u32, SharedDisk>,
}

impl TableHarness {
    pub const fn new(fault: Option<DatabaseFault>) -> Self {
        Self { fault, disks: BTreeMap::new() }
    }
}

impl DatabaseHarness for TableHarness {
    type Database = Table;

    fn open(&mut self, number: u32) -> Result<Table, Cause> {
        Ok(self.disks.entry(number).or_default().open(self.fault))
    }

    fn command(&self, number: u32) -> u64 {
        number.into()
    }

    fn content(&self, table: &Table) -> Result<String, Cause> {
        Ok(format!("{:?}", table.current.data))
    }

    fn power_failure(&mut self, number: u32, writes: u32) {
        self.disks[&number].power_failure(writes as usize);
    }
}
