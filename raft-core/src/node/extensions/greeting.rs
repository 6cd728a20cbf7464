//! Servers compare their lineages and settings before they work together.
//!
//! Raft assumes that all servers belong to one cluster and follow the same rules. A server may instead have a log of
//! another beginning, or *lineage* (`lineage.rs`; faults M12, M13), or differ in a setting that must be equal (fault
//! N10).
//!
//! So every message carries the sender's lineage and a digest of its [settings](crate::Config::shared_settings). If one
//! of them differs, the receiver drops the message and sends a [`Greeting`] with the details. Both servers can then
//! report the difference. This needs no connections, so it works with every transport and across restarts.
//!
//! A server with an incarnation also greets the other members after each start. Those greetings let empty servers found
//! a cluster (`founding.rs`), and show a server that it has started from an old copy of its disk (`old_copy.rs`).

use alloc::boxed::Box;
use alloc::string::ToString;
use alloc::vec::Vec;

use crate::node::Node;
use crate::node::state::known_peers::RefusedPeer;
use crate::traits::storage::Storage;
use crate::types::action::Action;
use crate::types::error::{Fault, Mismatch, PeerFault};
use crate::types::founding::InitRefusal;
use crate::types::message::{Body, Greeting, Message};
use crate::types::notice::Notice;
use crate::types::quorum::Configuration;
use crate::types::settings::SharedSettings;
use crate::types::{Incarnation, NodeId, Term};

impl<S: Storage> Node<S> {
    /// Returns whether the protocol may handle this message: it is meant for this disk, and has this server's lineage
    /// and settings. A greeting is handled here, and goes no further.
    pub(in crate::node) fn admit(&mut self, message: &Message) -> Result<bool, Fault> {
        if message.body.is_greeting() {
            self.receive_greeting(message)?;
            return Ok(false);
        }

        if message.lineage != self.lineage {
            self.on_other_lineage(message, message.to_incarnation)?;
        }
        // Without a lineage, there is no cluster whose messages this server could handle.
        let agrees =
            message.lineage == self.lineage && message.settings == self.settings.digest() && !self.awaits_lineage();
        if !message.to_incarnation.matches(self.identity.incarnation) {
            self.on_message_for_other_disk(message, agrees);
            return Ok(false);
        }
        // The message has only a digest of the settings. An exchange of greetings shows both servers what differs.
        if !agrees {
            self.greet(message.from);
            return Ok(false);
        }

        self.peers.accept(message.from);
        if message.body.is_from_leader() {
            // The leader expects no other disk under this id, for example because this server was added again.
            self.has_lost_disk = false;
            // Followers exchange no messages, so the call of `accept` above would never end these refusals.
            self.peers.forget_outdated(self.configurations.current());
        }
        Ok(true)
    }

    /// Handles a greeting, and responds to it.
    #[cold]
    fn receive_greeting(&mut self, message: &Message) -> Result<(), Fault> {
        // This greeting was meant for a disk that is lost. The cluster may have been founded since it was sent.
        if !message.to_incarnation.matches(self.identity.incarnation) {
            return Ok(());
        }
        if let Body::Greeting(greeting) = &message.body {
            self.on_greeting(message, greeting)?;
        }
        self.answer_greeting(message);
        self.resume_campaign()
    }

    /// Responds with a greeting to a message for another disk under this server's id (`incarnation.rs`). `agrees` is
    /// whether the sender has this server's lineage and settings.
    #[cold]
    fn on_message_for_other_disk(&mut self, message: &Message, agrees: bool) {
        // The leader of this server's own cluster expects another disk, so this empty one has replaced it.
        if agrees && message.body.is_from_leader() && self.is_empty() {
            self.on_own_disk_lost();
        }
        // A transport may copy all of the member's entries to this process. A greeting per heartbeat is enough.
        if !message.carries_data() {
            self.greet(message.from);
        }
    }

    /// Responds to a greeting, unless that is a response itself. A halted server does this too, because it may have the
    /// only copy of the data.
    pub(in crate::node) fn answer_greeting(&mut self, message: &Message) {
        match &message.body {
            Body::Greeting(greeting) if !greeting.is_response => {
                self.send_greeting(message.from, message.from_incarnation, true)
            }
            Body::OpeningGreeting(_) => self.answer_opening_greeting(message),
            _ => {}
        }
    }

