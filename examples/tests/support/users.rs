//! Users for the tests of the ports.

use raft_kv::store::{Key, KeyRange};
use raft_kv::users::{Access, PasswordHash, Permission, ROOT, UserChange};
use raft_net_kv::KvClient;
use raft_net_tcp::{Client, ClientOptions, Tls};

use super::Cluster;

/// Of all users.
pub const PASSWORD: &str = "secret";

impl Cluster {
    /// Adds root and these users, and turns users on. Each has a role of its name, with a permission for the keys with a prefix.
    pub fn enable_users(&self, users: &[(&str, Access, &str)]) {
        let mut changes = Vec::new();
        for &(name, access, prefix) in users.iter().chain(&[(ROOT, Access::Read, "")]) {
            let keys = KeyRange::prefix(&Key::of_bytes(prefix.as_bytes()).canonical);
            changes.extend([
                UserChange::AddUser { user: name.into(), password: Some(password_hash()) },
                UserChange::AddRole { role: name.into() },
                UserChange::GrantPermission { role: name.into(), permission: Permission { keys, access } },
                UserChange::GrantRole { user: name.into(), role: name.into() },
            ]);
        }
        changes.push(UserChange::Enable);
        let tls = self.tls.then(|| Tls::from_files(&self.certificates().join("operator.pem")).unwrap());
        let mut options = ClientOptions::default();
        options.cluster = "example".into();
        options.tls = tls;
        let address = format!("127.0.0.1:{}", self.base_port + 1);
        let apply = async move {
            let mut client = KvClient::new(Client::new([(1, address)], options));
            for change in changes {
                client.write(change.into()).await.unwrap();
            }
        };
        // The caller may be in a runtime.
        std::thread::spawn(|| tokio::runtime::Runtime::new().unwrap().block_on(apply)).join().unwrap();
    }
}

/// The token that a login of this user returns.
pub fn token(user: &str) -> String {
    password_hash().log_in(user, PASSWORD.as_bytes()).unwrap()
}

fn password_hash() -> PasswordHash {
    PasswordHash::new(PASSWORD.as_bytes(), 4, [0; 16]).unwrap()
}
