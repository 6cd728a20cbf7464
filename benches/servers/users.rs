//! The user of the rounds with users on. It is not root, so each request is compared with its permissions.

use anyhow::Result;
use raft_kv::store::KeyRange;
use raft_kv::users::{Access, PasswordHash, Permission, ROOT, UserChange};
use raft_net_kv::KvClient;

pub(crate) const NAME: &str = "benchmark";
pub(crate) const PASSWORD: &str = "not secret";

pub(crate) async fn enable(mut client: KvClient) -> Result<()> {
    let password = PasswordHash::new(PASSWORD.as_bytes(), PasswordHash::COST, [0; 16]);
    let permission = Permission { keys: KeyRange::ALL, access: Access::ReadWrite };
    for change in [
        UserChange::AddUser { user: ROOT.into(), password: None },
        UserChange::GrantRole { user: ROOT.into(), role: ROOT.into() },
        UserChange::AddUser { user: NAME.into(), password },
        UserChange::AddRole { role: NAME.into() },
        UserChange::GrantPermission { role: NAME.into(), permission },
        UserChange::GrantRole { user: NAME.into(), role: NAME.into() },
        UserChange::Enable,
    ] {
        client.change_users(change).await?;
    }
    Ok(())
}
