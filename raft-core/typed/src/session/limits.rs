//! The limits on the number of sessions and on their stored replies.
//!
//! Each concurrent writer needs a session. If there are more writers than sessions, each new session expires one that
//! is in use, whose client then opens another. So the limit must be well above the number of clients that a cluster
//! accepts.
//!
//! The limits are part of the state that the servers compare, even before the first entry. Every state therefore
//! starts with a limit of 4,096 sessions, which the log entry that adopts the new rules
//! [raises](SessionLimits::raised).

use serde::{Deserialize, Serialize};

/// Limits on the memory of sessions. They are part of the replicated state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SessionLimits {
    /// The maximum number of open sessions; 0 counts as 1. Opening one more expires the least recently used one.
    pub sessions_max: u32,
    /// The maximum size of the stored replies per session, at most 16 MiB. The newest reply is always stored.
    pub reply_bytes_max: u32,
}

impl Default for SessionLimits {
    /// 4,096 sessions with 1 MiB of replies each. The session limit rises to 65,536 with a new cluster's first command,
    /// or when a cluster that hasn't adopted the new rules yet activates its next version.
    fn default() -> Self {
        Self { sessions_max: FIRST_SESSIONS_MAX, reply_bytes_max: 1 << 20 }
    }
}

impl SessionLimits {
    /// Returns the limits for a cluster that has adopted the new rules. A number of sessions that the application has
    /// chosen stays as it is.
    pub(super) const fn raised(self) -> Self {
        if self.sessions_max == FIRST_SESSIONS_MAX { Self { sessions_max: RAISED_SESSIONS_MAX, ..self } } else { self }
    }

    /// Returns the effective limit on the number of sessions, which is at least 1.
    pub(super) fn sessions(self) -> usize {
        usize::try_from(self.sessions_max.max(1)).unwrap_or(usize::MAX)
    }

    /// Returns the effective limit on the replies of one session.
    pub(super) fn reply_bytes(self) -> usize {
        usize::try_from(self.reply_bytes_max.min(REPLY_BYTES_LIMIT_MAX)).unwrap_or(usize::MAX)
    }
}

/// The limit on the replies of all sessions together. With the default limits alone, they could take 64 GiB. Usually
/// far less is stored, because clients acknowledge replies with their next write.
pub(super) const TOTAL_REPLY_BYTES_MAX: usize = 64 << 20;

/// The limit on sessions before the first entry.
const FIRST_SESSIONS_MAX: u32 = 4096;

/// This covers five servers with their default of 10,000 connections each. Sessions only end when they expire, so most
/// clusters reach the limit eventually, and a much higher one would waste memory and enlarge every snapshot.
const RAISED_SESSIONS_MAX: u32 = 1 << 16;

/// The highest effective [`SessionLimits::reply_bytes_max`]. A snapshot stores each session as one value, which must
/// stay well below the codec's limit of 64 MiB.
const REPLY_BYTES_LIMIT_MAX: u32 = 16 << 20;
