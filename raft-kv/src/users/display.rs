//! Callers, permissions and changes as text for people. None of them shows a password or a token.

use std::fmt;

use super::{Access, Caller, Permission, UserChange};

/// Describes the caller, for example as `a token of "ada" (3f9c)`. Anybody can send a token with any name, so 16 bits
/// of the verifier tell different tokens apart.
impl fmt::Display for Caller<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Anonymous | Self::Exposed { verifier: None, .. } => f.write_str("an anonymous client"),
            Self::Operator => f.write_str("an operator or a server"),
            Self::Certified { name } => write!(f, "the certificate of {name:?}"),
            Self::LoggedIn { name, verifier } | Self::Exposed { name, verifier: Some(verifier) } => {
                write!(f, "a token of {name:?} ({:04x})", verifier & 0xffff)
            }
        }
    }
}

/// Prints the command of `raftkv client` that makes this change, without the password.
impl fmt::Display for UserChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Enable => f.write_str("auth enable"),
            Self::Disable => f.write_str("auth disable"),
            Self::AddUser { user, .. } => write!(f, "user add {user:?}"),
            Self::DeleteUser { user } => write!(f, "user delete {user:?}"),
            Self::SetPassword { user, .. } => write!(f, "user password {user:?}"),
            Self::GrantRole { user, role } => write!(f, "user grant {user:?} {role:?}"),
            Self::RevokeRole { user, role } => write!(f, "user revoke {user:?} {role:?}"),
            Self::AddRole { role } => write!(f, "role add {role:?}"),
            Self::DeleteRole { role } => write!(f, "role delete {role:?}"),
            Self::GrantPermission { role, permission } => write!(f, "role grant {role:?} {permission}"),
            Self::RevokePermission { role, keys } => write!(f, "role revoke {role:?} {keys}"),
        }
    }
}

/// Prints the access and the range as in a command, for example `read b'jobs/' --prefix`.
impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let access = match self.access {
            Access::Read => "read",
            Access::Write => "write",
            Access::ReadWrite => "readwrite",
        };
        write!(f, "{access} {}", self.keys)
    }
}
