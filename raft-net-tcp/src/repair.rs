//! Repairs the directory of a damaged server before the server starts (faults D2, D8, M10).
//!
//! * **Repair.** The server fetches the damaged blocks from the other servers and checks them by hash. Several damaged
//!   servers can repair each other, as long as each block has an intact copy (fault D14).
//! * **Reset.** If damage may hide its vote or an entry that it has acknowledged, or no other server has the missing
//!   blocks, the server discards its log and creates an empty one. This is a new disk (fault M10), which counts towards
//!   no quorum. The server then [rejoins](RecoveryContext::rejoin): the cluster removes this member and adds it again.
//!
//! The directory stays locked and closed during all this, so the server neither votes nor acknowledges entries.
//!
//! A reset is safe once the other servers have a leader that does not depend on this server.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use raft_core::{Configuration, HistoryId, NodeId};
use raft_kv::repair::{Diagnosis, is_reset_pending, reset};
use raft_kv::{DiskError, FileDisk, Genesis, LogOptions, OpenError};
use tokio::time::sleep;

use crate::address::ServerAddress;
use crate::client::{Client, ClientError, ClientOptions};
use crate::client_connection::Identity;
use crate::config::{check_exposure, draw_incarnation};
use crate::handshake::Role;
use crate::protocol::MemberRole;
use crate::server::BindError;
use crate::tls::Tls;

mod fetch;
mod reset_delay;
mod serve;

use fetch::FetchResult;
use reset_delay::{ResetDelay, rejoin_timeout};

/// Input for repairing a directory.
#[derive(Clone, Debug)]
pub struct RecoveryContext {
    /// This server.
    pub id: NodeId,
    /// Its directory. No process may have it open.
    pub dir: PathBuf,
    /// The cluster and its initial members.
    pub genesis: Genesis,
    /// Options of the block log.
    pub options: LogOptions,
    /// The address on which this server listens.
    pub listen: SocketAddr,
    /// The address under which other machines reach this server.
    pub address: ServerAddress,
    /// The other servers.
    pub peers: BTreeMap<NodeId, ServerAddress>,
    /// Encrypts and authenticates the connections.
    pub tls: Option<Tls>,
    /// As in [`ServerConfig::insecure`](crate::ServerConfig::insecure).
    pub insecure: bool,
    /// The history of this server, if it is known. Servers of other histories are not asked.
    pub history: HistoryId,
    /// The [election timeout](crate::ServerConfig::election_timeout) of this server.
    pub election_timeout: Duration,
}

/// The result of a repair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RepairOutcome {
    /// The log is complete again.
    Repaired {
        /// Number of damaged places.
        places: usize,
        /// Blocks fetched from each server.
        fetched: BTreeMap<NodeId, u64>,
    },
    /// The log is empty, and the server must [`rejoin`](RecoveryContext::rejoin).
    Reset {
        /// Why a repair was impossible.
        reason: String,
        /// The directory that contains the old files.
        old_files: PathBuf,
        /// Resets within the last day, including this one.
        resets: usize,
    },
}

/// Reasons why a directory was not repaired. Its log is unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RepairError {
    /// The directory cannot be read or written.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The intact blocks cannot be served on this address.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// There is no other server.
    #[error("{what}, and there is no other server to repair it from: restore {} from its latest backup", dir.display())]
    NoPeers {
        /// The damage.
        what: String,
        /// The directory.
        dir: PathBuf,
    },
}

impl RecoveryContext {
    /// Repairs the directory, or resets it if that is impossible. Waits for the other servers without a time limit.
    /// Meanwhile they can fetch the intact blocks of this directory (fault D14).
    pub async fn repair(&self, mut report: impl FnMut(String)) -> Result<RepairOutcome, RepairError> {
        check_exposure(self.listen, self.tls.as_ref(), self.insecure)?;
        loop {
            let outcome = tokio::select! {
                outcome = self.try_to_repair(&mut report) => outcome,
                never = self.serve_blocks() => match never {},
            };
            match outcome {
                Err(RepairError::Open(OpenError::Disk(DiskError::Exhausted { what }))) => {
                    report(format!("{what}; trying again"));
                    sleep(RETRY_PAUSE).await;
                }
                outcome => return outcome,
            }
        }
    }

    async fn try_to_repair(&self, mut report: impl FnMut(String)) -> Result<RepairOutcome, RepairError> {
        let disk = self.lock()?;
        if is_reset_pending(&disk) {
            return Ok(self.reset_now(disk, "an earlier reset was interrupted".into())?);
        }
        let (reason, disk) = match Diagnosis::of(disk, &self.genesis)? {
            Diagnosis::Repairable(mut repair) => {
                repair.damage().iter().for_each(|finding| report(finding.to_string()));
                match self.fetch(&mut repair, &mut report).await? {
                    FetchResult::Complete(fetched) => {
                        repair.finish()?;
                        return Ok(RepairOutcome::Repaired { places: repair.damage().len(), fetched });
                    }
                    FetchResult::Impossible(reason) => (reason, repair.into_disk()),
                }
            }
            Diagnosis::Unrepairable { what, disk } => (what, disk),
        };
        self.reset_when_safe(disk, reason, &mut report).await
    }

    /// Resets the directory as soon as that is safe.
    pub async fn reset(&self, reason: String, mut report: impl FnMut(String)) -> Result<RepairOutcome, RepairError> {
        let disk = self.lock()?;
        self.reset_when_safe(disk, reason, &mut report).await
    }

