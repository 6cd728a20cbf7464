//! The rights of a caller.

use serde::{Deserialize, Serialize};

use super::{Caller, ROOT, User, UserError, UserQuery, Users, require};
use crate::command::KeyRange;

/// Lets a role use a range of keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permission {
    /// The canonical keys.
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
    /// Checks that the caller has a right. While users are off, everybody has all rights.
    pub fn authorize(&self, caller: &Caller<'_>, right: Right<'_>) -> Result<(), UserError> {
        self.check(caller, |rights| match right {
            Right::User => true,
            Right::Root => false,
            Right::Keys(keys, access) => rights.cover_range(keys, access),
        })
    }

    /// Identifies the caller, and asks `permits` unless the caller may do everything.
    #[inline]
    pub(crate) fn check(
        &self,
        caller: &Caller<'_>,
        permits: impl FnOnce(&Rights<'_>) -> bool,
    ) -> Result<(), UserError> {
        if !self.is_enabled {
            return require(!matches!(caller, Caller::Exposed { .. }), UserError::NoUser);
        }
        let (name, user) = match caller {
            Caller::Operator => return Ok(()),
            Caller::Anonymous | Caller::Exposed { verifier: None, .. } => return Err(UserError::NoUser),
            Caller::Certified { name } => (name, self.users.get(&**name).ok_or(UserError::PermissionDenied)?),
            Caller::LoggedIn { name, verifier } | Caller::Exposed { name, verifier: Some(verifier) } => {
                let matches = |user: &&User| user.password.is_some_and(|hash| hash.verifier == *verifier);
                (name, self.users.get(&**name).filter(matches).ok_or(UserError::InvalidToken)?)
            }
        };
        require(user.roles.contains(ROOT) || permits(&Rights { users: self, name, user }), UserError::PermissionDenied)
    }
}

impl<'a> Rights<'a> {
    pub(crate) fn cover_key(&self, canonical: &'a [u8], access: Access) -> bool {
        self.cover(canonical, |_| None, access)
    }

    pub(crate) fn cover_range(&self, keys: &'a KeyRange, access: Access) -> bool {
        self.cover(&keys.start, |end| keys.ends_after(end).then_some(end), access)
    }

    /// Whether a set of keys is permitted. `next` returns its first key at or after the end of a permission. So the work does not grow
    /// with the number of keys (fault P6).
    pub(crate) fn cover(&self, first: &'a [u8], next: impl Fn(&'a [u8]) -> Option<&'a [u8]>, access: Access) -> bool {
        [Access::Read, Access::Write].into_iter().filter(|part| access.includes(*part)).all(|part| {
            let mut unchecked = Some(first);
            while let Some(key) = unchecked {
                let Some(permission) = self.find(key, part) else { return false };
                unchecked = permission.keys.end.as_deref().and_then(&next);
            }
            true
        })
    }

    /// Users may see their own roles, and the permissions of these.
    pub(crate) fn permit_query(&self, query: &UserQuery) -> bool {
        match query {
            UserQuery::Status => true,
            UserQuery::Users | UserQuery::Roles => false,
            UserQuery::User { user } => user == self.name,
            UserQuery::Role { role } => self.user.roles.contains(role),
        }
    }

    fn find(&self, key: &[u8], access: Access) -> Option<&'a Permission> {
        self.user.roles.iter().filter_map(|role| self.users.roles.get(role)).find_map(|granted| {
            let begun = granted.get(..granted.partition_point(|permission| *permission.keys.start <= *key))?;
            begun.iter().rfind(|permission| permission.access.includes(access) && permission.keys.ends_after(key))
        })
    }
}

impl Access {
    fn includes(self, other: Self) -> bool {
        self == other || self == Self::ReadWrite
    }
}
