//! `Group`, with which an application names a group when it creates, opens or restores it on a host.
//!
//! The groups of a host share almost all options. This type has the few that may differ between them.

use raft_core::{Configuration, GroupId, NodeId};

use crate::inbox::host::HostShared;
use crate::options::RaftOptions;

/// The id of a group, with options. Where a [`Host`](crate::Host) takes a group, its id alone will do. The other
/// options are those of the host.
#[derive(Clone, Debug)]
pub struct Group {
    pub(super) id: GroupId,
    preferred_leader: Option<NodeId>,
    initial_version: Option<u32>,
    pub(super) type_name: Option<String>,
}

impl Group {
    /// The group with this id.
    pub fn new(id: impl Into<GroupId>) -> Self {
        Self { id: id.into(), preferred_leader: None, initial_version: None, type_name: None }
    }

    /// Sets the [preferred leader](RaftOptions::preferred_leader). Prefer different servers to balance the leaders.
    #[must_use]
    pub fn prefer_leader(self, server: impl Into<NodeId>) -> Self {
        Self { preferred_leader: Some(server.into()), ..self }
    }

    /// Sets the [version](RaftOptions::initial_version) with which a new group begins.
    #[must_use]
    pub fn initial_version(self, version: u32) -> Self {
        Self { initial_version: Some(version), ..self }
    }

    /// Names the type of the state. A host stores the name when it first opens the group, and
    /// [refuses](crate::ServerError::OtherType) any other from then on. After you rename the type, pass its former name
    /// here.
    ///
    /// Default: the name of the Rust type without its modules, such as `Counter` or `OnDisk<Users>`.
    #[must_use]
    pub fn type_name(self, name: impl Into<String>) -> Self {
        Self { type_name: Some(name.into()), ..self }
    }

    /// Returns the options of the host, with the settings of this group. `members` are the initial members for a new
    /// storage.
    pub(super) fn options(&self, host: &HostShared, members: Configuration) -> RaftOptions {
        RaftOptions {
            group: self.id,
            group_members: Some(members),
            address: host.address().map(String::from),
            // The storage of each group records whether it has joined.
            join: false,
            // After the loss of a disk, the application calls `open`.
            joins_after_loss: true,
            preferred_leader: self.preferred_leader.or(host.options.preferred_leader),
            initial_version: self.initial_version.or(host.options.initial_version),
            ..host.options.clone()
        }
    }
}

impl From<GroupId> for Group {
    fn from(id: GroupId) -> Self {
        Self::new(id)
    }
}

impl From<u64> for Group {
    fn from(id: u64) -> Self {
        Self::new(id)
    }
}
