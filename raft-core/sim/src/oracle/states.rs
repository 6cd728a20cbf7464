//! Invariant 12, second part: servers compare their states through the log, and a server whose state differs from the
//! majority's must stop.
use std::collections::VecDeque;

use raft_core::message::StateDigest;
use raft_core::{Digest, Entry, Event, LogIndex, Payload, Term};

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
    /// Contains no digests from before the last snapshot.
    digests: VecDeque<StateDigest>,
}

impl OwnState {
    /// A replica keeps at most as many.
    const KEPT: usize = 8;

    pub(super) fn observe(&mut self, event: &Event) {
        match event {
            Event::StateDigested(report) => {
                if self.digests.len() >= Self::KEPT {
                    self.digests.pop_front();
                }
                self.digests.push_back(report.digest);
            }
            Event::Restored(_) => self.digests.clear(),
            _ => {}
        }
    }

    fn after(&self, index: LogIndex) -> Option<Digest> {
        self.digests.iter().find(|mine| mine.index == index).map(|mine| mine.state)
    }
}

impl Oracle {
    pub(super) fn check_majority_states(&self, tap: &Tap, before: &NodeView, now: &NodeView) -> Result<(), Failure> {
        for MajorityState { index, state: decided, .. } in self.past.majority_states(before.applied, now.applied) {
            let Some(mine) = tap.state.after(decided.index) else { continue };
            check(mine == decided.state, "servers with a different state stop", || {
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
