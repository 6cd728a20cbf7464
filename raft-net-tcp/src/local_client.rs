//! Client for code in the process of a server: the application, and the connections of Redis clients.
//!
//! If this server leads, its replica executes the request. Otherwise a [`Client`] sends it to the leader, with retries. All
//! of these clients share one connection per server.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raft_core::session::SessionWriter;
use raft_core::{Refusal, StateMachine, Storage};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use crate::client::{Client, ClientError, ClientOptions, ClientResponse, Delivery, RequestError, deadline_after};
use crate::client_connection::Identity;
use crate::connecting::SharedHub;
use crate::handshake::Role;
use crate::hub::LocalRequest;
use crate::pool::ConnectionPool;
use crate::protocol::{RequestBody, ResponseBody};

pub(crate) struct LocalClient<S, M> {
    pub(crate) hub: SharedHub<S, M>,
    pool: ConnectionPool,
    identity: Identity,
    /// Has [`WRITES_MAX`] permits.
    writes: Semaphore,
    /// Reused, so that there are at most as many sessions as there were concurrent writes.
    idle_sessions: RefCell<Vec<SessionWriter>>,
    idle_clients: RefCell<Vec<Client>>,
}

impl<S: Storage, M: StateMachine> LocalClient<S, M> {
    pub(crate) fn new(hub: SharedHub<S, M>) -> Self {
        let (cluster, client) = (hub.borrow().config.cluster, LOCAL_CLIENT_IDS | u64::from(hub.borrow().id().0));
        let identity = Identity { cluster, client, role: Role::Client };
        let pool = ConnectionPool::new(identity).with_tls(hub.borrow().config.tls.clone());
        Self {
            hub,
            pool,
            identity,
            writes: Semaphore::new(WRITES_MAX),
            idle_sessions: RefCell::default(),
            idle_clients: RefCell::default(),
        }
    }

    /// Applies an operation exactly once. The state machine must have sessions.
    pub(crate) async fn write<O: Serialize, R: DeserializeOwned>(&self, operation: &O) -> Result<R, RequestError> {
        let deadline = deadline_after(REQUEST_TIMEOUT);
        // This needs no timer: permits are granted in order, and the writes before this one have earlier deadlines.
        let _permit = self.writes.acquire().await;
        if Instant::now() >= deadline {
            return Err(ClientError::Timeout { unknown: false }.into());
        }
        let idle = self.idle_sessions.borrow_mut().pop();
        let mut session = idle.unwrap_or_else(|| SessionWriter::new(self.identity.client, rand::random()));
        // The first command may only open the session. The next one then sends the operation.
        let result = loop {
            let is_opening = session.is_opening();
            let command = LocalRequest::Submit(session.next_command(operation));
            let applied = match self.request(command, Delivery::AtLeastOnce, deadline).await {
                // The session may have been opened, but the operation was never sent.
                Err(ClientError::Timeout { .. }) if is_opening => Err(ClientError::Timeout { unknown: false }.into()),
                Err(error) => Err(error.into()),
                Ok((reply, repeated)) => session.on_reply(&reply, repeated).map_err(RequestError::from),
            };
            if let Some(result) = applied.transpose() {
                break result;
            }
        };
        self.idle_sessions.borrow_mut().push(session);
        Ok(result?.outcome)
    }

    /// Also returns whether an earlier copy of a command may have been applied.
    pub(crate) async fn request(
        &self,
        request: LocalRequest<&[u8]>,
        delivery: Delivery,
        deadline: Instant,
    ) -> Result<(Bytes, bool), ClientError> {
        let response = self.hub.borrow_mut().start_local_request(request, deadline);
        let unknown = match response.await {
            Ok(ResponseBody::Applied { reply, .. } | ResponseBody::Answered { reply, .. }) => {
                return Ok((reply, false));
            }
            Ok(ResponseBody::Refused(
                refusal @ (Refusal::TooLarge { .. } | Refusal::Undecodable | Refusal::Halted),
            )) => {
                return Err(ClientError::Refused(refusal));
            }
            Ok(ResponseBody::Refused(refusal)) => {
                if matches!(refusal, Refusal::Overloaded | Refusal::DiskFull) {
                    sleep(OVERLOAD_PAUSE).await;
                }
                false
            }
            Ok(_) | Err(_) => matches!(request, LocalRequest::Submit(_)),
        };
        if unknown && delivery == Delivery::AtMostOnce || Instant::now() >= deadline {
            return Err(ClientError::Timeout { unknown });
        }
        // Boxed, to keep this future small on the leader, which forwards nothing.
        match Box::pin(self.forward(request, delivery, deadline)).await {
            Ok(response) => Ok((response.reply, unknown || response.repeated)),
            Err(_) if unknown => Err(ClientError::Timeout { unknown }),
            Err(error) => Err(error),
        }
    }

    async fn forward(
        &self,
        request: LocalRequest<&[u8]>,
        delivery: Delivery,
        deadline: Instant,
    ) -> Result<ClientResponse, ClientError> {
        // Forwarded requests must not bypass a link that is cut on purpose.
        self.pool.set_cut(self.hub.borrow_mut().replica.transport_mut().links());
        let idle = self.idle_clients.borrow_mut().pop();
        let mut client = idle.unwrap_or_else(|| self.new_client());
        client.history = self.hub.borrow().replica.node().history();
        let body = match request {
            LocalRequest::Submit(command) => RequestBody::Submit(command),
            LocalRequest::Query(query) => RequestBody::Query(query),
        };
        let response = client.send(body, delivery, deadline).await;
        let mut idle = self.idle_clients.borrow_mut();
        match &response {
            Ok(_) => idle.push(client),
            // The address of a member may have changed. New clients read it again.
            Err(_) => idle.clear(),
        }
        response
    }

    fn new_client(&self) -> Client {
        let (members, servers) = {
            let mut hub = self.hub.borrow_mut();
            // Includes this server, because it may become the leader.
            (hub.status().members, BTreeMap::from([(hub.id(), hub.config.listen)]))
        };
        let mut client = Client::new(servers, self.identity, ClientOptions::default()).with_pool(self.pool.clone());
        client.discover_servers(&members);
        client
    }
}

/// More concurrent writes wait. Each needs one of the cluster's 4,096 sessions, and too many would evict each other's.
const WRITES_MAX: usize = 512;

const OVERLOAD_PAUSE: Duration = Duration::from_millis(10);

pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The local client of server N has the id `LOCAL_CLIENT_IDS` + N. Ids of other clients are lower.
const LOCAL_CLIENT_IDS: u64 = 1 << 32;
