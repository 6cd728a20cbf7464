//! Logins, and the administration of users and roles.

use raft_kv::store::QueryReply;
use raft_kv::users::{UserChange, UserQuery, UserReply};
use raft_net_tcp::{ClientError, ClientResponse};
use raft_typed::codec;

use super::KvClient;
use crate::native::error::KvError;
use crate::native::request::{LoginResponse, StoreRequest};

impl KvClient {
    /// Sends all later requests as this user, also those of later clones. Returns the [token](raft_net_tcp::Client::with_token), which
    /// all servers accept until the password changes.
    ///
    /// # Errors
    /// Among others, [`WrongPassword`](raft_kv::users::UserError::WrongPassword), and
    /// [`NotEnabled`](raft_kv::users::UserError::NotEnabled) while users are off.
    pub async fn log_in(&mut self, name: &str, password: &[u8]) -> Result<String, KvError> {
        let request = codec::encode(&StoreRequest::LogIn { name: name.into(), password: password.into() });
        let mut retries = self.client.servers().count().max(1);
        let response = loop {
            // Only a server that is in contact with the leader answers a query.
            let server = match self.users(UserQuery::Status).await {
                Ok(response) => response.server,
                // A backup needs a login, but no leader.
                Err(error) => {
                    retries = 0;
                    self.client.newest_without_leader().await.ok_or(error)?.id
                }
            };
            match self.client.ask(server, &request).await {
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
