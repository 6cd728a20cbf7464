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
//! # Discovery
//!
//! A server with an empty log also greets the other initial members. It takes no part in elections until all have
//! responded, or until [`discovery_ticks`](crate::Config::discovery_ticks) have passed. If one of them has data, the
//! empty server adopts its lineage, and therefore never creates a second cluster. A candidate that has recorded this
//! very disk can have its vote without the wait.
//!
//! Until they have a lineage, servers also compare their initial members: two lists could each have a majority.
//! Afterwards the log decides who is a member, and those lists no longer matter.
//!
//! A member with data may be down. So with [`waits_for_all_members`](crate::Config::waits_for_all_members), the time
//! limit applies only after a cluster was found (fault A7).

use alloc::boxed::Box;
use alloc::string::ToString;

use crate::node::Node;
use crate::node::state::known_peers::RefusedPeer;
use crate::node::state::role::Role;
use crate::traits::storage::Storage;
use crate::types::action::Action;
use crate::types::error::{Mismatch, PeerFault};
use crate::types::message::{Body, Greeting, Message};
use crate::types::notice::Notice;
use crate::types::quorum::Configuration;
use crate::types::settings::SharedSettings;
use crate::types::{NodeId, Term};

impl<S: Storage> Node<S> {
    /// Returns whether the protocol may handle this message: it is meant for this disk, and has this server's lineage
    /// and settings. A greeting is handled here, and goes no further.
    pub(in crate::node) fn admit(&mut self, message: &Message) -> bool {
        if let Body::Greeting(greeting) = &message.body {
            self.answer_greeting(message);
            self.on_greeting(message, greeting);
            return false;
        }

        let agrees = message.lineage == self.lineage && message.settings == self.settings_digest();
        if !message.to_incarnation.matches(self.identity.incarnation) {
            self.on_message_for_other_disk(message, agrees);
            return false;
        }
        // The message has only a digest of the settings. An exchange of greetings shows both servers what differs.
        if !agrees {
            self.greet(message.from, false);
            return false;
        }

        self.peers.accept(message.from);
        if message.body.is_from_leader() {
            // The leader expects no other disk under this id, for example because this server was added again.
            self.has_lost_disk = false;
            // Followers exchange no messages, so the call of `accept` above would never end these refusals.
            self.peers.forget_outdated(self.configurations.current());
        }
        true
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
            self.greet(message.from, false);
        }
    }

    /// Responds to a greeting, unless that is a response itself. A halted server does this too, because it may have the
    /// only copy of the data.
    pub(in crate::node) fn answer_greeting(&mut self, message: &Message) {
        if matches!(&message.body, Body::Greeting(greeting) if !greeting.is_response) {
            self.greet(message.from, true);
        }
    }

    /// Restarts the time limit of the discovery, because a peer may have data or may create another cluster. Also ends
    /// a campaign of an empty server, because the votes may already be on their way.
    pub(in crate::node) fn prolong_discovery(&mut self) {
        self.peers.prolong_discovery(self.now, self.config.discovery_ticks);
        if self.is_discovering() && matches!(self.role, Role::PreCandidate { .. } | Role::Candidate { .. }) {
            self.become_follower(self.current_term, None);
        }
    }

    /// Greets the initial members that have not responded yet, while the log is empty.
    pub(in crate::node) fn tick_discovery(&mut self) {
        // At the first tick, and then once per heartbeat interval.
        let is_due = self.now.saturating_sub(1).is_multiple_of(u64::from(self.config.heartbeat_ticks));
        if is_due && self.is_empty() {
            for peer in self.peers.undiscovered().to_vec() {
                self.greet(peer, false);
            }
        }

        // With `waits_for_all_members`, the discovery outlasts its time limit. Report who is missing.
        if self.now == self.peers.discovery_end() && self.is_discovering() {
            for peer in self.peers.undiscovered().to_vec() {
                self.notify(Notice::MemberAwaited { peer });
            }
        }
    }

    /// Compares the sender of a greeting with this server, and refuses or accepts it.
    fn on_greeting(&mut self, message: &Message, greeting: &Greeting) {
        let Message { from, lineage, .. } = *message;

        // A second process uses the id of a member that may be running. Its greeting must not count for that member.
        let is_other_disk = !self.incarnation_of(from).matches(message.from_incarnation);
        if is_other_disk && self.may_be_running(from) {
            // An empty disk is reported as lost once the member has been silent for long enough.
            if !greeting.is_empty {
                self.drop_message(from, PeerFault::OtherIncarnation);
            }
            return;
        }

        if let Some(mismatch) = self.initial_members_mismatch(greeting) {
            // Each side could have a majority of its own list, and create a cluster.
            self.prolong_discovery();
            return self.refuse(message, mismatch);
        }
        if let Some(mismatch) = self.settings.mismatch(&greeting.settings) {
            return self.refuse(message, mismatch);
        }
        self.peers.discovered(from);

        // Lineages conflict only if both servers are tied to theirs. One without data adopts the other's when it is
        // added.
        let has_data = lineage.is_known() && !greeting.is_empty;
        if has_data && lineage != self.lineage && !self.may_change_lineage() {
            mark!(OtherLineageRefused);
            return self.refuse(message, Mismatch::Lineage { own: self.lineage, other: lineage });
        }
        self.peers.accept(from);

        if has_data && self.is_empty() {
            self.on_cluster_found(from, greeting);
        }
        // The member is silent, and an empty disk uses its id, so its own disk is lost. Another disk with data would
        // not be the member's new one, but one that the member has replaced.
        if is_other_disk && greeting.is_empty {
            self.on_disk_lost(from);
        }
    }

    /// Returns the difference between the two lists of initial members, if both servers might still create a cluster.
    fn initial_members_mismatch(&self, greeting: &Greeting) -> Option<Mismatch> {
        let own = self.initial_members();
        let other = &greeting.initial_members[..];
        if self.lineage.is_known() || own.is_empty() || other.is_empty() || own == other {
            return None;
        }
        let text = |ids: &[NodeId]| Configuration::new(ids.iter().copied()).to_string();
        Some(Mismatch::Setting { name: SharedSettings::INITIAL_MEMBERS.into(), own: text(own), other: text(other) })
    }

    /// Handles the greeting of a peer with data on an empty server: checks whether this server has lost its disk, and
    /// reports the cluster once.
    fn on_cluster_found(&mut self, from: NodeId, greeting: &Greeting) {
        let records_other_disk = greeting.receiver.is_some_and(|recorded| !recorded.matches(self.identity.incarnation));
        // A server that joins leaves this decision to the leader's messages: the sender's configuration may be older
        // than its addition.
        if records_other_disk && self.identity.is_initial_member {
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

    /// Sends a greeting. It has no term and promises nothing, so it waits for no write.
    fn greet(&mut self, to: NodeId, is_response: bool) {
        let configuration = self.configurations.current();
        let receiver = if configuration.is_member(to) { Some(configuration.incarnation(to)) } else { None };
        let greeting = Greeting {
            is_response,
            is_empty: self.is_empty(),
            initial_members: self.initial_members().to_vec(),
            receiver,
            settings: self.settings.values().clone(),
        };
        let message = self.message(to, Term(0), Body::Greeting(Box::new(greeting)));
        self.actions.push(Action::Send(message));
    }
}
