//! Lease reads (dissertation §6.4.1), off by default ([`Config::lease`](crate::Config::lease)).
//!
//! While no other server can be elected, the leader serves reads without a heartbeat round. This depends on clocks that
//! run at a similar rate (fault R4). T is the election timeout and D the [drift
//! bound](crate::config::LeaderLease::drift_ticks), both in ticks.
//!
//! **The leader** serves a lease read only if
//!
//! 1. for a quorum of the configuration in effect, including itself, less than T − D ticks have passed since it sent a
//!    heartbeat of this term to which the voter has responded,
//! 2. it has committed an entry of its term (fault R1),
//! 3. it has not started to transfer its leadership, and has sent no `TimeoutNow` in this term (fault R5), and
//! 4. it refuses no voter, which may have restarted with other settings and forgotten its promise (fault N10).
//!
//! **A voter** that receives a leader's message does not vote for T ticks, not even for itself or in a higher term.
//! After a restart it does not know what it has promised, so it waits for T ticks as well, unless its log shows that no
//! other server can be the leader. An election by leadership transfer is exempt.
//!
//! # Why no other leader can have committed anything
//!
//! Assume that leader L of term t serves a lease read, although another leader X was elected in a higher term before.
//! Take the first such X.
//!
//! * The quorum that responded to L and the quorum that elected X have a voter V in common: L's configuration and the
//!   one that elected X are equal or consecutive, because at most one configuration is uncommitted.
//! * V did not vote for X before it responded to L, because then its response would have had the higher term.
//! * V did not vote for X afterwards. It received the heartbeat after L had sent it, and then did not vote for T of its
//!   own ticks. In this time L counted at least T − D ticks, so the lease was over.
//! * V is not L, because a leader grants no votes.
//! * X was not elected by a transfer of L's leadership, because of rule 3. A `TimeoutNow` may be delayed for any time,
//!   so the lease stays void for the rest of the term even if the transfer is aborted.
//!
//! So L's commit index covers every entry that was acknowledged before the read.

use crate::node::Node;
use crate::node::state::role::Role;
use crate::traits::storage::Storage;
use crate::types::quorum::Configuration;

impl<S: Storage> Node<S> {
    /// Returns the number of ticks, including the current one, for which this leader may serve lease reads. Returns
    /// `None` if it has no valid lease. The numbered rules are those of the module comment.
    pub(crate) fn lease_remaining(&self) -> Option<u64> {
        let lease = self.config.lease?;
        let Role::Leader(leader) = &self.role else { return None };

        // Rules 3 and 2: the target of a transfer is elected despite the promises, and the commit index of a new leader
        // may be too low.
        if leader.transfer.is_some() || leader.timeout_now_sent || !self.has_committed_in_term() {
            return None;
        }
        // Rule 4: a voter with other settings may not keep its promise.
        if self.peers.refuses_any(|peer| self.configurations.current().is_voter(peer)) {
            return None;
        }

        // Rule 1: the lease starts at the latest tick for which a quorum has confirmed a heartbeat.
        let lease_start = |voter| {
            if voter == self.config.id { Some(self.now) } else { leader.follower(voter)?.lease_start }
        };
        let start = self.configurations.current().quorum_value(None, lease_start)?;
        let duration = self.config.election_timeout_ticks.saturating_sub(lease.drift_ticks);
        let end = start.saturating_add(u64::from(duration));
        end.checked_sub(self.now).filter(|remaining| *remaining > 0)
    }

    /// Whether another server may be the leader, and hold a lease that relies on this one.
    ///
    /// Being the only voter doesn't rule that out, because a leader that removes itself keeps its lease until the
    /// removal is committed. It then starts a transfer, which ends the lease (rule 3).
    pub(in crate::node) fn may_have_other_leader(&self) -> bool {
        // A server that has joined begins with an empty configuration, which can't have a leader.
        let needs_others =
            |held: &Configuration| !held.voters().is_empty() && !held.is_quorum(|id| id == self.config.id);
        !self.is_only_voter() || self.configurations.may_campaign(needs_others, self.log.commit_index())
    }
}