    /// Restarts the wait before the caller may stand in for absent servers, because one of them is running and may have
    /// data.
    pub(in crate::node) fn prolong_discovery(&mut self) {
        self.peers.prolong_discovery(self.now, self.config.discovery_ticks);
    }

    /// Greets the awaited peers at the first tick, and then once per heartbeat interval.
    pub(in crate::node) fn tick_greetings(&mut self) {
        if self.now.saturating_sub(1).is_multiple_of(u64::from(self.config.heartbeat_ticks)) {
            self.greet_awaited_peers();
        }
    }

    pub(in crate::node) fn greet_awaited_peers(&mut self) {
        self.awaited_peers().into_iter().for_each(|peer| self.greet(peer));
    }

    /// Whether this server may be greeting peers that are in no configuration: founders, or listed servers.
    pub(crate) fn may_greet_non_members(&self) -> bool {
        self.is_empty()
            || self.storage.is_copy()
            || self.founding.lists().next().is_some()
            || self.now < self.peers.start_wait_end()
    }

    /// Returns the peers whose greetings this server lacks: founders without a recent report, and members or listed
    /// servers that haven't greeted it since its start.
    pub(crate) fn awaited_peers(&self) -> Vec<NodeId> {
        // Having a leader isn't enough, because it may fail before this server has caught up (`old_copy.rs`).
        if self.is_updated_by_leader() || !self.identity.incarnation.is_known() {
            return Vec::new();
        }
        let mut peers = self.ungreeted_in_list();
        peers.extend(self.voters_awaited_by_copy());
        if self.is_empty() {
            let lifetime = self.config.election_timeout_ticks.into();
            let founders = self.other_founders().into_iter();
            peers.extend(founders.filter(|id| self.peers.report(*id, self.now, lifetime).is_none()));
        } else {
            // An idle leader calls this for each heartbeat, so it must not allocate unless a member is missing.
            let current = self.configurations.current();
            let members = current.voters().iter().chain(current.voters_outgoing()).chain(current.learners());
            peers.extend(members.filter(|id| **id != self.config.id && !self.peers.has_greeted(**id)));
        }
        peers.sort_unstable();
        peers.dedup();
        peers
    }

    /// Records what a greeting reports, and refuses or accepts its sender.
    fn on_greeting(&mut self, message: &Message, greeting: &Greeting) -> Result<(), Fault> {
        let Message { from, lineage, .. } = *message;
        // An empty sender is no evidence that the data of its lineage still exists, so it doesn't pass the id on.
        let has_data = lineage.is_known() && !greeting.is_empty;
        if has_data && lineage != self.lineage {
            self.on_other_lineage(message, greeting.receiver.unwrap_or_default())?;
        }
        if has_data && lineage == self.lineage {
            self.on_committed_elsewhere(from, greeting.committed);
        }
        self.on_greeting_for_copy(message, has_data && lineage == self.lineage);

        // A second process uses the id of a member that may be running. Its greeting must not count for that member.
        let is_other_disk = !self.incarnation_of(from).matches(message.from_incarnation);
        if is_other_disk && self.may_be_running(from) {
            // An empty disk is reported as lost once the member has been silent for long enough.
            if !greeting.is_empty {
                self.drop_message(from, PeerFault::OtherIncarnation);
            }
            return Ok(());
        }

        let other_setting = self.settings.mismatch(&greeting.settings);
        self.record_report(from, greeting, other_setting.is_some());
        if let Some(mismatch) = self.initial_members_mismatch(greeting).or(other_setting) {
            self.refuse(message, mismatch);
            return Ok(());
        }
        // Lineages conflict only if both servers are tied to theirs. One without data adopts the other's when it is
        // added.
        if has_data && lineage != self.lineage && !self.may_change_lineage() {
            mark!(OtherLineageRefused);
            self.refuse(message, Mismatch::Lineage { own: self.lineage, other: lineage });
            return Ok(());
        }
        self.peers.accept(from);

        // A proposal only passes between servers with the same initial state, even if a report was out of date.
        if greeting.initial_state_hash == self.config.initial_state_hash {
            self.advance_founding(greeting.proposal.clone());
        }
        if has_data && self.is_empty() {
            self.on_cluster_found(from, greeting);
        }
        // The member is silent, and an empty disk uses its id, so its own disk is lost. Another disk with data would
        // not be the member's new one, but one that the member has replaced.
        if is_other_disk && greeting.is_empty {
            self.on_disk_lost(from);
        }
        Ok(())
    }

