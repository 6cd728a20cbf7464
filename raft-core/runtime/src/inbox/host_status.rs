//! Summarizes the groups of a host, for its status, its metrics and its log.
//!
//! With many groups, a log line per group would be too much to read. So the event loop reports this summary when it
//! changes.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::Ordering::Relaxed;

use metrics::gauge;
use raft_core::status::{Readiness, RoleName};
use raft_core::{GroupId, NodeId};
use serde::{Deserialize, Serialize};
use tracing::{info, warn};

use crate::inbox::host::{HostInbox, HostShared};

/// A summary of the groups of a [`Host`](crate::Host). Each list is in the order of the ids.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HostStatus {
    /// The number of open groups.
    pub open: usize,
    /// The number of groups that this server leads.
    pub leading: usize,
    /// The groups that don't serve: they are closed, missing, or not [ready](Readiness) on this server. The host is ready
    /// if there are none.
    pub not_ready: Vec<GroupId>,
    /// The groups whose leaders count this host as a member, although it has neither opened nor deleted them. It has
    /// probably lost its disk, and should [open](crate::Host::open) them. At most 4,096 are listed at a time.
    pub missing: Vec<GroupId>,
    /// The stored groups from which this server was removed. [`delete`](crate::Host::delete) accepts each of them once its
    /// leader has confirmed that, which usually takes two seconds.
    pub removed: Vec<GroupId>,
}

impl HostShared {
    /// Sums up the statuses that the groups have last published.
    pub(crate) fn status(&self) -> HostStatus {
        let groups = self.groups();
        let mut sum = HostStatus { missing: groups.missing().collect(), ..HostStatus::default() };
        for group in groups.stored() {
            let replica = groups.get(group);
            if replica.map_or(groups.is_removed(group), |shared| shared.has_left.load(Relaxed)) {
                sum.removed.push(group);
            }
            let Some(shared) = replica else {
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
        sum.not_ready.extend(&sum.missing);
        sum.not_ready.sort_unstable();
        sum
    }
}

/// For monitors and remote clients.
#[doc(hidden)]
impl HostInbox {
    /// See [`Host::status`](crate::Host::status).
    #[must_use]
    pub fn status(&self) -> HostStatus {
        self.0.status()
    }

    /// See [`Host::groups`](crate::Host::groups).
    #[must_use]
    pub fn stored_groups(&self) -> Vec<GroupId> {
        self.0.groups().stored().collect()
    }

    /// Updates the gauges of the host and its groups now, for example before a scrape.
    pub fn record_gauges(&self) {
        self.status().record_gauges();
        self.groups().iter().for_each(|group| group.record_gauges());
    }

    /// Returns this server, the listed ones, and the members of the groups that it runs or has handed over. A group's
    /// address for a server takes precedence, because the server may have moved since the list was written.
    #[must_use]
    pub fn known_servers(&self) -> BTreeMap<NodeId, String> {
        let mut servers: BTreeMap<NodeId, String> = self.options().members.iter().cloned().collect();
        servers.extend(self.0.successors.lock().clone());
        servers.extend(self.members());
        servers.extend(self.0.address().map(|address| (self.options().id, address.into())));
        servers
    }

    /// Returns the members of the open groups.
    #[must_use]
    pub fn members(&self) -> BTreeMap<NodeId, String> {
        self.groups().iter().flat_map(|group| group.shared.member_addresses()).collect()
    }
}

impl HostStatus {
    /// Writes the summary to the log and to the gauges of the host. `previous` is the last one that was reported.
    pub(crate) fn report(&self, previous: &Self) {
        info!("{self}");
        if self.missing.iter().any(|group| previous.missing.binary_search(group).is_err()) {
            warn!(
                "this host is a member of groups that it doesn't have, so they lack a replica:{}. If it has lost its disk, \
                 open them",
                Named(&self.missing)
            );
        }
        self.record_gauges();
    }

    fn record_gauges(&self) {
        gauge!("raft_host_open_groups").set(self.open as f64);
        gauge!("raft_host_led_groups").set(self.leading as f64);
        gauge!("raft_host_unready_groups").set(self.not_ready.len() as f64);
        gauge!("raft_host_missing_groups").set(self.missing.len() as f64);
    }
}

/// For example `open groups: 16, led by this server: 5, not ready: 3 7, missing: 7`.
impl fmt::Display for HostStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "open groups: {}, led by this server: {}", self.open, self.leading)?;
        for (title, groups) in [("not ready", &self.not_ready), ("missing", &self.missing), ("removed", &self.removed)]
        {
            if !groups.is_empty() {
                write!(f, ", {title}:{}", Named(groups))?;
            }
        }
        Ok(())
    }
}

/// Displays the first ids of a list, each after a space.
struct Named<'a>(&'a [GroupId]);

impl fmt::Display for Named<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().take(NAMED_MAX).try_for_each(|group| write!(f, " {group}"))?;
        match self.0.len().saturating_sub(NAMED_MAX) {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}

/// The text names at most this many groups per list, so that it stays one short line.
const NAMED_MAX: usize = 8;
