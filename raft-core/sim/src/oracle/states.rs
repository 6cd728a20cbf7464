//! Invariant 12, second part: the servers themselves must detect that their states differ.
//!
//! Servers report digests of their states, and the leader appends a *digest entry*. That has the digest of a majority,
//! or a *dispute* if the states differ and none has a majority. A server whose state differs from the majority's must
//! stop, and no server answers during a dispute.
//!
//! `watched.rs` injects two faults to test this. An *altered* state stands for corrupted memory. A *changed `apply`*
//! stands for a release that replays old commands differently, and must stop too.

use std::collections::VecDeque;

use raft_core::internals::StateDigest;
use raft_core::{Digest, Entry, Event, LogIndex, NodeId, Payload, Term};

use super::past::check;
use super::tap::Tap;
use super::{NodeView, Oracle};
use crate::report::Failure;

/// A digest entry. `index` and `term` are those of the entry itself.
#[derive(Clone, Copy, Debug)]
pub(super) struct MajorityState {
    pub(super) index: LogIndex,
    pub(super) term: Term,
    /// The majority's state after an earlier entry, or a dispute about it.
    state: StateDigest,
}

impl MajorityState {
    /// Decodes a digest entry. Returns `None` for any other entry.
    pub(super) fn from_entry(entry: &Entry) -> Option<Self> {
        let Payload::StateDigest(bytes) = &entry.payload else { return None };
        Some(Self { index: entry.index, term: entry.term, state: StateDigest::from_bytes(bytes)? })
    }
}

/// The injected faults and the reported digests of one process.
#[derive(Debug, Default)]
pub(super) struct OwnState {
    /// Whether the simulator has altered the state.
    pub(super) is_altered: bool,
    /// The release of this process applies the commands up to this entry differently. The log has a digest of that
    /// entry.
    pub(super) changed_until: Option<LogIndex>,
    /// Whether the state includes such a command.
    pub(super) has_changed_past: bool,
    /// The entry of an open dispute that this process has applied.
    disputed: Option<LogIndex>,
    /// The last entry of the last received snapshot.
    restored: LogIndex,
    /// The latest digests that the process has reported, oldest first. None is from before that snapshot.
    digests: VecDeque<StateDigest>,
}

impl OwnState {
    /// The number of digests that are kept. It must not exceed the replica's `OwnDigests::REPORTED_MAX`: a server
    /// cannot stop because of a digest that it has dropped.
    const KEPT: usize = 8;

    /// Records the event that the node is about to handle.
    pub(super) fn observe(&mut self, event: &Event) {
        match event {
            // On request, a server repeats its last report, even if a snapshot has replaced that state.
            Event::StateDigested(report) if report.digest.index >= self.restored => {
                if self.digests.len() >= Self::KEPT {
                    self.digests.pop_front();
                }
                self.digests.push_back(report.digest);
            }
            Event::Restored(index) => {
                self.restored = *index;
                self.digests.clear();
                self.disputed = None;
            }
            _ => {}
        }
    }

    /// Whether the state may be wrong, so that the server must not answer from it.
    pub(super) const fn is_unverified(&self) -> bool {
        self.has_changed_past || self.disputed.is_some()
    }

    /// Returns the reported digest of the state after entry `index`, if it is still kept.
    fn after(&self, index: LogIndex) -> Option<Digest> {
        self.digests.iter().find(|mine| mine.index == index).map(|mine| mine.state)
    }
}

impl Oracle {
    /// Makes a process that has just started act like a release that applies the commands up to `recorded` differently.
    pub(crate) fn change_apply(&mut self, server: NodeId, recorded: Option<LogIndex>) {
        self.tap(server).borrow_mut().state.changed_until = recorded;
    }

    /// Whether the server runs such a release, and may therefore halt.
    pub(crate) fn has_changed_apply(&self, server: NodeId) -> bool {
        self.servers.get(&server).is_some_and(|server| server.tap.borrow().state.changed_until.is_some())
    }

    /// Checks that the server has not continued past a recorded digest that contradicts its state. Also tracks the
    /// disputes that it has applied.
    pub(super) fn check_majority_states(
        &self,
        tap: &mut Tap,
        before: &NodeView,
        now: &NodeView,
    ) -> Result<(), Failure> {
        let has_passed_digest_entry = tap.state.changed_until.is_some_and(|recorded| now.applied >= recorded);
        check(!(tap.state.has_changed_past && has_passed_digest_entry), "the past stays", || {
            format!(
                "server {} has replayed its log up to {} with a changed `apply`, and continues",
                tap.server, now.applied
            )
        })?;
        for MajorityState { index, state: decided, .. } in self.past.majority_states(before.applied, now.applied) {
            if decided.is_dispute() {
                tap.state.disputed = tap.state.disputed.max(Some(decided.index));
                continue;
            }
            // A majority for the disputed state, or for a later one, ends the dispute.
            tap.state.disputed.take_if(|disputed| *disputed <= decided.index);
            // The server has not reported this state, or the report is no longer kept.
            let Some(mine) = tap.state.after(decided.index) else { continue };
            check(mine.agrees_with(decided.state), "servers with a different state stop", || {
                let StateDigest { index: after, state } = decided;
                let id = tap.server;
                format!(
                    "server {id} had state {mine:.8} after {after} and applies {index}; the majority had {state:.8}"
                )
            })?;
        }
        Ok(())
    }
}
