//! Keeps the writes of unauthenticated clients, which have not logged in although users are on, out of the log.
//! On a port that only passwords protect, every client is also unauthenticated while users are off.
//!
//! The state machine denies such writes, but only after all servers have stored them. So anybody could make the whole
//! cluster write to its disks (fault N14). To prevent that, a server switches on a filter after the first denial. The
//! filter looks up the caller of each write in a copy of the users, which needs no lock on the state machine.
//!
//! The copy may be old, so it never denies a write itself. If it lacks the caller, the current users decide.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::RwLock;
use raft_core::machine::Position;
use raft_kv::KvMachine;
use raft_kv::internals::{Caller, Right, Users};

use super::{Consistency, LocalError, LocalStore};

/// Selects the writes whose caller must be checked before they enter the log.
#[derive(Debug, Default)]
pub(super) struct UnauthenticatedFilter {
    /// The copy of the users. It is unset until the first denial, so that writes take no lock before that. It holds
    /// `None` if the next write must renew the copy.
    users: OnceLock<RwLock<Option<Arc<Users>>>>,
}

impl UnauthenticatedFilter {
    /// Whether a write may enter the log at once. Otherwise it needs [`LocalStore::write_if_user`].
    pub(super) fn admits(&self, caller: &Caller<'_>) -> bool {
        let Some(copy) = self.users.get() else { return true };
        let is_user = |users: &Users| users.authorize(caller, Right::User).is_ok();
        copy.read().as_deref().is_some_and(is_user)
    }

    /// Switches the filter on, after the state machine has denied a write. Discards the copy, which may be out of date.
    pub(super) fn on_denial(&self) {
        self.set(None);
    }

    fn set(&self, users: Option<Arc<Users>>) {
        *self.users.get_or_init(RwLock::default).write() = users;
    }
}

impl LocalStore {
    /// Renews the filter's copy of the users, and submits the command only if the caller is authenticated.
    pub(super) async fn write_if_user(self, client: u64, command: Vec<u8>) -> Result<(Position, Bytes), LocalError> {
        let check = |store: &KvMachine| {
            self.write_filter.set(Some(store.users().clone()));
            store.users().authorize(&self.caller, Right::User)
        };
        self.read_checked(Consistency::Local, check).await?;
        Ok(self.inbox.write_for(client, command).await?)
    }
}

#[cfg(test)]
mod tests {
    use raft_core::MemStorage;
    use raft_kv::internals::EventFilter;
    use raft_kv::store::{EventDetail, KeyRange, Operation, StoreError};
    use raft_kv::users::{ROOT, UserChange, UserError};
    use raft_net_tcp::{Raft, RaftOptions, Raw, StorageContext, Tcp, TcpOptions};

    use super::*;
    use crate::local::StoreMachine;

    #[tokio::test]
    async fn n14_the_writes_of_unauthenticated_clients_stay_out_of_the_log_and_their_watches_end() {
        let raft = Raft::builder(RaftOptions::new(1, [(1, "127.0.0.1:0")]))
            .storage(|context: &StorageContext| Ok(MemStorage::new(context.configuration.clone(), context.incarnation)))
            .transport(|inbox| Tcp::new(TcpOptions::default()).open(inbox))
            .start(Raw(StoreMachine::default()))
            .await
            .unwrap();
        let anonymous = LocalStore::new(raft.inbox().clone());
        let change =
            async |store: &LocalStore, change: UserChange| store.write((&Operation::from(change)).into()).await;
        let is_denial = |error| matches!(error, LocalError::Store(StoreError::User(UserError::NoUser)));
        change(&anonymous, UserChange::AddUser { user: ROOT.into(), password: None }).await.unwrap();
        change(&anonymous, UserChange::GrantRole { user: ROOT.into(), role: ROOT.into() }).await.unwrap();
        let (mut idle, _) =
            anonymous.watch(KeyRange::ALL, None, EventDetail::Keys, EventFilter::default()).await.unwrap();
        idle.read().await.unwrap();
        change(&anonymous, UserChange::Enable).await.unwrap();
        assert!(is_denial(idle.next().await.unwrap_err()));

        let mut applied = Vec::new();
        for _ in 0..3 {
            assert!(is_denial(change(&anonymous, UserChange::Disable).await.unwrap_err()));
            applied.push(raft.inbox().inspect(|server| server.applied_commands()).await.unwrap());
        }
        assert_eq!(applied.first(), applied.last());
        change(&anonymous.with_caller(Caller::certified(ROOT)), UserChange::Disable).await.unwrap();
        change(&anonymous, UserChange::Enable).await.unwrap();
    }
}
