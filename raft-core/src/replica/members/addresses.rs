//! The addresses of the other servers, which the replica passes to its transport.
//!
//! An address has three possible sources: the list with which this server was started, the `add` in the log, and a
//! message. The [`AddressBook`] chooses between the list and the log, and is kept in the storage.
//!
//! A transport such as HTTP can only send to an address that it was given, also to respond. But a new or lagging server
//! may not have the leader or a candidate in its configuration, and the leader does not have a removed server in its
//! own. So a server sends its address with each request, and regularly to the servers whose responses it lacks. The
//! receiver keeps such a *contact* for a while.

use alloc::collections::BTreeMap;
use alloc::string::String;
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
use crate::types::message::Message;
use crate::types::message::cluster_request::{Contact, Content};
use crate::types::notice::Notice;
use crate::types::readiness::Readiness;
use crate::types::{LogIndex, NodeId};

/// The address book and the contacts of this server.
#[derive(Debug)]
pub(super) struct Addresses {
    book: AddressBook,
    /// The index of the configuration with which the book was last updated.
    updated_with: Option<LogIndex>,
    /// The encoded book, until the storage has accepted it.
    unstored: Option<Bytes>,
    pub(super) contacts: Contacts,
    has_reported_missing: bool,
    /// The peers that the transport has received last.
    in_transport: BTreeMap<NodeId, PeerAddress>,
    /// The state from which they were computed. `None` if the book or the members have changed since.
    computed_from: Option<PeerSources>,
}

/// The state on which the peers depend. Unlike the peers, it needs no allocation, so it can be compared before each
/// message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PeerSources {
    configuration_index: LogIndex,
    leader: Option<NodeId>,
    contact_changes: u64,
    is_rejoining: bool,
}

impl Addresses {
    /// Opens the stored address book with the list of this start.
    pub(super) fn new<S: Storage>(node: &Node<S>) -> Self {
        let list = &node.config().addresses;
        let stored = node.storage().address_book();
        let mut book = AddressBook::open(&stored, list);
        let initial = node.configuration();
        let mut unstored = None;
        if !node.is_empty() {
            book.drop_unlisted(list, node.configuration());
        } else if stored.is_empty() && initial.voters().iter().any(|id| initial.address(*id).is_some()) {
            // This is the first start, and the cluster is being created with addresses. They are newer than the list.
            book.prefer_initial(initial);
            // The book is stored at once, so that the next start notices a changed list even if the creation is not
            // complete by then.
            unstored = Some(book.to_bytes());
        }
        Self {
            book,
            updated_with: None,
            unstored,
            contacts: Contacts::default(),
            has_reported_missing: false,
            in_transport: BTreeMap::new(),
            computed_from: None,
        }
    }

    /// Makes the replica compute the peers again.
    pub(super) const fn invalidate_peers(&mut self) {
        self.computed_from = None;
    }
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Makes a server reachable that a request is about to add.
    pub(in crate::replica) fn record_new_server(&mut self, id: NodeId, address: String) {
        let contact = Contact { id, address, added_at: LogIndex(0) };
        self.members.addresses.contacts.insert(&contact, false, self.node.now());
    }

    /// The addresses of all other servers to which this one may send: the members, the leader, and up to 16 servers
    /// that have recently contacted it or were removed. The replica passes them to [`Transport::set_peers`].
    #[must_use]
    pub fn peers(&self) -> BTreeMap<NodeId, PeerAddress> {
        self.peer_ids().into_iter().filter_map(|id| Some((id, self.address_of(id)?))).collect()
    }

    /// Passes a message to the transport, which first gets the addresses of new peers.
    #[inline]
    pub(in crate::replica) fn send(&mut self, message: Message) {
        if self.may_have_other_peers() {
            // The former peers stay until the flush, because a removed member learns of that from its last message.
            let mut peers = self.members.addresses.in_transport.clone();
            peers.extend(self.peers());
            self.set_peers(peers);
            self.members.addresses.invalidate_peers();
        }
        self.transport.send(message);
    }

    /// Lets the transport send its messages, and then updates its peers.
    pub(in crate::replica) fn flush_transport(&mut self) {
        self.transport.flush();
        if self.may_have_other_peers() {
            self.set_peers(self.peers());
            self.members.addresses.computed_from = (!self.node.may_greet_non_members()).then(|| self.peer_sources());
        }
    }

    /// Gives the transport its first peers, even if there are none: it may have those of an earlier replica.
    pub(in crate::replica) fn set_initial_peers(&mut self) {
        self.members.addresses.in_transport = self.peers();
        self.transport.set_peers(&self.members.addresses.in_transport);
    }

