//! The addresses of the other servers. The [`AddressBook`] chooses between this server's list and the log.
//!
//! A transport such as HTTP can only send to an address that it was given, also to respond. But a new or lagging server
//! may not have the leader or a candidate in its configuration, and the leader does not have a removed server in its own.
//! So a server sends its address with each request, and regularly to the servers whose responses it lacks. The receiver
//! keeps such a *contact* for a while.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use bytes::Bytes;

use crate::node::Node;
use crate::node::paper::membership::MAX_ADDRESS_LEN;
use crate::replica::Replica;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::action::RoleName;
use crate::types::address_book::{AddressBook, AddressSource, PeerAddress};
use crate::types::message::cluster_request::{Contact, Content};
use crate::types::notice::Notice;
use crate::types::readiness::Readiness;
use crate::types::{LogIndex, NodeId};

#[derive(Debug)]
pub(super) struct Addresses {
    book: AddressBook,
    /// The configuration with which the book was last updated.
    updated_with: Option<LogIndex>,
    /// The book, until the storage has accepted it.
    unstored: Option<Bytes>,
    pub(super) contacts: Contacts,
    has_reported_missing: bool,
}

impl Addresses {
    pub(super) fn new<S: Storage>(node: &Node<S>) -> Self {
        let list = &node.config().addresses;
        let stored = node.storage().address_book();
        let mut book = AddressBook::open(&stored, list);
        let initial = node.configuration();
        let mut unstored = None;
        if !node.is_empty() {
            book.drop_unlisted(list, node.configuration());
        } else if stored.is_empty() && initial.voters().iter().any(|id| initial.address(*id).is_some()) {
            book.prefer_initial(initial);
            // So the next start notices a changed list, even if the creation is not complete by then.
            unstored = Some(book.to_bytes());
        }
        Self { book, updated_with: None, unstored, contacts: Contacts::default(), has_reported_missing: false }
    }
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// The addresses of all other servers to which this one may send: the members, the leader, and up to 16 servers that
    /// have recently contacted it or were removed. Pass them to the transport whenever they have changed after a tick or a notice.
    #[must_use]
    pub fn peers(&self) -> BTreeMap<NodeId, PeerAddress> {
        self.peer_ids().into_iter().filter_map(|id| Some((id, self.address_of(id)?))).collect()
    }

    pub(super) fn peer_ids(&self) -> Vec<NodeId> {
        let mut ids = self.node.configuration().members();
        ids.extend(self.node.leader());
        ids.extend(self.members.addresses.contacts.known.keys());
        if self.is_rejoining() {
            // An empty log names no members.
            ids.extend(self.members.addresses.book.ids());
        }
        ids.retain(|id| *id != self.node.id());
        ids.sort_unstable();
        ids.dedup();
        ids
    }

    pub(super) fn address_of(&self, id: NodeId) -> Option<PeerAddress> {
        let Addresses { book, contacts, .. } = &self.members.addresses;
        let contact = contacts.known.get(&id).map(|(contact, _)| contact);
        // A contact may report an add that this server's log does not have yet.
        let reported = contact.filter(|it| it.added_at > LogIndex(0)).map(|it| (it.address.as_str(), it.added_at));
        let added = reported.into_iter().chain(self.node.configuration().added_address(id)).max_by_key(|(_, at)| *at);
        let sent = || Some(PeerAddress { address: contact?.address.clone(), source: AddressSource::Peer });
        book.address(id, added).or_else(sent).filter(|found| !found.address.is_empty())
    }

    pub(super) fn contact(&self, id: NodeId) -> Option<Contact> {
        let PeerAddress { address, source } = self.address_of(id)?;
        let added_at = if let AddressSource::Log(index) = source { index } else { LogIndex(0) };
        Some(Contact { id, address, added_at })
    }

    /// A leader sends the last entries to a follower that it has removed. The transport needs the address until they have left.
    pub(super) fn keep_contacts_of_departing(&mut self) {
        let departing = self.node.as_leader().into_iter().flat_map(|leader| &leader.departing);
        let contacts: Vec<Contact> = departing.filter_map(|(id, _)| self.contact(*id)).collect();
        for contact in contacts {
            self.members.addresses.contacts.insert(&contact, true, self.node.now());
        }
    }

    /// Updates the book after a start and after each membership change, once this server has caught up.
    pub(in crate::replica) fn update_address_book(&mut self) {
        let index = self.node.configuration_index();
        let commit_index = self.node.commit_index();
        let is_due = self.members.addresses.updated_with != Some(index) && index <= commit_index;
        if is_due && (self.node.has_committed_in_term() || self.readiness() == Readiness::Ready) {
            let own = &mut self.members.addresses;
            own.book.update(self.node.configuration(), commit_index);
            own.updated_with = Some(index);
            own.unstored = Some(own.book.to_bytes());
        }
        if let Some(bytes) = self.members.addresses.unstored.take()
            && self.node.storage().address_book() != bytes
        {
            self.node.storage_mut().store_address_book(bytes.clone());
            self.members.addresses.unstored = Some(bytes);
        }
    }

