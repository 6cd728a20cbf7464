//! Servers compare their lineages and settings before they work together (faults M12, M13, N10).
//!
//! Every message carries the sender's lineage and a digest of its [settings](crate::Config::shared_settings). If one of
//! them differs, the receiver drops the message and sends a [`Greeting`] with the details. Both servers can then report
//! the difference. This needs no connections, so it works with every transport and across restarts.
//!
//! A server with an empty log also greets the other initial members. It takes no part in elections until all have
//! responded, or until [`discovery_ticks`](crate::Config::discovery_ticks) have passed. If one of them has data, the
//! empty server adopts its lineage, and therefore never creates a second cluster (`lineage.rs`). A candidate that has
//! recorded this very disk can have its vote without the wait.
//!
//! Until they have a lineage, servers also compare their initial members: two lists could each have a majority. Afterwards the log
//! decides who is a member, and those lists no longer matter.
//!
//! A member with data may be down. So with
//! [`waits_for_all_members`](crate::Config::waits_for_all_members), the time limit applies only after a cluster was found (fault A7).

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
    /// Whether the protocol may handle this message.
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
        if !agrees {
            self.greet(message.from, false);
            return false;
        }
        self.peers.accept(message.from);
        if message.body.is_from_leader() {
            self.has_lost_disk = false;
            // The leader reports on the members. No message of theirs would end a refusal here.
            self.peers.forget_outdated(self.configurations.current());
        }
        true
    }

    #[cold]
    fn on_message_for_other_disk(&mut self, message: &Message, agrees: bool) {
        if agrees && message.body.is_from_leader() && self.is_empty() {
            self.on_own_disk_lost();
        }
        // A transport may copy all of the member's entries to this process. A greeting per heartbeat is enough.
        if !message.body.carries_data() {
            self.greet(message.from, false);
        }
    }

    /// A halted server does this too, because it may have the only copy of the data.
    pub(in crate::node) fn answer_greeting(&mut self, message: &Message) {
        if matches!(&message.body, Body::Greeting(greeting) if !greeting.is_response) {
            self.greet(message.from, true);
        }
    }

    /// Also ends a campaign of an empty server, because the votes may already be on their way.
    pub(in crate::node) fn prolong_discovery(&mut self) {
        self.peers.prolong_discovery(self.now, self.config.discovery_ticks);
        if self.is_discovering() && matches!(self.role, Role::PreCandidate { .. } | Role::Candidate { .. }) {
            self.become_follower(self.current_term, None);
        }
    }

    /// A server with an empty log greets the initial members that have not responded yet.
    pub(in crate::node) fn tick_discovery(&mut self) {
        let is_due = self.now.saturating_sub(1).is_multiple_of(u64::from(self.config.heartbeat_ticks));
        if is_due && self.is_empty() {
            for peer in self.peers.undiscovered().to_vec() {
                self.greet(peer, false);
            }
        }
        if self.now == self.peers.discovery_end() && self.is_discovering() {
            for peer in self.peers.undiscovered().to_vec() {
                self.notify(Notice::MemberAwaited { peer });
            }
        }
    }

    fn on_greeting(&mut self, message: &Message, greeting: &Greeting) {
        let Message { from, lineage, .. } = *message;
        let is_other_disk = !self.incarnation_of(from).matches(message.from_incarnation);
        if is_other_disk && self.may_be_running(from) {
            // An empty disk is reported as lost once the member has been silent for long enough.
            if !greeting.is_empty {
                self.drop_message(from, PeerFault::OtherIncarnation);
            }
            return;
        }
        if let Some(mismatch) = self.other_initial_members(greeting) {
            // Each side could have a majority of its own list, and create a cluster.
            self.prolong_discovery();
            return self.refuse(message, mismatch);
        }
        if let Some(mismatch) = self.settings.mismatch(&greeting.settings) {
            return self.refuse(message, mismatch);
        }
        self.peers.discovered(from);
        // A sender without data adopts this server's lineage when it is added.
        let has_data = lineage.is_known() && !greeting.is_empty;
        if has_data && lineage != self.lineage && !self.may_change_lineage() {
            mark!(OtherLineageRefused);
            return self.refuse(message, Mismatch::Lineage { own: self.lineage, other: lineage });
        }
        self.peers.accept(from);
        if has_data && self.is_empty() {
            self.on_cluster_found(from, greeting);
        }
        // Another disk with data is not the member's new one, but one that the member has replaced.
        if is_other_disk && greeting.is_empty {
            self.on_disk_lost(from);
        }
    }

    /// Compares the initial members, if both servers might still create a cluster.
    fn other_initial_members(&self, greeting: &Greeting) -> Option<Mismatch> {
        let own = self.initial_members();
        let other = &greeting.initial_members[..];
        if self.lineage.is_known() || own.is_empty() || other.is_empty() || own == other {
            return None;
        }
        let text = |ids: &[NodeId]| Configuration::new(ids.iter().copied()).to_string();
        Some(Mismatch::Setting { name: SharedSettings::INITIAL_MEMBERS.into(), own: text(own), other: text(other) })
    }

    /// This server is empty, and the sender belongs to a cluster that exists.
    fn on_cluster_found(&mut self, from: NodeId, greeting: &Greeting) {
        let records_other_disk = greeting.receiver.is_some_and(|recorded| !recorded.matches(self.identity.incarnation));
        // A server that joins waits for the leader's word: the sender may not know yet that it was added.
        if records_other_disk && self.identity.is_initial_member {
            self.on_own_disk_lost();
        }
        if self.peers.is_first_cluster_found() {
            self.notify(Notice::ClusterFound { peer: from, is_member: greeting.receiver.is_some() });
        }
    }

    fn refuse(&mut self, greeting: &Message, mismatch: Mismatch) {
        let peer = greeting.from;
        let refused =
            RefusedPeer { mismatch: mismatch.clone(), incarnation: greeting.from_incarnation, seen_at: self.now };
        if self.peers.refuse(peer, refused) {
            self.notify(Notice::PeerRefused { peer, mismatch: Box::new(mismatch) });
        }
    }

    /// A greeting has no term and promises nothing, so it waits for no write.
    fn greet(&mut self, to: NodeId, is_response: bool) {
        let configuration = self.configurations.current();
        let greeting = Greeting {
            is_response,
            is_empty: self.is_empty(),
            initial_members: self.initial_members().to_vec(),
            receiver: configuration.is_member(to).then(|| configuration.incarnation(to)),
            settings: self.settings.values().clone(),
        };
        let message = self.message(to, Term(0), Body::Greeting(Box::new(greeting)));
        self.actions.push(Action::Send(message));
    }
}
