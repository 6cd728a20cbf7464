//! The commands `auth`, `user` and `role`.

use raft_kv::store::KeyRange;
use raft_kv::users::{Access, PasswordHash, Permission, UserChange, UserQuery};

use super::arguments::Arguments;
use super::keys::range_from;
use super::{ClientCommand, UsageError};

/// The words after `auth`, `user` or `role`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UserCommand {
    /// `auth login <name> <password>`
    LogIn(String, String),
    /// A change. Its password is hashed already.
    Change(UserChange),
    /// `status`, `list` or `show`
    Query(UserQuery),
}

pub(super) const AUTH_USAGE: &str = "auth enable|disable|status, or auth login <name> <password>";

pub(super) const USER_USAGE: &str = "user add <name> [password], user password <name> <password>, \
    user grant|revoke <name> <role>, user show|delete <name>, or user list";

pub(super) const ROLE_USAGE: &str = "role add|show|delete <role>, role grant <role> read|write|readwrite <keys>, \
    role revoke <role> <keys>, or role list";

pub(super) fn auth(arguments: &mut Arguments<'_>) -> Result<ClientCommand, UsageError> {
    let command = match arguments.word() {
        "enable" => UserCommand::Change(UserChange::Enable),
        "disable" => UserCommand::Change(UserChange::Disable),
        "status" => UserCommand::Query(UserQuery::Status),
        "login" => UserCommand::LogIn(text(arguments)?, text(arguments)?),
        _ => return Err(arguments.error()),
    };
    without_option(arguments).map(|()| ClientCommand::Users("auth", command))
}

pub(super) fn user(arguments: &mut Arguments<'_>) -> Result<ClientCommand, UsageError> {
    let command = match arguments.word() {
        "list" => UserCommand::Query(UserQuery::Users),
        "show" => UserCommand::Query(UserQuery::User { user: text(arguments)? }),
        verb => {
            let is_quoted = arguments.has_string();
            let user = text(arguments)?;
            UserCommand::Change(match verb {
                // In etcdctl, this is NAME:PASSWORD. Here, the password would enter the log as a part of the name.
                "add" if user.contains(':') && !is_quoted => {
                    return Err(arguments.error_with("put a space before the password, or quote a name with a colon"));
                }
                "add" if !arguments.has_word() => UserChange::AddUser { user, password: None },
                "add" => UserChange::AddUser { user, password: Some(password(arguments)?) },
                "password" => UserChange::SetPassword { user, password: Some(password(arguments)?) },
                "delete" => UserChange::DeleteUser { user },
                "grant" => UserChange::GrantRole { user, role: text(arguments)? },
                "revoke" => UserChange::RevokeRole { user, role: text(arguments)? },
                _ => return Err(arguments.error()),
            })
        }
    };
    without_option(arguments).map(|()| ClientCommand::Users("user", command))
}

pub(super) fn role(arguments: &mut Arguments<'_>) -> Result<ClientCommand, UsageError> {
    let command = match arguments.word() {
        "list" => UserCommand::Query(UserQuery::Roles),
        "show" => UserCommand::Query(UserQuery::Role { role: text(arguments)? }),
        verb => {
            let role = text(arguments)?;
            UserCommand::Change(match verb {
                "add" => UserChange::AddRole { role },
                "delete" => UserChange::DeleteRole { role },
                "grant" => UserChange::GrantPermission { role, permission: permission(arguments)? },
                "revoke" => UserChange::RevokePermission { role, keys: keys(arguments)? },
                _ => return Err(arguments.error()),
            })
        }
    };
    Ok(ClientCommand::Users("role", command))
}

/// Fails if an option follows. The usual error would repeat it, but it may be a password or a part of one.
fn without_option(arguments: &Arguments<'_>) -> Result<(), UsageError> {
    if arguments.has_option() {
        return Err(arguments.error_with("this command has no options, so put quotes around a password with dashes"));
    }
    Ok(())
}

/// A word, or a string in quotes.
fn text(arguments: &mut Arguments<'_>) -> Result<String, UsageError> {
    if !arguments.has_string() {
        return arguments.name().map(String::from);
    }
    // The parser's own error may quote a part of a password.
    let invalid = arguments.error_with(r"invalid string: close its quotes on this line, and write \\ for a backslash");
    arguments.string().ok().and_then(|bytes| String::from_utf8(bytes).ok()).ok_or(invalid)
}

fn password(arguments: &mut Arguments<'_>) -> Result<PasswordHash, UsageError> {
    let password = text(arguments)?;
    if password.is_empty() {
        return Err(arguments.error_with("the password must not be empty"));
    }
    if password.len() > PasswordHash::BYTES_MAX {
        return Err(arguments.error_with("the password is too long: the limit is 72 bytes"));
    }
    PasswordHash::new(password.as_bytes(), PasswordHash::COST, rand::random()).ok_or_else(|| arguments.error())
}

fn permission(arguments: &mut Arguments<'_>) -> Result<Permission, UsageError> {
    let access = arguments.parsed("read, write or readwrite", |word| match word {
        "read" => Some(Access::Read),
        "write" => Some(Access::Write),
        "readwrite" => Some(Access::ReadWrite),
        _ => None,
    })?;
    Ok(Permission { keys: keys(arguments)?, access })
}

fn keys(arguments: &mut Arguments<'_>) -> Result<KeyRange, UsageError> {
    if arguments.eat("all keys") {
        return Ok(KeyRange::ALL);
    }
    let key = arguments.literal()?;
    Ok(range_from(&key, arguments)?.unwrap_or_else(|| KeyRange::key(key.key())))
}
