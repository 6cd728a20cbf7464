//! The users and roles in the replicated state, and their changes.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{
    ITEM_BYTES, NAME_BYTES_MAX, PasswordHash, Permission, ROOT, UserChange, UserError, UserQuery, UserReply, require,
};
use crate::command::KeyRange;

/// All users and roles.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Users {
    /// Whether requests are checked. Invariant: while this is set, the user [`ROOT`] has the role of that name.
    pub(super) is_enabled: bool,
    /// The number of changes that count for the [`revision`](Self::revision).
    changes: u64,
    pub(super) users: BTreeMap<String, User>,
    /// The permissions of each role. Invariant: they are ordered by their ranges, and no two have the same range.
    pub(super) roles: BTreeMap<String, Vec<Permission>>,
    /// An estimate of the memory, which is also more than the encoding needs.
    bytes: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct User {
    /// `None` if only a certificate can identify this user.
    pub(super) password: Option<PasswordHash>,
    /// The names of the granted roles. Each one exists, or is [`ROOT`].
    pub(super) roles: BTreeSet<String>,
}

impl Users {
    /// Whether requests are checked.
    #[must_use]
    pub const fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Returns the version of the users and roles. It begins at 1, and grows with each change except
    /// [`UserChange::Enable`], as in etcd.
    #[must_use]
    pub const fn revision(&self) -> u64 {
        self.changes.saturating_add(1)
    }

    /// Returns the hash of a user's password, for a login. No query returns it.
    #[must_use]
    pub fn password(&self, user: &str) -> Option<PasswordHash> {
        self.users.get(user)?.password
    }

    /// Applies a change.
    ///
    /// # Errors
    /// The change is invalid, exceeds the size limit, or would leave no administrator. Nothing was changed.
    pub fn apply(&mut self, change: &UserChange) -> Result<(), UserError> {
        require(self.bytes.saturating_add(change.growth()) <= BYTES_MAX, UserError::TooManyUsers)?;
        // Without root, no user might be left who can change the users or turn them off.
        let locks_out = self.is_enabled && change.removes_root();
        require(!locks_out, UserError::RootIsNeeded)?;

        let revision_grows = self.change(change)?;
        if revision_grows {
            self.changes = self.changes.saturating_add(1);
            self.bytes = self.count_bytes();
        }
        Ok(())
    }

    /// Answers a query. The caller of this function has checked the permission for it.
    pub(crate) fn answer(&self, query: &UserQuery) -> Result<UserReply, UserError> {
        Ok(match query {
            UserQuery::Status => UserReply::Status { is_enabled: self.is_enabled, revision: self.revision() },
            UserQuery::Users => UserReply::Names(self.users.keys().cloned().collect()),
            UserQuery::Roles => UserReply::Names(self.roles.keys().cloned().collect()),
            UserQuery::User { user } => {
                let user = self.users.get(user).ok_or(UserError::UserNotFound)?;
                UserReply::Names(user.roles.iter().cloned().collect())
            }
            UserQuery::Role { role } => {
                UserReply::Permissions(self.roles.get(role).ok_or(UserError::RoleNotFound)?.clone())
            }
        })
    }

    /// The estimated size of all users and roles, which counts towards the size of the store.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Checks and makes a change, and returns whether the revision grows. Each arm checks before it changes anything,
    /// so an error leaves the state as it was.
    fn change(&mut self, change: &UserChange) -> Result<bool, UserError> {
        match change {
            UserChange::Enable => {
                // Some user must be able to manage the others once requests are checked.
                let root = self.users.get(ROOT).ok_or(UserError::NoRootUser)?;
                require(root.roles.contains(ROOT), UserError::NoRootRole)?;
                self.is_enabled = true;
                // etcd does not count this change either.
                return Ok(false);
            }
            UserChange::Disable => {
                let was_enabled = self.is_enabled;
                self.is_enabled = false;
                return Ok(was_enabled);
            }
            UserChange::AddUser { user, password } => {
                require(is_name(user), UserError::InvalidUserName)?;
                require(!self.users.contains_key(user), UserError::UserExists)?;
                self.users.insert(user.clone(), User { password: *password, roles: BTreeSet::new() });
            }
            UserChange::DeleteUser { user } => {
                self.users.remove(user).ok_or(UserError::UserNotFound)?;
            }
            UserChange::SetPassword { user, password } => self.user_mut(user)?.password = *password,
            UserChange::GrantRole { user, role } => {
                // The role root exists without being created.
                let role_exists = role == ROOT || self.roles.contains_key(role);
                let user = self.user_mut(user)?;
                require(role_exists, UserError::RoleNotFound)?;
                // Granting a role again succeeds, but is no change.
                let is_new = user.roles.insert(role.clone());
                return Ok(is_new);
            }
            UserChange::RevokeRole { user, role } => {
                let was_granted = self.user_mut(user)?.roles.remove(role);
                require(was_granted, UserError::RoleNotGranted)?;
            }
            UserChange::AddRole { role } => {
                require(is_name(role), UserError::InvalidRoleName)?;
                require(!self.roles.contains_key(role), UserError::RoleExists)?;
                self.roles.insert(role.clone(), Vec::new());
            }
            UserChange::DeleteRole { role } => {
                self.roles.remove(role).ok_or(UserError::RoleNotFound)?;
                // Otherwise these users would get the permissions of a later role with the same name.
                for user in self.users.values_mut() {
                    user.roles.remove(role);
                }
            }
            UserChange::GrantPermission { role, permission } => {
                // A range is empty unless it contains its own start.
                require(permission.keys.contains(&permission.keys.start), UserError::EmptyRange)?;
                let granted = self.roles.get_mut(role).ok_or(UserError::RoleNotFound)?;
                // The permission replaces one with the same range, and the list stays sorted for `Rights::find`.
                granted.retain(|other| other.keys != permission.keys);
                let position = granted.partition_point(|other| other.keys < permission.keys);
                granted.insert(position, permission.clone());
            }
            UserChange::RevokePermission { role, keys } => {
                let granted = self.roles.get_mut(role).ok_or(UserError::RoleNotFound)?;
                let position = granted.iter().position(|other| other.keys == *keys);
                granted.remove(position.ok_or(UserError::PermissionNotGranted)?);
            }
        }
        Ok(true)
    }

    fn user_mut(&mut self, name: &str) -> Result<&mut User, UserError> {
        self.users.get_mut(name).ok_or(UserError::UserNotFound)
    }

    /// Computes the value of `bytes`: each name and each range counts with its length, plus `ITEM_BYTES`.
    fn count_bytes(&self) -> usize {
        let grants = self.users.values().flat_map(|user| &user.roles);
        let names = self.users.keys().chain(self.roles.keys()).chain(grants);
        let ranges = self.roles.values().flatten().map(|permission| &permission.keys);
        names.map(String::len).chain(ranges.map(KeyRange::bytes)).map(|bytes| bytes + ITEM_BYTES).sum()
    }
}

fn is_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
}

/// The limit for the size of all users and roles. Each change and each state digest scans them all, so this bounds the
/// work of a small command (fault P6). A list of them must also fit into one reply.
const BYTES_MAX: usize = 2 << 20;
