//! The results of greetings: which peers have responded, and which ones this server refuses.
//!
//! Servers exchange *greetings* to compare their settings and the origins of their logs (`greeting.rs`). This file has
//! the state for two uses of them:
//!
//! * *Reports*: empty servers only found a cluster if all of them are empty (`founding.rs`), and no server votes for a
//!   log that lacks an entry which a peer has reported as committed (`old_copy.rs`).
//! * *Refusals*: a server drops the messages of a peer that differs. It keeps the reason for its status, and to report
//!   it only once.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::types::error::Mismatch;
use crate::types::founding::{EmptyServer, InitRefusal};
use crate::types::quorum::Configuration;
use crate::types::settings::SharedSettings;
use crate::types::{Incarnation, LogIndex, NodeId, Term};

/// The reports of the peers, and the refused peers.
#[derive(Clone, Debug)]
pub(crate) struct KnownPeers {
    reports: BTreeMap<NodeId, PeerReport>,
    /// The most up-to-date entry that a peer of this lineage has reported as committed, and that peer.
    committed: Option<(NodeId, (Term, LogIndex))>,
    /// The tick at which a server that has just started stops waiting for the greetings of the other voters.
    start_wait_end: u64,
    /// The length of that wait.
    start_wait_ticks: u32,
    /// The tick from which an initial member that hasn't responded counts as absent.
    discovery_end: u64,
    /// Whether a peer with data was reported.
    has_found_cluster: bool,
    /// Whether a peer was reported whose storage is closed, so that it cannot greet.
    has_found_closed_peer: bool,
    refused: BTreeMap<NodeId, RefusedPeer>,
}

/// The last greeting of a peer.
#[derive(Clone, Debug)]
struct PeerReport {
    /// Whether the peer could be a founder.
    founder: Result<EmptyServer, InitRefusal>,
    /// The tick of the greeting.
    received_at: u64,
    /// Whether the peer was given the same initial state as this server.
    has_same_state: bool,
    /// Whether that was true for any of its greetings.
    had_same_state: bool,
}

/// A peer whose messages this server drops.
#[derive(Clone, Debug)]
pub(crate) struct RefusedPeer {
    /// The setting or the lineage that differs.
    pub(crate) mismatch: Mismatch,
    /// The disk that has sent the greeting.
    pub(crate) incarnation: Incarnation,
    /// The tick of its last greeting.
    pub(crate) seen_at: u64,
}

impl KnownPeers {
    /// Limits `refused` and `reports`, so that peers with ever new ids cannot fill the memory. A cluster has far fewer
    /// members.
    const PEERS_MAX: usize = 64;

    pub(crate) fn new(start_wait_ticks: u32, discovery_ticks: u32) -> Self {
        Self {
            reports: BTreeMap::new(),
            committed: None,
            start_wait_end: start_wait_ticks.into(),
            start_wait_ticks,
            discovery_end: discovery_ticks.into(),
            has_found_cluster: false,
            has_found_closed_peer: false,
            refused: BTreeMap::new(),
        }
    }

    /// Records the report in a greeting. The limit doesn't apply to a peer that `is_wanted`, such as a member.
    pub(crate) fn record_greeting(
        &mut self,
        peer: NodeId,
        founder: Result<EmptyServer, InitRefusal>,
        has_same_state: bool,
        now: u64,
        is_wanted: bool,
    ) {
        if is_wanted || self.reports.len() < Self::PEERS_MAX {
            let had_same_state = has_same_state || self.had_same_initial_state(peer);
            self.reports.insert(peer, PeerReport { founder, received_at: now, has_same_state, had_same_state });
        }
    }

    /// Whether this peer has reported this server's initial state at any time since this server's start.
    pub(crate) fn had_same_initial_state(&self, peer: NodeId) -> bool {
        self.reports.get(&peer).is_some_and(|report| report.had_same_state)
    }

    /// Whether the last greeting of this peer had a different initial state.
    pub(crate) fn has_other_initial_state(&self, peer: NodeId) -> bool {
        self.reports.get(&peer).is_some_and(|report| !report.has_same_state)
    }

    /// Whether this peer has sent a greeting since this server's start.
    pub(crate) fn has_greeted(&self, peer: NodeId) -> bool {
        self.reports.contains_key(&peer)
    }

