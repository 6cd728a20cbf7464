//! Keeps the writes of unauthenticated clients, which have not logged in as a user, out of the log (fault N14).
//!
//! The state machine denies them, but only after all servers have stored them. So after a denial, a server compares the caller of each
//! write with a copy of the users. That needs no lock on the state machine. The copy may be old, so it never denies a write itself.

use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use raft_core::machine::Position;
use raft_kv::KvMachine;
use raft_kv::users::{Caller, Right, Users};

use super::{Consistency, LocalError, LocalStore, lock};

#[derive(Debug, Default)]
pub(super) struct UnauthenticatedFilter {
    /// Unset until the first denial. `None` if the next write must renew the copy.
    users: OnceLock<Mutex<Option<Arc<Users>>>>,
}

impl UnauthenticatedFilter {
    /// Whether a write may enter the log at once. Otherwise it needs [`LocalStore::write_if_user`].
    pub(super) fn admits(&self, caller: &Caller<'_>) -> bool {
        let is_user = |users: &Users| users.authorize(caller, Right::User).is_ok();
        self.users.get().is_none_or(|copy| lock(copy).as_deref().is_some_and(is_user))
    }

    pub(super) fn on_denial(&self) {
        self.set(None);
    }

    fn set(&self, users: Option<Arc<Users>>) {
        *lock(self.users.get_or_init(Mutex::default)) = users;
    }
}

impl LocalStore {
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
    use raft_kv::store::{EventDetail, KeyRange, Operation, StoreError};
    use raft_kv::users::{ROOT, UserChange, UserError};
    use raft_kv::watch::EventFilter;
    use raft_net_tcp::{Raft, RaftOptions, Raw, StorageContext, Tcp, TcpOptions};

    use super::*;
    use crate::local::StoreMachine;

    #[tokio::test]
    async fn n14_the_writes_of_unauthenticated_clients_stay_out_of_the_log_and_their_watches_end() {
        let raft = Raft::builder(RaftOptions::new(1, [(1, "127.0.0.1:0")]))
            .storage(|context: &StorageContext| Ok(MemStorage::new(context.configuration.clone())))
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
