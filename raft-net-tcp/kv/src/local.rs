//! The store as a front end sees it on its own server.

use std::sync::{Arc, Mutex, Weak};

use raft_kv::KvMachine;
use raft_kv::store::{InlineList, KvQuery, Operation, OperationOutcome, Outcomes, QueryReply, StoreError, StoreStatus};
use raft_net_tcp::{Error, Inbox, Rejection};
use raft_typed::codec;
use raft_typed::session::{DIRECT_PREFIX, Sessions};

use watchers::DispatchTask;

pub(crate) mod history_limit;
#[cfg(any(feature = "etcd", feature = "redis"))]
pub(crate) mod open_connections;
pub(crate) mod watchers;

/// The state machine of a server of the store.
pub(crate) type StoreMachine = Sessions<KvMachine>;

/// Clones share the dispatcher of their watchers.
#[derive(Clone, Debug)]
pub(crate) struct LocalStore {
    pub(crate) inbox: Inbox,
    pub(crate) dispatcher: Arc<Mutex<Weak<DispatchTask>>>,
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

    /// See [`Inbox::for_client`].
    pub(crate) fn for_client(&self) -> Self {
        Self { inbox: self.inbox.for_client(), dispatcher: self.dispatcher.clone() }
    }

    /// For a caller that has one write at a time, such as a Redis connection.
    pub(crate) async fn write(&self, operations: InlineList<&Operation>) -> Result<Outcomes, LocalError> {
        self.write_for(rand::random(), operations).await
    }

    /// Applies the operations as one command, exactly once. `client` is that of [`Inbox::write_for`].
    pub(crate) fn write_for(
        &self,
        client: u64,
        operations: InlineList<&Operation>,
    ) -> impl Future<Output = Result<Outcomes, LocalError>> + use<> {
        let bytes = operations.iter().map(|operation| operation.bytes().saturating_add(OPERATION_BYTES)).sum();
        let mut command = Vec::with_capacity(bytes);
        command.extend_from_slice(DIRECT_PREFIX);
        codec::encode_into(&operations, &mut command);
        let written = self.inbox.write_for(client, command);
        async move {
            let (_, reply) = written.await?;
            let outcomes: Outcomes = codec::decode(&reply).map_err(|_| Error::ReplyLost)?;
            match outcomes.last() {
                Some(OperationOutcome::Malformed { what }) => Err(invalid(what)),
                _ => outcomes.error().map_or(Ok(outcomes), |error| Err(error.into())),
            }
        }
    }

    pub(crate) async fn query(&self, query: &KvQuery, consistency: Consistency) -> Result<QueryReply, LocalError> {
        match self.read(consistency, |store| store.read(&[query]).pop()).await? {
            Some(QueryReply::Failed(error)) => Err(error.into()),
            Some(QueryReply::Malformed { what }) => Err(invalid(&what)),
            reply => reply.ok_or_else(unexpected_reply),
        }
    }

    pub(crate) async fn status(&self, consistency: Consistency) -> Result<StoreStatus, LocalError> {
        Ok(self.read(consistency, KvMachine::status).await?)
    }

    pub(crate) async fn read<R>(&self, consistency: Consistency, read: impl Fn(&KvMachine) -> R) -> Result<R, Error> {
        let read = move |sessions: &StoreMachine| read(sessions.machine());
        match consistency {
            Consistency::Linearizable => self.inbox.read(read).await,
            Consistency::Local => self.inbox.read_local(read).await,
        }
    }
}

pub(crate) fn unexpected_reply() -> LocalError {
    invalid("unexpected reply of the store")
}

pub(crate) fn invalid(what: &str) -> LocalError {
    Error::from(Rejection::Invalid { what: what.into() }).into()
}

/// The encoding of an operation needs about this many bytes besides its key and its value.
const OPERATION_BYTES: usize = 48;
