//! Summarizes the groups of a host, for its status, its metrics and its log.
//!
//! With many groups, a log line per group would be too much to read. So the event loop reports this summary when it
//! changes.

use std::fmt;

use metrics::gauge;
use raft_core::GroupId;
use raft_core::status::{Readiness, RoleName};
use tracing::info;

use crate::inbox::host::HostShared;

/// A summary of the groups of a [`Host`](crate::Host).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HostStatus {
    /// The number of open groups.
    pub open: usize,
    /// The number of groups that this server leads.
    pub leading: usize,
    /// The stored groups that do not serve: they are closed, or not [ready](Readiness) on this server. In the order of
    /// their ids.
    pub not_ready: Vec<GroupId>,
}

impl HostShared {
    /// Sums up the statuses that the groups have last published.
    pub(crate) fn status(&self) -> HostStatus {
        let mut sum = HostStatus::default();
        let groups = self.groups();
        for group in groups.stored() {
            let Some(shared) = groups.get(group) else {
                // The group is stored but closed.
                sum.not_ready.push(group);
                continue;
            };
            let published = shared.status.borrow();
            let status = Option::as_ref(&published);
            sum.open += 1;
            // The role of a server that has halted with a fault does not count.
            if status.is_some_and(|status| status.role == RoleName::Leader && status.fault.is_none()) {
                sum.leading += 1;
            }
            // A group has no status while it opens its storage, or is being repaired.
            if status.is_none_or(|status| status.readiness != Readiness::Ready) {
                sum.not_ready.push(group);
            }
        }
        sum
    }
}

impl HostStatus {
    /// Writes the summary to the log and to the gauges of the host.
    pub(crate) fn report(&self) {
        info!("{self}");
        gauge!("raft_host_open_groups").set(self.open as f64);
        gauge!("raft_host_led_groups").set(self.leading as f64);
        gauge!("raft_host_unready_groups").set(self.not_ready.len() as f64);
    }
}

/// For example `open groups: 16, led by this server: 5, not ready: 3 7`.
impl fmt::Display for HostStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "open groups: {}, led by this server: {}", self.open, self.leading)?;
        if !self.not_ready.is_empty() {
            f.write_str(", not ready:")?;
        }
        self.not_ready.iter().take(NAMED_MAX).try_for_each(|group| write!(f, " {group}"))?;
        match self.not_ready.len().saturating_sub(NAMED_MAX) {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}

/// The text names at most this many groups, so that it stays one short line.
const NAMED_MAX: usize = 8;
