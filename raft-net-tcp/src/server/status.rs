//! Collects the status that a server reports to remote clients. `wire/status.rs` has its form.

use std::time::Duration;

use raft_core::error::Fault;
use raft_core::status::Status;
use raft_core::{LogIndex, Term};
use raft_kv::BlockLog;
use raft_kv::log::FileDisk;
use raft_runtime::internals::ServerView;
use raft_runtime::{Error, Inbox, RaftOptions};

use super::TcpState;
use crate::tls;
use crate::wire::status::{ServerDetails, ServerStatus};

impl TcpState {
    /// Collects the status of a group on this server, from the event loop and from the connections.
    pub(super) async fn status(&self, inbox: &Inbox) -> Result<ServerStatus, Error> {
        let timeout = inbox.options().election_timeout;
        let look = move |server: &mut dyn ServerView| {
            let status = server.status();
            let last_terms = last_terms(server, status.first_index, status.last_index);
            let sync_time =
                server.storage_mut().downcast_ref::<BlockLog<FileDisk>>().and_then(|log| log.disk().sync_time());
            (status, last_terms, server.election(timeout), server.applied_commands(), sync_time)
        };
        let (status, last_terms, (silence, election_timeout, votes), applied_commands, sync_time) =
            inbox.inspect(look).await?;

        let members = &status.configuration;
        let details = ServerDetails {
            release: env!("CARGO_PKG_VERSION").into(),
            address: inbox.options().own_address().map(String::from),
            state_bytes: status.state_bytes,
            quota_bytes: inbox.options().limits.max_state_bytes,
            disk: status.incarnation,
            recorded_disks: members.members().into_iter().map(|id| (id, members.incarnation(id))).collect(),
            sync_time,
            is_host: Some(inbox.host().has_many_groups()),
        };
        let mut remarks = remarks(&status, details.quota_bytes);
        remarks.extend(missing_addresses(&status, inbox.options()));
        remarks.extend(tls::expiry_warnings(self.options.tls.as_ref(), &self.options.port_security));
        let peers = self.peers.lock();
        remarks.extend(peers.round_trip_remark(members.members(), timeout));
        Ok(ServerStatus {
            id: status.id,
            role: status.role,
            term: status.term,
            leader: status.leader,
            members: status.members,
            is_changing: status.is_changing,
            configuration_index: status.configuration_index,
            first_index: status.first_index,
            last_index: status.last_index,
            last_terms,
            persisted_index: status.persisted_index,
            commit_index: status.commit_index,
            last_applied: status.last_applied,
            head: status.head,
            followers: status.followers.iter().map(|(id, progress)| (*id, progress.known_match_index())).collect(),
            connected: peers.connected().collect(),
            cut: peers.cut_links.iter().copied().collect(),
            has_free_space: status.has_free_space,
            growth_refusal: status.growth_refusal,
            readiness: status.readiness,
            remarks: inbox.remarks().into_iter().chain(remarks).chain(peers.clock_remarks()).collect(),
            lineage: status.lineage,
            refused: status.refused,
            snapshot_progress: status.snapshot_progress,
            version: status.version,
            upgrade: status.upgrade,
            // Every client may ask for the status, even before it has logged in.
            fault: status.fault.map(Fault::redacted),
            silence,
            election_timeout,
            votes,
            applied_commands,
            sent: peers.sent().collect(),
            details: Some(details),
        })
    }
}

/// Returns the lines for operators that follow from the status of a replica.
fn remarks(status: &Status, quota_bytes: Option<u64>) -> Vec<String> {
    let mut remarks = Vec::new();
    if !status.skipped.steps.is_empty() {
        remarks.push(status.skipped.to_string());
    }
    if status.disk_latency >= SLOW_DISK {
        remarks.push(format!("slow disk: its last writes took {:.1} s each", status.disk_latency.as_secs_f64()));
    }
    // A full store refuses writes, which the status reports by itself.
    if let (Some(size), Some(quota)) = (status.state_bytes, quota_bytes)
        && let Some(percent @ NEARLY_FULL_PERCENT..100) = size.saturating_mul(100).checked_div(quota)
    {
        remarks.push(format!("nearly full: the data use {percent} % of the quota. Delete data, or raise the quota"));
    }
    remarks
}

/// Returns a line for each other voter whose address is neither in this server's list nor in the log. As the leader,
/// this server couldn't verify that an empty disk under that id is the member, so it wouldn't let it rejoin.
///
/// The address isn't recorded automatically, because an entry in the log would override the lists of all servers.
fn missing_addresses(status: &Status, options: &RaftOptions) -> impl Iterator<Item = String> {
    let members = &status.configuration;
    let is_listed = |id| options.members.iter().any(|(listed, _)| *listed == id);
    let has_address = move |id| id == status.id || members.address(id).is_some() || is_listed(id);
    status.members.iter().filter(move |member| members.is_voter(member.id) && !has_address(member.id)).map(|member| {
        let id = member.id;
        let address = member.address.as_deref().unwrap_or("ADDRESS");
        format!(
            "no address is listed or logged for server {id}, so it may be unable to rejoin if it loses its disk: run \
             `raftkv client add {id} {address}`"
        )
    })
}

/// Returns the terms at the end of the log, oldest first, as far back as the storage can provide them.
fn last_terms(server: &dyn ServerView, first: LogIndex, last: LogIndex) -> Vec<Term> {
    let newest_first = (first.0..=last.0).rev().take(LAST_TERMS_MAX).map(LogIndex);
    let mut terms: Vec<Term> = newest_first.map_while(|index| server.storage().term(index).ok()).collect();
    terms.reverse();
    terms
}

/// A disk gets a remark from this latency on. A healthy one needs milliseconds, and rarely 100 ms for a large batch.
const SLOW_DISK: Duration = Duration::from_millis(300);

/// The share of the quota from which a store gets a remark, as in the alert `QuotaNearlyReached`.
const NEARLY_FULL_PERCENT: u64 = 80;

/// The number of terms in a status: enough to show where the logs of two servers differ, in one row of a page.
const LAST_TERMS_MAX: usize = 16;
