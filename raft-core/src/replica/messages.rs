//! The router's side of the messages from other servers: it checks each one, and passes it to the node or to a part.

use super::Replica;
use super::members::leader::{Judgement, Plan, newcomers};
use super::writes::decode_task::bytes_to_decode;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::entry::batch::{Batch, Stamp};
use crate::types::error::{PeerFault, Refusal, RejoinDelay};
use crate::types::event::Event;
use crate::types::message::cluster_request::{
    Attempt, ClusterRequest, Content, OldDisk, RecordedMember, Response, Verdict,
};
use crate::types::message::{Body, Message};
use crate::types::notice::Notice;
use crate::types::version::Versions;
use crate::types::{Incarnation, NodeId};

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Handles a message, or queues a task if it has commands to decode.
    pub(super) fn receive(&mut self, message: Message) {
        self.hosting.record_message(&message);
        match bytes_to_decode(&message) {
            Some(bytes) => self.writes.queue_decoding(message, bytes),
            None => self.handle_message(message),
        }
    }

    /// Passes a message to the node, unless it's for a part, or a part objects.
    pub(super) fn handle_message(&mut self, message: Message) {
        // The node would adopt this term, and a term never decreases.
        if message.term.0.saturating_sub(self.node.current_term().0) > TERM_JUMP_MAX {
            return self.effects.notice(Notice::MessageDropped { from: message.from, reason: PeerFault::TermTooHigh });
        }
        if message.compares_clocks() {
            return self.clocks.receive(&self.node, &message);
        }
        if let Body::Cluster(_) = message.body {
            return self.on_cluster_message(message);
        }
        if !self.members.admit(&self.node, &message) || self.machine.declines_election(&self.node, &message.body) {
            return;
        }
        self.writes.on_message(&self.node, &message);
        if self.snapshots.admit(&self.node, &message, &mut self.effects) {
            self.handle(Event::Message(message));
        }
    }

    /// Records the address and the versions in a cluster message, checks its sender, and dispatches its content.
    fn on_cluster_message(&mut self, message: Message) {
        let Body::Cluster(body) = &message.body else { return };
        let from = message.from;
        let node = &self.node;
        // The message is for another server, or its sender has this server's id. The node reports that.
        if message.to != node.id() || from == node.id() {
            return self.handle(Event::Message(message));
        }

        // Two servers only work together if they have the same settings and the same lineage: their logs grew from the
        // same beginning. An empty server has no data to protect, and may ask to be added to any lineage.
        let has_same_lineage = message.lineage == node.lineage() || node.may_change_lineage();
        let is_request = matches!(body.content, Content::Request(_));
        let agrees = message.settings == node.settings_digest()
            && (has_same_lineage || (is_request && !message.lineage.is_known()));
        if let Some(contact) = &body.contact {
            let is_firsthand = contact.id == from && has_same_lineage;
            self.members.record_contact(node, contact, is_firsthand);
        }

        // The message shows that a cluster exists. The node must adopt its lineage, or it could create a second cluster
        // (fault M12). But a replica of an abandoned lineage asks every listed server, and one that is about to rejoin must
        // stay open to the current lineage.
        if node.awaits_lineage() && message.lineage.is_known() && !(is_request && node.hard_state().has_joined) {
            self.handle(Event::Message(message.clone()));
        }

        // A process with the id of a member but another disk must not report in its name.
        let is_other_disk = !self.node.incarnation_of(from).matches(message.from_incarnation);
        if !is_other_disk {
            self.upgrades.record_versions(&self.node, from, body.versions);
        }

        // The order of the arms matters: each guard protects all arms below it.
        match &body.content {
            // The address is recorded above, a trial has had its response, and the clocks don't get here.
            Content::Address | Content::Trial(..) | Content::AskClock(_) | Content::Clock(..) => return,
            Content::AskVersions => {}
            Content::Tried(..)
            | Content::Blocked(_)
            | Content::Shortage(_)
            | Content::Health(_)
            | Content::Links(..)
            | Content::WholeDigest(..)
                if is_other_disk =>
            {
                return;
            }
            Content::Tried(..) => {}
            // The settings or the lineages differ. The node responds with a greeting.
            _ if !agrees => return self.handle(Event::Message(message)),
            _ if self.node.is_halted() => return,
            _ => {}
        }
        self.dispatch(from, message.from_incarnation, body.versions, &body.content);
    }

    /// Passes the content of a cluster message to the part that it's for. The sender has this `disk` and these
    /// `versions`.
    pub(super) fn dispatch(&mut self, from: NodeId, disk: Incarnation, versions: Versions, content: &Content) {
        let Self { node, machine, members, effects, .. } = self;
        match content {
            Content::Address | Content::Trial(..) | Content::AskClock(_) | Content::Clock(..) => {}
            // Every cluster message carries the sender's versions, so one without further content is the response.
            Content::AskVersions => effects.send(from, Content::Address),
            Content::Tried(token, failed) => {
                // The sender may have been upgraded in the meantime. Its response then proves nothing about the older
                // release.
                if self.upgrades.members_with_oldest_release(node, machine.apply_state()).contains(&from) {
                    self.writes.on_tried(*token, failed, effects);
                }
            }
            Content::WholeDigest(index, digest) => self.upgrades.on_whole_digest(node, from, versions, *index, *digest),
            Content::Request(_) | Content::ReplaceDisk(_) if node.as_leader().is_none() => {
                members.refer_to_leader(node, from, effects);
            }
            Content::Request(attempt) => {
                let response = Content::Response(self.respond(from, disk, attempt));
                self.effects.send_with_address(from, self.node.id(), response);
            }
            Content::ReplaceDisk(old) => {
                let response = Content::ReplaceDiskResponse(disk, self.replace_disk(from, *old, disk, versions));
                self.effects.send_with_address(from, self.node.id(), response);
            }
            Content::Response(response) => {
                members.on_response(node, from, response, machine.migrated_version(), effects)
            }
            Content::ReplaceDiskResponse(new, result) => members.on_replace_disk_response(node, *new, *result, effects),
            Content::Shortage(shortage) => {
                self.snapshots.on_growth_report(node, from, *shortage, &machine.facts().usage, effects);
            }
            Content::AskDigest(_) | Content::AskDigestEntry(_) | Content::AskWholeDigest(_) | Content::Blocked(_) => {
                machine.receive(node, from, content, effects);
            }
            Content::AskLinks(_) | Content::Links(..) | Content::AskHealth(_) | Content::Health(_) => {
                self.members.on_stop_check_message(&self.node, from, content, self.fitness(), &mut self.effects);
                // A stalled leader has also asked for the health of its followers.
                self.machine.receive(&self.node, from, content, &mut self.effects);
            }
        }
    }
}

