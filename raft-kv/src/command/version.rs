//! The version of the state machine that an operation needs.
//!
//! A command enters the log only once its version is active, and so all servers can apply it. Anything that older
//! servers cannot decode needs a new version: raise `VERSION` in `machine.rs`, and return it here. That includes a new
//! variant within an operation, such as a kind of expiry or condition.

use super::{Edit, KvQuery, Operation};
use crate::users::UserChange;

impl<B> Operation<B> {
    /// Returns the first version that has this operation.
    pub(super) fn version(&self) -> u32 {
        match self {
            Self::Write { .. }
            | Self::Delete { .. }
            | Self::CompareAndSwap { .. }
            | Self::Add { .. }
            | Self::If { .. }
            | Self::Copy { .. }
            | Self::DeleteRange { .. }
            | Self::GrantLease { .. }
            | Self::RenewLease { .. }
            | Self::RevokeLease { .. }
            | Self::Compact { .. }
            | Self::LimitHistory { .. } => 1,
            Self::PublishUrls { .. } => 2,
            Self::Edit { edit, .. } => match edit {
                Edit::Append(_) | Edit::Overwrite { .. } | Edit::AddFloat(_) => 1,
            },
            Self::Read { query, .. } => match **query {
                KvQuery::Get { .. }
                | KvQuery::Written { .. }
                | KvQuery::Range(_)
                | KvQuery::Events { .. }
                | KvQuery::Lease { .. }
                | KvQuery::Leases { .. }
                | KvQuery::Status
                | KvQuery::Users(_) => 1,
            },
            Self::ChangeUsers(change) => match **change {
                UserChange::Enable
                | UserChange::Disable
                | UserChange::AddUser { .. }
                | UserChange::DeleteUser { .. }
                | UserChange::SetPassword { .. }
                | UserChange::GrantRole { .. }
                | UserChange::RevokeRole { .. }
                | UserChange::AddRole { .. }
                | UserChange::DeleteRole { .. }
                | UserChange::GrantPermission { .. }
                | UserChange::RevokePermission { .. } => 1,
            },
        }
    }
}
