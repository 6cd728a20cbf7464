//! Keeps the writes of strangers out of the log (fault N14).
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
pub(super) struct StrangerFilter {
    /// Unset until the first denial. `None` if the next write must renew the copy.
    users: OnceLock<Mutex<Option<Arc<Users>>>>,
}

impl StrangerFilter {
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
            self.strangers.set(Some(store.users().clone()));
            store.users().authorize(&self.caller, Right::User)
        };
        self.read_checked(Consistency::Local, check).await?;
        Ok(self.inbox.write_for(client, command).await?)
    }
}
