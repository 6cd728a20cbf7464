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

use super::Writes;
use crate::node::Node;
use crate::replica::effects::Effects;
use crate::replica::request::Requests;
use crate::traits::storage::Storage;
use crate::types::NodeId;
use crate::types::error::Refusal;
use crate::types::message::Message;
use crate::types::message::cluster_request::{Content, Token};

/// A batch that awaits the response of an older release.
#[derive(Debug)]
pub(super) struct Trial {
    token: Token,
    /// The encoded batch.
    payload: Bytes,
    /// The request of each command, by its position in the batch.
    requests: Requests,
    /// The tick at which the batch is sent, or sent again.
    due: u64,
}

impl Writes {
    /// Decides whether batches need a trial, and sends the one that is due. One trial runs at a time.
    ///
    /// `receivers` are the members with the oldest release. Batches also wait while reports of versions are missing,
    /// because such a member may run an older release.
    pub(in crate::replica) fn poll_trial(
        &mut self,
        node: &Node<impl Storage>,
        receivers: Vec<NodeId>,
        awaits_versions: bool,
        effects: &mut Effects,
    ) {
        self.own.needs_trials = !receivers.is_empty() || awaits_versions;
        if receivers.is_empty() {
            // No older release is left to respond: it was upgraded, or is down.
            self.trial = None;
            return;
        }

        if self.trial.is_none() {
            let Some((payload, requests)) = self.own.begin_trial() else { return };
            // Tick 0 makes the first copy due at once.
            self.trial = Some(Trial { token: effects.next_token(), payload, requests, due: 0 });
        }

        // Messages may be lost, so the batch is repeated until the first response.
        let Some(trial) = self.trial.as_mut().filter(|trial| trial.due <= node.now()) else { return };
        trial.due = node.now().saturating_add(node.config().retry_ticks(trial.payload.len()).into());
        let content = Content::Trial(trial.token, trial.payload.clone());
        for to in receivers {
            effects.send(to, content.clone());
        }
    }

    /// Sends the positions of the commands that this server has `failed` to decode to the sender of the trial.
    pub(super) fn respond_to_trial(
        &mut self,
        node: &Node<impl Storage>,
        trial: &Message,
        token: Token,
        failed: Vec<usize>,
        effects: &mut Effects,
    ) {
        // A message for another server, or from this server's own id, gets no response.
        if trial.to == node.id() && trial.from != trial.to {
            effects.send(trial.from, Content::Tried(token, failed));
        }
    }

    /// Ends the trial: refuses the commands at the `failed` positions, and releases the rest of the batch.
    pub(in crate::replica) fn on_tried(&mut self, token: Token, failed: &[usize], effects: &mut Effects) {
        let Some(trial) = self.trial.take_if(|trial| trial.token == token) else { return };

        // A position has no request if that was cancelled.
        let refused: BTreeSet<_> = failed.iter().filter_map(|position| *trial.requests.get(*position)?).collect();
        let refusal = Refusal::InactiveVersion { version: self.versions.newest };
        self.own.refuse_unsent(|request| refused.contains(&request), refusal, &mut effects.replies);
        self.own.end_trial();
    }
}
