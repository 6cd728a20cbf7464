//! The results of greetings (`greeting.rs`).

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::types::error::Mismatch;
use crate::types::quorum::Configuration;
use crate::types::settings::SharedSettings;
use crate::types::{Incarnation, NodeId};

#[derive(Clone, Debug)]
pub(crate) struct KnownPeers {
    /// The initial members that have not responded with equal settings.
    undiscovered: Vec<NodeId>,
    /// The tick at which an empty server stops waiting for them.
    discovery_end: u64,
    has_found_cluster: bool,
    has_found_closed_peer: bool,
    refused: BTreeMap<NodeId, RefusedPeer>,
}

#[derive(Clone, Debug)]
pub(crate) struct RefusedPeer {
    pub(crate) mismatch: Mismatch,
    pub(crate) incarnation: Incarnation,
    /// The tick of its last greeting.
    pub(crate) seen_at: u64,
}

impl KnownPeers {
    /// Peers with ever new ids must not fill the memory.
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

    pub(crate) fn discovered(&mut self, peer: NodeId) {
        self.undiscovered.retain(|other| *other != peer);
    }

    pub(crate) fn prolong_discovery(&mut self, now: u64, ticks: u32) {
        self.discovery_end = now.saturating_add(ticks.into());
    }

    pub(crate) const fn discovery_end(&self) -> u64 {
        self.discovery_end
    }

    /// Returns `true` only at the first call.
    pub(crate) const fn is_first_cluster_found(&mut self) -> bool {
        !core::mem::replace(&mut self.has_found_cluster, true)
    }

    /// Returns `true` only at the first call.
    pub(crate) const fn is_first_closed_peer_found(&mut self) -> bool {
        !core::mem::replace(&mut self.has_found_closed_peer, true)
    }

    pub(crate) fn refused(&self) -> Vec<(NodeId, Mismatch)> {
        self.refused.iter().map(|(peer, refused)| (*peer, refused.mismatch.clone())).collect()
    }

    pub(crate) fn refusal_of(&self, peer: NodeId) -> Option<&RefusedPeer> {
        self.refused.get(&peer)
    }

    /// Forgets the refusals that do not matter to a follower: of processes with the id of a member but not its disk, and of other
    /// initial members, which count only until the cluster exists.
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

    pub(crate) fn refuses_any(&self, is_meant: impl Fn(NodeId) -> bool) -> bool {
        self.refused.keys().copied().any(is_meant)
    }

    /// Returns `false` if the peer is already refused for this reason.
    pub(crate) fn refuse(&mut self, peer: NodeId, refused: RefusedPeer) -> bool {
        if self.refused.len() >= Self::REFUSED_MAX {
            self.refused.clear();
        }
        let mismatch = refused.mismatch.clone();
        self.refused.insert(peer, refused).is_none_or(|before| before.mismatch != mismatch)
    }

    #[inline]
    pub(crate) fn accept(&mut self, peer: NodeId) {
        if !self.refused.is_empty() {
            self.refused.remove(&peer);
        }
    }
}
