//! The callers on the port of a foreign protocol: who they are, and what they may read.

use std::borrow::Borrow;

use raft_kv::KvMachine;
use raft_kv::store::{KvQuery, QueryReply};
use raft_kv::users::{Caller, Right};
use raft_net_tcp::AcceptedSocket;

use super::{Consistency, LocalError, LocalStore, invalid, unexpected_reply};

impl LocalStore {
    /// The store for the holder of the token, or else for the name in the certificate.
    pub(crate) fn for_socket(&self, socket: &AcceptedSocket, token: Option<&[u8]>) -> Self {
        if socket.needs_password() {
            return self.with_caller(Caller::exposed(token));
        }
        let caller = token.map(Caller::from_token).or_else(|| socket.certificate_name().map(Caller::certified));
        self.with_caller(caller.unwrap_or_default())
    }

    /// Whether the state of this server shows that the caller must log in. This selects the budget of a connection (fault N14), and
    /// permits nothing.
    pub(crate) async fn is_stranger(&self) -> bool {
        let is_denied = |store: &KvMachine| store.users().authorize(&self.caller, Right::User).is_err();
        self.read(Consistency::Local, is_denied).await.unwrap_or(false)
    }

    pub(crate) async fn query(&self, query: &KvQuery, consistency: Consistency) -> Result<QueryReply, LocalError> {
        match self.read_permitted(&[query], consistency, |store| store.read(&[query]).pop()).await? {
            Some(QueryReply::Failed(error)) => Err(error.into()),
            Some(QueryReply::Malformed { what }) => Err(invalid(&what)),
            reply => reply.ok_or_else(unexpected_reply),
        }
    }

    /// Runs `read` on a state in which the caller may send all of these queries.
    pub(crate) async fn read_permitted<R>(
        &self,
        queries: &[impl Borrow<KvQuery>],
        consistency: Consistency,
        read: impl Fn(&KvMachine) -> R,
    ) -> Result<R, LocalError> {
        self.read_checked(consistency, |store| store.check_queries(&self.caller, queries).map(|()| read(store))).await
    }

    #[cfg(feature = "etcd")]
    pub(crate) async fn authorize(&self, right: Right<'_>, consistency: Consistency) -> Result<(), LocalError> {
        self.read_checked(consistency, |store| store.users().authorize(&self.caller, right)).await
    }
}
