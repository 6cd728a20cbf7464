//! Keeps commands that an older release cannot decode out of the log, even if they declare too low a version (fault
//! A3).
//!
//! During an upgrade, a server with the new release may accept a command that would halt a member with the old one. The
//! new release cannot test that, because only the older one has the older types.
//!
//! So while a member runs an older release, the server that accepts a batch of commands (its *origin*) first sends the
//! batch there. That *trial* has no effect: the member decodes the commands, and returns the positions of those that
//! fail. The origin refuses these, and releases the others. This costs one round trip per batch, and only during an
//! upgrade.
//!
//! A member that is down cannot be asked, and must not stop the writes. If it returns with the old release and fails on
//! an entry, it halts and keeps its files (`decoding.rs`).

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use bytes::Bytes;

use crate::replica::Replica;
use crate::replica::request::Requests;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::NodeId;
use crate::types::error::Refusal;
use crate::types::message::Message;
use crate::types::message::cluster_request::{Content, Token};

/// A batch that awaits the response of an older release.
#[derive(Debug)]
pub(in crate::replica) struct Trial {
    token: Token,
    /// The encoded batch.
    payload: Bytes,
    /// The request of each command, by its position in the batch.
    requests: Requests,
    /// The tick at which the batch is sent, or sent again.
    due: u64,
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Decides whether batches need a trial, and sends the one that is due. One trial runs at a time.
    pub(in crate::replica) fn poll_trial(&mut self) {
        // Batches also wait while reports of versions are missing, because such a member may run an older release.
        let receivers = self.members_with_oldest_release();
        self.own_writes.needs_trials = !receivers.is_empty() || self.awaits_versions();
        if receivers.is_empty() {
            // No older release is left to respond: it was upgraded, or is down.
            self.upgrades.trial = None;
            return;
        }

        if self.upgrades.trial.is_none() {
            let Some((payload, requests)) = self.own_writes.begin_trial() else { return };
            // Tick 0 makes the first copy due at once.
            self.upgrades.trial = Some(Trial { token: self.effects.next_token(), payload, requests, due: 0 });
        }

        // Messages may be lost, so the batch is repeated until the first response.
        let Some(trial) = self.upgrades.trial.as_mut().filter(|trial| trial.due <= self.node.now()) else { return };
        trial.due = self.node.now().saturating_add(self.node.config().retry_ticks(trial.payload.len()).into());
        let content = Content::Trial(trial.token, trial.payload.clone());
        for to in receivers {
            self.effects.send(to, content.clone());
        }
    }

    /// Sends the positions of the commands that this server has `failed` to decode to the sender of the trial.
    pub(in crate::replica) fn respond_to_trial(&mut self, trial: &Message, token: Token, failed: Vec<usize>) {
        // A message for another server, or from this server's own id, gets no response.
        if trial.to == self.node.id() && trial.from != trial.to {
            self.effects.send(trial.from, Content::Tried(token, failed));
        }
    }

    /// Ends the trial: refuses the commands at the `failed` positions, and releases the rest of the batch.
    pub(in crate::replica) fn on_tried(&mut self, from: NodeId, token: Token, failed: &[usize]) {
        // The sender may have been upgraded in the meantime. Its response then proves nothing about the older release.
        if !self.members_with_oldest_release().contains(&from) {
            return;
        }
        let Some(trial) = self.upgrades.trial.take_if(|trial| trial.token == token) else { return };

        // A position has no request if that was cancelled.
        let refused: BTreeSet<_> = failed.iter().filter_map(|position| *trial.requests.get(*position)?).collect();
        let refusal = Refusal::InactiveVersion { version: self.machine.facts().versions.newest };
        self.own_writes.refuse_unsent(|request| refused.contains(&request), refusal, &mut self.effects.replies);
        self.own_writes.end_trial();
    }
}
