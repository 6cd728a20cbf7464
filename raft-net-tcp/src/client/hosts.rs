//! The requests of an operator about whole hosts, rather than about the client's group.
//!
//! They go directly to each host, because a tunnel belongs to a group.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use raft_core::{GroupId, NodeId};
use raft_runtime::internals::save_groups;
use raft_runtime::{BackupError, BackupInfo};
use tokio::time::timeout;

use super::attempt::AttemptError;
use super::backup::RemoteSource;
use super::connection::{ClientConnection, Identity};
use super::{Client, ClientError, Delivery};
use crate::wire::handshake::{HandshakeError, HandshakeRefusal, Role};
use crate::wire::host::{HostGroups, HostRequest};
use crate::wire::protocol::{RequestBody, ResponseBody};
use crate::wire::status::ServerStatus;

/// The groups at one of a client's addresses.
#[derive(Clone, Debug)]
pub struct HostResponse {
    /// The id that the client has for the address, which may be [`Client::ANY_SERVER`].
    pub listed_as: NodeId,
    /// The address.
    pub address: String,
    /// The response.
    pub groups: Result<HostGroups, ClientError>,
    /// Whether a missing response is a problem.
    pub standing: Standing,
}

/// Whether a host should have responded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// Yes: the client was given its address, or it's a member of a group.
    Expected,
    /// Other hosts only have it in their lists, so it may be retired or not started yet.
    OnlyListed,
    /// The client has no address for it that is valid in its own network.
    Unasked,
}

impl HostResponse {
    /// Returns the id of the host, or [`Client::ANY_SERVER`] if the address has none and hasn't responded.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.groups.as_ref().map_or(self.listed_as, |groups| groups.id)
    }

    /// Returns each group of which one of these hosts should be a member.
    #[must_use]
    pub fn all_groups(hosts: &[Self]) -> BTreeSet<GroupId> {
        responses(hosts).flat_map(HostGroups::memberships).collect()
    }
}

#[doc(hidden)]
impl Client {
    /// Returns whether the servers are [hosts](crate::Host). The first one that responds decides, unless its release
    /// doesn't say.
    pub async fn has_hosts(&mut self) -> Result<bool, ClientError> {
        let mut search = self.search(self.deadline());
        let response = self.send_with_retries(RequestBody::Status, Delivery::AtLeastOnce, &mut search).await;
        let first = response.and_then(|(_, response)| response.into_status().ok_or(ClientError::UnexpectedReply));
        if let Some(is_host) = is_from_host(&first) {
            return Ok(is_host);
        }
        first?;
        Ok(self.statuses().await.iter().any(|(_, status)| is_from_host(status) == Some(true)))
    }

    /// Asks this client's servers for their groups, and then the servers that these know.
    pub async fn hosts(&self) -> Vec<HostResponse> {
        let without_id = self.addresses_without_id.iter().map(|address| (Self::ANY_SERVER, address.clone()));
        let with_id = self.servers.iter().filter_map(|(id, address)| Some((*id, address.clone()?)));
        let with_id = with_id.filter(|(_, address)| !self.addresses_without_id.contains(address));
        let mut hosts =
            join_all(without_id.chain(with_id).map(|(id, address)| self.groups_at(id, address, true))).await;
        let given = hosts.len();

        loop {
            let mut others: BTreeMap<NodeId, String> = responses(&hosts).flat_map(|it| it.servers.clone()).collect();
            // As in `discover_servers`, the hosts' addresses may have another meaning in this client's network.
            let is_inside =
                !self.has_address_without_id() || others.values().any(|it| self.addresses_without_id.contains(it));
            others.retain(|id, _| hosts.iter().all(|host| host.id() != *id));
            if others.is_empty() {
                break;
            }
            hosts
                .extend(join_all(others.into_iter().map(|(id, address)| self.groups_at(id, address, is_inside))).await);
        }

        let members: BTreeSet<NodeId> = responses(&hosts).flat_map(|it| it.members.iter().copied()).collect();
        for host in hosts.iter_mut().skip(given) {
            if host.standing == Standing::Expected && host.groups.is_err() && !members.contains(&host.id()) {
                host.standing = Standing::OnlyListed;
            }
        }
        hosts
    }

