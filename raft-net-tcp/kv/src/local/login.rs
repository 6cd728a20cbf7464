//! Checks and hashes passwords, on a thread that may block.
//!
//! A server checks one password at a time, so strangers occupy at most one core (fault N14). The hosts take turns, and so do the names
//! that one host tries. A flood of logins from one host therefore delays a login from another one by one hash.

use std::collections::HashMap;
use std::hash::BuildHasher as _;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, Weak};

use raft_kv::KvMachine;
use raft_kv::users::{PasswordHash, UserError, Users};
use raft_net_tcp::{Error, ServerError};
use tokio::sync::{Mutex as FairMutex, OwnedMutexGuard};
use tokio::task::spawn_blocking;

use super::{Consistency, LocalError, LocalStore, lock};

/// The logins that wait for their hash. The ports limit their number, like that of other requests.
#[derive(Default)]
pub(super) struct HashQueue {
    lines: Mutex<HashMap<Line, Weak<FairMutex<()>>>>,
    /// By the name of the user. Redis clients log in with each connection, which would otherwise take a hash each.
    last_logins: Mutex<HashMap<String, SuccessfulLogin>>,
}

struct SuccessfulLogin {
    hash: PasswordHash,
    /// A fast hash of the password, with a random key.
    fingerprint: u64,
    token: String,
}

/// The first login of a line joins the next one.
#[derive(Debug, PartialEq, Eq, Hash)]
enum Line {
    /// The hash of the name, which may be long.
    Name(Option<IpAddr>, u64),
    Host(Option<IpAddr>),
    Server,
}

impl LocalStore {
    /// Returns a token. `host` is the address of the client, if the port has it.
    pub(crate) async fn log_in(&self, name: &str, password: &[u8], host: Option<IpAddr>) -> Result<String, LocalError> {
        let stored = |store: &KvMachine| store.users().is_enabled().then(|| store.users().clone());
        let users = self.read(Consistency::Linearizable, stored).await?.ok_or(UserError::NotEnabled)?;
        let turn = self.hashes.turn(host, name).await;
        let name = name.to_owned();
        let password = password.to_vec();
        let hashes = self.hashes.clone();
        let checked = spawn_blocking(move || {
            // The turn lasts until the hash is complete, even if the client has left.
            let _turn = turn;
            hashes.check(&users, name, &password)
        });
        Ok(checked.await.map_err(|_| Error::from(ServerError::ShutDown))?.ok_or(UserError::WrongPassword)?)
    }

    /// Hashes a new password, if the caller may change users.
    #[cfg(feature = "etcd")]
    pub(crate) async fn hash_password(&self, password: &[u8]) -> Result<PasswordHash, LocalError> {
        self.authorize(raft_kv::users::Right::Root, Consistency::Local).await?;
        let turn = self.hashes.wait_in(Line::Server).await;
        let password = password.to_vec();
        let hashed = spawn_blocking(move || {
            let _turn = turn;
            PasswordHash::new(&password, PasswordHash::COST, rand::random())
        });
        Ok(hashed.await.ok().flatten().ok_or(Error::from(ServerError::ShutDown))?)
    }
}

impl HashQueue {
    /// Returns the token. Call it only during a turn, so that each wrong guess takes the time of a hash.
    fn check(&self, users: &Users, name: String, password: &[u8]) -> Option<String> {
        let hash = users.password(&name).unwrap_or(PasswordHash::UNKNOWN);
        let mut logins = lock(&self.last_logins);
        let fingerprint = logins.hasher().hash_one(password);
        if let Some(last) = logins.get(&name).filter(|last| last.hash == hash && last.fingerprint == fingerprint) {
            return Some(last.token.clone());
        }
        let token = hash.log_in(&name, password)?;
        logins.retain(|name, last| users.password(name) == Some(last.hash));
        logins.insert(name, SuccessfulLogin { hash, fingerprint, token: token.clone() });
        Some(token)
    }

    async fn turn(&self, host: Option<IpAddr>, name: &str) -> [OwnedMutexGuard<()>; 3] {
        let name = lock(&self.lines).hasher().hash_one(name);
        [
            self.wait_in(Line::Name(host, name)).await,
            self.wait_in(Line::Host(host)).await,
            self.wait_in(Line::Server).await,
        ]
    }

    fn wait_in(&self, line: Line) -> impl Future<Output = OwnedMutexGuard<()>> {
        let mut lines = lock(&self.lines);
        if lines.len() == lines.capacity() {
            lines.retain(|_, line| line.strong_count() > 0);
        }
        let entry = lines.entry(line).or_default();
        let line = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&line);
        line.lock_owned()
    }
}

/// Omits the tokens.
impl std::fmt::Debug for HashQueue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("HashQueue")
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use super::*;

    #[tokio::test]
    async fn n14_a_flood_of_logins_does_not_delay_other_hosts_and_names() {
        let queue = HashQueue::default();
        let turn = |host, name| Box::pin(queue.turn(Some([10, 0, 0, host].into()), name));
        let running = turn(1, "root").await;
        let mut waiting = [turn(1, "root"), turn(1, "root"), turn(1, "ada"), turn(2, "root")];
        for login in &mut waiting {
            assert!(login.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        }
        drop(running);
        for login in waiting.iter_mut().rev().take(2) {
            assert!(login.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready());
        }
    }
}
