//! Reads the users and roles in a snapshot of etcd.
//!
//! Each one is added with the same `UserChange`s that an operator would send, so the limits of the store apply. The
//! numbers in the table are the tags of protobuf fields.
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `authRoles` | the name | 2 permissions (1 type, 2 key, 3 end of the range) |
//! | `authUsers` | the name | 2 bcrypt hash, 3 roles, 4 options (1 no password) |
//! | `auth` | `authEnabled` | the byte 0 or 1 |
//!
//! etcd may store empty ranges, grants of missing roles and invalid hashes. They permit nothing there, and are omitted
//! here.

use std::collections::BTreeMap;
use std::io::{Read, Seek};

use super::bolt::BoltFile;
use super::protobuf::Fields;
use super::{ImportError, shown};
use crate::command::KeyRange;
use crate::users::{Access, PasswordHash, Permission, ROOT, UserChange, UserError, Users};

/// Returns the users and roles of the file. `nonce` is random, and is used to convert the password hashes.
pub(super) fn read(file: &mut BoltFile<'_, impl Read + Seek>, nonce: [u8; 16]) -> Result<Users, ImportError> {
    let mut users = Users::default();

    // The order matters: a user needs its roles, and authentication can only be enabled once the user root exists.
    file.visit_backwards("authRoles", |name, role| add_role(&mut users, text(name)?, Fields::of(role)?))?;
    file.visit_backwards("authUsers", |name, user| add_user(&mut users, text(name)?, Fields::of(user)?, nonce))?;
    file.visit_backwards("auth", |name, value| match (name, value) {
        (b"authEnabled", [1]) => apply(&mut users, ROOT, &UserChange::Enable),
        _ => Ok(()),
    })?;
    Ok(users)
}

/// Adds a role with its permissions.
fn add_role(users: &mut Users, name: &str, role: Fields<'_>) -> Result<(), ImportError> {
    apply(users, name, &UserChange::AddRole { role: name.into() })?;
    // etcd may list a range twice, and then both permissions apply.
    let mut permissions = BTreeMap::new();
    for permission in role.repeated(2) {
        let permission = Fields::of(permission)?;
        let access = match permission.number(1) {
            0 => Access::Read,
            1 => Access::Write,
            2 => Access::ReadWrite,
            // An unknown type permits nothing.
            _ => continue,
        };
        let keys = KeyRange::of_etcd_permission(permission.bytes(2), permission.bytes(3));
        let combined = permissions.entry(keys).or_insert(access);
        if *combined != access {
            *combined = Access::ReadWrite;
        }
    }
    permissions.into_iter().try_for_each(|(keys, access)| {
        apply(users, name, &UserChange::GrantPermission { role: name.into(), permission: Permission { keys, access } })
    })
}

/// Adds a user with its password and its roles.
fn add_user(users: &mut Users, name: &str, user: Fields<'_>, nonce: [u8; 16]) -> Result<(), ImportError> {
    let has_password = Fields::of(user.bytes(4))?.number(1) == 0;
    // The option "no password" overrides a stored hash.
    let password = if has_password { PasswordHash::from_bcrypt(user.bytes(2), nonce) } else { None };
    apply(users, name, &UserChange::AddUser { user: name.into(), password })?;
    user.repeated(3)
        .try_for_each(|role| apply(users, name, &UserChange::GrantRole { user: name.into(), role: text(role)?.into() }))
}

/// Applies a change, but ignores the grant of an empty range or of a missing role. `name` is for the error message.
fn apply(users: &mut Users, name: &str, change: &UserChange) -> Result<(), ImportError> {
    match users.apply(change) {
        Ok(()) | Err(UserError::EmptyRange | UserError::RoleNotFound) => Ok(()),
        Err(cause) => Err(ImportError::User { name: shown(name.as_bytes()), cause }),
    }
}

fn text(name: &[u8]) -> Result<&str, ImportError> {
    str::from_utf8(name).map_err(|_| ImportError::Damaged("the name of a user or role is not UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::users::{UserQuery, UserReply};

    fn field(tag: u8, bytes: &[u8]) -> Vec<u8> {
        [&[tag << 3 | 2, bytes.len() as u8], bytes].concat()
    }

    #[test]
    fn irregular_records_permit_the_same_as_in_etcd() {
        let mut users = Users::default();
        let permission = |kind, end: &[u8]| field(2, &[vec![1 << 3, kind], field(2, b"k"), field(3, end)].concat());
        let role = [permission(0, b"l"), permission(1, b"l"), permission(2, b"a"), permission(3, b"z")].concat();
        add_role(&mut users, "app", Fields::of(&role).unwrap()).unwrap();
        let both = Permission { keys: KeyRange::of_etcd_permission(b"k", b"l"), access: Access::ReadWrite };
        assert_eq!(users.answer(&UserQuery::Role { role: "app".into() }), Ok(UserReply::Permissions(vec![both])));

        let hash = bcrypt::hash_with_salt("unused", 4, [0; 16]).unwrap().to_string();
        let user = [field(2, hash.as_bytes()), field(3, b"missing"), field(3, b"app"), field(4, &[1 << 3, 1])].concat();
        add_user(&mut users, "bob", Fields::of(&user).unwrap(), [0; 16]).unwrap();
        assert_eq!(users.answer(&UserQuery::User { user: "bob".into() }), Ok(UserReply::Names(vec!["app".into()])));
        assert_eq!(users.password("bob"), None);
        let long = add_user(&mut users, &"b".repeat(257), Fields::of(&user).unwrap(), [0; 16]);
        assert!(matches!(long, Err(ImportError::User { cause: UserError::InvalidUserName, .. })));
    }
}
