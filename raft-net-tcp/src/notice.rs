//! Messages for the operator of a server.
//!
//! Each message names what happened and, if the operator must act, the next step.

use std::net::SocketAddr;
use std::time::Duration;

use raft_core::{Mismatch, NodeId, Notice as RaftNotice, SharedSettings};

use crate::config::LEASE_TIMEOUT;
use crate::protocol::CloseReason;

/// An event of interest to the operator. Its text is one line.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Notice {
    /// An event of the Raft node.
    Raft(RaftNotice),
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
            Self::Raft(notice) => write!(f, "{notice}{}", options_of(notice)),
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

/// Names the command-line options that a notice refers to.
fn options_of(notice: &RaftNotice) -> &'static str {
    let setting = match notice {
        RaftNotice::ClusterFound { is_member: true, .. } => return " (for the program server: --force-new-cluster)",
        RaftNotice::PeerRefused { mismatch, .. } => mismatch.as_ref(),
        _ => return "",
    };
    let Mismatch::Setting { name, .. } = setting else { return "" };
    match name.as_str() {
        SharedSettings::INITIAL_MEMBERS => " (for the program server: --servers or --peers)",
        SharedSettings::LEASES | LEASE_TIMEOUT => {
            " (for the program server: --lease-drift-ms, --election-timeout-ms and --delay-ms)"
        }
        _ => "",
    }
}
