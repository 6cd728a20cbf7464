//! Counts the work of a command or a query, in the units of [`CommandNeeds::work`] (fault P6).
//!
//! The count depends only on the replicated state, so every server stops a command at the same point.

use std::time::Duration;

use raft_core::machine::CommandNeeds;

use crate::command::{ITEM_WORK, StoreError};

pub(super) struct Budget {
    spent: usize,
    limit: usize,
}

impl Budget {
    pub(super) const fn of_command() -> Self {
        Self { spent: 0, limit: CommandNeeds::WORK_MAX }
    }

    /// About a millisecond.
    pub(super) const fn of_query() -> Self {
        Self { spent: 0, limit: CommandNeeds::WORK_MAX / 8 }
    }

    /// For the attempt to avoid this number of scanned keys. If it fails, it has added little to the cost of a page.
    pub(super) fn of_shortcut(scanned_keys: u64) -> Self {
        let avoided = usize::try_from(scanned_keys).unwrap_or(usize::MAX).saturating_mul(SCAN_WORK);
        Self { spent: 0, limit: avoided.min(Self::of_query().limit) / 8 }
    }

    pub(super) const fn spend(&mut self, work: usize) {
        self.spent = self.spent.saturating_add(work);
    }

    pub(super) const fn spent(&self) -> usize {
        self.spent
    }

    pub(super) const fn raise_limit(&mut self, work: usize) {
        self.limit = self.limit.saturating_add(work);
    }

    /// One second for each whole budget by which the limit of a command was raised. That is far longer than this work takes.
    pub(super) fn backoff(&self) -> Duration {
        let raised = self.limit.saturating_sub(CommandNeeds::WORK_MAX).min(self.spent);
        Duration::from_secs(super::count(raised / CommandNeeds::WORK_MAX))
    }

    /// A key or a change is looked at. Its key is compared with a few others, which is faster than copying it.
    pub(super) const fn scan(&mut self, compared: &[u8]) {
        self.spend(SCAN_WORK + compared.len() / 2);
    }

    /// An item of this size becomes part of a reply. It is copied, encoded and sent.
    pub(super) const fn reply_with(&mut self, bytes: usize) {
        self.spend(bytes.saturating_mul(3).saturating_add(ITEM_WORK));
    }

    pub(super) const fn is_exceeded(&self) -> bool {
        self.spent > self.limit
    }

    pub(super) const fn check(&self) -> Result<(), StoreError> {
        if self.is_exceeded() { Err(StoreError::TooMuchWork) } else { Ok(()) }
    }
}

const SCAN_WORK: usize = 48;
