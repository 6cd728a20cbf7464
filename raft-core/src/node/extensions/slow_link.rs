//! Keeps a slow transfer from being taken for a failed server (faults N12, S14). Timeouts measure the lack of progress,
//! never a whole transfer.
//!
//! A large message may need many election timeouts on a narrow link. Its receiver learns from the transport that
//! [parts of it arrive](crate::Event::Receiving), and passes this on to the sender at its next tick:
//!
//! ```text
//!   sender:    ████████████ one large message ████████████
//!                  ^           ^           ^           ^        Receiving: the sender does not repeat the message
//!   receiver:    ──┴───────────┴───────────┴───────────┴──> handles the message
//! ```
//!
//! Between a leader and its follower, both count as signs of life. They confirm no read and extend no leader lease, so
//! safety does not depend on this file.
//!
//! A saturated link also loses packets, and nothing arrives until the transport has repeated them. So for some time
//! after a slow transfer, a leader and its followers tolerate a longer silence. On a fast network, the failover stays
//! as fast as before.

use crate::node::Node;
use crate::node::state::progress::ProgressState;
use crate::node::state::role::Role;
use crate::traits::storage::Storage;
use crate::types::config::Config;
use crate::types::message::{Body, PreVote};
use crate::types::{LogIndex, NodeId};

/// The largest payload of a *small* message, which is cheap to repeat. A needless copy of a *large* one would delay
/// other messages on a narrow link.
pub(crate) const SMALL_BYTES_MAX: usize = 4 << 10;

/// Detects transfers that delay a commit.
#[derive(Clone, Debug, Default)]
pub(crate) struct SlowTransfers {
    /// The commit index when a transfer last made progress.
    commit_index: LogIndex,
    /// The number of ticks in which a transfer has made progress, since that index was committed.
    ticks: u32,
    /// The last of these ticks.
    last_tick: u64,
    /// The links count as slow before this tick.
    slow_until: u64,
}

impl SlowTransfers {
    /// Counts a tick in which a transfer has made progress. The links count as slow once there are many such ticks
    /// without a commit.
    fn record(&mut self, commit_index: LogIndex, now: u64, election_timeout: u32) {
        if self.commit_index != commit_index {
            self.commit_index = commit_index;
            self.ticks = 0;
        }
        // Several transfers may make progress in one tick, which counts only once.
        if self.last_tick != now {
            self.last_tick = now;
            self.ticks = self.ticks.saturating_add(1);
        }

        if self.ticks > election_timeout / SLOW_DIVISOR {
            self.slow_until = now.saturating_add(u64::from(election_timeout).saturating_mul(SLOW_MEMORY_TIMEOUTS));
        }
    }
}

impl<S: Storage> Node<S> {
    /// The ticks of silence that a leader and its followers tolerate in addition to the election timeout.
    pub(crate) fn extra_silence_ticks(&self) -> u32 {
        let is_slow = self.now < self.slow_transfers.slow_until && self.leader().is_some();
        if is_slow { self.config.election_timeout_ticks.saturating_mul(EXTRA_SILENCE_TIMEOUTS) } else { 0 }
    }

    /// Whether large entries between a leader and a follower have made progress within the last election timeout.
    /// Requests that wait for the log should not time out then.
    #[must_use]
    pub fn is_transferring(&self) -> bool {
        self.now < self.transferring_until
    }

    /// Handles the arrival of a part of a message from `peer`. Between a leader and its follower, that is a sign of
    /// life, and the next tick reports it to the sender. Other peers are ignored.
    pub(in crate::node) fn on_receiving(&mut self, peer: NodeId) {
        match &mut self.role {
            Role::Follower { leader } if *leader == Some(peer) => self.election_elapsed = 0,
            Role::Leader(leader) => match leader.follower_mut(peer) {
                Some(progress) => progress.last_active = self.now,
                None => return,
            },
            _ => return,
        }

        self.record_transfer(peer);
        if !self.receiving_from.contains(&peer) {
            self.receiving_from.push(peer);
        }
    }

    /// Gives up a leader that asks for pre-votes for a later term, and so has stepped down. On a slow link, a message
    /// that it has sent before may keep arriving for long, and this server would refuse all candidates
    /// meanwhile.
    pub(in crate::node) fn forget_former_leader(&mut self, from: NodeId, request: &PreVote) {
        let has_stepped_down = self.leader() == Some(from) && request.next_term > self.current_term;
        if has_stepped_down && self.extra_silence_ticks() > 0 {
            self.become_follower(self.current_term, None);
        }
    }

    /// Reports the progress since the last tick to the senders.
    pub(in crate::node) fn tick_receiving(&mut self) {
        if let Role::Leader(leader) = &self.role
            && self.is_transferring()
        {
            // A follower that has forwarded entries over a fast link does not see their transfer to the others. It gets
            // a report too, so that its requests do not time out.
            for (follower, progress) in leader.followers() {
                if progress.awaits_commit() && !self.receiving_from.contains(follower) {
                    self.receiving_from.push(*follower);
                }
            }
        }
        while let Some(peer) = self.receiving_from.pop() {
            mark!(ReceivingReported);
            self.send(peer, Body::Receiving);
        }
    }

    /// Handles the report that a part of a message from this server has reached `peer`.
    pub(in crate::node) fn on_peer_receiving(&mut self, peer: NodeId) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(progress) = leader.follower_mut(peer)
        {
            progress.data_arrives(self.now);
        }
        self.record_transfer(peer);
    }

    /// Records that a transfer to or from `peer` has made progress, for `extra_silence_ticks` and `is_transferring`.
    fn record_transfer(&mut self, peer: NodeId) {
        self.slow_transfers.record(self.log.commit_index(), self.now, self.config.election_timeout_ticks);

        // Only a transfer of entries extends the timeouts of requests. No request should wait for all of a snapshot.
        let is_awaited = match &self.role {
            Role::Leader(leader) => leader.follower(peer).is_some_and(|its| its.state() == ProgressState::Replicate),
            _ => self.leader() == Some(peer) && self.active_incoming_snapshot().is_none(),
        };
        if is_awaited {
            self.transferring_until = self.now.saturating_add(self.config.election_timeout_ticks.into());
        }
    }
}

impl Config {
    /// The number of ticks without progress after which a message with this payload is sent again.
    pub(crate) const fn retry_ticks(&self, bytes: usize) -> u32 {
        if bytes > SMALL_BYTES_MAX {
            self.election_timeout_ticks.saturating_mul(LARGE_RETRY_TIMEOUTS)
        } else {
            self.heartbeat_ticks.saturating_mul(2)
        }
    }
}

/// The election timeouts without progress after which a large message is sent again. Its response waits for a disk, and
/// the transport may repeat a lost packet meanwhile.
const LARGE_RETRY_TIMEOUTS: u32 = 2;

/// A transfer is slow if it has delayed a commit for more than the election timeout divided by this: 100 ms by default.
const SLOW_DIVISOR: u32 = 3;

/// The election timeouts for which the links count as slow after such a transfer: 30 s by default. A failover takes
/// longer during that time.
const SLOW_MEMORY_TIMEOUTS: u64 = 100;

/// The further election timeouts of silence that are tolerated on slow links. They are enough for TCP to repeat a
/// packet twice.
const EXTRA_SILENCE_TIMEOUTS: u32 = 3;
