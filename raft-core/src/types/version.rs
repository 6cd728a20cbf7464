//! Versions of a state machine, which make rolling upgrades safe (faults V1 to V3).
//!
//! During an upgrade, old and new releases run side by side. If they applied the same entry differently, their states
//! would diverge. So a program supports a range of versions. The cluster has one *active* version, which changes only
//! by a committed entry. Until that entry, a new release behaves like the old one, and can be rolled back:
//!
//! ```text
//!   server 1   supports 1 ──> supports 1 to 2 ───────────────────────────────>
//!   server 2   supports 1 ────────────────> supports 1 to 2 ─────────────────>
//!   log        version 1 is active; commands of version 2 are refused │ activation, migration │ version 2
//! ```
//!
//! The version of a command is checked when its entry is applied, because an activation may be committed while the
//! command is on its way. A new cluster begins with the newest version, and migrates its initial state from version 1
//! on. So it needs no activation, and an application has one path to each schema.
//!
//! `replica/upgrades/versions.rs` has the leader's decision, and `apply_state.rs` its effect.

use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::types::NodeId;

/// The versions of its state machine that a program supports. Versions are numbered from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versions {
    /// The oldest version whose entries and snapshots the program can apply.
    pub oldest: u32,
    /// The newest such version.
    pub newest: u32,
}

/// A version that a server supports, but that is not active yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PendingUpgrade {
    /// The version.
    pub version: u32,
    /// The members that do not support it, or do not respond. It can be activated once there are none.
    pub blocked_by: Vec<NodeId>,
}

impl Versions {
    /// The range of a program that has never changed.
    pub const FIRST: Self = Self { oldest: 1, newest: 1 };

    /// Whether `version` is in this range.
    #[must_use]
    pub const fn contains(self, version: u32) -> bool {
        self.oldest <= version && version <= self.newest
    }
}

/// For example `version 1`, or `versions 1 to 3`.
impl fmt::Display for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { oldest, newest } = self;
        if oldest == newest { write!(f, "version {newest}") } else { write!(f, "versions {oldest} to {newest}") }
    }
}

impl fmt::Display for PendingUpgrade {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let version = self.version;
        let Some((first, others)) = self.blocked_by.split_first() else {
            return write!(f, "all members support version {version}: activate it");
        };
        write!(f, "version {version} cannot be activated yet: upgrade or start server {first}")?;
        others.iter().try_for_each(|id| write!(f, ", server {id}"))
    }
}
