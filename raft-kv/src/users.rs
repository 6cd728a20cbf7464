//! Users, roles and permissions. They are a part of the replicated state, and off by default.
//!
//! A user has roles, and a role has [permissions](Permission) on ranges of keys. The role [`ROOT`] may do everything.
//!
//! The server that accepts a request puts the [`Caller`] before it. The state machine checks a command when it applies it, and a query
//! in the state that answers it (`machine/access.rs`). So a request cannot overtake a revocation, whichever server has accepted it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::command::KeyRange;

mod caller;
mod display;
mod error;
mod password;
mod requests;
mod rights;

pub use caller::Caller;
pub use error::UserError;
pub use password::PasswordHash;
pub use requests::{UserChange, UserQuery, UserReply};
pub(crate) use rights::Rights;
pub use rights::{Access, Permission, Right};

/// All users and roles.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Users {
    /// Invariant: while this is set, the user [`ROOT`] has the role of that name.
    is_enabled: bool,
    changes: u64,
    users: BTreeMap<String, User>,
    /// The permissions of a role are ordered by their ranges, which differ.
    roles: BTreeMap<String, Vec<Permission>>,
    /// An estimate of the memory, which is also more than the encoding needs.
    bytes: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct User {
    password: Option<PasswordHash>,
    roles: BTreeSet<String>,
}

impl Users {
    /// Whether requests are checked.
    #[must_use]
    pub const fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Begins at 1, and grows with each change except [`UserChange::Enable`], as in etcd.
    #[must_use]
    pub const fn revision(&self) -> u64 {
        self.changes.saturating_add(1)
    }

    /// The hash of a user's password. No query returns it.
    #[must_use]
    pub fn password(&self, user: &str) -> Option<PasswordHash> {
        self.users.get(user)?.password
    }

    /// Applies a change.
    ///
    /// # Errors
    /// Nothing was changed.
    pub fn apply(&mut self, change: &UserChange) -> Result<(), UserError> {
        require(self.bytes.saturating_add(change.growth()) <= BYTES_MAX, UserError::TooManyUsers)?;
        require(!(self.is_enabled && change.removes_root()), UserError::RootIsNeeded)?;
        if self.change(change)? {
            self.changes = self.changes.saturating_add(1);
            self.bytes = self.count_bytes();
        }
        Ok(())
    }

    pub(crate) fn answer(&self, query: &UserQuery) -> Result<UserReply, UserError> {
        Ok(match query {
            UserQuery::Status => UserReply::Status { is_enabled: self.is_enabled, revision: self.revision() },
            UserQuery::Users => UserReply::Names(self.users.keys().cloned().collect()),
            UserQuery::Roles => UserReply::Names(self.roles.keys().cloned().collect()),
            UserQuery::User { user } => {
                UserReply::Names(self.users.get(user).ok_or(UserError::UserNotFound)?.roles.iter().cloned().collect())
            }
            UserQuery::Role { role } => {
                UserReply::Permissions(self.roles.get(role).ok_or(UserError::RoleNotFound)?.clone())
            }
        })
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether the revision grows.
    fn change(&mut self, change: &UserChange) -> Result<bool, UserError> {
        match change {
            UserChange::Enable => {
                let root = self.users.get(ROOT).ok_or(UserError::NoRootUser)?;
                require(root.roles.contains(ROOT), UserError::NoRootRole)?;
                self.is_enabled = true;
                return Ok(false);
            }
            UserChange::Disable => return Ok(std::mem::take(&mut self.is_enabled)),
            UserChange::AddUser { user, password } => {
                require(is_name(user), UserError::InvalidUserName)?;
                require(!self.users.contains_key(user), UserError::UserExists)?;
                self.users.insert(user.clone(), User { password: *password, roles: BTreeSet::new() });
            }
            UserChange::DeleteUser { user } => _ = self.users.remove(user).ok_or(UserError::UserNotFound)?,
            UserChange::SetPassword { user, password } => self.user_mut(user)?.password = *password,
            UserChange::GrantRole { user, role } => {
                let exists = role == ROOT || self.roles.contains_key(role);
                let user = self.user_mut(user)?;
                require(exists, UserError::RoleNotFound)?;
                return Ok(user.roles.insert(role.clone()));
            }
            UserChange::RevokeRole { user, role } => {
                require(self.user_mut(user)?.roles.remove(role), UserError::RoleNotGranted)?;
            }
            UserChange::AddRole { role } => {
                require(is_name(role), UserError::InvalidRoleName)?;
                require(!self.roles.contains_key(role), UserError::RoleExists)?;
                self.roles.insert(role.clone(), Vec::new());
            }
            UserChange::DeleteRole { role } => {
                self.roles.remove(role).ok_or(UserError::RoleNotFound)?;
                self.users.values_mut().for_each(|user| _ = user.roles.remove(role));
            }
            UserChange::GrantPermission { role, permission } => {
                require(permission.keys.contains(&permission.keys.start), UserError::EmptyRange)?;
                let granted = self.roles.get_mut(role).ok_or(UserError::RoleNotFound)?;
                granted.retain(|other| other.keys != permission.keys);
                granted.insert(granted.partition_point(|other| other.keys < permission.keys), permission.clone());
            }
            UserChange::RevokePermission { role, keys } => {
                let granted = self.roles.get_mut(role).ok_or(UserError::RoleNotFound)?;
                granted.extract_if(.., |other| other.keys == *keys).next().ok_or(UserError::PermissionNotGranted)?;
            }
        }
        Ok(true)
    }

    fn user_mut(&mut self, name: &str) -> Result<&mut User, UserError> {
        self.users.get_mut(name).ok_or(UserError::UserNotFound)
    }

    fn count_bytes(&self) -> usize {
        let names = self.users.keys().chain(self.roles.keys()).chain(self.users.values().flat_map(|user| &user.roles));
        let ranges = self.roles.values().flatten().map(|permission| &permission.keys);
        names.map(String::len).chain(ranges.map(KeyRange::bytes)).map(|bytes| bytes + ITEM_BYTES).sum()
    }
}

pub(crate) const fn require(condition: bool, error: UserError) -> Result<(), UserError> {
    if condition { Ok(()) } else { Err(error) }
}

fn is_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
}

/// The name of the role that may do everything, and of a user who must have it. The role need not be created.
pub const ROOT: &str = "root";

const NAME_BYTES_MAX: usize = 256;

/// Each change and each state digest scans all users and roles (fault P6), and a list of them is one reply.
const BYTES_MAX: usize = 2 << 20;

/// The size of a user, a role, a grant or a permission, besides its name or its keys.
const ITEM_BYTES: usize = 96;
