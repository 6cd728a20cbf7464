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
//! A member with data may be down, or refuse to start because the list of members was extended. So with
//! [`waits_for_all_members`](crate::Config::waits_for_all_members), the time limit applies only after a cluster was found (fault A7).

use alloc::boxed::Box;
use alloc::string::ToString;

use crate::node::Node;
use crate::node::state::role::Role;
use crate::traits::storage::Storage;
use crate::types::action::Action;
use crate::types::error::Mismatch;
use crate::types::message::{Body, Greeting, Message};
use crate::types::notice::Notice;
use crate::types::settings::SharedSettings;
use crate::types::{LineageId, NodeId, Term};

impl<S: Storage> Node<S> {
    /// Whether the protocol may handle this message.
    pub(in crate::node) fn admit(&mut self, message: &Message) -> bool {
        if let Body::Greeting(greeting) = &message.body {
            self.answer_greeting(message);
            self.on_greeting(message.from, message.lineage, greeting);
            return false;
        }
        let agrees = message.lineage == self.lineage && message.settings == self.settings.digest();
        if agrees {
            self.peers.accept(message.from);
        } else {
            self.greet(message.from, false);
        }
        agrees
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

    fn on_greeting(&mut self, from: NodeId, lineage: LineageId, greeting: &Greeting) {
        let own = self.configurations.current();
        if let Some(other) = greeting.initial.as_ref().filter(|other| self.is_empty() && other.voters() != own.voters())
        {
            let name = SharedSettings::INITIAL_MEMBERS.into();
            let own = own.to_string();
            let other = other.to_string();
            // Each side could have a majority of its own list, and create a cluster.
            self.prolong_discovery();
            return self.refuse(from, Mismatch::Setting { name, own, other });
        }
        if let Some(mismatch) = self.settings.mismatch(&greeting.settings) {
            return self.refuse(from, mismatch);
        }
        self.peers.discovered(from);
        // A sender without data adopts this server's lineage when it is added.
        let has_data = lineage.is_known() && greeting.initial.is_none();
        if has_data && lineage != self.lineage && !self.may_change_lineage() {
            mark!(OtherLineageRefused);
            return self.refuse(from, Mismatch::Lineage { own: self.lineage, other: lineage });
        }
        self.peers.accept(from);
        if has_data && self.is_empty() {
            self.on_cluster_found(from, greeting);
        }
    }

    /// This server is empty, and the sender belongs to a cluster that exists.
    fn on_cluster_found(&mut self, from: NodeId, greeting: &Greeting) {
        if greeting.receiver.is_some_and(|recorded| !recorded.matches(self.identity.incarnation)) {
            // A candidate with an older log may not have recorded the lost disk (fault M10).
            self.identity.is_initial_member = false;
            self.must_check_replacement = true;
        }
        if self.peers.is_first_cluster_found() {
            self.notify(Notice::ClusterFound { peer: from, is_member: greeting.receiver.is_some() });
        }
    }

    fn refuse(&mut self, peer: NodeId, mismatch: Mismatch) {
        if self.peers.refuse(peer, &mismatch, self.configurations.current().incarnation(peer)) {
            self.notify(Notice::PeerRefused { peer, mismatch: Box::new(mismatch) });
        }
    }

    /// A greeting has no term and promises nothing, so it waits for no write.
    fn greet(&mut self, to: NodeId, is_response: bool) {
        let configuration = self.configurations.current();
        let greeting = Greeting {
            is_response,
            initial: self.is_empty().then(|| configuration.clone()),
            receiver: configuration.is_member(to).then(|| configuration.incarnation(to)),
            settings: self.settings.values().clone(),
        };
        let lineage = self.lineage;
        let settings = self.settings.digest();
        let body = Body::Greeting(Box::new(greeting));
        self.actions.push(Action::Send(Message { from: self.config.id, to, term: Term(0), lineage, settings, body }));
    }
}
