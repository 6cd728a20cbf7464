//! The store as a front end sees it on its own server.

use std::borrow::Borrow;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use raft_kv::KvMachine;
use raft_kv::store::{InlineList, KvQuery, Operation, OperationOutcome, Outcomes, QueryReply, StoreError, StoreStatus};
use raft_kv::users::{Caller, UserError};
use raft_net_tcp::{Error, Inbox, Rejection};
use raft_typed::codec;
use raft_typed::session::{DIRECT_PREFIX, Sessions};

use dispatch::DispatchTask;
use login::HashQueue;
use unauthenticated::UnauthenticatedFilter;

mod dispatch;
pub(crate) mod history_limit;
pub(crate) mod login;
#[cfg(any(feature = "etcd", feature = "redis"))]
mod port_callers;
mod summary;
mod unauthenticated;
pub(crate) mod watchers;

/// The state machine of a server of the store.
pub(crate) type StoreMachine = Sessions<KvMachine>;

/// The store for one caller, whose writes, queries and watches are checked. Clones share the dispatcher of their watchers.
#[derive(Clone, Debug)]
pub(crate) struct LocalStore {
    pub(crate) inbox: Inbox,
    pub(crate) dispatcher: Arc<Mutex<Weak<DispatchTask>>>,
    pub(crate) caller: Arc<Caller<'static>>,
    hashes: Arc<HashQueue>,
    write_filter: Arc<UnauthenticatedFilter>,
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

impl From<UserError> for LocalError {
    fn from(error: UserError) -> Self {
        Self::Store(error.into())
    }
}

impl LocalStore {
    /// The caller is anonymous.
    pub(crate) fn new(inbox: Inbox) -> Self {
        Self {
            inbox,
            dispatcher: Arc::default(),
            caller: Arc::default(),
            hashes: Arc::default(),
            write_filter: Arc::default(),
        }
    }

    pub(crate) fn with_caller(&self, caller: Caller<'static>) -> Self {
        Self { caller: caller.into(), ..self.clone() }
    }

    /// See [`Inbox::for_client`].
    pub(crate) fn for_client(&self) -> Self {
        Self { inbox: self.inbox.for_client(), ..self.clone() }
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
        let bytes: usize = operations.iter().map(|operation| operation.bytes().saturating_add(OPERATION_BYTES)).sum();
        let mut command = Vec::with_capacity(bytes + self.caller.name().map_or(0, |name| name.len() + OPERATION_BYTES));
        command.extend_from_slice(DIRECT_PREFIX);
        self.caller.write_prefix(&mut command);
        codec::encode_into(&operations, &mut command);
        let write_filter = self.write_filter.clone();
        let written = if write_filter.admits(&self.caller) {
            Ok(self.inbox.write_for(client, command))
        } else {
            Err(Box::pin(self.clone().write_if_user(client, command)))
        };
        async move {
            let (_, reply) = match written {
                Ok(admitted) => admitted.await?,
                Err(suspected) => suspected.await?,
            };
            let outcomes: Outcomes = codec::decode(&reply).map_err(|_| Error::ReplyLost)?;
            match outcomes.last() {
                Some(OperationOutcome::Malformed { what }) => Err(invalid(what)),
                Some(&OperationOutcome::Failed(StoreError::User(error))) if error.is_denial() => {
                    write_filter.on_denial();
                    Err(error.into())
                }
                _ => outcomes.error().map_or(Ok(outcomes), |error| Err(error.into())),
            }
        }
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

    /// A follower may not have applied a grant yet, so only a linearizable read denies a request.
    async fn read_checked<R>(
        &self,
        mut consistency: Consistency,
        read: impl Fn(&KvMachine) -> Result<R, UserError>,
    ) -> Result<R, LocalError> {
        loop {
            match self.read(consistency, &read).await? {
                Err(_) if consistency == Consistency::Local => consistency = Consistency::Linearizable,
                result => return Ok(result?),
            }
        }
    }

    /// Needs no permission.
    pub(crate) async fn status(&self, consistency: Consistency) -> Result<StoreStatus, LocalError> {
        Ok(self.read(consistency, KvMachine::status).await?)
    }

    /// Checks no permission, so `read` must not return keys or values to a client.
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

/// No code panics while it holds one of these locks.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The encoding of an operation or a caller needs about this many bytes besides its key, value or name.
const OPERATION_BYTES: usize = 48;
