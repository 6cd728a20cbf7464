//! The limits of the *history*: the recent changes that the store keeps for watches and for reads of earlier revisions.
//!
//! Each server has its own options, but the history is replicated state. So each server writes its limits to the log
//! (`Operation::LimitHistory`), and `machine/retention.rs` applies their combination.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The history that one server asks for, and the space that it has for it.
///
/// All servers have the same history. So the highest request applies, within the least space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryLimits {
    /// The requested size.
    pub bytes: u64,
    /// The requested time. The history keeps older changes only while it is below its default size. With `None`, only
    /// sizes count.
    pub age: Option<Duration>,
    /// The space: the history has at most this size, whatever another server requests.
    pub bytes_max: u64,
    /// The history shrinks as the keys and values grow, so that both together stay within this size. It keeps a
    /// sixteenth of it in any case.
    pub quota: u64,
}

impl HistoryLimits {
    /// The limits of a store until a server sets others: 4 MiB.
    pub const DEFAULT: Self = Self::of_size(4 << 20);

    /// Limits only the size.
    #[must_use]
    pub const fn of_size(bytes: u64) -> Self {
        Self { bytes, age: None, bytes_max: u64::MAX, quota: u64::MAX }
    }

    /// The limits of a cluster with both servers.
    pub(crate) fn combine(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.max(other.bytes),
            age: self.age.max(other.age),
            bytes_max: self.bytes_max.min(other.bytes_max),
            quota: self.quota.min(other.quota),
        }
    }

    /// Returns the size of a full history beside keys and values of this size.
    pub(crate) fn bytes_beside(&self, data_bytes: u64) -> u64 {
        // The sixteenth lets watches continue in a full store.
        let room = self.quota.saturating_sub(data_bytes).max(self.quota / 16);
        room.min(self.bytes).min(self.bytes_max)
    }
}

impl Default for HistoryLimits {
    fn default() -> Self {
        Self::DEFAULT
    }
}
