//! The callers on the port of a foreign protocol: who they are, and what they may do.

use raft_kv::KvMachine;
use raft_kv::users::{Caller, Right};
use raft_net_tcp::AcceptedSocket;

use super::{Consistency, LocalStore};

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
    pub(crate) async fn is_unauthenticated(&self) -> bool {
        let is_denied = |store: &KvMachine| store.users().authorize(&self.caller, Right::User).is_err();
        self.read(Consistency::Local, is_denied).await.unwrap_or(false)
    }

    #[cfg(feature = "etcd")]
    pub(crate) async fn authorize(&self, right: Right<'_>, consistency: Consistency) -> Result<(), super::LocalError> {
        let check = |store: &KvMachine| store.users().authorize(&self.caller, right);
        match self.read_checked(consistency, check).await {
            // No leader can confirm the local denial. A client would repeat its call for ever if it got the error of the server.
            Err(super::LocalError::Server(_)) if consistency == Consistency::Local => {
                Ok(self.read(Consistency::Local, check).await??)
            }
            result => result,
        }
    }
}
