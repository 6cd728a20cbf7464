//! The reset of a server: it discards a storage that cannot be repaired, and later rejoins the cluster with an empty
//! one. This part of [`Recovery`] decides when that is safe. A reset waits for two things.
//!
//! **A delay**, if the server was reset within the last day. Each reset costs the cluster a snapshot and three membership
//! changes. If a server soon needs another one, the cause is probably still there.
//!
//! **A leader that does not depend on this server.** Without one, this server may have the only copy of a committed
//! entry. So it asks all peers who leads, again and again. One response is not enough: a leader may still count
//! responses that this server sent before it closed its storage. Without a quorum of newer responses it steps down
//! within an election timeout. So the same leader must lead for longer than that, in one term. Twice the timeout allows
//! for late messages.
//!
//! The leader counts this time in its own ticks, because this server may have another election timeout.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use super::{DamagedStorage, Phase, Recovery, RecoveryError, RecoveryOutcome};
use crate::types::address_book::{AddressBook, AddressSource, PeerAddress};
use crate::types::config::FormerMembership;
use crate::types::message::recovery::{Content, Leading};
use crate::types::{Incarnation, LineageId, NodeId, Term};

/// The state of the wait for a leader.
pub(super) struct LeaderWatch {
    /// Why the log must be reset, for the operator.
    reason: String,
    /// The peers that have responded as the leader.
    leaders: BTreeMap<NodeId, Leadership>,
}

/// The newest term in which a peer has responded as the leader.
struct Leadership {
    term: Term,
    /// The peer's own tick in its first response of that term.
    since: u64,
}

/// The delay that earlier resets impose on the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ResetDelay {
    /// The number of resets within the last day.
    resets: usize,
    /// The part of the delay that has not passed yet.
    remaining: Duration,
}

impl<S: DamagedStorage + ?Sized> Recovery<S> {
    /// Begins the waits before a reset: the delay if one is due, and otherwise the wait for a leader.
    pub(super) fn begin_reset(&mut self, reason: String) -> Result<(), RecoveryError> {
        self.check_peers(&reason)?;
        let ResetDelay { resets, remaining } = ResetDelay::after(&self.storage.reset_ages());
        if remaining.is_zero() {
            self.await_leader(reason);
            return Ok(());
        }

        let seconds = remaining.as_secs();
        let next = resets.saturating_add(1);
        self.notices.push_back(format!(
            "the log must be reset ({reason}): waiting for {seconds} s, because this is reset {next} within a day"
        ));

        let ticks = remaining.as_nanos().checked_div(self.config.tick.as_nanos()).unwrap_or(0);
        let until = self.now.saturating_add(u64::try_from(ticks).unwrap_or(u64::MAX));
        self.phase = Phase::ResetDelay { reason, until };
        Ok(())
    }

    /// Begins the wait for a leader.
    pub(super) fn await_leader(&mut self, reason: String) {
        let lineage = if self.lineage.is_known() { format!(" in lineage {}", self.lineage) } else { String::new() };
        let line = format!("the log must be reset ({reason}): waiting until the other servers have a leader{lineage}");
        self.notices.push_back(line);

        // The questions name this disk, so that the leader can check that the member has not been replaced.
        self.incarnation = self.storage.incarnation();
        self.phase = Phase::AwaitLeader(LeaderWatch { reason, leaders: BTreeMap::new() });
    }

    /// Asks all peers who leads, once per heartbeat interval.
    pub(super) fn ask_for_leader(&mut self) {
        if self.now.is_multiple_of(self.config.heartbeat_ticks.into()) {
            for peer in self.peers.keys().copied().collect::<Vec<_>>() {
                self.send(peer, self.run_id(), Content::WhoLeads);
            }
        }
    }

