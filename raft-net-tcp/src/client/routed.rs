//! Reaches a group from any host: through the host's own replica if that is ready, and otherwise as a remote client.
//!
//! A write is applied once on either path. The remote one has a session, so it can retry. The local one has none, so a
//! write only moves on to another server once this one has refused it for good.
//!
//! Both paths have the limits and the errors of a remote client. Code that works while a group is local therefore keeps
//! working after the group has moved.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raft_core::{GroupId, NodeId};
use raft_runtime::{Error, Host, HostInbox, Inbox, Query, Rejection, Replicated};
use raft_typed::internals::{DIRECT_PREFIX, ENCODED_BYTES_MAX};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::group_clients::GroupClients;
use super::typed::{decode_reply, malformed};
use super::{Client, ClientError, ClientOptions, ClientResponse};
use crate::wire::frame::CLIENT_FRAME_BYTES_MAX;

/// Returns a handle that writes to and reads from `group`, on whichever hosts it runs.
///
/// The handle uses this host's replica if that is ready. Otherwise it looks for the group among `servers` and the host's
/// *peers*, which are the servers in its options and the members of its groups. It follows the group when that moves,
/// and connects with the host's own certificate or streams.
///
/// The host keeps the connections and the sessions, so it's cheap to call this for each request.
///
/// ```no_run
/// # use raft_net_tcp::{Application, BlockFiles, ClientError, Host, Query};
/// # async fn example<Jobs: Application + Sync, Count: Query<Jobs>>(
/// #     host: Host<BlockFiles>, push: Jobs::Command, count: Count,
/// # ) -> Result<(), ClientError> {
/// let jobs = raft_net_tcp::route::<Jobs>(&host, 7, &[]);
/// let id = jobs.write(&push).await?;
/// let waiting = jobs.read(&count).await?;
/// # Ok(())
/// # }
/// ```
pub fn route<A>(host: &Host<impl Sized>, group: impl Into<GroupId>, servers: &[(NodeId, String)]) -> Routed<A> {
    let timeout = ClientOptions::default().deadline;
    Routed {
        host: host.inbox().clone(),
        group: group.into(),
        servers: servers.into(),
        timeout,
        application: PhantomData,
    }
}

/// The handle that [`route`] returns. Any number of tasks can use it at once. It doesn't keep its host running.
///
/// A host with a transport other than [`Tcp`](crate::Tcp), such as one in a [`TestCluster`](crate::TestCluster), only
/// reaches its own replicas.
///
/// # Panics
/// Requests need a Tokio runtime, as those of a [`Client`](Client#panics) do.
///
/// # Cancel safety
/// `read` is cancel safe. A dropped `write` may still be applied.
pub struct Routed<A> {
    host: HostInbox,
    group: GroupId,
    servers: Arc<[(NodeId, String)]>,
    timeout: Duration,
    /// With `fn() -> A`, the handle is `Send` and `Sync` even if `A` is not.
    application: PhantomData<fn() -> A>,
}

impl<A: Replicated<Command: Serialize + DeserializeOwned, Reply: DeserializeOwned>> Routed<A> {
    /// Applies a command once, and returns its reply. The limits of [`RaftClient::write`](crate::RaftClient::write) apply.
    ///
    /// # Errors
    /// The command was not applied, unless [`ClientError::is_unknown`] holds. Then it may have been, or may still be,
    /// even after a later write.
    pub async fn write(&self, command: &A::Command) -> Result<A::Reply, ClientError> {
        if !A::HAS_SESSIONS {
            return Err(ClientError::Malformed { what: "a raw state machine has no sessions: use a Client".into() });
        }
        let start = Instant::now();
        let command = raft_typed::encode_command(command).map_err(malformed)?;
        if let Some(replica) = self.replica_for(&command)? {
            match replica.write([DIRECT_PREFIX, &command].concat()).await {
                Ok((_, reply)) if reply.len() > ENCODED_BYTES_MAX => {
                    return Err(ClientError::ReplyLost { what: "it is larger than 2 MiB".into() });
                }
                Ok((_, reply)) => return decode_reply(&reply),
                Err(error) => self.check_may_move_on(error, start)?,
            }
        }
        let mut client = self.client(start)?;
        let response = client.write(&command).await;
        decode_reply(&self.finish(&client, response)?)
    }

