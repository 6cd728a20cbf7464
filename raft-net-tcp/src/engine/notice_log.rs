//! Logs the notices of a server, without repetitions that could fill a disk.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use raft_core::{NodeId, Notice as RaftNotice, Severity};
use tracing::{error, info, warn};

use crate::notice::Notice;

#[derive(Debug, Default)]
pub(super) struct NoticeLog {
    refusals: RefusalLimit,
    repeats: RepeatFilter,
}

/// Suppresses a repeated notice about a server until its connection changes, or the members do.
#[derive(Debug, Default)]
struct RepeatFilter {
    logged: BTreeMap<Option<NodeId>, BTreeSet<String>>,
    /// The last notice about the members. When a leader records the ids of their disks, the text stays the same.
    members: String,
}

#[derive(Debug, Default)]
struct RefusalLimit {
    period_start: Option<Instant>,
    /// Refusals in this period, logged or not.
    count: u64,
}

impl NoticeLog {
    pub(super) fn push(&mut self, notice: &Notice) {
        let now = Instant::now();
        if let Some(suppressed) = self.refusals.suppressed_before(now) {
            warn!("{suppressed} more connections were refused");
        }
        if self.allows(notice) {
            match notice {
                Notice::Raft(raft) if raft.severity() == Severity::Error => error!("{notice}"),
                Notice::Raft(raft) if raft.severity() == Severity::Warning => warn!("{notice}"),
                Notice::Refused { .. } | Notice::AcceptFailed(_) | Notice::LoopBusy(_) => warn!("{notice}"),
                _ => info!("{notice}"),
            }
        }
    }

    fn allows(&mut self, notice: &Notice) -> bool {
        if matches!(notice, Notice::Refused { .. }) { self.refusals.allows_one() } else { self.repeats.allows(notice) }
    }
}

impl RepeatFilter {
    fn allows(&mut self, notice: &Notice) -> bool {
        let subject = match notice {
            Notice::Raft(RaftNotice::MessageDropped { from, .. }) => Some(*from),
            Notice::Raft(RaftNotice::MembershipRefused(_)) => None,
            Notice::PeerConnected(peer) | Notice::PeerLost(peer, _) | Notice::PeerUnreachable { peer, .. } => {
                self.logged.remove(&Some(*peer));
                return true;
            }
            Notice::Raft(RaftNotice::MembershipAppended { .. }) => {
                self.logged.clear();
                return true;
            }
            Notice::Raft(RaftNotice::MembershipChanged(_)) => {
                self.logged.clear();
                let text = notice.to_string();
                return std::mem::replace(&mut self.members, text.clone()) != text;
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

impl RefusalLimit {
    fn suppressed_before(&mut self, now: Instant) -> Option<u64> {
        let start = *self.period_start.get_or_insert(now);
        if now.saturating_duration_since(start) < REFUSALS_PERIOD {
            return None;
        }
        let suppressed = self.count.saturating_sub(REFUSALS_MAX);
        *self = Self { period_start: Some(now), ..Self::default() };
        (suppressed > 0).then_some(suppressed)
    }

    const fn allows_one(&mut self) -> bool {
        self.count = self.count.saturating_add(1);
        self.count <= REFUSALS_MAX
    }
}

const SERVERS_MAX: usize = 64;

const REFUSALS_MAX: u64 = 5;

const REFUSALS_PERIOD: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use raft_core::{Configuration, PeerFault, Refusal};

    use super::*;
    use crate::protocol::CloseReason;

    #[test]
    fn n7_many_refused_connections_give_a_few_lines() {
        let refused = Notice::Refused { from: ([127, 0, 0, 1], 9).into(), reason: "no hello".into() };
        let (start, mut log) = (Instant::now(), NoticeLog::default());
        assert_eq!(log.refusals.suppressed_before(start), None);
        assert_eq!((0..800).filter(|_| log.allows(&refused)).count(), 5);
        assert!(log.allows(&Notice::PeerConnected(NodeId(2))), "only refusals are limited");
        let later = start + Duration::from_secs(2);
        assert_eq!((log.refusals.suppressed_before(later), log.allows(&refused)), (Some(795), true));
        assert_eq!(log.refusals.suppressed_before(later), None);
    }

    #[test]
    fn a_repeated_notice_is_logged_again_after_a_change() {
        let mut log = NoticeLog::default();
        let mut is_logged = |notice: Notice| log.allows(&notice);
        let dropped = |from, reason| Notice::Raft(RaftNotice::MessageDropped { from: NodeId(from), reason });
        let replaced = |from| dropped(from, PeerFault::OtherIncarnation);
        let refused = || Notice::Raft(RaftNotice::MembershipRefused(Refusal::ChangeInProgress));
        assert!(is_logged(replaced(2)) && is_logged(replaced(3)) && is_logged(refused()));
        assert!(!is_logged(replaced(2)) && !is_logged(replaced(3)) && !is_logged(refused()));
        assert!(is_logged(dropped(2, PeerFault::Malformed)), "another reason");
        assert!(!is_logged(replaced(2)) && !is_logged(dropped(2, PeerFault::Malformed)), "alternating");
        assert!(is_logged(Notice::PeerLost(NodeId(2), CloseReason::Idle)));
        assert!(is_logged(replaced(2)) && !is_logged(replaced(3)) && !is_logged(refused()), "only for that server");
        assert!(is_logged(Notice::Raft(RaftNotice::MembershipChanged(Configuration::new([NodeId(1)]).into()))));
        assert!(is_logged(replaced(2)) && is_logged(replaced(3)) && is_logged(refused()));
        (100..1000).for_each(|id| assert!(is_logged(replaced(id))));
        assert!(log.repeats.logged.len() <= SERVERS_MAX);
    }
}
