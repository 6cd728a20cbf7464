//! Applies a committed log to a state machine without a server, for tools that read a backup.
//!
//! Passing each command to the state machine would give another state: the log also has copies of batches, steps that
//! an operator has skipped, migrations and the time. So this uses the same code as a server.

use alloc::collections::VecDeque;

use super::applier::{Applier, CommittedEntry};
use super::panics::Panics;
use crate::traits::state_machine::StateMachine;
use crate::types::entry::apply_state::ApplyState;
use crate::types::error::Fault;
use crate::types::{Digest, Entry};

/// Applies entries as a [`Replica`](crate::Replica) does: with their timers and migrations, and without repeated
/// batches.
///
/// Pass all entries to [`preview`](Self::preview) first, and then to [`apply`](Self::apply). The state must be in
/// memory.
#[derive(Debug)]
pub struct Replay<M> {
    applier: Applier<M>,
    state: ApplyState,
    panics: Panics,
}

impl<M: StateMachine> Replay<M> {
    /// Continues after a snapshot: `machine` has restored it, and `state` is from its description. Without a snapshot,
    /// both are new.
    pub fn new(machine: M, state: ApplyState) -> Self {
        Self { applier: Applier::new(machine, M::check_command, None), state, panics: Panics::default() }
    }

    /// Records an operator's decision to skip a step, which follows that step in the log.
    pub fn preview(&mut self, entry: &Entry) {
        self.panics.record(entry);
    }

    /// Applies the next entry. `digest` is its hash, if the log has a chain.
    ///
    /// # Errors
    /// The state machine cannot decode the entry, or has panicked.
    pub fn apply(&mut self, entry: Entry, digest: Option<Digest>) -> Result<(), Fault> {
        let missed = |step| Fault::SkipMissed { step, is_stored: true };
        let skipped = self.panics.admit(&entry, &mut self.state.skipped).map_err(missed)?;
        let batch = self.state.admit_batch(&entry);
        // No client waits for these commands, so there are no requests and no replies.
        let mut committed = CommittedEntry { entry, digest, batch, requests: Default::default(), skipped };
        self.applier.apply(&mut committed, &mut VecDeque::new())
    }

    /// The state after the applied entries.
    pub fn into_machine(self) -> M {
        self.applier.machine
    }
}
