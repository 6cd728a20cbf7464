//! Moves the leadership to the *preferred leader*: a server that the application has chosen with `Input::Prefer`.
//! That server asks for an ordinary leadership transfer, so the rules of voting do not change.
//!
//! Each transfer delays writes. So the server must have been a ready voter for a while, and each request doubles this
//! wait. Only a long leadership resets it. A server that cannot win or keep the leadership therefore disturbs its group
//! less and less.

use super::Members;
use super::origin::Owner;
use crate::node::Node;
use crate::replica::effects::Effects;
use crate::replica::permit::Permit;
use crate::traits::storage::Storage;
use crate::types::message::cluster_request::ClusterRequest;

/// The timers that decide when this server asks for the leadership.
#[derive(Debug, Default)]
pub(super) struct Preference {
    /// The ticks for which this server has been a follower that is fit to lead, since its last request.
    fit_ticks: u64,
    /// The ticks of its current leadership; 0 on a follower.
    leading_ticks: u64,
    /// The requests since the last long leadership.
    requests: u32,
    /// The wait before the first request, in ticks. `None` unless this server is preferred.
    first_wait: Option<u32>,
}

impl Preference {
    pub(super) const fn is_preferred(&self) -> bool {
        self.first_wait.is_some()
    }
}

impl Members {
    pub(in crate::replica) const fn transfer_permit(&self) -> Permit {
        self.transfer_permit
    }

    pub(in crate::replica) const fn transfer_permit_mut(&mut self) -> &mut Permit {
        &mut self.transfer_permit
    }

    /// Sets whether this server is the preferred leader.
    pub(in crate::replica) fn prefer_as_leader(&mut self, after_ticks: Option<u32>) {
        if self.preference.first_wait != after_ticks {
            self.preference = Preference { first_wait: after_ticks, ..Preference::default() };
            self.withdraw_transfer_request();
        }
    }

    /// Whether this server has an open request for the leadership.
    pub(in crate::replica) fn is_seeking_leadership(&self) -> bool {
        self.requests.iter().any(|open| open.owner == Owner::PreferredLeader)
    }

    /// Advances the timers, and asks for the leadership once this server has been fit for the whole wait.
    pub(super) fn tick_preference(&mut self, node: &Node<impl Storage>, is_fit_to_lead: bool, effects: &mut Effects) {
        let Some(first_wait) = self.preference.first_wait.map(u64::from) else { return };
        let is_leader = node.as_leader().is_some();
        let is_fit = !is_leader && is_fit_to_lead;

        // A long leadership shows that the last transfer was worth its cost, so the backoff is cleared.
        let own = &mut self.preference;
        own.leading_ticks = if is_leader { own.leading_ticks.saturating_add(1) } else { 0 };
        if own.leading_ticks > first_wait.saturating_mul(LONG_LEADERSHIP_WAITS) {
            own.requests = 0;
        }

        // This server leads already, or should not lead now. The next wait begins when it is a fit follower again.
        if !is_fit {
            own.fit_ticks = 0;
            return self.withdraw_transfer_request();
        }

        own.fit_ticks = own.fit_ticks.saturating_add(1);
        let wait = first_wait.saturating_mul(2_u64.saturating_pow(own.requests.min(DOUBLINGS_MAX)));
        // The permit limits how many groups of a host transfer their leadership at once.
        if own.fit_ticks >= wait && self.transfer_permit.request() {
            own.fit_ticks = 0;
            own.requests = own.requests.saturating_add(1);
            self.withdraw_transfer_request();
            let target = Some(node.id());
            self.open_request(node, Owner::PreferredLeader, ClusterRequest::TransferLeadership { target }, effects);
        }
    }

    /// Stops repeating the open request, if there is one, and returns its permit. A transfer that has begun continues.
    fn withdraw_transfer_request(&mut self) {
        self.requests.retain(|open| open.owner != Owner::PreferredLeader);
        self.transfer_permit.clear();
    }
}

/// A leadership is long after this multiple of the first wait: a minute by default.
const LONG_LEADERSHIP_WAITS: u64 = 12;

/// The wait doubles at most this often. The longest one is 64 first waits: about five minutes by default.
const DOUBLINGS_MAX: u32 = 6;
