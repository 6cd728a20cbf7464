//! The store as a front end sees it on its own server.

use std::sync::{Arc, Mutex, Weak};

use raft_core::codec;
use raft_core::session::DIRECT_PREFIX;
use raft_kv::{KvReply, OperationOutcome, Query, QueryReply, StoreError, StoreStatus};
use raft_net_tcp::{Error, Inbox, Rejection};
use serde::Serialize;

use crate::watchers::Dispatcher;

/// Clones share the dispatcher of their watchers.
#[derive(Clone, Debug)]
pub(crate) struct LocalStore {
    pub(crate) inbox: Inbox,
    pub(crate) dispatcher: Arc<Mutex<Weak<Dispatcher>>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Consistency {
    Linearizable,
    /// The state of this server, which has all writes that it has acknowledged.
    Local,
}

#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum LocalError {
    #[error(transparent)]
    Server(#[from] Error),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl LocalStore {
    pub(crate) fn new(inbox: Inbox) -> Self {
        Self { inbox, dispatcher: Arc::default() }
    }

    /// Applies an [`Operation`](raft_kv::Operation), or a value with the same encoding, exactly once. `bytes` estimates its size.
    pub(crate) async fn write(&self, operation: &impl Serialize, bytes: usize) -> Result<OperationOutcome, LocalError> {
        let mut command = Vec::with_capacity(bytes);
        command.extend_from_slice(DIRECT_PREFIX);
        codec::encode_into(operation, &mut command);
        let (_, reply) = self.inbox.write(command).await?;
        match KvReply::decode(&reply) {
            Ok(KvReply::Done { outcome, .. }) => outcome.error().map_or(Ok(outcome), |error| Err(error.into())),
            Ok(KvReply::Malformed { what }) => Err(invalid(&what)),
            _ => Err(Error::ReplyLost.into()),
        }
    }

    pub(crate) async fn query(&self, query: &Query, consistency: Consistency) -> Result<QueryReply, LocalError> {
        self.ask(&query.encode(), consistency).await
    }

    async fn ask(&self, query: &[u8], consistency: Consistency) -> Result<QueryReply, LocalError> {
        let reply = match consistency {
            Consistency::Linearizable => self.inbox.query(query).await?.2,
            Consistency::Local => self.inbox.query_local(query).await?,
        };
        match QueryReply::decode(&reply) {
            Ok(QueryReply::Failed(error)) => Err(error.into()),
            Ok(QueryReply::Malformed { what }) => Err(invalid(&what)),
            reply => reply.map_err(|_| unexpected_reply()),
        }
    }

    /// Answers the first queries from one state, and at least one of them.
    #[cfg(feature = "redis")]
    pub(crate) async fn several(
        &self,
        queries: &[&raft_kv::SingleQuery],
        consistency: Consistency,
    ) -> Result<Vec<raft_kv::SingleReply>, LocalError> {
        match self.ask(&codec::encode(&Query::Several { queries }), consistency).await? {
            QueryReply::Several { replies } if !replies.is_empty() => Ok(replies),
            _ => Err(unexpected_reply()),
        }
    }

    pub(crate) async fn status(&self, consistency: Consistency) -> Result<StoreStatus, LocalError> {
        let QueryReply::Status(status) = self.query(&Query::Status, consistency).await? else {
            return Err(unexpected_reply());
        };
        Ok(*status)
    }
}

pub(crate) fn unexpected_reply() -> LocalError {
    invalid("unexpected reply: the state machine of this server is not the key-value store")
}

fn invalid(what: &str) -> LocalError {
    Error::from(Rejection::Invalid { what: what.into() }).into()
}
