//! Logs the *notices* of a replica: the events that it reports for operators, such as a new leader.
//!
//! Some notices repeat as long as their cause lasts. A misconfigured peer, for example, causes one for each of its
//! messages. These could fill a disk, so each is logged only once.

use std::collections::{BTreeMap, BTreeSet};

use raft_core::NodeId;
use raft_core::status::{Notice, Severity};
use tracing::{debug, error, info, warn};

use crate::inbox::host::HostKind;

/// Suppresses a repeated notice about a server until the members or the leader change.
#[derive(Debug, Default)]
pub(super) struct NoticeLog {
    /// The texts that are suppressed, by the sender of the dropped message. `None` has the refused membership changes.
    logged: BTreeMap<Option<NodeId>, BTreeSet<String>>,
    /// The last notice about the members. When a leader records the ids of their disks, the text stays the same.
    members: String,
    /// Where the storage keeps its data.
    location: Option<String>,
}

impl NoticeLog {
    pub(super) fn new(location: Option<String>) -> Self {
        Self { location, ..Self::default() }
    }

    /// Logs a notice at the level of its severity, unless it is a repetition.
    pub(super) fn push(&mut self, notice: &Notice, host: HostKind) {
        let is_new = self.record(notice);
        if !is_new {
            return;
        }
        // An operator who expected existing data needs to see where the server has looked for it.
        let place = match (notice, &self.location) {
            (Notice::ClusterFounded, Some(location)) => format!(" in {location}"),
            _ => String::new(),
        };
        match notice.severity() {
            Severity::Error => error!("{notice}"),
            Severity::Warning => warn!("{notice}"),
            // Thousands of groups would flood the log, so their host logs a summary instead.
            Severity::Info if host == HostKind::ManyGroups => debug!("{notice}{place}"),
            Severity::Info => info!("{notice}{place}"),
        }
    }

    /// Records a notice, and returns whether it should be logged.
    fn record(&mut self, notice: &Notice) -> bool {
        let subject = match notice {
            Notice::MessageDropped { from, .. } => Some(*from),
            Notice::MembershipRefused(_) => None,
            // With other members or another leader, an old problem is worth reporting again.
            Notice::MembershipAppended { .. } | Notice::RoleChanged { leader: Some(_), .. } => {
                self.logged.clear();
                return true;
            }
            Notice::MembershipChanged(_) => {
                self.logged.clear();
                let text = notice.to_string();
                let has_changed = text != self.members;
                self.members = text;
                return has_changed;
            }
            _ => return true,
        };

        // A peer that connects under a new id each time must not fill the memory.
        if self.logged.len() >= SERVERS_MAX {
            self.logged.clear();
        }
        self.logged.entry(subject).or_default().insert(notice.to_string())
    }
}

/// Limits the servers whose notices are remembered. It is far above the size of a usual cluster.
const SERVERS_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use raft_core::Configuration;
    use raft_core::error::{PeerFault, Refusal};

    use super::*;

    #[test]
    fn a_repeated_notice_is_logged_again_after_a_change() {
        let mut log = NoticeLog::default();
        let mut is_logged = |notice: Notice| log.record(&notice);
        let dropped = |from, reason| Notice::MessageDropped { from: NodeId(from), reason };
        let replaced = |from| dropped(from, PeerFault::OtherIncarnation);
        let refused = || Notice::MembershipRefused(Refusal::ChangeInProgress);
        assert!(is_logged(replaced(2)) && is_logged(replaced(3)) && is_logged(refused()));
        assert!(!is_logged(replaced(2)) && !is_logged(replaced(3)) && !is_logged(refused()));
        assert!(is_logged(dropped(2, PeerFault::Malformed)), "another reason");
        assert!(!is_logged(replaced(2)) && !is_logged(dropped(2, PeerFault::Malformed)), "alternating");
        assert!(is_logged(Notice::MembershipChanged(Configuration::new([NodeId(1)]).into())));
        assert!(is_logged(replaced(2)) && is_logged(replaced(3)) && is_logged(refused()));
        (100..1000).for_each(|id| assert!(is_logged(replaced(id))));
        assert!(log.logged.len() <= SERVERS_MAX);
    }
}
