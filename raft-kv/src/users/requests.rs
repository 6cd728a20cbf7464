//! The changes and the queries of users and roles, as clients send them. `Users::apply` and `Users::answer` execute
//! them.

use serde::{Deserialize, Serialize};

use super::{ITEM_BYTES, PasswordHash, Permission, ROOT};
use crate::command::{KeyRange, KvQuery, Operation};

/// A change of the users or the roles. It needs the role [`ROOT`], and adds no revision to the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserChange {
    /// Turns the checks on. The user [`ROOT`] must have the role of that name.
    Enable,
    /// Turns the checks off. The users and the roles remain.
    Disable,
    /// Creates a user without roles.
    AddUser {
        /// The name of the user.
        user: String,
        /// Without one, the user needs a certificate.
        password: Option<PasswordHash>,
    },
    /// Removes a user.
    DeleteUser {
        /// The name of the user.
        user: String,
    },
    /// Replaces a password, which invalidates the user's tokens.
    SetPassword {
        /// The name of the user.
        user: String,
        /// Without one, the user needs a certificate.
        password: Option<PasswordHash>,
    },
    /// Gives a role to a user.
    GrantRole {
        /// The name of the user.
        user: String,
        /// The name of the role.
        role: String,
    },
    /// Takes a role from a user.
    RevokeRole {
        /// The name of the user.
        user: String,
        /// The name of the role.
        role: String,
    },
    /// Creates a role without permissions.
    AddRole {
        /// The name of the role.
        role: String,
    },
    /// Removes a role, also from its users.
    DeleteRole {
        /// The name of the role.
        role: String,
    },
    /// Adds a permission to a role, or replaces the one with the same range.
    GrantPermission {
        /// The name of the role.
        role: String,
        /// The permission.
        permission: Permission,
    },
    /// Takes a permission from a role.
    RevokePermission {
        /// The name of the role.
        role: String,
        /// The exact range of the permission.
        keys: KeyRange,
    },
}

/// A query about users or roles.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserQuery {
    /// Returns [`UserReply::Status`], also to a caller who is no user.
    Status,
    /// Returns the names of all users.
    Users,
    /// Returns the names of all roles.
    Roles,
    /// Returns the names of a user's roles.
    User {
        /// The name of the user.
        user: String,
    },
    /// Returns the permissions of a role.
    Role {
        /// The name of the role.
        role: String,
    },
}

/// The reply to a [`UserQuery`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserReply {
    /// Whether users are on.
    Status {
        /// Whether requests are checked.
        is_enabled: bool,
        /// The version of the users and roles. It begins at 1, and grows with their changes.
        revision: u64,
    },
    /// Users or roles, in ascending order.
    Names(Vec<String>),
    /// Permissions, in the order of their ranges.
    Permissions(Vec<Permission>),
}

impl UserChange {
    /// Returns the most bytes that the change adds to the size of the store.
    pub(crate) fn growth(&self) -> usize {
        match self {
            Self::AddUser { user: name, .. } | Self::AddRole { role: name } | Self::GrantRole { role: name, .. } => {
                name.len() + ITEM_BYTES
            }
            Self::GrantPermission { permission, .. } => permission.keys.bytes() + ITEM_BYTES,
            Self::Enable
            | Self::Disable
            | Self::DeleteUser { .. }
            | Self::SetPassword { .. }
            | Self::RevokeRole { .. }
            | Self::DeleteRole { .. }
            | Self::RevokePermission { .. } => 0,
        }
    }

    /// Whether the change deletes the user or the role [`ROOT`], or takes that role from that user.
    pub(super) fn removes_root(&self) -> bool {
        match self {
            Self::DeleteUser { user: name } | Self::DeleteRole { role: name } => name == ROOT,
            Self::RevokeRole { user, role } => user == ROOT && role == ROOT,
            Self::Enable
            | Self::Disable
            | Self::AddUser { .. }
            | Self::SetPassword { .. }
            | Self::GrantRole { .. }
            | Self::AddRole { .. }
            | Self::GrantPermission { .. }
            | Self::RevokePermission { .. } => false,
        }
    }
}

impl From<UserChange> for Operation {
    fn from(change: UserChange) -> Self {
        Self::ChangeUsers(change.into())
    }
}

impl From<UserQuery> for KvQuery {
    fn from(query: UserQuery) -> Self {
        Self::Users(query.into())
    }
}
