//! Lets a majority found a cluster alone, by standing in for the servers that haven't started.
//!
//! A cluster is founded by a promise on the disk of every initial member (`founding.rs` in `raft-core`), because an
//! absent one may have data. But servers that keep their directories side by side can simply look. A running server
//! locks the directory of each absent one, creates it if necessary, and stores the same promise that its server would:
//!
//! ```text
//!   data/server-1    running ─┐
//!   data/server-2    running ─┴─ a majority, in one parent directory
//!   data/server-3    absent: server 1 or 2 makes its promise
//! ```
//!
//! The majority must find its own disks in that parent. Otherwise servers on different machines could each stand in for
//! all the others. A log, another promise, the option `join` or unreadable files in a directory prevent the promise.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::task::Waker;
use std::time::Duration;

use raft_core::error::InitRefusal;
use raft_core::internals::{DiskVisit, EmptyServer, Proposal, StalledFounding, StandInError};
use raft_core::storage::{Write, WriteId, WriteOp};
use raft_core::{LogIndex, NodeId, Storage as _};
use raft_kv::BlockLog;
use raft_kv::internals::inspect::Inspection;
use raft_kv::internals::{HostDirectory, repair};
use raft_kv::log::FileDisk;
use raft_runtime::internals::ServerView;
use raft_runtime::{Cause, Error, Inbox, OpenStorage as _, RaftOptions, StorageContext};
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::{Span, info, warn};

use super::BlockFiles;

/// Stands in for the absent servers whenever the founding waits for them. Ends once this server has a log.
pub(crate) async fn stand_in(inbox: Inbox, files: BlockFiles) {
    let mut logged_reason = None;
    loop {
        sleep(POLL_INTERVAL).await;
        let look = |server: &mut dyn ServerView| (server.storage().last_index(), server.stalled_founding());
        let founding = match inbox.inspect(look).await {
            Ok((LogIndex(0), Some(founding))) => founding,
            Ok((LogIndex(1..), _)) | Err(Error::Stopped(_)) => return,
            _ => continue,
        };
        // The notices of the server name the members that a minority waits for.
        if !founding.has_majority(|_| true) {
            continue;
        }

        let neighbours = Neighbours { options: inbox.options().clone(), files: files.clone() };
        let span = Span::current();
        match spawn_blocking(move || span.in_scope(|| neighbours.advance(&founding))).await {
            Ok(Ok(proposal)) => drop(inbox.inspect(|server| server.stand_in(proposal)).await),
            Ok(Err(cause)) => {
                let reason = Some(cause.to_string());
                if reason != logged_reason {
                    warn!("waiting for all servers, because a majority cannot begin alone: {cause}");
                    logged_reason = reason;
                }
                sleep(RETRY_INTERVAL).await;
            }
            Err(_) => return,
        }
    }
}

/// Waits until no server stands in within the parent of `dir`, and keeps it that way until the result is dropped.
/// Returns `None` if none ever has.
pub(super) fn wait_for_stand_in(dir: &Path) -> Option<File> {
    // NFS only grants an exclusive lock on a file that is open for writing.
    let lock = File::options().write(true).open(dir.with_file_name(LOCK_NAME)).ok()?;
    lock.lock().ok()?;
    Some(lock)
}

/// The directories beside that of this server.
struct Neighbours {
    options: RaftOptions,
    files: BlockFiles,
}

/// The locked and empty log of a server that isn't running.
struct AbsentServer {
    report: EmptyServer,
    log: BlockLog<FileDisk>,
    files: BlockFiles,
}

