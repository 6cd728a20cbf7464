//! The requests about a whole host. Every other connection of a client names a group, so these travel in the hello.

use std::collections::{BTreeMap, BTreeSet};

use raft_core::{GroupId, NodeId};
use raft_runtime::HostStatus;
use serde::{Deserialize, Serialize};

/// The request of a connection in the role [`Host`](super::handshake::Role::Host).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostRequest {
    /// List the groups: [`ResponseBody::Groups`](super::protocol::ResponseBody::Groups).
    Groups,
    /// Check whether the host may be stopped now: [`ResponseBody::Done`](super::protocol::ResponseBody::Done) if so. This
    /// needs an operator.
    CheckStoppable,
}

/// The groups of a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HostGroups {
    /// The host.
    pub id: NodeId,
    /// See [`Host::groups`](crate::Host::groups).
    pub stored: Vec<GroupId>,
    /// See [`Host::status`](crate::Host::status).
    pub status: HostStatus,
    /// The members of its open groups.
    pub(crate) members: BTreeSet<NodeId>,
    /// All servers for which it has an address, including itself.
    pub(crate) servers: BTreeMap<NodeId, String>,
}

impl HostGroups {
    /// The groups of which the host should be a member: the stored and the missing ones, but not the removed ones.
    pub fn memberships(&self) -> impl Iterator<Item = GroupId> {
        let groups = self.stored.iter().chain(&self.status.missing);
        groups.copied().filter(|group| !self.status.removed.contains(group))
    }
}