    async fn groups_at(&self, listed_as: NodeId, address: String, may_connect: bool) -> HostResponse {
        // A dead host must not delay the others for the whole deadline.
        let limit = self.options.attempt_max.saturating_mul(3).min(self.options.deadline);
        let response = if may_connect {
            self.ask_host(listed_as, &address, HostRequest::Groups, limit).await
        } else {
            Err(ClientError::Unreachable { reason: "not asked, because the client has no address for it".into() })
        };
        let groups = match response {
            Ok(ResponseBody::Groups(groups)) => Ok(*groups),
            response => response.and(Err(ClientError::UnexpectedReply)),
        };
        let standing = if may_connect { Standing::Expected } else { Standing::Unasked };
        HostResponse { listed_as, address, groups, standing }
    }

    /// Like [`Host::check_stoppable`](crate::Host::check_stoppable). This needs the rights of an operator.
    pub async fn check_host_stoppable(&self, host: &HostResponse) -> Result<(), ClientError> {
        // A load balancer must not choose another host for this second connection.
        let id = host.groups.as_ref().map_err(Clone::clone)?.id;
        match self.ask_host(id, &host.address, HostRequest::CheckStoppable, self.options.deadline).await? {
            ResponseBody::Done => Ok(()),
            ResponseBody::Denied(reason) => Err(ClientError::Denied { reason }),
            _ => Err(ClientError::UnexpectedReply),
        }
    }

    /// Like [`Host::backup`](crate::Host::backup), for all groups of these hosts.
    pub async fn backup_groups(
        &self,
        hosts: &[HostResponse],
        dir: &Path,
    ) -> Result<BTreeMap<GroupId, BackupInfo>, BackupError> {
        let source = |group| (group, Ok(RemoteSource::new(&self.for_group(group, hosts))));
        save_groups(HostResponse::all_groups(hosts).into_iter().map(source).collect(), dir).await
    }

    /// Returns a client of another group, which begins with those of `hosts` that have it.
    #[must_use]
    pub fn for_group(&self, group: GroupId, hosts: &[HostResponse]) -> Self {
        let has_group =
            |host: &&HostResponse| host.groups.iter().flat_map(HostGroups::memberships).any(|it| it == group);
        let mut options = self.options.clone();
        options.group = group;
        options.id = Some(self.identity.client);
        let mut client = Self::new(hosts.iter().filter(has_group).map(|host| (host.listed_as, &host.address)), options);
        client.token.clone_from(&self.token);
        client
    }

    async fn ask_host(
        &self,
        server: NodeId,
        address: &str,
        request: HostRequest,
        limit: Duration,
    ) -> Result<ResponseBody, ClientError> {
        let identity = Identity { role: Role::Host(request), ..self.identity.clone() };
        let expected = Some(server).filter(|id| *id != Self::ANY_SERVER);
        let mut connection = match ClientConnection::connect(address, expected, &identity, limit).await {
            Ok(connection) => connection,
            Err(HandshakeError::Refused(HandshakeRefusal::NoHello)) => {
                let reason = "the server runs an older release, which can't list its groups: choose one with --group";
                return Err(ClientError::Denied { reason: reason.into() });
            }
            Err(error) => return Err(AttemptError::NotSent(error).at(server)),
        };
        match timeout(limit, connection.receive()).await {
            Ok(Ok(response)) => Ok(response.body),
            Ok(Err(_)) | Err(_) => Err(ClientError::Timeout { unknown: false }),
        }
    }
}

/// Returns whether the result of a request for a status comes from a host. `None` if it doesn't show that.
#[must_use]
pub fn is_from_host(status: &Result<ServerStatus, ClientError>) -> Option<bool> {
    match status {
        Ok(status) => status.details.as_ref()?.is_host,
        Err(ClientError::Rejected { refusal, .. }) if refusal.is_about_group() => Some(true),
        Err(_) => None,
    }
}

fn responses(hosts: &[HostResponse]) -> impl Iterator<Item = &HostGroups> {
    hosts.iter().flat_map(|host| &host.groups)
}
