//! Errors that concern users: denied requests, failed logins, and invalid changes of users and roles.
//!
//! "Users are on" means that the store checks the permissions of each request (`UserChange::Enable`).

use serde::{Deserialize, Serialize};

/// Why a request is denied, or why a login or a request about users has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum UserError {
    /// Users are on, and the caller is anonymous.
    #[error("permission denied: users are on, so log in with a name and a password")]
    NoUser,
    /// The token is wrong, the password has changed, or the user was deleted.
    #[error("permission denied: the login is no longer valid; log in again")]
    InvalidToken,
    /// The user lacks a permission, or the name in the certificate is not that of a user.
    #[error("permission denied: the user of this login or certificate has no role that permits the request")]
    PermissionDenied,
    /// A login has failed.
    #[error("the name of the user or the password is wrong")]
    WrongPassword,
    /// A login is not possible while users are off.
    #[error("users are off: no login is needed")]
    NotEnabled,
    /// Another user has the name.
    #[error("this user exists already")]
    UserExists,
    /// No user has the name.
    #[error("this user does not exist")]
    UserNotFound,
    /// Another role has the name.
    #[error("this role exists already")]
    RoleExists,
    /// No role has the name.
    #[error("this role does not exist")]
    RoleNotFound,
    /// The role cannot be revoked.
    #[error("the user does not have this role")]
    RoleNotGranted,
    /// The permission cannot be revoked.
    #[error("the role has no permission with exactly this range")]
    PermissionNotGranted,
    /// Users cannot be turned on without the user root.
    #[error("add the user root first")]
    NoRootUser,
    /// Users cannot be turned on until that user has the role root.
    #[error("grant the role root to the user root first")]
    NoRootRole,
    /// The change would leave no administrator.
    #[error("while users are on, the user root must exist and have the role root")]
    RootIsNeeded,
    /// The name of a new user is empty or too long.
    #[error("the name of a user must have 1 to 256 bytes")]
    InvalidUserName,
    /// The name of a new role is empty or too long.
    #[error("the name of a role must have 1 to 256 bytes")]
    InvalidRoleName,
    /// A permission would cover no key.
    #[error("the range must end after its start")]
    EmptyRange,
    /// The users and the roles have reached their size limit.
    #[error("users, roles and permissions are limited to 2 MiB together: delete some")]
    TooManyUsers,
}

impl UserError {
    /// Whether the request was refused because of who sent it, and not because of its content.
    #[must_use]
    pub const fn is_denial(self) -> bool {
        matches!(self, Self::NoUser | Self::InvalidToken | Self::PermissionDenied)
    }
}
