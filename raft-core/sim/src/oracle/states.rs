//! Invariant 12, second part: servers compare their states through the log, and a server whose state differs from the
//! majority's must stop. So must a server whose replay differs, and no server answers during a dispute.
use std::collections::VecDeque;

use raft_core::message::StateDigest;
use raft_core::{Digest, Entry, Event, LogIndex, NodeId, Payload, Term};

use super::past::check;
use super::tap::Tap;
use super::{NodeView, Oracle};
use crate::report::Failure;

#[derive(Clone, Copy, Debug)]
pub(super) struct MajorityState {
    pub(super) index: LogIndex,
    pub(super) term: Term,
    state: StateDigest,
}

impl MajorityState {
    pub(super) fn from_entry(entry: &Entry) -> Option<Self> {
        let Payload::StateDigest(bytes) = &entry.payload else { return None };
        Some(Self { index: entry.index, term: entry.term, state: StateDigest::from_bytes(bytes)? })
    }
}

#[derive(Debug, Default)]
pub(super) struct OwnState {
    pub(super) is_altered: bool,
    /// The release of this process applies the commands up to this entry differently. The log has a digest of that entry.
    pub(super) changed_until: Option<LogIndex>,
    /// Whether the state includes such a command.
    pub(super) has_changed_past: bool,
    /// The entry of an open dispute that this process has applied.
    disputed: Option<LogIndex>,
    /// The last entry of the last received snapshot.
    restored: LogIndex,
    /// Contains no digests from before that snapshot.
    digests: VecDeque<StateDigest>,
}

impl OwnState {
    /// A replica keeps at most as many.
    const KEPT: usize = 8;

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

    pub(super) const fn is_unverified(&self) -> bool {
        self.has_changed_past || self.disputed.is_some()
    }

    fn after(&self, index: LogIndex) -> Option<Digest> {
        self.digests.iter().find(|mine| mine.index == index).map(|mine| mine.state)
    }
}

impl Oracle {
    /// Call this after the start of a release that applies the commands up to `recorded` differently.
    pub(crate) fn change_apply(&mut self, server: NodeId, recorded: Option<LogIndex>) {
        self.tap(server).borrow_mut().state.changed_until = recorded;
    }

    pub(crate) fn has_changed_apply(&self, server: NodeId) -> bool {
        self.servers.get(&server).is_some_and(|server| server.tap.borrow().state.changed_until.is_some())
    }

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
            tap.state.disputed.take_if(|disputed| *disputed <= decided.index);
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
