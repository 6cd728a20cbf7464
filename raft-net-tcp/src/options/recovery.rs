//! Replaces a cluster that is lost, by a forced recovery, a restore or an import.
//!
//! `raft-runtime` does that work, but cannot reach the other servers. If those still ran, two clusters would accept
//! writes. So each operation here first checks that they are stopped.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_core::config::PeerAddress;
use raft_core::{Configuration, LogIndex, NodeId, Storage as _};
use raft_kv::BlockLog;
use raft_kv::log::{ClusterId, Genesis, OpenError};
use raft_runtime::{BackupError, BackupInfo, Raft, RaftOptions, Replicated, ServerError};
use tokio::net::lookup_host;
use tokio::time::timeout;

use super::{Options, transport_error};
use crate::address::probe_addresses;
use crate::error::TcpError;
use crate::system;

impl Options {
    /// Makes this server the only member, as [`Builder::force_new_cluster`](crate::Builder::force_new_cluster) does,
    /// after it has checked that the other members are stopped. `assume_stopped` lists those that neither accept nor
    /// refuse a connection, or have no known address, and that the operator has shut down or locked out for good
    /// (fault C7).
    ///
    /// # Panics
    /// Panics unless it runs in a Tokio runtime with the I/O and time drivers enabled.
    pub async fn force_new_cluster(self, assume_stopped: &[NodeId]) -> Result<Option<LogIndex>, ServerError> {
        self.check()?;
        let (newest, address_book) = self.read_members().map_err(|error| ServerError::Storage(Arc::new(error)))?;

        // The log has no address of an initial member, and the list in the options may be shortened or wrong.
        let mut recorded = addresses_in(&newest);
        for id in newest.members().into_iter().filter(|id| *id != self.raft.id) {
            recorded.extend(PeerAddress::last_used(&address_book, id).map(|used| (id, used.address)));
            let has_address = recorded.iter().chain(&self.raft.members).any(|(known, _)| *known == id);
            if !has_address && !assume_stopped.contains(&id) {
                return Err(transport_error(TcpError::OtherServerUnlisted { id }));
            }
        }
        self.check_stopped(&recorded, assume_stopped).await.map_err(transport_error)?;
        Raft::<()>::builder(self.raft).storage(self.files).force_new_cluster().await
    }

    /// Creates the files of this server from a backup, as [`Builder::restore`](crate::Builder::restore) does, after it
    /// has checked that the listed servers and the members in the backup are stopped. `assume_stopped` is as for
    /// [`force_new_cluster`](Self::force_new_cluster).
    ///
    /// # Panics
    /// Panics unless it runs in a Tokio runtime with the I/O and time drivers enabled.
    pub async fn restore<A: Replicated>(
        self,
        backup: &Path,
        initial: A,
        assume_stopped: &[NodeId],
    ) -> Result<LogIndex, BackupError> {
        self.check_restore()?;
        let members = BackupInfo::verify(backup)?.members;
        self.check_stopped(&addresses_in(&members), assume_stopped).await.map_err(transport_error)?;
        Raft::builder(self.raft).storage(self.files).restore(backup, initial).await
    }

    /// Creates the files of this server with existing data, as [`Builder::import`](crate::Builder::import) does, after
    /// it has checked that the other listed servers are stopped. `assume_stopped` is as for
    /// [`force_new_cluster`](Self::force_new_cluster).
    ///
    /// # Panics
    /// Panics unless it runs in a Tokio runtime with the I/O and time drivers enabled.
    pub async fn import<A: Replicated>(self, existing: A, assume_stopped: &[NodeId]) -> Result<(), BackupError> {
        self.check_restore()?;
        self.check_stopped(&[], assume_stopped).await.map_err(transport_error)?;
        Raft::builder(self.raft).storage(self.files).import(existing).await
    }

    /// Makes the checks of a restore that need no backup, because reading one may take long.
    ///
    /// # Errors
    /// Another listed server has a lower id, or the directory is not empty or cannot be written.
    pub fn check_restore(&self) -> Result<(), BackupError> {
        self.check()?;

        // Each restore begins a cluster of its own, so only one server may do it: that with the lowest id.
        let lower_ids = self.raft.members.iter().map(|(id, _)| *id).filter(|id| *id < self.raft.id);
        if let Some(first) = lower_ids.min() {
            return Err(BackupError::NotFirst { first });
        }
        let checked = BlockLog::check_restore(&self.files.dir, self.raft.group);
        Ok(checked.map_err(|error| ServerError::Storage(Arc::new(error)))?)
    }

    /// Reads the newest configuration from this server's files: the last one in the log, or else that of the snapshot.
    /// Also returns the address book.
    fn read_members(&self) -> Result<(Configuration, Bytes), OpenError> {
        let disk = self.files.host_directory()?.disk(self.raft.group, || ()).map_err(OpenError::Disk)?;
        let cluster = ClusterId::from_name(&self.raft.cluster);
        let genesis = Genesis { cluster, group: self.raft.group, configuration: Configuration::new([]) };
        let log = BlockLog::open(disk, genesis, self.files.log)?;
        let newest = log.configurations()?.pop().map(|(_, newest)| newest);
        Ok((newest.unwrap_or(log.snapshot_meta()?.configuration), log.address_book()))
    }

    /// Fails unless all other servers are stopped: those in the options, and those that are `recorded` in the data.
    async fn check_stopped(&self, recorded: &[(NodeId, String)], assume_stopped: &[NodeId]) -> Result<(), TcpError> {
        let RaftOptions { id: this, members, .. } = &self.raft;
        // If the options and the data have different addresses for a server, either may be the current one.
        let servers: BTreeSet<_> =
            members.iter().chain(recorded).map(|(id, address)| (*id, address.as_str())).collect();

        for (id, address) in servers.into_iter().filter(|(id, _)| id != this) {
            let reached = match &self.tcp.streams {
                Some(streams) => streams.open(address, Some(id)).await.map(drop),
                None => probe(address).await,
            };
            match reached {
                Ok(()) => return Err(TcpError::OtherServerRuns { id, address: address.into() }),
                // Only a refused connection shows that a server is stopped: its machine runs, and nothing listens on
                // the port. After any other error, it may run behind a broken network.
                Err(cause) if cause.kind() == io::ErrorKind::ConnectionRefused || assume_stopped.contains(&id) => {}
                Err(cause) => return Err(TcpError::OtherServerMayRun { id, address: address.into(), cause }),
            }
        }
        Ok(())
    }
}

/// Returns the members for which the configuration has an address.
fn addresses_in(members: &Configuration) -> Vec<(NodeId, String)> {
    members.members().into_iter().filter_map(|id| Some((id, members.address(id)?.into()))).collect()
}

/// Opens and closes a TCP connection to `address`. Unlike other connections, it waits for the name server however slow
/// that is, because an earlier address of the name would prove nothing.
async fn probe(address: &str) -> io::Result<()> {
    let addresses = lookup_host(address).await?.collect();
    timeout(system::REFUSAL_DELAY + PROBE_TIMEOUT, probe_addresses(addresses)).await?
}

/// The wait for a server that neither accepts nor refuses a connection. A short one is safe, because such a server does
/// not count as stopped.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
