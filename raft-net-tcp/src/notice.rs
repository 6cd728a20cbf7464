//! Messages for the operator of a server.
//!
//! Each message names what happened and, if the operator must act, the next step.

use std::net::SocketAddr;
use std::time::Duration;

use raft_core::{Action, Mismatch, NodeId, Refusal, RoleName, SharedSettings};

use crate::config::LEASE_TIMEOUT;
use crate::protocol::CloseReason;

/// An event of interest to the operator. Its text is one line.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Notice {
    /// An event of the Raft node.
    Raft(Action),
    /// Another server has connected.
    PeerConnected(NodeId),
    /// The connection to another server has closed.
    PeerLost(NodeId, CloseReason),
    /// Dialing another server failed. Repeated only when the reason changes.
    PeerUnreachable {
        /// The server.
        peer: NodeId,
        /// The reason.
        reason: String,
    },
    /// A connection was refused.
    Refused {
        /// The address of the other side.
        from: SocketAddr,
        /// The reason.
        reason: String,
    },
    /// This server has closed the connection of this client.
    ClientClosed(u64, CloseReason),
    /// Accepting a connection failed.
    AcceptFailed(String),
    /// The event loop has computed for this time without a pause, which delays heartbeats (fault P4).
    LoopBusy(Duration),
}

/// Receives notices. Runs on the event loop of the server, so it must not block.
pub type NoticeSink = Box<dyn FnMut(Notice) + Send>;

impl std::fmt::Display for Notice {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Raft(action) => fmt_raft(action, f),
            Self::PeerConnected(peer) => write!(f, "server {peer} is connected"),
            Self::PeerLost(peer, CloseReason::ShuttingDown) => {
                write!(f, "server {peer} is disconnected: one side shuts down")
            }
            Self::PeerLost(peer, reason) => write!(f, "server {peer} is disconnected: {reason}"),
            Self::PeerUnreachable { peer, reason } => write!(f, "cannot connect to server {peer}: {reason}"),
            Self::Refused { from, reason } => write!(f, "refused a connection from {from}: {reason}"),
            Self::ClientClosed(client, reason) => write!(f, "closed the connection of client {client}: {reason}"),
            Self::AcceptFailed(reason) => write!(
                f,
                "cannot accept connections, will retry: {reason}. If this persists, raise the limit of open files"
            ),
            Self::LoopBusy(time) => write!(
                f,
                "the event loop was busy for {} ms, so heartbeats were late. If this repeats, send smaller requests",
                time.as_millis()
            ),
        }
    }
}

fn fmt_raft(action: &Action, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
    match action {
        Action::RoleChanged { role: RoleName::Leader, term, .. } => write!(f, "leader of term {term}"),
        Action::RoleChanged { role, term, leader: Some(leader) } => {
            write!(f, "{role} in term {term}, the leader is server {leader}")
        }
        Action::RoleChanged { role, term, leader: None } => write!(f, "{role} in term {term}, no leader known"),
        Action::PeerDiverged { peer, index } => write!(
            f,
            "the logs of this server and server {peer} differ at entry {index}: one of them is damaged. Stop each server \
             in turn and verify its log"
        ),
        Action::EntriesLost { peer, last } => write!(
            f,
            "server {peer} has lost the entries after {last}, which it had acknowledged: sending them again. Check its \
             disk"
        ),
        Action::StateDiffers { peer, index } => write!(
            f,
            "the states of this server and server {peer} differ after entry {index}: one of them is wrong. The server \
             that disagrees with a majority halts"
        ),
        Action::MessageDropped { from, reason } => write!(f, "a message from server {from} was dropped: {reason}"),
        Action::Restore(meta) => {
            write!(f, "received a snapshot of entry {}, restoring it", meta.last_included_index)
        }
        Action::SnapshotInstalled { index, first_index } => {
            write!(f, "compacted the log: snapshot of entry {index}, log entries from {first_index}")
        }
        Action::SnapshotRefused(Refusal::DiskFull) => {
            write!(f, "the snapshot was aborted because the disk is full: free some space")
        }
        Action::SnapshotRefused(reason) => write!(f, "no snapshot was created: {reason}"),
        Action::SnapshotDiscarded(reason) => {
            write!(f, "the snapshot was discarded because it cannot be restored, and the log keeps growing: {reason}")
        }
        Action::SnapshotRejected { peer, index } => write!(
            f,
            "server {peer} cannot restore the snapshot of entry {index}: run the same program version on both. The \
             snapshot will be sent again"
        ),
        Action::DiskReplaced { id } => write!(
            f,
            "server {id} has lost its disk and does not count towards a majority: remove it, then add it again"
        ),
        Action::MembershipChanged(configuration) => write!(f, "the members are {configuration}"),
        Action::MembershipAppended { index, .. } => write!(f, "a membership change starts with entry {index}"),
        Action::MembershipRefused(reason) => write!(f, "the members were not changed: {reason}"),
        Action::TransferRefused { target, reason } => {
            write!(f, "leadership was not transferred to server {target}: {reason}")
        }
        Action::TransferAborted { target } => write!(
            f,
            "the transfer of leadership to server {target} was aborted: that server is too slow or no longer a voter"
        ),
        Action::PeerRefused { peer, mismatch } => {
            write!(f, "server {peer} is refused: {mismatch}{}", options_of(mismatch))
        }
        Action::ClusterFound { peer, is_member: true } => write!(
            f,
            "server {peer} has the data of this cluster: waiting for a leader instead of creating a cluster. If a \
             majority has lost its files, stop all servers and use --force-new-cluster on one that has the data"
        ),
        Action::ClusterFound { peer, is_member: false } => {
            write!(f, "server {peer} runs in a cluster without this server, which therefore creates no cluster")
        }
        Action::Halt(fault) => write!(f, "halted: {fault}"),
        action => write!(f, "{action:?}"),
    }
}

/// Names the command-line options that determine a setting.
fn options_of(mismatch: &Mismatch) -> &'static str {
    let Mismatch::Setting { name, .. } = mismatch else { return "" };
    match name.as_str() {
        SharedSettings::INITIAL_MEMBERS => " (for the program server: --servers or --peers)",
        SharedSettings::LEASES | LEASE_TIMEOUT => {
            " (for the program server: --lease-drift-ms, --election-timeout-ms and --delay-ms)"
        }
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use raft_core::{Configuration, LogIndex, SnapshotMeta};

    use super::*;

    #[test]
    fn notices_about_snapshots_are_readable() {
        let meta =
            SnapshotMeta { last_included_index: LogIndex(9), ..SnapshotMeta::genesis(Configuration::new([NodeId(1)])) };
        let refusal = Refusal::SnapshotInProgress;
        for (action, text) in [
            (Action::Restore(Box::new(meta)), "received a snapshot of entry 9, restoring it".into()),
            (
                Action::SnapshotInstalled { index: LogIndex(9), first_index: LogIndex(7) },
                "compacted the log: snapshot of entry 9, log entries from 7".into(),
            ),
            (Action::SnapshotRefused(refusal), format!("no snapshot was created: {refusal}")),
        ] {
            assert_eq!(Notice::Raft(action).to_string(), text);
        }
    }
}
