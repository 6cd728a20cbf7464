//! The store's part of our own port, on the server.
//!
//! `raft-net-tcp` passes the commands and queries of a client to the state machine, but has no users or watches. The
//! store adds them with one [`ClientService`] per connection, which:
//!
//! * puts the *caller*, the identity of the client, before each command and query, so that the state machine can check
//!   its permissions;
//! * answers queries without the keys whose dates have passed;
//! * answers the requests of a [`KvClient`](crate::KvClient) to one particular server, such as logins and watches;
//! * decides who may send the requests of an operator, such as a change of the members or a backup;
//! * logs unusual requests (`served.rs`).

use std::future::ready;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raft_kv::KvMachine;
use raft_kv::internals::{Caller, Right};
use raft_net_tcp::internals::{ClientService, QueryAnswer, ServedRequest, ServiceError, ServiceFuture};
use raft_net_tcp::port::CertificateOwner;
use raft_net_tcp::{Inbox, Tcp};
use raft_typed::codec;
use serde::Serialize;
use tokio::time::timeout;

use crate::local::download_log::DownloadLog;
use crate::local::login::LoginSource;
use crate::local::request_log::Request;
use crate::local::{Consistency, LocalError, LocalStore, StoreMachine};
use crate::native::long_poll::poll;
use crate::native::request::StoreRequest;
use crate::native::served::log_served;

/// Serves one connection.
struct StoreService {
    /// The store, for the caller of this connection.
    store: LocalStore,
    /// The URLs of this server's etcd port. Other servers ask for them, for etcd's list of members.
    etcd_urls: Arc<[String]>,
    downloads: DownloadLog,
}

/// Lets the server with this inbox serve the logins and the watches of a [`KvClient`](crate::KvClient). Call it in
/// [`Builder::transport`](raft_net_tcp::Builder::transport): until then, a client can claim to be any
/// [user](raft_kv::users).
pub fn serve_logins_and_watches(tcp: &Tcp, inbox: &Inbox) {
    extend(tcp, &LocalStore::new(inbox.clone()), &[]);
}

/// Installs the function that creates the service for a client's certificate and token.
pub(crate) fn extend(tcp: &Tcp, store: &LocalStore, etcd_urls: &[String]) {
    let store = store.clone();
    let etcd_urls: Arc<[String]> = etcd_urls.into();
    tcp.extend(move |certificate, token| {
        // A login takes precedence over the certificate.
        let caller = match (token, certificate) {
            (Some(token), _) => Caller::from_token(token),
            (None, Some(CertificateOwner::Client(id))) => Caller::certified(&format!("client-{id}")),
            (None, Some(CertificateOwner::Operator | CertificateOwner::Server(_))) => Caller::Operator,
            (None, _) => Caller::Anonymous,
        };
        StoreService {
            store: store.with_caller(caller),
            etcd_urls: etcd_urls.clone(),
            downloads: DownloadLog::default(),
        }
    });
}

impl ClientService for StoreService {
    fn respond(&self, request: &[u8], connection: u64, ip: IpAddr) -> ServiceFuture<Vec<u8>> {
        let store = self.store.clone();
        match codec::decode(request) {
            Ok(StoreRequest::Poll(request)) => Box::pin(async move { encode_result(poll(&store, request).await) }),
            Ok(StoreRequest::LogIn { name, password }) => {
                let source = LoginSource { connection, ip };
                Box::pin(async move { encode_result(store.log_in(&name, &password, source).await) })
            }
            Ok(StoreRequest::Summary { revision }) => Box::pin(async move {
                let start = Instant::now();
                let summary = store.summarize(revision).await;
                let denial = summary.as_ref().err().and_then(LocalError::denial);
                store.log_request(Request { name: "hash", duration: start.elapsed(), denial, ..Request::default() });
                encode_result(summary)
            }),
            Ok(StoreRequest::EtcdUrls) => Box::pin(ready(Ok(codec::encode(&self.etcd_urls)))),
            Err(error) => {
                let reason =
                    format!("the store cannot decode this request ({error}): use a client of the server's release");
                Box::pin(ready(Err(ServiceError::Denied(reason))))
            }
        }
    }

    fn command(&self, command: Vec<u8>) -> Vec<u8> {
        self.store.caller.stamp_command(command)
    }

    fn query(self: Rc<Self>, _: &Inbox, query: &[u8]) -> ServiceFuture<QueryAnswer> {
        let query = self.store.caller.stamp_query(query);
        Box::pin(async move {
            let inbox = &self.store.inbox;
            let read = |store: &StoreMachine| store.machine().query_at(&query, inbox.unix_time());
            let (index, digest, (reply, shows_overdue_key)) = inbox.read_with_entry(read).await?;
            if !shows_overdue_key {
                return Ok((index, digest, reply));
            }
            self.store.expire_keys().await?;
            let (index, digest, (reply, _)) = inbox.read_with_entry(read).await?;
            Ok((index, digest, reply))
        })
    }

    fn admit_operator(&self, reads_data: bool) -> ServiceFuture<()> {
        let store = self.store.clone();
        let name = if reads_data { "backup" } else { "administration" };
        Box::pin(async move {
            Ok(require_root(&store, reads_data).await.inspect_err(|error| store.log_denial(name, &[], error))?)
        })
    }

    fn connected(&mut self, client: &str) {
        self.store = self.store.with_client_address(client.into());
    }

    fn served(&self, request: ServedRequest<'_>, duration: Duration) {
        log_served(&self.store, &self.downloads, request, duration);
    }
}

impl From<LocalError> for ServiceError {
    fn from(error: LocalError) -> Self {
        match error {
            LocalError::Server(error) => Self::Server(error),
            LocalError::Store(error) => Self::Denied(error.to_string()),
        }
    }
}

/// Encodes a response. An error of the store is part of it. An error of this server is returned instead, so that the
/// client tries another one.
fn encode_result(result: Result<impl Serialize, LocalError>) -> Result<Vec<u8>, ServiceError> {
    let response = match result {
        Ok(value) => Ok(value),
        Err(LocalError::Store(error)) => Err(error),
        Err(LocalError::Server(error)) => return Err(error.into()),
    };
    Ok(codec::encode(&response))
}

/// Checks that the caller may send the request of an operator. `reads_data` is set if the request returns log entries
/// or a snapshot.
///
/// An operator must be able to repair a broken cluster, so the check uses the newest users that it can get in time.
async fn require_root(store: &LocalStore, reads_data: bool) -> Result<(), LocalError> {
    if *store.caller == Caller::Operator {
        return Ok(());
    }

    let users = |consistency| store.read(consistency, |machine: &KvMachine| machine.users().clone());
    let mut newest = match timeout(USERS_WAIT, users(Consistency::Local)).await {
        Ok(Ok(local)) => local,
        // The state cannot be read, for example after a panic. Data is never returned without a check.
        _ if reads_data => users(Consistency::Local).await?,
        // Other requests are admitted, because the repair may need them. With TLS, only operators can send them.
        _ => return Ok(()),
    };

    // The local users may be out of date, so prefer those that a quorum confirms. Without a quorum, the local ones
    // decide. A cluster that has never had users skips this wait: the revision of the users begins at 1.
    let has_had_users = newest.revision() > 1;
    if has_had_users && let Ok(Ok(confirmed)) = timeout(USERS_WAIT, users(Consistency::Linearizable)).await {
        newest = confirmed;
    }
    Ok(newest.authorize(&store.caller, Right::Root)?)
}

/// The wait for one read of the users. It is below the time after which a client switches to another server.
const USERS_WAIT: Duration = Duration::from_millis(800);
