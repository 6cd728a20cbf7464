//! The input and the errors of the creation of a cluster by an operator (`node/extensions/init.rs`).

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::types::{Incarnation, LineageId, NodeId};

/// The report of a server that has no data and waits to join a cluster. See [`Replica::init`](crate::Replica::init).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EmptyServer {
    pub(crate) id: NodeId,
    pub(crate) disk: Incarnation,
    /// Unknown, unless a cluster has contacted the server, or a crash has interrupted its own attempt.
    pub(crate) lineage: LineageId,
    /// The ids in its list of servers, in ascending order.
    pub(crate) listed: Vec<NodeId>,
}

/// Why a server prevents `init` from creating a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum InitRefusal {
    /// The server has a log, or has had one before a reset.
    #[error("server {0} belongs to a cluster already")]
    NotEmpty(NodeId),
    /// The server is an [initial member](crate::Config::is_initial_member).
    #[error("server {0} may create a cluster by itself: start all servers with the option join")]
    NotJoining(NodeId),
    /// The server has halted, or its storage has no incarnation.
    #[error("server {0} has halted, or its storage has no incarnation: see its log")]
    Unusable(NodeId),
    /// The [list](crate::Config::addresses) of the server differs from the servers that have reported.
    #[error("server {0} has another list of servers: start all with the same list")]
    OtherList(NodeId),
    /// The server is empty, but has the lineage id of another cluster.
    #[error("server {0} has found a cluster before: start its servers, or delete these files if it is gone for good")]
    OtherLineage(NodeId),
}
