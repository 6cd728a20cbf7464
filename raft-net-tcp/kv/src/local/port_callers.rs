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
    pub(crate) async fn is_stranger(&self) -> bool {
        let is_denied = |store: &KvMachine| store.users().authorize(&self.caller, Right::User).is_err();
        self.read(Consistency::Local, is_denied).await.unwrap_or(false)
    }

    #[cfg(feature = "etcd")]
    pub(crate) async fn authorize(&self, right: Right<'_>, consistency: Consistency) -> Result<(), super::LocalError> {
        self.read_checked(consistency, |store| store.users().authorize(&self.caller, right)).await
    }
}
