//! How a running server answers a server that recovers.
//!
//! A server with a damaged storage cannot run a node. It runs a `Recovery` instead (`src/recovery.rs`), which fetches
//! the damaged entries from its peers, or asks for the leader before it resets the storage. A host also asks whether a
//! peer still runs a group, before it begins a new lineage of that group (`host/stop_probe.rs`).
//!
//! These messages bypass the checks of terms and settings, because a damaged server may have lost both.

use crate::node::Node;
use crate::traits::storage::Storage;
use crate::types::action::Action;
use crate::types::error::StorageError;
use crate::types::message::recovery::{Content, Fetched, Leading};
use crate::types::message::{Body, Message};
use crate::types::notice::Notice;
use crate::types::{LineageId, LogIndex, NodeId, Term};

impl<S: Storage> Node<S> {
    /// Handles a recovery message. Returns `false` for a message of another kind.
    ///
    /// A halted server answers too. The responses promise nothing, so they wait for no write.
    pub(in crate::node) fn answer_recovery(&mut self, message: &Message) -> bool {
        let Body::Recovery(request) = &message.body else { return false };

        // The storage of the sender is closed for a repair, so it may have data that no greeting shows.
        if matches!(request.content, Content::Fetch { .. } | Content::WhoLeads | Content::Closed) {
            self.on_peer_closed(message.from, Notice::PeerRepairing { peer: message.from });
        }

        let response = match request.content {
            Content::Fetch { first, last } => {
                Some(Content::Entries { first, entries: self.fetched(message.lineage, first, last) })
            }
            Content::WhoLeads => self.leader().map(|leader| self.describe_leader(leader, message)),
            // An empty server may be waiting to join the new lineage, so it does not count as running the old one.
            Content::AskOpen => Some(if self.is_empty() { Content::GroupClosed } else { Content::Open }),
            // The sender's host has closed the group, and may have its data. That only matters to a server that could
            // found a cluster.
            Content::GroupClosed if !self.lineage.is_known() => {
                self.on_peer_closed(message.from, Notice::PeerClosed { peer: message.from });
                None
            }
            // These are responses themselves.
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

    /// Returns the entries from `first` to `last` for a peer of this `lineage`, as far as they fit into one message, or
    /// the reason why this server cannot provide them.
    fn fetched(&self, lineage: LineageId, first: LogIndex, last: LogIndex) -> Fetched {
        if self.is_halted() {
            return Fetched::Unable;
        }
        // This comes before the comparison of the lineages, because that of an empty server may still change.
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

    /// Returns the response to `WhoLeads`. A leader also reports the role of the asking server, and a follower the
    /// address of its leader.
    fn describe_leader(&self, leader: NodeId, question: &Message) -> Content {
        if leader == self.config.id {
            let Message { from, from_incarnation: disk, .. } = *question;
            let members = self.configuration();
            // The old machine of a replaced server must not be reset: it would then try to take the member's place.
            let is_replaced = disk.is_known() && !members.incarnation(from).matches(disk);
            let is_member = members.is_member(from) && !is_replaced;
            return Content::Leading(Leading {
                now: self.now,
                election_timeout: self.config.election_timeout_ticks,
                is_voter: if is_member { Some(members.is_voter(from)) } else { None },
            });
        }
        Content::Following { leader, address: self.configuration().address(leader).unwrap_or_default().into() }
    }

    /// Reports once that an empty server waits for a founder whose storage is closed. That founder may have data, so
    /// nobody may stand in for it (fault M12).
    fn on_peer_closed(&mut self, peer: NodeId, notice: Notice) {
        if self.is_empty() && !self.is_halted() && self.other_founders().contains(&peer) {
            self.prolong_discovery();
            let is_first = self.peers.record_closed_peer_found();
            if is_first {
                self.notify(notice);
            }
        }
    }
}
