//! Finds out that this server was removed from the cluster or replaced, because it would otherwise ask for votes
//! forever.
//!
//! A removed server may not receive the entry that removes it. So a server without a leader regularly asks the others
//! whether it is a member. It counts as removed once leaders have denied this for a while, so that an operator has time
//! to add it again. All the members in its log may have left while it was down, so it asks the servers in its list too.

use crate::types::message::cluster_request::Token;

/// The timing and the result of these checks. `own.rs` sends them, and passes in the leader's responses.
#[derive(Debug)]
pub(super) struct Removal {
    /// In ticks.
    election_timeout: u64,
    /// The tick at which the next check is due; `None` while there is no reason for checks.
    next_check: Option<u64>,
    /// The current check. Responses to earlier ones may be outdated.
    check: Option<Token>,
    /// Whether a check has begun since this server was last sure of its membership.
    has_asked: bool,
    /// The tick at which a leader first confirmed the removal, for the current reason.
    since: Option<u64>,
    /// The reason in the last confirmation. It only has a meaning while `since` is set.
    kind: RemovalKind,
    /// Whether the confirmations span [`REMOVED_TIMEOUTS`]. Once set, it stays set.
    is_removed: bool,
    /// Whether the last response has reported that the member has another disk, which may be silent.
    pub(super) is_other_disk: bool,
    /// Whether the last response has reported that this empty replica is not a member.
    pub(super) is_outsider: bool,
}

/// Why this server is no longer a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RemovalKind {
    /// No member has this server's id.
    Removed,
    /// The member with its id has another disk.
    Replaced,
}

impl Removal {
    pub(super) fn new(election_timeout: u32) -> Self {
        Self {
            election_timeout: election_timeout.into(),
            next_check: None,
            check: None,
            has_asked: false,
            since: None,
            kind: RemovalKind::Removed,
            is_removed: false,
            is_other_disk: false,
            is_outsider: false,
        }
    }

    pub(super) const fn is_removed(&self) -> bool {
        self.is_removed
    }

    /// Whether the last confirmation reports that another disk has taken this server's place.
    pub(super) const fn is_replaced(&self) -> bool {
        self.since.is_some() && matches!(self.kind, RemovalKind::Replaced)
    }

    /// Whether this server is certainly no longer a member. One response proves a removal, but not a replacement: late
    /// responses from a disk that this server has lost look the same to the leader at first.
    pub(super) const fn is_confirmed(&self) -> bool {
        self.since.is_some() && (self.is_removed || !self.is_replaced())
    }

    /// Advances the timer, and returns whether a check is due. `is_unverified` is `true` while this server cannot tell
    /// whether it is a member.
    pub(super) fn tick(&mut self, is_unverified: bool, now: u64) -> bool {
        if !is_unverified {
            self.next_check = None;
            self.check = None;
            self.has_asked = false;
            self.since = None;
            self.is_other_disk = false;
            self.is_outsider = false;
            return false;
        }

        // The first check also waits for an interval, so an ordinary election causes none.
        let is_due = self.next_check.is_some_and(|due| now >= due);
        if is_due || self.next_check.is_none() {
            self.next_check = Some(now.saturating_add(self.election_timeout.saturating_mul(CHECK_TIMEOUTS)));
        }
        is_due
    }

    pub(super) const fn begin_check(&mut self, token: Token) {
        self.check = Some(token);
        self.has_asked = true;
    }

    pub(super) const fn has_asked(&self) -> bool {
        self.has_asked
    }

    /// Whether a response with this token belongs to the current check.
    pub(super) fn awaits(&self, token: Token) -> bool {
        self.check == Some(token)
    }

    /// Records a response after which this server must keep running. Earlier confirmations no longer count.
    pub(super) const fn on_member(&mut self) {
        self.check = None;
        self.since = None;
    }

    /// Records that a leader has confirmed the removal. Returns `true` for the first confirmation of this kind.
    pub(super) fn on_removed(&mut self, kind: RemovalKind, now: u64) -> bool {
        let is_first = self.since.is_none() || self.kind != kind;
        self.kind = kind;
        self.check = None;
        // Confirmations of the other kind do not count: the server may have been added again since.
        if is_first {
            self.since = Some(now);
        }

        let confirmed_for = now.saturating_sub(self.since.unwrap_or(now));
        if confirmed_for >= self.election_timeout.saturating_mul(REMOVED_TIMEOUTS) {
            self.is_removed = true;
        }
        is_first
    }
}

/// Election timeouts between two checks: about 2 s by default.
const CHECK_TIMEOUTS: u64 = 7;

/// Election timeouts from the first confirmation until this server counts as removed. That leaves an operator about 10
/// s by default to add it again.
const REMOVED_TIMEOUTS: u64 = 33;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_earlier_removal_does_not_confirm_a_replacement() {
        let mut removal = Removal::new(1);
        removal.on_removed(RemovalKind::Removed, 0);
        removal.on_removed(RemovalKind::Replaced, REMOVED_TIMEOUTS);
        assert!(!removal.is_confirmed());
        removal.on_removed(RemovalKind::Replaced, 2 * REMOVED_TIMEOUTS);
        assert!(removal.is_removed());
    }
}