    /// Returns the last report of a peer, unless it's `lifetime` ticks old. That the peer has data never expires.
    pub(crate) fn report(&self, peer: NodeId, now: u64, lifetime: u64) -> Option<&Result<EmptyServer, InitRefusal>> {
        let PeerReport { founder: report, received_at, .. } = self.reports.get(&peer)?;
        let is_valid = now.saturating_sub(*received_at) < lifetime || matches!(report, Err(InitRefusal::NotEmpty(_)));
        if is_valid { Some(report) } else { None }
    }

    /// Records an entry that `peer` knows to be committed, unless a more up-to-date one is known.
    pub(crate) fn record_committed(&mut self, peer: NodeId, entry: (Term, LogIndex)) {
        if self.committed.is_none_or(|(_, known)| known < entry) {
            self.committed = Some((peer, entry));
        }
    }

    pub(crate) const fn committed(&self) -> Option<(NodeId, (Term, LogIndex))> {
        self.committed
    }

    /// Forgets the committed entry, because it says nothing about the log of another lineage.
    pub(crate) const fn forget_committed(&mut self) {
        self.committed = None;
    }

    pub(crate) const fn start_wait_end(&self) -> u64 {
        self.start_wait_end
    }

    /// Lets that wait begin at `now`, unless it was ended for good.
    pub(crate) fn renew_start_wait(&mut self, now: u64) {
        self.start_wait_end = now.saturating_add(self.start_wait_ticks.into());
    }

    pub(crate) const fn end_start_wait(&mut self) {
        self.start_wait_end = 0;
        self.start_wait_ticks = 0;
    }

    /// Lets the discovery end `ticks` from now.
    pub(crate) fn prolong_discovery(&mut self, now: u64, ticks: u32) {
        self.discovery_end = now.saturating_add(ticks.into());
    }

    pub(crate) const fn discovery_end(&self) -> u64 {
        self.discovery_end
    }

    /// Records that a peer with data was found. Returns `true` only the first time.
    pub(crate) const fn record_cluster_found(&mut self) -> bool {
        !core::mem::replace(&mut self.has_found_cluster, true)
    }

    /// Records that a peer with a closed storage was found. Returns `true` only the first time.
    pub(crate) const fn record_closed_peer_found(&mut self) -> bool {
        !core::mem::replace(&mut self.has_found_closed_peer, true)
    }

    pub(crate) fn refused(&self) -> Vec<(NodeId, Mismatch)> {
        self.refused.iter().map(|(peer, refused)| (*peer, refused.mismatch.clone())).collect()
    }

    pub(crate) fn refusal_of(&self, peer: NodeId) -> Option<&RefusedPeer> {
        self.refused.get(&peer)
    }

    /// Forgets two kinds of refusals that do not matter to a follower:
    ///
    /// * The peer has the id of a member, but not its disk.
    /// * The peer has another list of initial members. Those lists count only until the cluster exists.
    #[inline]
    pub(crate) fn forget_outdated(&mut self, current: &Configuration) {
        if self.refused.is_empty() {
            return;
        }
        self.refused.retain(|peer, refused| {
            let is_about_creation =
                matches!(&refused.mismatch, Mismatch::Setting { name, .. } if name == SharedSettings::INITIAL_MEMBERS);
            current.incarnation(*peer).matches(refused.incarnation) && !is_about_creation
        });
    }

    /// Whether a peer for which `is_meant` holds is refused.
    pub(crate) fn refuses_any(&self, is_meant: impl Fn(NodeId) -> bool) -> bool {
        self.refused.keys().copied().any(is_meant)
    }

    /// Records a refusal. Returns `false` if the peer is already refused for this reason.
    pub(crate) fn refuse(&mut self, peer: NodeId, refused: RefusedPeer) -> bool {
        // A peer that still differs is added again with its next greeting.
        if self.refused.len() >= Self::PEERS_MAX {
            self.refused.clear();
        }
        let mismatch = refused.mismatch.clone();
        let before = self.refused.insert(peer, refused);
        before.is_none_or(|before| before.mismatch != mismatch)
    }

    /// Ends the refusal of this peer, if there is one. This runs for each message, and there usually is none.
    #[inline]
    pub(crate) fn accept(&mut self, peer: NodeId) {
        if !self.refused.is_empty() {
            self.refused.remove(&peer);
        }
    }
}
