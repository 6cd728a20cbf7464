//! Logins for all ports: checks a password, and returns the token with which the client then sends its requests.
//!
//! A password hash is slow on purpose (about 60 ms), and anybody can ask for one. So it runs on a thread that may
//! block, and a server checks one password at a time: unauthenticated clients occupy at most one core (fault N14).
//!
//! With a single queue, a flood of logins would still lock out all other users. So a login passes several *lines*
//! before its hash. Each is a first-in, first-out lock, which the login holds until its hash is complete:
//!
//! ```text
//!   its connection ──> its name from its IP address ──> its name ──> its IP address ──> the server
//! ```
//!
//! A flood from one connection, or for one name, therefore has only one login in the later lines, and delays other
//! users by one hash. Wrong guesses from one IP address also delay the same user at another IP address by only one
//! hash.

use std::collections::HashMap;
use std::hash::BuildHasher as _;
use std::net::IpAddr;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use raft_core::error::Refusal;
use raft_kv::KvMachine;
use raft_kv::internals::Users;
use raft_kv::users::{PasswordHash, UserError};
use raft_net_tcp::{Error, Readiness, Rejection, ServerError};
use tokio::sync::{Mutex as FairMutex, OwnedMutexGuard};
use tokio::task::spawn_blocking;
use tracing::Span;

use super::{Consistency, LocalError, LocalStore};

/// The logins that wait for their hash. The ports limit their number, like that of other requests.
#[derive(Default)]
pub(super) struct HashQueue {
    /// The lock of each line. The logins in a line own it, so it is freed with the last of them.
    lines: Mutex<HashMap<Line, Weak<FairMutex<()>>>>,
    /// The last successful login of each user, by name. Redis clients log in with each connection, which would
    /// otherwise take a hash each.
    last_logins: Mutex<HashMap<String, SuccessfulLogin>>,
}

/// The sender of a login.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LoginSource {
    pub(crate) connection: u64,
    pub(crate) ip: IpAddr,
}

/// A cached login, which can be repeated without the slow hash.
struct SuccessfulLogin {
    /// The stored hash at that time. The cached login is invalid once the user has another one.
    hash: PasswordHash,
    /// A fast hash of the password, with a random key.
    fingerprint: u64,
    token: String,
}

/// Identifies a line. A name is represented by its hash, because it may be long.
#[derive(Debug, PartialEq, Eq, Hash)]
enum Line {
    Connection(u64),
    NameFromIp(u64, IpAddr),
    Name(u64),
    Ip(IpAddr),
    Server,
}

impl LocalStore {
    /// Checks the password of the user `name`, and returns a token for that user.
    pub(crate) async fn log_in(&self, name: &str, password: &[u8], source: LoginSource) -> Result<String, LocalError> {
        let users = self.users_for_login().await?;
        if !users.is_enabled() {
            return Err(UserError::NotEnabled.into());
        }

        let permit = self.hashes.acquire(source, name).await;
        let name = name.to_owned();
        let password = password.to_vec();
        let hashes = self.hashes.clone();
        let log = self.log.clone();
        let span = Span::current();
        let checked = spawn_blocking(move || {
            // The permit is held until the hash is complete, and a failure is logged, even if the client has left.
            let _permit = permit;
            let token = hashes.check(&users, &name, &password);
            if token.is_none() {
                span.in_scope(|| log.failed_login(&name, users.password(&name).is_some()));
            } else if password.len() > PasswordHash::BYTES_MAX {
                span.in_scope(|| log.long_password(&name));
            }
            token
        });
        let token = checked.await.map_err(|_| Error::from(ServerError::ShutDown))?;
        Ok(token.ok_or(UserError::WrongPassword)?)
    }

    /// Returns the current users, or those of this server if there is no leader.
    async fn users_for_login(&self) -> Result<Arc<Users>, Error> {
        let users = |store: &KvMachine| store.users().clone();
        match self.read(Consistency::Linearizable, users).await {
            // An operator must be able to log in for a backup when the majority is gone. A token for an old password is
            // harmless, because each request checks it again.
            Err(Error::NotApplied(Rejection::Refused(Refusal::Unavailable(Readiness::NoLeader)))) => {
                self.read(Consistency::Local, users).await
            }
            result => result,
        }
    }

