//! Identifies the clients of the Redis and etcd ports, and checks their rights. `native/extension.rs` does that for our
//! own port.

use raft_kv::KvMachine;
use raft_kv::internals::{Caller, Right};
use raft_net_tcp::internals::AcceptedSocket;

use super::{Consistency, LocalStore};

impl LocalStore {
    /// Returns a handle for the client on this socket. The caller is the holder of the login token, or else the user
    /// that the client's certificate names, or else anonymous.
    pub(crate) fn for_socket(&self, socket: &AcceptedSocket, token: Option<&[u8]>) -> Self {
        // Other machines can reach this port, and it asks for no certificate. Only a password protects it.
        if socket.needs_password() {
            return self.with_caller(Caller::exposed(token));
        }
        let caller = token.map(Caller::from_token).or_else(|| socket.certificate_name().map(Caller::certified));
        self.with_caller(caller.unwrap_or_default())
    }

    /// Whether the state of this server shows that the caller must log in. Such connections get only a small budget
    /// (fault N14).
    ///
    /// The result permits nothing, because each request is checked again. So it can be `false` if the state cannot be
    /// read.
    pub(crate) async fn is_unauthenticated(&self) -> bool {
        let is_denied = |store: &KvMachine| store.users().authorize(&self.caller, Right::User).is_err();
        self.read(Consistency::Local, is_denied).await.unwrap_or(false)
    }

    /// Checks that the caller has presented a valid token. While users are off, no token is valid.
    #[cfg(feature = "etcd")]
    pub(crate) async fn check_token(&self) -> Result<(), super::LocalError> {
        use raft_kv::users::UserError;

        if !matches!(*self.caller, Caller::LoggedIn { .. } | Caller::Exposed { verifier: Some(_), .. }) {
            return Err(UserError::NoUser.into());
        }
        let check = |store: &KvMachine| {
            let users = store.users();
            if users.is_enabled() { users.authorize(&self.caller, Right::User) } else { Err(UserError::NotEnabled) }
        };
        self.read_checked(Consistency::Local, check).await
    }

    /// Checks that the caller has this right.
    #[cfg(feature = "etcd")]
    pub(crate) async fn authorize(&self, right: Right<'_>, consistency: Consistency) -> Result<(), super::LocalError> {
        let check = |store: &KvMachine| store.users().authorize(&self.caller, right);
        match self.read_checked(consistency, check).await {
            // No leader can confirm the local denial. Return that denial anyway: a client would repeat its call forever
            // if it got the error of the server.
            Err(super::LocalError::Server(_)) if consistency == Consistency::Local => {
                Ok(self.read(Consistency::Local, check).await??)
            }
            result => result,
        }
    }
}