    fn set_peers(&mut self, peers: BTreeMap<NodeId, PeerAddress>) {
        if peers != self.members.addresses.in_transport {
            self.transport.set_peers(&peers);
            self.members.addresses.in_transport = peers;
        }
    }

    fn may_have_other_peers(&self) -> bool {
        self.members.addresses.computed_from != Some(self.peer_sources()) || self.node.may_greet_non_members()
    }

    fn peer_sources(&self) -> PeerSources {
        PeerSources {
            configuration_index: self.node.configuration_index(),
            leader: self.node.leader(),
            contact_changes: self.members.addresses.contacts.changes,
            is_rejoining: self.is_rejoining(),
        }
    }

    /// Returns the ids of all other servers to which this one may send, in ascending order.
    pub(super) fn peer_ids(&self) -> Vec<NodeId> {
        let mut ids = self.node.configuration().members();
        ids.extend(self.node.leader());
        ids.extend(self.node.other_founders());
        ids.extend(self.node.ungreeted_in_list());
        ids.extend(self.node.voters_awaited_by_copy());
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

    /// Returns the address to use for a server, and its source.
    pub(super) fn address_of(&self, id: NodeId) -> Option<PeerAddress> {
        let Addresses { book, contacts, .. } = &self.members.addresses;
        let contact = contacts.known.get(&id).map(|(contact, _)| contact);

        // The newest `add` competes with the list. A contact may report one that this server's log does not have yet.
        let reported = contact.filter(|it| it.added_at > LogIndex(0)).map(|it| (it.address.as_str(), it.added_at));
        let proposed = || Some((self.node.founder_address(id)?, LogIndex(0)));
        let logged = self.node.configuration().added_address(id).or_else(proposed);
        let newest_add = reported.into_iter().chain(logged).max_by_key(|(_, at)| *at);

        // Any other contact only counts if neither the list nor the log has an address.
        let sent = || Some(PeerAddress { address: contact?.address.clone(), source: AddressSource::Peer });
        book.address(id, newest_add).or_else(sent).filter(|found| !found.address.is_empty())
    }

    /// Whether the transport would use an address that the server may have sent itself. Reaching a process there doesn't
    /// prove that it's the member. Without any list, the transport is assumed to find its peers by itself.
    pub(super) fn has_unverified_address(&self, id: NodeId) -> bool {
        let has_list = !self.node.config().addresses.is_empty();
        has_list && self.address_of(id).is_some_and(|peer| peer.source == AddressSource::Peer)
    }

    /// Returns the address of a server in the form in which a message carries it.
    pub(in crate::replica) fn contact(&self, id: NodeId) -> Option<Contact> {
        let PeerAddress { address, source } = self.address_of(id)?;
        // Index 0 stands for an address that is not from an `add` in the log.
        let added_at = if let AddressSource::Log(index) = source { index } else { LogIndex(0) };
        Some(Contact { id, address, added_at })
    }

    /// Keeps the addresses of the followers that this leader has removed. It still sends them the last entries, so the
    /// transport needs their addresses.
    pub(super) fn keep_contacts_of_departing(&mut self) {
        let departing = self.node.as_leader().into_iter().flat_map(|leader| &leader.departing);
        let contacts: Vec<Contact> = departing.filter_map(|(id, _)| self.contact(*id)).collect();
        for contact in contacts {
            self.members.addresses.contacts.insert(&contact, true, self.node.now());
        }
    }

    /// Updates the book after a start and after each membership change, once this server has caught up, and stores it.
    pub(in crate::replica) fn update_address_book(&mut self) {
        let index = self.node.configuration_index();
        let commit_index = self.node.commit_index();
        let is_due = self.members.addresses.updated_with != Some(index) && index <= commit_index;
        // The book dates the changes of the list with the commit index. With an outdated index, an older `add` would
        // count as newer than the list.
        if is_due && (self.node.has_committed_in_term() || self.read_readiness() == Readiness::Ready) {
            let own = &mut self.members.addresses;
            own.book.update(self.node.configuration(), commit_index);
            own.invalidate_peers();
            own.updated_with = Some(index);
            own.unstored = Some(own.book.to_bytes());
        }

        // The storage may skip this write, for example while its disk is full. So it is repeated until the storage
        // returns the same bytes.
        if let Some(bytes) = self.members.addresses.unstored.take()
            && self.node.storage().address_book() != bytes
        {
            self.node.storage_mut().store_address_book(bytes.clone());
            self.members.addresses.unstored = Some(bytes);
        }
    }

    /// Names the voters that this server cannot reach for lack of an address, if it finds no leader. Does so once per
    /// start.
    fn report_missing_addresses(&mut self) {
        // A short time without a leader is normal after a start, so the notice waits for a few elections.
        let is_stuck = self.node.role() == RoleName::PreCandidate && self.node.now() > self.node.election_timeouts(4);
        // Without any list, the transport may not need addresses.
        let has_list = !self.node.config().addresses.is_empty();
        if !is_stuck || !has_list || self.members.addresses.has_reported_missing {
            return;
        }

        self.members.addresses.has_reported_missing = true;
        for peer in self.node.configuration().voters().to_vec() {
            if peer != self.node.id() && self.address_of(peer).is_none() {
                self.effects.notice(Notice::AddressMissing { peer });
            }
        }
    }

    /// Drops expired contacts. Once per heartbeat interval, sends this server's address to the servers whose responses
    /// it lacks, because they may have no address to respond to.
    pub(super) fn tick_addresses(&mut self) {
        let id = self.node.id();
        let now = self.node.now();
        let timeout = self.node.config().election_timeout_ticks;
        let lifetime = self.node.election_timeouts(CONTACT_TIMEOUTS);
        self.members.addresses.contacts.tick(self.node.leader(), now, lifetime);
        self.report_missing_addresses();
        if !self.node.is_heartbeat_due() {
            return;
        }

        let awaited: Vec<NodeId> = match self.node.as_leader() {
            Some(leader) => {
                let silent = leader.followers().iter().filter(|(_, its)| !its.has_responded_within(timeout, now));
                silent.map(|(follower, _)| *follower).collect()
            }
            // A candidate or pre-candidate awaits votes.
            None if self.node.role() != RoleName::Follower => self.node.configuration().members(),
            None => self.node.awaited_peers(),
        };
        for to in awaited.into_iter().filter(|to| *to != id) {
            if self.address_of(id).is_none() {
                return;
            }
            self.effects.send_with_address(to, id, Content::Address);
        }
    }
}

/// The addresses that this server has from messages, and those of followers that it has removed. They expire.
#[derive(Debug, Default)]
pub(super) struct Contacts {
    /// The contact of each server, with the tick at which it was last confirmed.
    known: BTreeMap<NodeId, (Contact, u64)>,
    /// The leader at the last tick. Its contact is never dropped.
    leader: Option<NodeId>,
    /// The number of contacts that were inserted or have expired.
    changes: u64,
}

impl Contacts {
    /// Records a contact, unless a newer one is known.
    ///
    /// A contact `is_firsthand` if a server of this lineage has sent it about itself. Only such a contact can override
    /// the address in the log, or replace the contact of the leader.
    pub(super) fn insert(&mut self, contact: &Contact, is_firsthand: bool, now: u64) {
        let added_at = if is_firsthand { contact.added_at } else { LogIndex(0) };
        let is_protected = !is_firsthand && self.leader == Some(contact.id);
        let keeps_known =
            self.known.get(&contact.id).is_some_and(|(known, _)| known.added_at > added_at || is_protected);
        if keeps_known || contact.address.len() > MAX_ADDRESS_LEN {
            return;
        }
        self.known.insert(contact.id, (Contact { added_at, ..contact.clone() }, now));
        self.changes += 1;

        if self.known.len() > CONTACTS_MAX {
            let others = self.known.iter().filter(|(id, _)| Some(**id) != self.leader);
            let oldest = others.min_by_key(|(_, (_, confirmed))| *confirmed).map(|(id, _)| *id);
            if let Some(oldest) = oldest {
                self.known.remove(&oldest);
            }
        }
    }

    /// Renews the contact of a server. One that sends messages still needs responses.
    pub(super) fn confirm(&mut self, id: NodeId, now: u64) {
        if let Some((_, confirmed)) = self.known.get_mut(&id) {
            *confirmed = now;
        }
    }

    /// Renews the leader's contact, and drops those that were not confirmed for `lifetime` ticks.
    fn tick(&mut self, leader: Option<NodeId>, now: u64, lifetime: u64) {
        self.leader = leader;
        if let Some(leader) = leader {
            self.confirm(leader, now);
        }
        let expired = self.known.extract_if(.., |_, (_, confirmed)| now.saturating_sub(*confirmed) >= lifetime);
        self.changes += expired.count() as u64;
    }
}

/// The limit of contacts. Non-members with ever new ids must not fill the memory.
const CONTACTS_MAX: usize = 16;

/// A contact is kept for this number of election timeouts. That spans two checks of a removed server (`removal.rs`).
const CONTACT_TIMEOUTS: u64 = 16;

#[cfg(test)]
mod tests {
    use super::*;

    pub(in crate::replica) fn contact(id: u64, address: &str, added_at: u64) -> Contact {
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