    /// Handles the response of a leader. Resets the storage once that leader has led for long enough without this
    /// server.
    pub(super) fn on_leading(
        &mut self,
        peer: NodeId,
        lineage: LineageId,
        term: Term,
        leading: Leading,
    ) -> Result<(), RecoveryError> {
        // Only a known server of this cluster may cause the files to be discarded.
        if !self.is_own_lineage(lineage) || !self.peers.contains_key(&peer) {
            return Ok(());
        }
        let Phase::AwaitLeader(watch) = &mut self.phase else { return Ok(()) };

        let seen = watch.leaders.entry(peer).or_insert(Leadership { term, since: leading.now });
        // The peer has stepped down and was elected again, so the time begins again.
        if seen.term < term {
            *seen = Leadership { term, since: leading.now };
        }
        let is_outdated = term < seen.term;
        let led_ticks = leading.now.saturating_sub(seen.since);
        let has_led_long = led_ticks > u64::from(leading.election_timeout).saturating_mul(2);
        if is_outdated || !has_led_long {
            return Ok(());
        }

        let reason = core::mem::take(&mut watch.reason);
        // Without incarnations, the empty storage would keep the member's vote. Damage may hide that of this storage,
        // but a cluster that has recorded any also has a lineage.
        if !self.incarnation.is_known() && !lineage.is_known() {
            return Err(RecoveryError::NoIncarnations { what: reason, place: self.storage.place() });
        }
        match (leading.is_voter, self.storage.former_membership()) {
            // The member has this disk. If it was still rejoining, the leader has it as a learner for now.
            (Some(is_voter), earlier) => {
                let was_voter = is_voter || earlier.is_some_and(|earlier| earlier.was_voter);
                self.reset(reason, FormerMembership { lineage, was_voter, disk: self.incarnation, was_reset: true })
            }
            // An earlier rejoin has not got this disk recorded, so the next disk continues that rejoin.
            (None, Some(earlier)) => {
                // Only a server that has discarded a disk itself may name it without a check of its address.
                let disk = if earlier.was_reset { earlier.disk } else { Incarnation::UNKNOWN };
                self.reset(reason, FormerMembership { disk, was_reset: true, ..earlier })
            }
            // An operator has removed or replaced this server, so it could not rejoin.
            (None, None) => Err(RecoveryError::Removed { what: reason, place: self.storage.place() }),
        }
    }

    /// Handles the response of a follower, and adds its leader to the peers. That leader may have joined the cluster
    /// after this server last read its configuration.
    pub(super) fn on_following(&mut self, lineage: LineageId, leader: NodeId, address: String) {
        let is_new = leader != self.config.id && !self.peers.contains_key(&leader);
        if self.is_own_lineage(lineage) && is_new && self.peers.len() < PEERS_MAX {
            // The follower's address for the leader is used only if this server has none of its own.
            let book = AddressBook::open(&self.storage.address_book(), &self.config.addresses);
            let sent = PeerAddress { address, source: AddressSource::Peer };
            self.peers.insert(leader, book.address(leader, None).unwrap_or(sent));
        }
    }

    /// Whether a response from this lineage counts. A reset must not lead this server into another lineage (a cluster
    /// that was created, restored or recovered separately), or into a new cluster that has none yet (fault M13). A
    /// server that has lost its own lineage accepts any.
    fn is_own_lineage(&self, lineage: LineageId) -> bool {
        !self.lineage.is_known() || lineage == self.lineage
    }

    /// Replaces the storage by an empty one, and ends the recovery.
    pub(super) fn reset(&mut self, reason: String, former: FormerMembership) -> Result<(), RecoveryError> {
        let old_files = self.storage.reset(former)?;
        let resets = ResetDelay::after(&self.storage.reset_ages()).resets;
        self.end(Ok(RecoveryOutcome::Reset { reason, old_files, resets }));
        Ok(())
    }
}

impl ResetDelay {
    /// Returns the delay after resets of these ages. It counts from the last reset, and doubles with each reset within
    /// a day, up to an hour.
    fn after(ages: &[Duration]) -> Self {
        let recent = ages.iter().copied().filter(|age| *age < Duration::from_hours(24));
        let resets = recent.clone().count();
        let Some(since_last) = recent.min() else { return Self { resets, remaining: Duration::ZERO } };

        let doublings = u32::try_from(resets).unwrap_or(u32::MAX).saturating_sub(1);
        let delay = FIRST_DELAY.saturating_mul(2_u32.saturating_pow(doublings)).min(Duration::from_hours(1));
        Self { resets, remaining: delay.saturating_sub(since_last) }
    }
}

/// The delay of the second reset within a day. It is short, because the cluster lacks a member meanwhile. The ninth
/// reset waits for the full hour.
const FIRST_DELAY: Duration = Duration::from_secs(30);

/// Limits the peers, so that one that names ever new leaders cannot fill the memory. No real cluster is that large.
const PEERS_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    fn delay(ages: &[u64]) -> (usize, u64) {
        let ages: Vec<Duration> = ages.iter().copied().map(Duration::from_secs).collect();
        let ResetDelay { resets, remaining } = ResetDelay::after(&ages);
        (resets, remaining.as_secs())
    }

    #[test]
    fn m10_the_delay_doubles_with_each_reset_within_a_day_up_to_an_hour() {
        assert_eq!(delay(&[]), (0, 0));
        assert_eq!(delay(&[0]), (1, 30));
        assert_eq!(delay(&[20]), (1, 10));
        assert_eq!(delay(&[40, 10]), (2, 50));
        assert_eq!(delay(&[90_000, 40]), (1, 0));
        assert_eq!(delay(&[0; 40]), (40, 3600));
    }
}