    /// Answers a query, like [`RaftClient::read`](crate::RaftClient::read).
    pub async fn read<Q: Query<A::State>>(&self, query: &Q) -> Result<Q::Answer, ClientError> {
        let start = Instant::now();
        let query = A::encode_query(query).map_err(malformed)?;
        if let Some(replica) = self.replica_for(&query)? {
            // This host may be cut off from the group, while another one can answer.
            match replica.failing_without_leader().query(&query).await {
                Ok((_, _, answer)) => return raft_typed::decode(&answer).map_err(malformed),
                Err(error) => self.check_may_move_on(error, start)?,
            }
        }
        let mut client = self.client(start)?;
        let response = client.query(&query).await;
        raft_typed::decode(&self.finish(&client, response)?).map_err(malformed)
    }

    /// Returns this host's replica, if it's ready. A request near the size limit takes the remote path in any case, so
    /// that one place decides whether it fits.
    fn replica_for(&self, request: &[u8]) -> Result<Option<Inbox>, ClientError> {
        let replica = self.host.ready_group::<A>(self.group, self.timeout);
        let replica = replica.map_err(|error| ClientError::Malformed { what: error.to_string() })?;
        let limit = self.host.options().limits.max_command_bytes.min(CLIENT_FRAME_BYTES_MAX);
        Ok(if request.len() + HEADER_BYTES_MAX <= limit { replica } else { None })
    }
}

impl<A> Routed<A> {
    /// Returns a handle whose requests fail after this time, instead of after 5 s.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// The group of this handle.
    #[must_use]
    pub const fn group(&self) -> GroupId {
        self.group
    }

    /// Returns the error of a local request, unless that has had no effect and another server may execute it.
    fn check_may_move_on(&self, error: Error, start: Instant) -> Result<(), ClientError> {
        let has_time = start.elapsed() < self.timeout;
        if has_time && (error.is_retryable() || matches!(error, Error::Stopped(_))) {
            return Ok(());
        }
        Err(match error {
            Error::OutcomeUnknown | Error::Blocked(_) => ClientError::Timeout { unknown: true },
            Error::ReplyLost => {
                ClientError::ReplyLost { what: "this host has received its result in a snapshot".into() }
            }
            Error::NotApplied(Rejection::Refused(refusal)) => ClientError::Refused(refusal),
            Error::NotApplied(Rejection::Panicked { message }) => ClientError::Panicked { message },
            Error::NotApplied(Rejection::Invalid { what }) => ClientError::Malformed { what },
            Error::NotApplied(_) | Error::Stopped(_) => ClientError::Timeout { unknown: false },
        })
    }

    /// Returns a client for the rest of a request that began at `start`.
    fn client(&self, start: Instant) -> Result<Client, ClientError> {
        let Some(clients) = GroupClients::of(&self.host) else {
            let reason = format!("group {} is not ready on this host, whose transport serves no clients", self.group);
            return Err(ClientError::Unreachable { reason });
        };
        let mut client = clients.client(&self.host, self.group, &self.servers);
        client.options.deadline = self.timeout.saturating_sub(start.elapsed());
        Ok(client)
    }

    /// Ends a remote request, and returns its reply.
    fn finish(&self, client: &Client, response: Result<ClientResponse, ClientError>) -> Result<Bytes, ClientError> {
        GroupClients::of(&self.host).inspect(|clients| clients.learn_from(client));
        Ok(response?.value)
    }
}

impl<A> Clone for Routed<A> {
    fn clone(&self) -> Self {
        Self { host: self.host.clone(), servers: self.servers.clone(), ..*self }
    }
}

impl<A> fmt::Debug for Routed<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Routed").field("group", &self.group).finish_non_exhaustive()
    }
}

/// More than a session and a frame add to a request.
const HEADER_BYTES_MAX: usize = 128;