    /// A server that has no leader names the voters that it cannot reach for lack of an address, once per start.
    fn report_missing_addresses(&mut self) {
        let is_stuck = self.node.role() == RoleName::PreCandidate && self.node.now() > self.election_timeouts(4);
        let has_list = !self.node.config().addresses.is_empty();
        if !is_stuck || !has_list || self.members.addresses.has_reported_missing {
            return;
        }
        self.members.addresses.has_reported_missing = true;
        for peer in self.node.configuration().voters().to_vec() {
            if peer != self.node.id() && self.address_of(peer).is_none() {
                self.notice(Notice::AddressMissing { peer });
            }
        }
    }

    pub(super) fn tick_addresses(&mut self) {
        let id = self.node.id();
        let now = self.node.now();
        let timeout = self.node.config().election_timeout_ticks;
        let lifetime = self.election_timeouts(CONTACT_TIMEOUTS);
        self.members.addresses.contacts.tick(self.node.leader(), now, lifetime);
        self.report_missing_addresses();
        if !self.is_heartbeat_due() {
            return;
        }
        let awaited: Vec<NodeId> = match self.node.as_leader() {
            Some(leader) => {
                let silent = leader.followers().iter().filter(|(_, its)| !its.has_responded_within(timeout, now));
                silent.map(|(follower, _)| *follower).collect()
            }
            None if self.node.role() != RoleName::Follower => self.node.configuration().members(),
            None if self.node.is_empty() => self.node.undiscovered_peers().to_vec(),
            None => return,
        };
        for to in awaited.into_iter().filter(|to| *to != id) {
            let Some(own) = self.contact(id) else { return };
            self.send_cluster_message(to, Some(own), Content::Address);
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Contacts {
    /// With the tick at which each was last confirmed.
    known: BTreeMap<NodeId, (Contact, u64)>,
    /// Its contact is never dropped.
    leader: Option<NodeId>,
}

impl Contacts {
    /// Only a server of this lineage can override its own recorded address: then the contact `is_firsthand`.
    pub(super) fn insert(&mut self, contact: &Contact, is_firsthand: bool, now: u64) {
        let added_at = if is_firsthand { contact.added_at } else { LogIndex(0) };
        let is_outdated = self.known.get(&contact.id).is_some_and(|(known, _)| match is_firsthand {
            true => known.added_at > added_at,
            false => known.added_at > added_at || self.leader == Some(contact.id),
        });
        if is_outdated || contact.address.len() > MAX_ADDRESS_LEN {
            return;
        }
        self.known.insert(contact.id, (Contact { added_at, ..contact.clone() }, now));
        if self.known.len() > CONTACTS_MAX {
            let others = self.known.iter().filter(|(id, _)| Some(**id) != self.leader);
            if let Some(oldest) = others.min_by_key(|(_, (_, confirmed))| *confirmed).map(|(id, _)| *id) {
                self.known.remove(&oldest);
            }
        }
    }

    /// A server that sends messages still needs responses.
    pub(super) fn confirm(&mut self, id: NodeId, now: u64) {
        if let Some((_, confirmed)) = self.known.get_mut(&id) {
            *confirmed = now;
        }
    }

    fn tick(&mut self, leader: Option<NodeId>, now: u64, lifetime: u64) {
        self.leader = leader;
        leader.inspect(|leader| self.confirm(*leader, now));
        self.known.retain(|_, (_, confirmed)| now.saturating_sub(*confirmed) < lifetime);
    }
}

/// Non-members with ever new ids must not fill the memory.
const CONTACTS_MAX: usize = 16;

/// A contact is kept for this number of election timeouts. That spans two checks of a removed server (`removal.rs`).
const CONTACT_TIMEOUTS: u64 = 16;

#[cfg(test)]
mod tests {
    use super::*;

    fn contact(id: u32, address: &str, added_at: u64) -> Contact {
        Contact { id: NodeId(id), address: address.into(), added_at: LogIndex(added_at) }
    }

    #[test]
    fn n6_contacts_are_bounded_and_expire_except_for_the_leader() {
        let mut contacts = Contacts::default();
        contacts.insert(&contact(1, "leader", 0), true, 0);
        contacts.tick(Some(NodeId(1)), 0, 10);
        (2..100).for_each(|id| contacts.insert(&contact(id, "other", 0), true, 1));
        contacts.insert(&contact(100, &"x".repeat(513), 0), true, 2);
        assert_eq!(contacts.known.len(), CONTACTS_MAX);
        assert!(!contacts.known.contains_key(&NodeId(100)));
        contacts.tick(Some(NodeId(1)), 11, 10);
        assert_eq!(contacts.known.keys().collect::<Vec<_>>(), [&NodeId(1)]);
    }

    #[test]
    fn n6_a_server_cannot_override_the_recorded_address_of_another() {
        let mut contacts = Contacts::default();
        contacts.insert(&contact(1, "right", 5), true, 0);
        contacts.insert(&contact(1, "wrong", 9), false, 0);
        contacts.insert(&contact(2, "hint", 9), false, 0);
        let known: Vec<_> = contacts.known.into_values().map(|(contact, _)| contact).collect();
        assert_eq!(known, [contact(1, "right", 5), contact(2, "hint", 0)]);
    }
}
