//! Tracks which process is at an address *now*, while a leader chooses the disk of a member (fault M10).
//!
//! An open connection does not show that: the host name may have moved to a new machine while the old one still runs.
//! So the first question about an address begins a *check*. Its task (`dialing.rs`) resolves the name and probes the
//! address repeatedly, until the questions stop. The result ends with the check, so no later question gets an old one.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use raft_core::config::PeerAddress;
use raft_core::storage::Incarnation;
use raft_core::{GroupId, NodeId};

/// The running checks, by server and address. All groups share them.
#[derive(Debug, Default)]
pub(super) struct AddressChecks {
    checks: BTreeMap<(NodeId, String), Check>,
    /// The checks that have no task yet.
    unstarted: Vec<(NodeId, PeerAddress)>,
}

#[derive(Debug)]
struct Check {
    last_question: Instant,
    /// `None` until the first probe has ended, and after one that has failed.
    found: Option<FoundProcess>,
}

/// The process that the latest probe of an address has reached.
#[derive(Debug)]
pub(super) struct FoundProcess {
    pub(super) number: u64,
    /// Its disk in each group, from the messages that it has sent since it was found.
    pub(super) disks: BTreeMap<GroupId, Incarnation>,
}

impl AddressChecks {
    /// Begins or prolongs the check of an address, and returns its result so far.
    pub(super) fn ask(&mut self, server: NodeId, address: &PeerAddress) -> Option<&FoundProcess> {
        let now = Instant::now();
        let check = self.checks.entry((server, address.address.clone())).or_insert_with(|| {
            self.unstarted.push((server, address.clone()));
            Check { last_question: now, found: None }
        });
        check.last_question = now;
        check.found.as_ref()
    }

    /// Returns a check for which the caller must start a task.
    pub(super) fn next_unstarted(&mut self) -> Option<(NodeId, PeerAddress)> {
        self.unstarted.pop()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.checks.is_empty()
    }

    /// Records the process that a probe has reached, or `None` for a failure.
    pub(super) fn record_probe(&mut self, server: NodeId, address: &str, process: Option<u64>) {
        let Some(check) = self.checks.get_mut(&(server, address.into())) else { return };
        if check.found.as_ref().map(|found| found.number) != process {
            check.found = process.map(|number| FoundProcess { number, disks: BTreeMap::new() });
        }
    }

    /// Records the sending disk of a message, if a check has found its process.
    pub(super) fn record_disk(&mut self, server: NodeId, process: u64, group: GroupId, disk: Incarnation) {
        for ((checked, _), check) in &mut self.checks {
            if let Some(found) = &mut check.found
                && *checked == server
                && found.number == process
            {
                found.disks.insert(group, disk);
            }
        }
    }

    /// Ends a check that has had no question for `idle_max`. Returns whether it has ended.
    pub(super) fn end_if_idle(&mut self, server: NodeId, address: &str, idle_max: Duration) -> bool {
        let key = (server, address.to_owned());
        let is_idle = self.checks.get(&key).is_none_or(|check| check.last_question.elapsed() >= idle_max);
        if is_idle {
            self.checks.remove(&key);
        }
        is_idle
    }
}
