//! A *permit* allows work that only a few groups of a [host](crate::host) may do at once: a snapshot, or a leadership
//! transfer. The part that has such work requests its permit, and the host's scheduler grants it later.

/// The permission to begin work that only a few groups may do at once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Permit {
    /// The host has a permit for each group.
    #[default]
    Unlimited,
    /// Not requested.
    Idle,
    /// Waits for the scheduler.
    Requested,
    /// Requested for work that a caller or another server waits for.
    Urgent,
    /// The work may begin.
    Granted,
}

impl Permit {
    /// Requests the permit, unless that has already happened. Returns whether the work may begin now.
    pub(super) fn request(&mut self) -> bool {
        if *self == Self::Idle {
            *self = Self::Requested;
        }
        !self.is_waiting()
    }

    /// Lets a waiting request pass routine ones.
    pub(super) const fn make_urgent(&mut self) {
        if self.is_waiting() {
            *self = Self::Urgent;
        }
    }

    pub(crate) const fn is_waiting(self) -> bool {
        matches!(self, Self::Requested | Self::Urgent)
    }

    /// Whether the permit is requested or granted.
    pub(super) const fn is_in_use(self) -> bool {
        !matches!(self, Self::Unlimited | Self::Idle)
    }

    /// Withdraws the request or the grant, because the work has begun or is no longer needed.
    pub(super) fn clear(&mut self) {
        if *self != Self::Unlimited {
            *self = Self::Idle;
        }
    }
}
