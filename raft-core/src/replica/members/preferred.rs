//! The preferred leader asks for an ordinary leadership transfer, so the rules of voting do not change.
//!
//! Each transfer delays writes. So the server must have been a ready voter for a while, and each request doubles this wait. Only a long
//! leadership resets it. A server that cannot win or keep the leadership therefore disturbs its group less and less.

use super::origin::Owner;
use crate::node::status::MemberRole;
use crate::replica::Replica;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::message::cluster_request::ClusterRequest;
use crate::types::readiness::Readiness;

#[derive(Debug, Default)]
pub(super) struct Preference {
    /// For how long this server has been a follower that is fit to lead, since its last request.
    fit_ticks: u64,
    leading_ticks: u64,
    /// The requests since the last long leadership.
    requests: u32,
    /// `None` unless this server is preferred.
    first_wait: Option<u32>,
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// With `Some`, this server is the preferred leader: it asks for a transfer once it has been a ready voter for that number of
    /// ticks, unless its disk is low. The wait doubles after a failure or a short leadership.
    ///
    /// Prefer one server only. Pass `None` when a shutdown begins.
    pub fn prefer_as_leader(&mut self, after_ticks: Option<u32>) {
        if self.members.preference.first_wait != after_ticks {
            self.members.preference = Preference { first_wait: after_ticks, ..Preference::default() };
            self.withdraw_transfer_request();
        }
    }

    pub(crate) fn is_seeking_leadership(&self) -> bool {
        self.members.requests.iter().any(|open| open.owner == Owner::PreferredLeader)
    }

    pub(super) fn tick_preference(&mut self) {
        let Some(first_wait) = self.members.preference.first_wait.map(u64::from) else { return };
        let is_leader = self.node.as_leader().is_some();
        let is_fit = !is_leader && self.is_fit_to_lead();
        let own = &mut self.members.preference;
        own.leading_ticks = if is_leader { own.leading_ticks.saturating_add(1) } else { 0 };
        if own.leading_ticks > first_wait.saturating_mul(LONG_LEADERSHIP_WAITS) {
            own.requests = 0;
        }
        if !is_fit {
            own.fit_ticks = 0;
            return self.withdraw_transfer_request();
        }
        own.fit_ticks = own.fit_ticks.saturating_add(1);
        let wait = first_wait.saturating_mul(2_u64.saturating_pow(own.requests.min(DOUBLINGS_MAX)));
        if own.fit_ticks >= wait && self.shares.transfer_permit.request() {
            own.fit_ticks = 0;
            own.requests = own.requests.saturating_add(1);
            self.withdraw_transfer_request();
            let target = Some(self.node.id());
            self.open_request(Owner::PreferredLeader, ClusterRequest::TransferLeadership { target });
        }
    }

    /// A leader with a low disk or a stalled state machine would pass the leadership on.
    fn is_fit_to_lead(&self) -> bool {
        self.readiness() == Readiness::Ready
            && self.member_role(self.node.id()) == Some(MemberRole::Voter)
            && self.has_free_space()
            && !self.growth.is_low()
            && !self.is_stalled()
    }

    fn withdraw_transfer_request(&mut self) {
        self.members.requests.retain(|open| open.owner != Owner::PreferredLeader);
        self.shares.transfer_permit.clear();
    }
}

/// A leadership is long after this multiple of the first wait: a minute by default.
const LONG_LEADERSHIP_WAITS: u64 = 12;

/// The longest wait is about five minutes by default.
const DOUBLINGS_MAX: u32 = 6;
