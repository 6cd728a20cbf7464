//! The description of a group.

use raft_core::{GroupId, NodeId};

use crate::error::ServerError;
use crate::inbox::host::HostShared;
use crate::options::RaftOptions;

/// A group for [`Host::open`](crate::Host::open). Its other options are those of the host.
#[derive(Clone, Debug)]
pub struct Group {
    id: GroupId,
    members: Vec<NodeId>,
    preferred_leader: Option<NodeId>,
    join: bool,
    pub(super) type_name: Option<String>,
}

impl Group {
    /// A group with these initial members. They must be the same on every server, also on those that join, and at every start.
    pub fn new(id: impl Into<GroupId>, members: impl IntoIterator<Item = impl Into<NodeId>>) -> Self {
        let members = members.into_iter().map(Into::into).collect();
        Self { id: id.into(), members, preferred_leader: None, join: false, type_name: None }
    }

    /// Sets the [preferred leader](RaftOptions::preferred_leader). Prefer different servers to balance the leaders.
    #[must_use]
    pub fn prefer_leader(self, server: impl Into<NodeId>) -> Self {
        Self { preferred_leader: Some(server.into()), ..self }
    }

    /// This server does not create the group, but waits until a member [adds](crate::Raft::add_member) it.
    #[must_use]
    pub fn join(self) -> Self {
        Self { join: true, ..self }
    }

    /// Names the type of the state. A host stores the name when it first opens the group, and [refuses](ServerError::OtherType)
    /// any other from then on. After you rename the type, pass its former name here.
    ///
    /// Default: the name of the Rust type without its modules, such as `Counter` or `OnDisk<Users>`.
    #[must_use]
    pub fn type_name(self, name: impl Into<String>) -> Self {
        Self { type_name: Some(name.into()), ..self }
    }

    pub(super) fn options(self, host: &HostShared) -> Result<RaftOptions, ServerError> {
        let with_address = |id| {
            let own = host.address().filter(|_| id == host.options.id);
            let address = own.or(host.options.listed_address(id));
            address.map(|address| (id, address.to_owned())).ok_or(ServerError::UnknownServer { id })
        };
        let options = RaftOptions {
            group: self.id,
            members: self.members.into_iter().map(with_address).collect::<Result<_, _>>()?,
            address: host.address().map(String::from),
            join: self.join || host.options.join,
            preferred_leader: self.preferred_leader.or(host.options.preferred_leader),
            ..host.options.clone()
        };
        options.check().map(|()| options)
    }
}