    /// Keeps other processes from opening the directory (fault D7).
    fn lock(&self) -> Result<FileDisk, OpenError> {
        FileDisk::open(&self.dir, || ()).map_err(OpenError::Disk)
    }

    async fn reset_when_safe(
        &self,
        disk: FileDisk,
        reason: String,
        report: &mut impl FnMut(String),
    ) -> Result<RepairOutcome, RepairError> {
        if self.peers.is_empty() {
            return Err(self.no_peers(reason));
        }
        ResetDelay::of(&self.dir).wait(&reason, report).await;
        self.wait_for_leader(&reason, report).await;
        Ok(self.reset_now(disk, reason)?)
    }

    fn reset_now(&self, disk: FileDisk, reason: String) -> Result<RepairOutcome, OpenError> {
        let old_files = reset(disk, &self.genesis, draw_incarnation(), self.options)?;
        Ok(RepairOutcome::Reset { reason, old_files, resets: ResetDelay::of(&self.dir).resets })
    }

    /// A leader may still count responses that this server sent before it closed its files. Without a quorum of newer
    /// responses it steps down within an election timeout. So the same leader must lead for longer than that, in one
    /// term. Twice the timeout allows for late ticks.
    async fn wait_for_leader(&self, reason: &str, report: &mut impl FnMut(String)) {
        let mut client = self.client();
        let history = if self.history.is_known() { format!(" in history {}", self.history) } else { String::new() };
        report(format!("the log must be reset ({reason}): waiting until the other servers have a leader{history}"));
        let (mut leader, mut since) = (None, Instant::now());
        loop {
            let asked = Instant::now();
            let status = client.leader_status().await;
            let found = status.as_ref().map(|status| (status.id, status.term));
            // The leader may have a longer timeout than this server (fault N10).
            let timeout =
                status.map(|status| status.activity.election_timeout).unwrap_or_default().max(self.election_timeout);
            if found.is_none() || found != leader {
                (leader, since) = (found, Instant::now());
            } else if asked.saturating_duration_since(since) > timeout.saturating_mul(2) {
                return;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    fn no_peers(&self, what: String) -> RepairError {
        RepairError::NoPeers { what, dir: self.dir.clone() }
    }

    /// Adds the addresses that a configuration contains. Those in `moved` take precedence.
    pub(crate) fn with_addresses(
        mut self,
        configuration: &Configuration,
        moved: &BTreeMap<NodeId, ServerAddress>,
    ) -> Self {
        for member in configuration.members().into_iter().filter(|member| *member != self.id) {
            if let Some(address) = moved.get(&member).cloned().or_else(|| configuration.address(member)?.parse().ok()) {
                self.peers.insert(member, address);
            }
        }
        self
    }

    pub(crate) fn client(&self) -> Client {
        let identity = Identity { cluster: self.genesis.cluster.0, client: u64::from(self.id.0), role: Role::Admin };
        let mut client = Client::new(self.peers.clone(), identity, ClientOptions::default());
        client.history = self.history;
        client.with_tls(self.tls.clone())
    }

    /// After a reset: removes this server from the cluster, adds it again, and waits until it is a voter. The server
    /// must already run.
    pub async fn rejoin(&self, mut report: impl FnMut(String)) {
        let mut servers = self.peers.clone();
        servers.insert(self.id, self.address.clone());
        let mut client = Self { peers: servers, ..self.clone() }.client();
        let (mut removed_at, mut removals) = (None::<Instant>, 0_u32);
        let mut reported = None;
        loop {
            let own_status = client.status(self.id).await;
            if own_status
                .is_ok_and(|status| status.is_settled() && status.member_role(self.id) == Some(MemberRole::Voter))
            {
                return;
            }
            let own = client.members().await.map(|list| list.members.into_iter().find(|member| member.id == self.id));
            let must_remove = removed_at.is_none_or(|since| since.elapsed() > rejoin_timeout(removals));
            let result = match own.map(|own| own.map(|member| member.role)) {
                Ok(Some(MemberRole::CatchingUp | MemberRole::Learner | MemberRole::Voter)) if !must_remove => Ok(()),
                Ok(Some(_)) => client.remove_member(self.id).await.map(|_| {
                    (removed_at, removals) = (Some(Instant::now()), removals.saturating_add(1));
                }),
                Ok(None) => {
                    removed_at = removed_at.or_else(|| Some(Instant::now()));
                    client.add_member(self.id, self.address.as_str()).await.map(|_| ())
                }
                Err(error) => Err(error),
            };
            match result {
                Ok(()) | Err(ClientError::Waiting { .. }) => {}
                Err(error) if reported.as_ref() == Some(&error) => {}
                Err(error) => report(format!("waiting to rejoin the cluster: {}", reported.insert(error))),
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}

impl std::fmt::Display for RepairOutcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Repaired { places, fetched } => {
                write!(f, "repaired: damage in {places} place{}", if *places == 1 { "" } else { "s" })?;
                fetched.iter().try_for_each(|(peer, count)| write!(f, "; {count} blocks from server {peer}"))
            }
            Self::Reset { reason, old_files, resets } => {
                write!(f, "reset: {reason}; the old files are in {}", old_files.display())?;
                if *resets < 2 {
                    return Ok(());
                }
                write!(f, "; {resets} resets within a day: check the disk and the memory of this machine")
            }
        }
    }
}

const RETRY_PAUSE: Duration = Duration::from_millis(500);
