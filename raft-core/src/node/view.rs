//! The parts of a node that a [`Replica`](crate::Replica) reads, besides its status.
//!
//! The fields of a node are private to the folder `node/`, so that only a step changes them. These accessors give the
//! rest of the crate read access.

use super::Node;
use super::state::disk_latency::DiskLatency;
use super::state::forwarded_reads::ForwardedReads;
use super::state::known_peers::RefusedPeer;
use super::state::log::Log;
use super::state::role::{Leader, Role};
use super::state::snapshot_transfer::IncomingSnapshot;
use crate::traits::storage::Storage;
use crate::types::config::Config;
use crate::types::quorum::Configuration;
use crate::types::{Incarnation, LogIndex, NodeId, WriteId};

impl<S> Node<S> {
    pub(crate) const fn id(&self) -> NodeId {
        self.config.id
    }

    pub(crate) const fn incarnation(&self) -> Incarnation {
        self.identity.incarnation
    }

    pub(crate) const fn config(&self) -> &Config {
        &self.config
    }

    /// Number of ticks since this node was created.
    pub(crate) const fn now(&self) -> u64 {
        self.now
    }

    /// Converts a number of election timeouts to ticks.
    pub(crate) fn election_timeouts(&self, count: u64) -> u64 {
        count.saturating_mul(self.config.election_timeout_ticks.into())
    }

    /// Whether at least this number of election timeouts has passed since `tick`.
    pub(crate) fn is_older(&self, tick: u64, election_timeouts: u64) -> bool {
        self.now.saturating_sub(tick) >= self.election_timeouts(election_timeouts)
    }

    /// Returns `true` in one tick per heartbeat interval, in any role.
    pub(crate) fn is_heartbeat_due(&self) -> bool {
        self.now.is_multiple_of(self.config.heartbeat_ticks.into())
    }

    pub(crate) const fn log(&self) -> &Log {
        &self.log
    }

    pub(crate) const fn disk(&self) -> &DiskLatency {
        &self.disk
    }

    /// Returns the state of the leadership, or `None` unless this server leads.
    pub(crate) fn as_leader(&self) -> Option<&Leader> {
        if let Role::Leader(leader) = &self.role { Some(leader) } else { None }
    }

    /// The servers to which this one replicates. There are none unless it leads.
    pub(crate) fn follower_ids(&self) -> impl Iterator<Item = NodeId> {
        self.as_leader().into_iter().flat_map(|leader| leader.followers()).map(|(id, _)| *id)
    }

    /// Whether this server leads, and has applied the entry at `index` and all entries of earlier terms.
    pub(crate) fn has_applied_as_leader(&self, index: LogIndex) -> bool {
        self.as_leader().is_some_and(|leader| self.log.last_applied() >= index.max(leader.first_index))
    }

    pub(crate) const fn forwarded_reads(&self) -> &ForwardedReads {
        &self.forwarded_reads
    }

    /// The number of a leader's newest heartbeat round for reads, or of a follower's newest `ReadIndex` request. `None`
    /// if none is in flight.
    pub(crate) fn newest_read_in_flight(&self) -> Option<u64> {
        match self.as_leader() {
            Some(leader) => leader.reads.newest_unconfirmed(),
            None => self.forwarded_reads.requests().back().map(|request| request.token.sequence),
        }
    }

    pub(crate) fn incoming_snapshot(&self) -> Option<&IncomingSnapshot> {
        self.incoming_snapshot.as_deref()
    }

    /// The write that installs the latest snapshot.
    pub(crate) const fn last_install(&self) -> WriteId {
        self.last_install
    }

    /// Whether this server is empty, and its cluster expects another disk under its id.
    pub(crate) const fn has_lost_disk(&self) -> bool {
        self.has_lost_disk
    }

    /// Why this server drops the messages of a peer, if it does.
    pub(crate) fn refusal_of(&self, peer: NodeId) -> Option<&RefusedPeer> {
        self.peers.refusal_of(peer)
    }

    /// The members as of the last applied entry.
    pub(crate) fn applied_configuration(&self) -> &Configuration {
        self.configurations.at(self.log.last_applied()).unwrap_or(self.configurations.current())
    }

    /// The address of a server with which this one is founding a cluster, if the founders' list has one.
    pub(crate) fn founder_address(&self, id: NodeId) -> Option<&str> {
        self.founding.address(id)
    }

    /// Whether this peer has sent a greeting since this server's start.
    pub(crate) fn has_greeted(&self, peer: NodeId) -> bool {
        self.peers.has_greeted(peer)
    }
}

impl<S: Storage> Node<S> {
    /// Whether the disk has free space. A replica refuses commands while it has none.
    pub(crate) fn has_free_space(&self) -> bool {
        self.storage.has_free_space()
    }

    /// Whether the configuration is committed and no second step of a joint change follows.
    pub(crate) fn is_settled(&self) -> bool {
        !self.configuration().is_joint() && self.configuration_index() <= self.commit_index()
    }
}
