//! Users, roles and permissions. They are a part of the replicated state, and off by default.
//!
//! A user has roles, and a role has [permissions](Permission) on ranges of keys. The role [`ROOT`] may do everything.
//!
//! The server that accepts a request puts its sender before it. The state machine checks a command
//! when it applies it, and a query in the state that answers it (`machine/access.rs`). So a request cannot overtake a
//! revocation, whichever server has accepted it.

pub(crate) mod caller;
mod display;
mod error;
mod password;
mod requests;
pub(crate) mod rights;
pub(crate) mod table;

pub(crate) use caller::Caller;
pub use error::UserError;
pub use password::PasswordHash;
pub use requests::{UserChange, UserQuery, UserReply};
pub(crate) use rights::Rights;
pub use rights::{Access, Permission};
pub(crate) use table::Users;

/// Returns `error` unless the condition holds.
pub(crate) const fn require(condition: bool, error: UserError) -> Result<(), UserError> {
    if condition { Ok(()) } else { Err(error) }
}

/// The name of the role that may do everything, and of a user who must have it. The role need not be created.
pub const ROOT: &str = "root";

/// The longest name of a user or a role. The name of a user is part of its token and of each of its commands in the
/// log, so it must be short.
const NAME_BYTES_MAX: usize = 256;

/// The size of a user, a role, a grant or a permission, besides its name or its keys.
const ITEM_BYTES: usize = 96;
