//! Counts and limits the work of one command or query.
//!
//! A small request can be costly, for example a scan of all keys, and other requests wait meanwhile (fault P6). So the
//! code that executes a request charges each step to a `WorkLimit`, and stops once that is exceeded. The unit is that
//! of [`CommandNeeds::work`]: the work of copying one byte.
//!
//! The count depends only on the replicated state, and not on a clock, so every server stops a command at the same
//! point.

use std::time::Duration;

use raft_core::machine::CommandNeeds;

use crate::command::{ITEM_WORK, StoreError};

/// The work that a request has done, and the most that it may do.
pub(super) struct WorkLimit {
    spent: usize,
    limit: usize,
    is_command: bool,
}

impl WorkLimit {
    /// The work limit of a command: about 10 ms.
    pub(super) const fn of_command() -> Self {
        Self { spent: 0, limit: CommandNeeds::WORK_MAX, is_command: true }
    }

    /// The work limit of a request with queries: about a millisecond.
    pub(super) const fn of_query() -> Self {
        Self { spent: 0, limit: CommandNeeds::WORK_MAX / 8, is_command: false }
    }

    /// The work of a scan of this many keys, but no more than that of a query.
    pub(super) fn of_scan(scanned_keys: u64) -> Self {
        let work = usize::try_from(scanned_keys).unwrap_or(usize::MAX).saturating_mul(SCAN_WORK);
        let query = Self::of_query();
        Self { limit: work.min(query.limit), ..query }
    }

    /// The work limit of an attempt to avoid a scan of this many keys. It is an eighth of that scan, or of a query, so
    /// an attempt that fails has added little to the cost of a page.
    pub(super) fn of_shortcut(scanned_keys: u64) -> Self {
        let scan = Self::of_scan(scanned_keys);
        Self { limit: scan.limit / 8, ..scan }
    }

    /// Whether this is the limit of a command. Its work decides whether it fails, so no release may change that work.
    pub(super) const fn is_command(&self) -> bool {
        self.is_command
    }

    /// Whether this much more work stays within the limit.
    pub(super) const fn allows(&self, work: usize) -> bool {
        self.spent.saturating_add(work) <= self.limit
    }

    pub(super) const fn spend(&mut self, work: usize) {
        self.spent = self.spent.saturating_add(work);
    }

    pub(super) const fn spent(&self) -> usize {
        self.spent
    }

    /// Allows more work. Only the delete of a range does this (`operations.rs`).
    pub(super) const fn raise_limit(&mut self, work: usize) {
        self.limit = self.limit.saturating_add(work);
    }

    /// Returns for how long large deletes are limited if this command is rolled back: one second for each whole work
    /// limit by which its own was raised. That is far longer than this work takes.
    pub(super) fn backoff(&self) -> Duration {
        // The limit may have been lifted entirely, so no more than the real work counts.
        let raised = self.limit.saturating_sub(CommandNeeds::WORK_MAX).min(self.spent);
        Duration::from_secs(super::count(raised / CommandNeeds::WORK_MAX))
    }

    /// Charges for looking at a key or a change. The key is compared with a few others, which is faster than copying
    /// it.
    pub(super) const fn scan(&mut self, compared: &[u8]) {
        self.spend(SCAN_WORK + compared.len() / 2);
    }

    /// Charges for an item of this size in a reply. Each byte counts three times: it is copied, encoded and sent.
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

/// The work of stepping to the next key or change. A query thus scans up to about 20,000 short keys.
const SCAN_WORK: usize = 48;
