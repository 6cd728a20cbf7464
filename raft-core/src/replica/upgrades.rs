//! Rolling upgrades, during which the members run different releases.
//!
//! * `versions.rs`: the members report their versions, and the leader activates one that all of them support.
//! * `upgrade_check.rs`: the leader compares the states before an activation.
//! * `trials.rs`: an older release decodes a batch before it enters the log.

mod trials;
mod upgrade_check;
mod versions;

use trials::Trial;
use upgrade_check::UpgradeCheck;
use versions::VersionReports;

/// The state of the submodules. It is not stored, so a restart clears it.
#[derive(Debug, Default)]
pub(super) struct Upgrades {
    pub(super) versions: VersionReports,
    /// Leader only: the last comparison of the states before an activation.
    upgrade_check: Option<UpgradeCheck>,
    /// The batch of this server that an older release must decode before it enters the log.
    trial: Option<Trial>,
}