    /// Records that a peer has greeted this server, and whether it could be a founder.
    fn record_report(&mut self, from: NodeId, greeting: &Greeting, has_other_setting: bool) {
        let has_same_state = greeting.initial_state_hash == self.config.initial_state_hash;
        let report = match &greeting.report {
            // A transport authenticates the sender, so a report counts only for that server.
            Ok(server) if server.id != from => return self.drop_message(from, PeerFault::Misrouted),
            Ok(_) if has_other_setting => Err(InitRefusal::OtherSettings(from)),
            Ok(_) if !has_same_state => Err(InitRefusal::OtherInitialState(from)),
            report => report.clone(),
        };
        let is_listed = self.configurations.current().is_member(from) || self.config.addresses.contains_key(&from);
        let is_wanted = is_listed || self.other_founders().contains(&from);
        self.peers.record_greeting(from, report, has_same_state, self.now, is_wanted);
    }

    /// Returns the difference between the two lists of initial members, if both servers would found a cluster by
    /// themselves.
    fn initial_members_mismatch(&self, greeting: &Greeting) -> Option<Mismatch> {
        let own = self.initial_members().filter(|_| self.awaits_lineage())?.voters();
        let other = greeting.report.as_ref().ok().filter(|other| !other.joins && other.listed != own)?;
        let text = |ids: &[NodeId]| Configuration::new(ids.iter().copied()).to_string();
        let name = SharedSettings::INITIAL_MEMBERS.into();
        Some(Mismatch::Setting { name, own: text(own), other: text(&other.listed) })
    }

    /// Handles the greeting of a peer with data on an empty server: checks whether this server has lost its disk, and
    /// reports the cluster once.
    fn on_cluster_found(&mut self, from: NodeId, greeting: &Greeting) {
        let records_other_disk = greeting.receiver.is_some_and(|recorded| !recorded.matches(self.identity.incarnation));
        // A server that joins or has a leader leaves this decision to the leader's messages, because the sender's
        // configuration may be older than its addition.
        if records_other_disk && !self.has_joined && self.leader().is_none() {
            self.on_own_disk_lost();
        }

        let is_first = self.peers.record_cluster_found();
        if is_first {
            self.notify(Notice::ClusterFound { peer: from, is_member: greeting.receiver.is_some() });
        }
    }

    /// Records why the sender of a greeting is refused, and reports each new reason once.
    fn refuse(&mut self, greeting: &Message, mismatch: Mismatch) {
        let peer = greeting.from;
        let refused =
            RefusedPeer { mismatch: mismatch.clone(), incarnation: greeting.from_incarnation, seen_at: self.now };
        let is_new = self.peers.refuse(peer, refused);
        if is_new {
            self.notify(Notice::PeerRefused { peer, mismatch: Box::new(mismatch) });
        }
    }

    /// Begins an exchange of greetings with any process that uses this id.
    fn greet(&mut self, to: NodeId) {
        self.send_greeting(to, Incarnation::UNKNOWN, false);
    }

    /// Sends a greeting to one disk. It has no term and only reports a promise that is durable, so it waits for no write.
    pub(crate) fn send_greeting(&mut self, to: NodeId, disk: Incarnation, is_response: bool) {
        let message = self.message(to, Term(0), Body::Greeting(Box::new(self.greeting(to, is_response))));
        self.actions.push(Action::Send(Message { to_incarnation: disk, ..message }));
    }

    /// Describes this server to a peer.
    fn greeting(&self, to: NodeId, is_response: bool) -> Greeting {
        let configuration = self.configurations.current();
        Greeting {
            is_response,
            is_empty: self.is_empty(),
            receiver: if configuration.is_member(to) { Some(configuration.incarnation(to)) } else { None },
            settings: self.settings.values().clone(),
            committed: self.last_committed(),
            report: self.report_empty(),
            initial_state_hash: self.config.initial_state_hash,
            proposal: self.founding.proposal.clone(),
        }
    }
}
