//! A reset waits for two things.
//!
//! **A delay**, if the server was reset within the last day. Each reset costs the cluster a snapshot and two membership
//! changes. If a server soon needs another one, the cause is probably still there.
//!
//! **A leader that does not depend on this server.** Without one, this server may have the only copy of a committed
//! entry. A leader may still count responses that this server sent before it closed its storage. Without a quorum of newer
//! responses it steps down within an election timeout. So the same leader must lead for longer than that, in one term.
//! Twice the timeout allows for late messages.
//!
//! The leader counts this time in its own ticks, because this server may have another election timeout.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use super::{DamagedStorage, FormerMembership, Phase, Recovery, RecoveryError, RecoveryOutcome};
use crate::types::address_book::{AddressBook, AddressSource, PeerAddress};
use crate::types::message::recovery::{Content, Leading};
use crate::types::{LineageId, NodeId, Term};

pub(super) struct LeaderWatch {
    reason: String,
    /// Per peer: the last term in which it was seen as the leader, and its tick at the first such response.
    leaders: BTreeMap<NodeId, (Term, u64)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ResetDelay {
    /// Within the last day.
    resets: usize,
    remaining: Duration,
}

impl<S: DamagedStorage + ?Sized> Recovery<S> {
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
        let ticks = remaining.as_nanos().checked_div(self.tick.as_nanos()).unwrap_or(0);
        let until = self.now.saturating_add(u64::try_from(ticks).unwrap_or(u64::MAX));
        self.phase = Phase::ResetDelay { reason, until };
        Ok(())
    }

    pub(super) fn await_leader(&mut self, reason: String) {
        let lineage = if self.lineage.is_known() { format!(" in lineage {}", self.lineage) } else { String::new() };
        let line = format!("the log must be reset ({reason}): waiting until the other servers have a leader{lineage}");
        self.notices.push_back(line);
        self.incarnation = self.storage.incarnation();
        self.phase = Phase::AwaitLeader(LeaderWatch { reason, leaders: BTreeMap::new() });
    }

    pub(super) fn ask_for_leader(&mut self) {
        if self.now.is_multiple_of(self.config.heartbeat_ticks.into()) {
            for peer in self.peers.keys().copied().collect::<Vec<_>>() {
                self.send(peer, self.run(), Content::WhoLeads);
            }
        }
    }

    pub(super) fn on_leading(
        &mut self,
        peer: NodeId,
        lineage: LineageId,
        term: Term,
        leading: Leading,
    ) -> Result<(), RecoveryError> {
        let is_trusted = self.is_own_lineage(lineage) && self.peers.contains_key(&peer);
        let (Phase::AwaitLeader(watch), true) = (&mut self.phase, is_trusted) else { return Ok(()) };
        let seen = watch.leaders.entry(peer).or_insert((term, leading.now));
        if seen.0 < term {
            *seen = (term, leading.now);
        }
        let has_led_long = leading.now.saturating_sub(seen.1) > u64::from(leading.election_timeout).saturating_mul(2);
        if seen.0 != term || !has_led_long {
            return Ok(());
        }
        let reason = core::mem::take(&mut watch.reason);
        // While a voter rejoins, the leader has it as a learner, or not at all.
        match self.storage.former_membership().map(|former| former.was_voter).or(leading.is_voter) {
            Some(was_voter) => self.reset(reason, FormerMembership { lineage, was_voter }),
            None => Err(RecoveryError::Removed { what: reason, place: self.storage.place() }),
        }
    }

    /// The members may have changed since this server last read its configuration.
    pub(super) fn on_following(&mut self, lineage: LineageId, leader: NodeId, address: String) {
        let is_new = leader != self.config.id && !self.peers.contains_key(&leader);
        if self.is_own_lineage(lineage) && is_new && self.peers.len() < PEERS_MAX {
            let book = AddressBook::open(&self.storage.address_book(), &self.config.addresses);
            let sent = PeerAddress { address, source: AddressSource::Peer };
            self.peers.insert(leader, book.address(leader, None).unwrap_or(sent));
        }
    }

    /// A reset must not lead this server into another lineage, or into a new cluster that has none yet (fault M13).
    fn is_own_lineage(&self, lineage: LineageId) -> bool {
        !self.lineage.is_known() || lineage == self.lineage
    }

    pub(super) fn reset(&mut self, reason: String, former: FormerMembership) -> Result<(), RecoveryError> {
        let old_files = self.storage.reset(former)?;
        let resets = ResetDelay::after(&self.storage.reset_ages()).resets;
        self.end(Ok(RecoveryOutcome::Reset { reason, old_files, resets }));
        Ok(())
    }
}

impl ResetDelay {
    /// The delay doubles with each reset within a day, up to an hour.
    fn after(ages: &[Duration]) -> Self {
        let recent = ages.iter().copied().filter(|age| *age < Duration::from_hours(24));
        let resets = recent.clone().count();
        let since_last = recent.min().unwrap_or_default();
        let delay = match u32::try_from(resets).unwrap_or(u32::MAX).checked_sub(1) {
            Some(times) => FIRST_DELAY.saturating_mul(2_u32.saturating_pow(times)).min(Duration::from_hours(1)),
            None => Duration::ZERO,
        };
        Self { resets, remaining: delay.saturating_sub(since_last) }
    }
}

const FIRST_DELAY: Duration = Duration::from_secs(30);

/// A peer that names ever new leaders must not fill the memory.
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