    /// Hashes a new password of at most [`PasswordHash::BYTES_MAX`], if the caller may change users.
    #[cfg(feature = "etcd")]
    pub(crate) async fn hash_password(&self, password: &[u8]) -> Result<PasswordHash, LocalError> {
        self.authorize(raft_kv::internals::Right::Root, Consistency::Local).await?;
        let permit = self.hashes.wait_in(Line::Server).await;
        let password = password.to_vec();
        let hashed = spawn_blocking(move || {
            let _permit = permit;
            PasswordHash::new(&password, PasswordHash::COST, rand::random())
        });
        Ok(hashed.await.ok().flatten().ok_or(Error::from(ServerError::ShutDown))?)
    }
}

impl HashQueue {
    /// Returns the token, or `None` for a wrong name or password. Call it only with a permit, so that each wrong guess
    /// takes the time of a hash.
    fn check(&self, users: &Users, name: &str, password: &[u8]) -> Option<String> {
        // An unknown user also costs a hash, so that the time does not reveal which users exist.
        let hash = users.password(name).unwrap_or(PasswordHash::UNKNOWN);
        let mut logins = self.last_logins.lock();
        let fingerprint = logins.hasher().hash_one(password);
        if let Some(last) = logins.get(name).filter(|last| last.hash == hash && last.fingerprint == fingerprint) {
            return Some(last.token.clone());
        }

        let token = hash.log_in(name, password)?;
        // Forget the users that were deleted, or whose password has changed.
        logins.retain(|name, last| users.password(name) == Some(last.hash));
        logins.insert(name.into(), SuccessfulLogin { hash, fingerprint, token: token.clone() });
        Some(token)
    }

    /// Passes all lines, and returns the permit for one hash. All logins lock in the same order, so they cannot
    /// deadlock.
    async fn acquire(&self, LoginSource { connection, ip }: LoginSource, name: &str) -> [OwnedMutexGuard<()>; 5] {
        let name = self.lines.lock().hasher().hash_one(name);
        [
            self.wait_in(Line::Connection(connection)).await,
            self.wait_in(Line::NameFromIp(name, ip)).await,
            self.wait_in(Line::Name(name)).await,
            self.wait_in(Line::Ip(ip)).await,
            self.wait_in(Line::Server).await,
        ]
    }

    /// Waits until this login is the first in a line. Creates the line if it is empty.
    fn wait_in(&self, line: Line) -> impl Future<Output = OwnedMutexGuard<()>> {
        let mut lines = self.lines.lock();
        // Remove the empty lines before the map would grow. Otherwise it would keep every name and IP address ever
        // seen.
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
    use std::task::{Context, Poll, Waker};

    use super::*;

    /// An IP address, a connection and a name.
    type Login = (u8, u64, String);

    /// The number of hashes for which `other` waits behind 100 logins.
    fn hashes_before(flood: impl Fn(u8) -> Login, other: Login) -> usize {
        let queue = &HashQueue::default();
        let acquire = |(ip, connection, name): Login| async move {
            queue.acquire(LoginSource { connection, ip: [10, 0, 0, ip].into() }, &name).await
        };
        let mut waiting: Vec<_> = (1..=100).map(flood).chain([other]).map(|it| Some(Box::pin(acquire(it)))).collect();
        let mut hashes = 0;
        loop {
            // The permit that is granted in this round is held until all others have advanced.
            let mut running = Vec::new();
            for login in &mut waiting {
                let context = &mut Context::from_waker(Waker::noop());
                if let Some(Poll::Ready(permit)) = login.as_mut().map(|login| login.as_mut().poll(context)) {
                    running.push(permit);
                    *login = None;
                }
            }
            assert!(running.len() <= 1);
            if waiting[100].is_none() {
                return hashes;
            }
            hashes += running.len();
        }
    }

    #[test]
    fn n14_a_flood_of_logins_delays_others_by_few_hashes() {
        let root = |ip| (ip, 0, String::from("root"));
        let delays = [
            hashes_before(|number| (1, 1, format!("nobody-{number}")), root(1)),
            hashes_before(|number| (1, number.into(), "ada".into()), root(1)),
            hashes_before(|number| (number, number.into(), "ada".into()), root(1)),
            hashes_before(|number| (1, number.into(), "root".into()), root(2)),
            hashes_before(|number| (1, number.into(), format!("nobody-{number}")), root(2)),
        ];
        assert!(delays.iter().all(|hashes| (1..=2).contains(hashes)), "{delays:?}");
    }
}
