//! Decides whether a caller may do something.
//!
//! A check has two steps. `Users::check` identifies the user behind a [`Caller`], and decides the cases that need no
//! permissions: users are off, or the caller is an operator or has the role [`ROOT`]. For all other users, `Rights`
//! searches the permissions of their roles. Several permissions may cover a request together, even if they belong to
//! different roles.

use serde::{Deserialize, Serialize};

use super::table::User;
use super::{Caller, ROOT, UserError, UserQuery, Users, require};
use crate::command::KeyRange;

/// Lets a role use a range of keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permission {
    /// The keys.
    pub keys: KeyRange,
    /// The permitted use.
    pub access: Access,
}

/// A use of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Access {
    /// Reads, comparisons and watches.
    Read,
    /// Puts and deletes.
    Write,
    /// Both.
    ReadWrite,
}

/// The requirement of a request that is neither a command nor a query of the store.
#[derive(Clone, Copy, Debug)]
pub enum Right<'a> {
    /// The caller is any user.
    User,
    /// The caller has the role [`ROOT`].
    Root,
    /// The permissions of the caller together cover the range.
    Keys(&'a KeyRange, Access),
}

/// The rights of a user without the role [`ROOT`].
pub(crate) struct Rights<'a> {
    users: &'a Users,
    name: &'a str,
    user: &'a User,
}

impl Users {
    /// Checks that the caller has a right. While users are off, everybody has all rights, except a [`Caller::Exposed`].
    pub fn authorize(&self, caller: &Caller<'_>, right: Right<'_>) -> Result<(), UserError> {
        self.check(caller, |rights| match right {
            Right::User => true,
            // `check` does not ask this closure about a user with the role root.
            Right::Root => false,
            Right::Keys(keys, access) => rights.cover_range(keys, access),
        })
    }

    /// Identifies the caller, and asks `allows` unless the caller may do everything.
    #[inline]
    pub(crate) fn check(&self, caller: &Caller<'_>, allows: impl FnOnce(&Rights<'_>) -> bool) -> Result<(), UserError> {
        if !self.is_enabled {
            // Only passwords protect the port of an exposed caller. While users are off, nothing would protect it.
            return require(!matches!(caller, Caller::Exposed { .. }), UserError::NoUser);
        }

        let (name, user) = match caller {
            Caller::Operator => return Ok(()),
            Caller::Anonymous | Caller::Exposed { verifier: None, .. } => return Err(UserError::NoUser),
            // TLS has verified the certificate, so its name only has to be that of a user.
            Caller::Certified { name } => (name, self.users.get(&**name).ok_or(UserError::PermissionDenied)?),
            Caller::LoggedIn { name, verifier } | Caller::Exposed { name, verifier: Some(verifier) } => {
                // A deleted user or a new password invalidates the token. Both give the same error as a forged token,
                // so the error does not reveal which users exist.
                let user = self.users.get(&**name).ok_or(UserError::InvalidToken)?;
                let is_valid = user.password.is_some_and(|hash| hash.verifier == *verifier);
                require(is_valid, UserError::InvalidToken)?;
                (name, user)
            }
        };

        let is_allowed = user.roles.contains(ROOT) || allows(&Rights { users: self, name, user });
        require(is_allowed, UserError::PermissionDenied)
    }
}

impl<'a> Rights<'a> {
    /// Whether the user has this access to one key.
    pub(crate) fn cover_key(&self, canonical: &'a [u8], access: Access) -> bool {
        self.cover(canonical, |_| None, access)
    }

    /// Whether the user has this access to all keys of a range, whether they exist or not.
    pub(crate) fn cover_range(&self, keys: &'a KeyRange, access: Access) -> bool {
        // The end of a permission is exclusive. If the range goes on, that key is the first one that is not covered.
        self.cover(keys.start.as_raw(), |end| if keys.ends_after(end) { Some(end) } else { None }, access)
    }

    /// Whether the user has this access to a set of keys, whose lowest one is `first`.
    ///
    /// `next` gets the end of a permission, and returns the lowest key of the set at or after it. So each step skips
    /// all keys that one permission covers, and the work does not grow with the number of keys (fault P6).
    pub(crate) fn cover(&self, first: &'a [u8], next: impl Fn(&'a [u8]) -> Option<&'a [u8]>, access: Access) -> bool {
        // Reading and writing are checked separately, because different permissions may grant them.
        for part in [Access::Read, Access::Write] {
            if !access.includes(part) {
                continue;
            }
            let mut unchecked = Some(first);
            while let Some(key) = unchecked {
                let Some(permission) = self.find(key, part) else { return false };
                // A permission without an end covers all remaining keys.
                unchecked = permission.keys.raw_end().and_then(&next);
            }
        }
        true
    }

    /// Whether the user may send this query. Users may see their own roles, and the permissions of these.
    pub(crate) fn allows_query(&self, query: &UserQuery) -> bool {
        match query {
            UserQuery::Status => true,
            UserQuery::Users | UserQuery::Roles => false,
            UserQuery::User { user } => user == self.name,
            UserQuery::Role { role } => self.user.roles.contains(role),
        }
    }

    /// Returns a permission of one of the user's roles that grants this access to the key.
    fn find(&self, key: &[u8], access: Access) -> Option<&'a Permission> {
        self.user.roles.iter().filter_map(|role| self.users.roles.get(role)).find_map(|granted| {
            // The permissions are sorted by their starts. Ranges may overlap, so any one that starts at or before the
            // key may contain it; the search begins with the nearest.
            let begun_count = granted.partition_point(|permission| permission.keys.start.as_raw() <= key);
            let begun = granted.get(..begun_count)?;
            begun.iter().rfind(|permission| permission.access.includes(access) && permission.keys.ends_after(key))
        })
    }
}

impl Access {
    /// Whether this access grants `other`.
    fn includes(self, other: Self) -> bool {
        self == other || self == Self::ReadWrite
    }
}
