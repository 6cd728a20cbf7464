//! Rolling upgrades, during which the members run different releases.
//!
//! This part owns what the other servers have reported about their releases. It promises that a version is only
//! activated if all members have recently reported that they support it (`versions.rs`), and have equal states
//! (`upgrade_check.rs`).

use crate::types::version::Versions;
use upgrade_check::UpgradeCheck;
use versions::VersionReports;

mod upgrade_check;
mod versions;

/// The reports about releases. They aren't stored, so a restart clears them.
#[derive(Debug)]
pub(super) struct Upgrades {
    /// The versions that this release supports.
    supported: Versions,
    /// Whether the servers compare the digests of their states.
    compares_states: bool,
    versions: VersionReports,
    /// Leader only: the last comparison of the states before an activation.
    upgrade_check: Option<UpgradeCheck>,
}

impl Upgrades {
    pub(super) fn new(supported: Versions, compares_states: bool) -> Self {
        Self { supported, compares_states, versions: VersionReports::default(), upgrade_check: None }
    }
}
