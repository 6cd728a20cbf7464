//! The results of greetings: which peers have responded, and which ones this server refuses.
//!
//! Servers exchange *greetings* to compare their settings and the origins of their logs (`greeting.rs`). This file has
//! the state for two uses of them:
//!
//! * *Discovery*: an empty server waits for the other initial members before it takes part in elections, because one of
//!   them may have the data of an existing cluster.
//! * *Refusals*: a server drops the messages of a peer that differs. It keeps the reason for its status, and to report
//!   it only once.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::types::error::Mismatch;
use crate::types::quorum::Configuration;
use crate::types::settings::SharedSettings;
use crate::types::{Incarnation, NodeId};

/// The state of the discovery, and the refused peers.
#[derive(Clone, Debug)]
pub(crate) struct KnownPeers {
    /// The initial members that have not responded with equal settings.
    undiscovered: Vec<NodeId>,
    /// The tick at which an empty server stops waiting for them.
    discovery_end: u64,
    /// Whether a peer with data was reported.
    has_found_cluster: bool,
    /// Whether a peer was reported whose storage is closed, so that it cannot greet.
    has_found_closed_peer: bool,
    refused: BTreeMap<NodeId, RefusedPeer>,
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
    /// Limits `refused`, so that peers with ever new ids cannot fill the memory. A cluster has far fewer members.
    const REFUSED_MAX: usize = 64;

    pub(crate) fn new(undiscovered: Vec<NodeId>, discovery_ticks: u32) -> Self {
        Self {
            undiscovered,
            discovery_end: discovery_ticks.into(),
            has_found_cluster: false,
            has_found_closed_peer: false,
            refused: BTreeMap::new(),
        }
    }

    pub(crate) fn undiscovered(&self) -> &[NodeId] {
        &self.undiscovered
    }

    /// Records that this peer has responded with equal settings.
    pub(crate) fn discovered(&mut self, peer: NodeId) {
        self.undiscovered.retain(|other| *other != peer);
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
        if self.refused.len() >= Self::REFUSED_MAX {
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