// The leader's side of the requests that change the cluster. `members.rs` explains their protocol.
impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Returns the response to an attempt from this `disk`, and begins its change if it names the current version.
    fn respond(&mut self, from: NodeId, disk: Incarnation, attempt: &Attempt) -> Response {
        // An address in this request must count as newer than this server's list of addresses, so that list is recorded
        // first.
        self.update_address_book();

        let is_other_disk = from != self.node.id() && !self.node.incarnation_of(from).matches(disk);
        let verdict = if is_other_disk {
            // The challenge tells a running disk from the late responses of a lost one.
            self.node.challenge_follower(from);
            self.members.refuse_other_disk(&self.node, from)
        } else {
            self.judge(from, attempt)
        };
        let is_member = self.node.configuration().is_member(from) && !is_other_disk;
        let verdict = verdict.unwrap_or_else(Verdict::Refused);
        self.members.response(&self.node, attempt, verdict, is_member, &self.snapshots.low_peers())
    }

    fn judge(&mut self, from: NodeId, attempt: &Attempt) -> Result<Verdict, Refusal> {
        let plan = self.plan(&attempt.change).inspect_err(|refusal| {
            for (id, address) in self.upgrades.ask_again(&self.node, &attempt.change, *refusal, &mut self.effects) {
                self.members.record_new_server(&self.node, id, address);
            }
        })?;
        if let Judgement::Report(verdict) = self.members.judge(&self.node, from, attempt, &plan, &mut self.effects)? {
            return Ok(verdict);
        }

        let payload = match plan {
            Plan::Change { .. } | Plan::Transfer(_) => None,
            Plan::Decide(decision) => Some(decision.into_payload()),
            Plan::Activate(version) => {
                self.upgrades.begin_activation(&self.node, version, &mut self.effects);
                let stamp = Stamp { version, activates: true, adopts_new_rules: true, ..self.stamp() };
                Some(stamp.put_on(Batch::default().into_payload()))
            }
        };
        if let Some(payload) = payload {
            self.handle(Event::Propose([payload].into()));
            self.clocks.record_entry(&self.node);
        }
        // The response describes the cluster after this step.
        self.settle();
        Ok(Verdict::Begun)
    }

    /// Returns a plan to which all parts agree, or the reason why the request is impossible now.
    fn plan(&self, request: &ClusterRequest) -> Result<Plan, Refusal> {
        let Self { node, machine, upgrades, .. } = self;
        let state = machine.apply_state();
        let mut newcomers = newcomers(node.configuration(), request).into_iter();
        let admission = newcomers.try_for_each(|id| upgrades.check_new_member(node, id, state));
        let plan = self.members.plan(node, request, admission)?;
        match plan {
            Plan::Change { .. } | Plan::Transfer(_) => {}
            Plan::Activate(version) => {
                upgrades.check_activation(node, version, state, !self.clocks.awaits_second_clock(node))?
            }
            Plan::Decide(decision) => machine.check_decision(node, decision)?,
        }
        Ok(plan)
    }

    /// Checks the request that the disk `new` replaces the old one of member `id`, and takes its next step. Returns the
    /// member as it was before that step.
    fn replace_disk(
        &mut self,
        id: NodeId,
        old: OldDisk,
        new: Incarnation,
        versions: Versions,
    ) -> Result<RecordedMember, RejoinDelay> {
        let replacement = self.members.check_replacement(&self.node, id, old, new, &mut self.transport)?;
        if replacement.is_open() {
            // The new machine may run another release than the old one.
            self.upgrades.record_versions(&self.node, id, versions);
            self.upgrades.check_new_member(&self.node, id, self.machine.apply_state())?;
        }
        let member = replacement.advance(&self.node, &mut self.effects)?;
        self.settle();
        Ok(member)
    }
}

/// The most by which a message may raise the term. It exceeds the date in milliseconds, to which a recovery raises the
/// term. A much higher term would leave too few for later elections.
const TERM_JUMP_MAX: u64 = 1 << 48;