impl Neighbours {
    /// Makes the promises that are due on the disks of absent servers, and returns the proposal that counts them.
    fn advance(&self, founding: &StalledFounding) -> Result<Proposal, Cause> {
        let apart = "the running servers keep their files in different directories";
        if !founding.has_majority(|server| self.has_disk_of(server)) {
            return Err(apart.into());
        }
        // A server that starts now finds its own directory locked, and waits for this lock instead of failing.
        let lock = File::create(self.files.dir.with_file_name(LOCK_NAME))?;
        lock.lock()?;

        let visit = |id, visit: DiskVisit<'_>| match visit {
            DiskVisit::Report { may_create } => Ok(self.open(id, may_create)?.report),
            DiskVisit::Promise(proposal) => self.open(id, false)?.promise(proposal),
        };
        let has_disk = |id| self.dir_of(id).is_some_and(|dir| dir.exists());
        founding.stand_in(has_disk, visit).map_err(|error| match error {
            StandInError::NoMajority => apart.into(),
            StandInError::Disk(cause) => cause,
            // These refusals advise the operator to delete all directories. But an absent server may keep data elsewhere,
            // and a present one may have founded a cluster since its report.
            StandInError::Refused(InitRefusal::OtherPromise(id) | InitRefusal::OtherLineage(id)) => {
                let advice =
                    founding.absent().next().map(|absent| format!(": start server {absent}")).unwrap_or_default();
                format!("server {id} was part of an earlier start with other disks{advice}").into()
            }
            StandInError::Refused(refusal) => refusal.into(),
            StandInError::OtherPromise(id) => {
                let dir = self.dir_of(id).unwrap_or_default();
                format!("{} has another disk or promise: start server {id}", dir.display()).into()
            }
        })
    }

    /// Whether the directory for this server has the disk that it has reported.
    fn has_disk_of(&self, server: &EmptyServer) -> bool {
        let dir = self.dir_of(server.id).map(|dir| HostDirectory::group_dir(&dir, self.options.group));
        dir.and_then(|dir| Inspection::incarnation_of(&dir)) == Some(server.disk)
    }

    /// Locks the directory of server `id` and opens its log, which must be empty.
    fn open(&self, id: NodeId, may_create: bool) -> Result<AbsentServer, Cause> {
        let dir = self.dir_of(id).ok_or("the name of this server's directory does not end with its id")?;
        let group = self.options.group;
        let group_dir = HostDirectory::group_dir(&dir, group);
        let has_data = || format!("{} has the files of a cluster: start server {id}", dir.display());
        // This spares most servers with data the opening of their files, and doesn't read a whole log.
        if Inspection::has_sealed_blocks(&group_dir) || HostDirectory::was_deleted(&dir, group) {
            return Err(has_data().into());
        }
        if !may_create && Inspection::incarnation_of(&group_dir).is_none() {
            return Err(format!("an earlier start had server {id} on a disk that is not in {}", dir.display()).into());
        }

        let host = Some(HostDirectory::open(&dir)?);
        let files = BlockFiles { dir: dir.clone(), host, group, ..self.files.clone() };
        let mut options = self.options.clone();
        options.id = id;
        let log = files.open_log(&StorageContext::new(&options, Waker::noop().clone()))?;
        if log.last_index() > LogIndex(0) || repair::former_membership(log.disk()).is_some() {
            return Err(has_data().into());
        }

        let listed = log.snapshot_meta()?.configuration.voters().to_vec();
        let stored = log.hard_state()?;
        // A storage that was created to join has no initial members, even before it has recorded that.
        if stored.has_joined || listed.is_empty() {
            return Err(InitRefusal::AwaitsInit(id).into());
        }
        Ok(AbsentServer { report: EmptyServer::new(id, log.incarnation(), stored, listed)?, log, files })
    }

    /// Returns the directory of server `id`: that of this server, with the id at its end replaced.
    fn dir_of(&self, id: NodeId) -> Option<PathBuf> {
        let name = self.files.dir.file_name()?.to_str()?;
        let stem = name.strip_suffix(&self.options.id.to_string())?;
        Some(self.files.dir.with_file_name(format!("{stem}{id}")))
    }
}

impl AbsentServer {
    /// Stores this disk's promise unless it has made it before, and returns its report once that is durable.
    fn promise(mut self, proposal: &Proposal) -> Result<EmptyServer, Cause> {
        let EmptyServer { id, disk, .. } = self.report;
        if let Some(promise) = proposal.promise_of(&self.report) {
            let write = WriteId(1);
            self.log.write(Write { id: write, op: WriteOp::HardState(promise) })?;
            while self.log.persisted()? < write {
                std::thread::sleep(Duration::from_millis(1));
            }
            self.files.close(&mut self.log);
            info!("standing in for server {id}, whose directory {} is empty", self.files.dir.display());
        }

        let listed = self.log.snapshot_meta()?.configuration.voters().to_vec();
        Ok(EmptyServer::new(id, disk, self.log.hard_state()?, listed)?)
    }
}

/// The file in the parent directory that a server locks while it stands in.
const LOCK_NAME: &str = "stand-in.lock";

/// The pause between two looks at the founding. It's one tick by default, so the first start is hardly delayed.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The pause after a failed attempt, which may have opened and synced several logs.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
