//! How a running server answers a server that recovers.

use crate::node::Node;
use crate::traits::storage::Storage;
use crate::types::action::Action;
use crate::types::error::StorageError;
use crate::types::message::recovery::{Content, Fetched, Leading};
use crate::types::message::{Body, Message};
use crate::types::notice::Notice;
use crate::types::{LineageId, LogIndex, NodeId, Term};

impl<S: Storage> Node<S> {
    /// Returns `false` for a message of another kind. A halted server answers too. The responses promise nothing, so
    /// they wait for no write.
    pub(in crate::node) fn answer_recovery(&mut self, message: &Message) -> bool {
        let Body::Recovery(request) = &message.body else { return false };
        if matches!(request.content, Content::Fetch { .. } | Content::WhoLeads | Content::Closed) {
            self.on_peer_closed(message.from, Notice::PeerRepairing { peer: message.from });
        }
        let response = match request.content {
            Content::Fetch { first, last } => {
                Some(Content::Entries { first, entries: self.fetched(message.lineage, first, last) })
            }
            Content::WhoLeads => self.leader().map(|leader| self.describe_leader(leader, message)),
            // An empty server may be waiting to join the new lineage.
            Content::AskOpen => Some(if self.is_empty() { Content::GroupClosed } else { Content::Open }),
            // With a lineage, this server creates no cluster, and the existing one may need its vote.
            Content::GroupClosed if !self.lineage.is_known() => {
                self.on_peer_closed(message.from, Notice::PeerClosed { peer: message.from });
                None
            }
            Content::Closed
            | Content::GroupClosed
            | Content::Open
            | Content::Entries { .. }
            | Content::Leading(_)
            | Content::Following { .. } => None,
        };
        if let Some(response) = response {
            // Only the term of a leader is sure to be durable.
            let term = if matches!(response, Content::Leading(_)) { self.current_term } else { Term(0) };
            // The lineage of an empty server may still change.
            let lineage = if self.is_empty() { LineageId::UNKNOWN } else { self.lineage };
            let response = Message::new(self.config.id, message.from, term, response.into_body(request.run));
            self.actions.push(Action::Send(Message { lineage, ..response }));
        }
        true
    }

    fn fetched(&self, lineage: LineageId, first: LogIndex, last: LogIndex) -> Fetched {
        if self.is_halted() {
            return Fetched::Unable;
        }
        if self.is_empty() || first > self.log.last().index {
            return Fetched::Behind;
        }
        if lineage.is_foreign_to(self.lineage) {
            return Fetched::Unable;
        }
        if first <= self.log.compacted_index() {
            return Fetched::Compacted { first: self.log.compacted_index().next() };
        }
        match self.log.slice(&self.storage, first, self.config.max_append_bytes) {
            Ok((entries, _)) => {
                let entries = entries.iter().take_while(|entry| entry.index <= last).cloned().collect();
                Fetched::Held { entries, commit_index: self.log.commit_index() }
            }
            Err(StorageError::Compacted { first, .. }) => Fetched::Compacted { first },
            Err(_) => Fetched::Unable,
        }
    }

    fn describe_leader(&self, leader: NodeId, question: &Message) -> Content {
        if leader == self.config.id {
            let Message { from, from_incarnation: disk, .. } = *question;
            let members = self.configuration();
            // The old machine of a replaced server must not be reset: it would then try to take the member's place.
            let is_replaced = disk.is_known() && !members.incarnation(from).matches(disk);
            return Content::Leading(Leading {
                now: self.now,
                election_timeout: self.config.election_timeout_ticks,
                is_voter: (members.is_member(from) && !is_replaced).then(|| members.is_voter(from)),
            });
        }
        Content::Following { leader, address: self.configuration().address(leader).unwrap_or_default().into() }
    }

    /// An empty server creates no cluster while an initial member may have data (fault M12).
    fn on_peer_closed(&mut self, peer: NodeId, notice: Notice) {
        if self.is_empty() && !self.is_halted() && self.peers.undiscovered().contains(&peer) {
            self.prolong_discovery();
            if self.peers.is_first_closed_peer_found() {
                self.notify(notice);
            }
        }
    }
}
