//! Finds out that this server was removed from the cluster or replaced, because it would otherwise ask for votes forever.
//!
//! A removed server may not receive the entry that removes it. So a server without a leader regularly asks the others
//! whether it is a member. It counts as removed once leaders have denied this for a while, so that an operator has time
//! to add it again.

use crate::types::message::cluster_request::Token;

#[derive(Debug)]
pub(super) struct Removal {
    /// In ticks.
    election_timeout: u64,
    /// The tick at which the next check is due; `None` while there is no reason for checks.
    next_check: Option<u64>,
    /// The current check. Responses to earlier ones may be outdated.
    check: Option<Token>,
    /// The tick at which a leader first confirmed the removal.
    since: Option<u64>,
    /// By the last confirmation.
    kind: RemovalKind,
    is_removed: bool,
}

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
            since: None,
            kind: RemovalKind::Removed,
            is_removed: false,
        }
    }

    pub(super) const fn is_removed(&self) -> bool {
        self.is_removed
    }

    pub(super) const fn is_replaced(&self) -> bool {
        self.since.is_some() && matches!(self.kind, RemovalKind::Replaced)
    }

    /// One response is no proof of a replacement.
    pub(super) const fn is_confirmed(&self) -> bool {
        self.since.is_some() && (self.is_removed || !self.is_replaced())
    }

    /// Returns whether a check is due.
    pub(super) fn tick(&mut self, is_unverified: bool, now: u64) -> bool {
        if !is_unverified {
            self.next_check = None;
            self.check = None;
            self.since = None;
            return false;
        }
        let is_due = self.next_check.take_if(|due| now >= *due).is_some();
        self.next_check.get_or_insert(now.saturating_add(self.election_timeout.saturating_mul(CHECK_TIMEOUTS)));
        is_due
    }

    pub(super) const fn begin_check(&mut self, token: Token) {
        self.check = Some(token);
    }

    pub(super) fn awaits(&self, token: Token) -> bool {
        self.check == Some(token)
    }

    pub(super) const fn on_member(&mut self) {
        self.check = None;
        self.since = None;
    }

    /// Returns `true` for the first confirmation of this kind.
    pub(super) fn on_removed(&mut self, kind: RemovalKind, now: u64) -> bool {
        let is_first = self.since.is_none() || self.kind != kind;
        self.kind = kind;
        let duration = now.saturating_sub(*self.since.get_or_insert(now));
        self.is_removed |= duration >= self.election_timeout.saturating_mul(REMOVED_TIMEOUTS);
        self.check = None;
        is_first
    }
}

/// Election timeouts between two checks: about 2 s by default.
const CHECK_TIMEOUTS: u64 = 7;

/// Election timeouts from the first confirmation to the last: about 10 s by default.
const REMOVED_TIMEOUTS: u64 = 33;
