//! The methods of [`KvClient`] for logins, and for the administration of users and roles.
//!
//! Users and roles are a part of the replicated state, so they are changed and read like keys. A login changes nothing:
//! one server checks the password, and returns a token that the client sends from then on.

use raft_kv::store::QueryReply;
use raft_kv::users::{UserChange, UserQuery, UserReply};
use raft_net_tcp::{ClientError, ClientResponse};
use raft_typed::codec;

use super::KvClient;
use crate::native::error::KvError;
use crate::native::request::{LoginResponse, StoreRequest};

impl KvClient {
    /// Sends all later requests as this user, also those of later clones. Returns the
    /// [token](raft_net_tcp::Client::with_token), which all servers accept until the password changes.
    ///
    /// # Errors
    /// Among others, [`WrongPassword`](raft_kv::users::UserError::WrongPassword), and
    /// [`NotEnabled`](raft_kv::users::UserError::NotEnabled) while users are off.
    pub async fn log_in(&mut self, name: &str, password: impl AsRef<[u8]>) -> Result<String, KvError> {
        let request = codec::encode(&StoreRequest::LogIn { name: name.into(), password: password.as_ref().into() });
        let mut retries = self.client.servers().count().max(1);
        let response = loop {
            // Find a server for the login with a cheap query. Only one that is in contact with the leader answers it.
            let server = match self.users(UserQuery::Status).await {
                Ok(response) => response.server,
                // There may be no leader. An operator must still be able to log in for a backup, so make one last
                // attempt with the server that has the newest state.
                Err(error) => {
                    retries = 0;
                    self.client.newest_without_leader().await.ok_or(error)?.id
                }
            };
            match self.client.ask(server, &request).await {
                // That server has failed since the query. A wrong password is no error here: it is in the response.
                Err(_) if retries > 0 => retries -= 1,
                response => break response?,
            }
        };

        let token = codec::decode::<LoginResponse>(&response).map_err(|_| ClientError::UnexpectedReply)??;
        self.client = self.client.with_token(token.as_bytes());
        Ok(token)
    }

    /// Changes users or roles. Returns the revision of the store.
    pub async fn change_users(&mut self, change: UserChange) -> Result<ClientResponse<u64>, KvError> {
        self.apply(change.into()).await
    }

    /// Reads users or roles.
    pub async fn users(&mut self, query: UserQuery) -> Result<ClientResponse<UserReply>, KvError> {
        self.query(&query.into(), |reply| if let QueryReply::Users(reply) = reply { Some(*reply) } else { None }).await
    }
}
