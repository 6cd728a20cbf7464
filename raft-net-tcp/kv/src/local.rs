//! The store as a front end sees it on its own server.

use std::sync::{Arc, Mutex, Weak};

use raft_kv::{InlineList, KvReply, Operation, Outcomes, Query, QueryReply, StoreError, StoreStatus};
use raft_net_tcp::{Error, Inbox, Rejection};
use raft_typed::codec;
use raft_typed::session::DIRECT_PREFIX;

use watchers::Dispatcher;

pub(crate) mod history_limit;
#[cfg(any(feature = "etcd", feature = "redis"))]
pub(crate) mod open_connections;
pub(crate) mod watchers;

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

    /// Applies the operations as one command, exactly once.
    pub(crate) async fn write(&self, operations: InlineList<&Operation>) -> Result<Outcomes, LocalError> {
        let bytes = operations.iter().map(|operation| operation.bytes().saturating_add(OPERATION_BYTES)).sum();
        let mut command = Vec::with_capacity(bytes);
        command.extend_from_slice(DIRECT_PREFIX);
        codec::encode_into(&operations, &mut command);
        let (_, reply) = self.inbox.write(command).await?;
        match KvReply::decode(&reply) {
            Ok(KvReply::Done { outcome, .. }) => outcome.error().map_or(Ok(outcome), |error| Err(error.into())),
            Ok(KvReply::Malformed { what }) => Err(invalid(&what)),
            _ => Err(Error::ReplyLost.into()),
        }
    }

    pub(crate) async fn query(&self, query: &Query, consistency: Consistency) -> Result<QueryReply, LocalError> {
        match consistency {
            Consistency::Linearizable => decode(&self.inbox.query(&query.encode()).await?.2),
            Consistency::Local => decode(&self.inbox.query_local(&query.encode()).await?),
        }
    }

    /// Answers the first queries from one state, and at least one of them. The read is linearizable, and includes the returned entry.
    #[cfg(feature = "redis")]
    pub(crate) async fn several(
        &self,
        queries: &[&Query],
    ) -> Result<(Vec<QueryReply>, raft_core::LogIndex), LocalError> {
        let (index, _, reply) = self.inbox.query(&codec::encode(&queries.iter().collect::<InlineList<_>>())).await?;
        let replies: InlineList<QueryReply> = codec::decode(&reply).map_err(|_| unexpected_reply())?;
        match &replies[..] {
            [] => Err(unexpected_reply()),
            [QueryReply::Malformed { what }] => Err(invalid(what)),
            _ => Ok((replies.into(), index)),
        }
    }

    pub(crate) async fn status(&self, consistency: Consistency) -> Result<StoreStatus, LocalError> {
        let QueryReply::Status(status) = self.query(&Query::Status, consistency).await? else {
            return Err(unexpected_reply());
        };
        Ok(*status)
    }
}

fn decode(reply: &[u8]) -> Result<QueryReply, LocalError> {
    match QueryReply::decode(reply) {
        Ok(QueryReply::Failed(error)) => Err(error.into()),
        Ok(QueryReply::Malformed { what }) => Err(invalid(&what)),
        reply => reply.map_err(|_| unexpected_reply()),
    }
}

pub(crate) fn unexpected_reply() -> LocalError {
    invalid("unexpected reply: the state machine of this server is not the key-value store")
}

fn invalid(what: &str) -> LocalError {
    Error::from(Rejection::Invalid { what: what.into() }).into()
}

/// The encoding of an operation needs about this many bytes besides its key and its value.
const OPERATION_BYTES: usize = 48;
