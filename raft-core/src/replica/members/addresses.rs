//! The addresses of the other servers, which the replica passes to its transport.
//!
//! An address has three possible sources: the list with which this server was started, the `add` in the log, and a
//! message. The [`AddressBook`] chooses between the list and the log, and is kept in the storage.
//!
//! A transport such as HTTP can only send to an address that it was given, also to respond. But a new or lagging server
//! may not have the leader or a candidate in its configuration, and the leader does not have a removed server in its
//! own. So a server sends its address with each request, and regularly to the servers whose responses it lacks. The
//! receiver keeps such a *contact* for a while.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;

use crate::node::Node;
use crate::node::paper::membership::MAX_ADDRESS_LEN;
use crate::replica::effects::Effects;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::action::RoleName;
use crate::types::address_book::{AddressBook, AddressSource, PeerAddress};
use crate::types::message::Message;
use crate::types::message::cluster_request::{Contact, Content};
use crate::types::notice::Notice;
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
    asks_list: bool,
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

    /// Makes a server reachable that a request is about to add.
    pub(super) fn record_new_server(&mut self, node: &Node<impl Storage>, id: NodeId, address: String) {
        let contact = Contact { id, address, added_at: LogIndex(0) };
        self.contacts.requested.insert(id);
        self.contacts.insert(&contact, false, node.now());
    }

    /// The addresses of all other servers to which this one may send.
    pub(super) fn peers(&self, node: &Node<impl Storage>, asks_list: bool) -> BTreeMap<NodeId, PeerAddress> {
        self.peer_ids(node, asks_list).into_iter().filter_map(|id| Some((id, self.address_of(node, id)?))).collect()
    }

    /// Passes a message to the transport, which first gets the addresses of new peers.
    #[inline]
    pub(super) fn send(
        &mut self,
        node: &Node<impl Storage>,
        message: Message,
        asks_list: bool,
        transport: &mut impl Transport,
    ) {
        if self.may_have_other_peers(node, asks_list) {
            // The former peers stay until the flush, because a removed member learns of that from its last message.
            let mut peers = self.in_transport.clone();
            peers.extend(self.peers(node, asks_list));
            self.set_peers(peers, transport);
            self.invalidate_peers();
        }
        transport.send(message);
    }

    /// Lets the transport send its messages, and then updates its peers.
    pub(super) fn flush(&mut self, node: &Node<impl Storage>, asks_list: bool, transport: &mut impl Transport) {
        transport.flush();
        if self.may_have_other_peers(node, asks_list) {
            self.set_peers(self.peers(node, asks_list), transport);
            self.computed_from = (!node.may_greet_non_members()).then(|| self.peer_sources(node, asks_list));
        }
    }

    /// Gives the transport its first peers, even if there are none: it may have those of an earlier replica.
    pub(super) fn set_initial_peers(
        &mut self,
        node: &Node<impl Storage>,
        asks_list: bool,
        transport: &mut impl Transport,
    ) {
        self.in_transport = self.peers(node, asks_list);
        transport.set_peers(&self.in_transport);
    }

    fn set_peers(&mut self, peers: BTreeMap<NodeId, PeerAddress>, transport: &mut impl Transport) {
        if peers != self.in_transport {
            transport.set_peers(&peers);
            self.in_transport = peers;
        }
    }

    fn may_have_other_peers(&self, node: &Node<impl Storage>, asks_list: bool) -> bool {
        self.computed_from != Some(self.peer_sources(node, asks_list)) || node.may_greet_non_members()
    }

    fn peer_sources(&self, node: &Node<impl Storage>, asks_list: bool) -> PeerSources {
        PeerSources {
            configuration_index: node.configuration_index(),
            leader: node.leader(),
            contact_changes: self.contacts.changes,
            asks_list,
        }
    }

    /// Returns the ids of all other servers to which this one may send, in ascending order. If it `asks_list`, they
    /// include the whole address book.
    pub(super) fn peer_ids(&self, node: &Node<impl Storage>, asks_list: bool) -> Vec<NodeId> {
        let mut ids = node.configuration().members();
        ids.extend(node.leader());
        ids.extend(node.other_founders());
        ids.extend(node.ungreeted_in_list());
        ids.extend(node.voters_awaited_by_copy());
        ids.extend(self.contacts.known.keys());
        if asks_list {
            ids.extend(self.book.ids());
        }
        ids.retain(|id| *id != node.id());
        ids.sort_unstable();
        ids.dedup();
        ids
    }

    /// Returns the address to use for a server, and its source.
    pub(super) fn address_of(&self, node: &Node<impl Storage>, id: NodeId) -> Option<PeerAddress> {
        let Self { book, contacts, .. } = self;
        let contact = contacts.known.get(&id).map(|(contact, _)| contact);

        // The newest `add` competes with the list. A contact may report one that this server's log does not have yet.
        let reported = contact.filter(|it| it.added_at > LogIndex(0)).map(|it| (it.address.as_str(), it.added_at));
        let proposed = || Some((node.founder_address(id)?, LogIndex(0)));
        let logged = node.configuration().added_address(id).or_else(proposed);
        let newest_add = reported.into_iter().chain(logged).max_by_key(|(_, at)| *at);

        // Any other contact only counts if neither the list nor the log has an address.
        let sent = || Some(PeerAddress { address: contact?.address.clone(), source: AddressSource::Peer });
        book.address(id, newest_add).or_else(sent).filter(|found| !found.address.is_empty())
    }

    /// Whether the transport would use an address that the server may have sent itself. Reaching a process there doesn't
    /// prove that it's the member. Without any list, the transport is assumed to find its peers by itself.
    pub(super) fn has_unverified_address(&self, node: &Node<impl Storage>, id: NodeId) -> bool {
        let has_list = !node.config().addresses.is_empty();
        has_list && self.address_of(node, id).is_some_and(|peer| peer.source == AddressSource::Peer)
    }

    /// Returns the address of a server in the form in which a message carries it.
    pub(super) fn contact(&self, node: &Node<impl Storage>, id: NodeId) -> Option<Contact> {
        let PeerAddress { address, source } = self.address_of(node, id)?;
        // Index 0 stands for an address that is not from an `add` in the log.
        let added_at = if let AddressSource::Log(index) = source { index } else { LogIndex(0) };
        Some(Contact { id, address, added_at })
    }

    /// Keeps the addresses of the followers that this leader has removed. It still sends them the last entries, so the
    /// transport needs their addresses.
    pub(super) fn keep_contacts_of_departing(&mut self, node: &Node<impl Storage>) {
        let departing = node.as_leader().into_iter().flat_map(|leader| &leader.departing);
        let contacts: Vec<Contact> = departing.filter_map(|(id, _)| self.contact(node, *id)).collect();
        for contact in contacts {
            self.contacts.insert(&contact, true, node.now());
        }
    }

    /// Updates the book after a start and after each membership change, once this server `is_ready`, and stores it.
    pub(super) fn update_book(&mut self, node: &mut Node<impl Storage>, is_ready: bool) {
        let index = node.configuration_index();
        let commit_index = node.commit_index();
        let is_due = self.updated_with != Some(index) && index <= commit_index;
        // The book dates the changes of the list with the commit index. With an outdated index, an older `add` would
        // count as newer than the list.
        if is_due && (node.has_committed_in_term() || is_ready) {
            self.book.update(node.configuration(), commit_index);
            self.invalidate_peers();
            self.updated_with = Some(index);
            self.unstored = Some(self.book.to_bytes());
        }

        // The storage may skip this write, for example while its disk is full. So it is repeated until the storage
        // returns the same bytes.
        if let Some(bytes) = self.unstored.take()
            && node.storage().address_book() != bytes
        {
            node.storage_mut().store_address_book(bytes.clone());
            self.unstored = Some(bytes);
        }
    }

    /// Names the voters that this server cannot reach for lack of an address, if it finds no leader. Does so once per
    /// start.
    fn report_missing_addresses(&mut self, node: &Node<impl Storage>, effects: &mut Effects) {
        // A short time without a leader is normal after a start, so the notice waits for a few elections.
        let is_stuck = node.role() == RoleName::PreCandidate && node.now() > node.election_timeouts(4);
        // Without any list, the transport may not need addresses.
        let has_list = !node.config().addresses.is_empty();
        if !is_stuck || !has_list || self.has_reported_missing {
            return;
        }

        self.has_reported_missing = true;
        for peer in node.configuration().voters().to_vec() {
            if peer != node.id() && self.address_of(node, peer).is_none() {
                effects.notice(Notice::AddressMissing { peer });
            }
        }
    }

    /// Drops expired contacts. Once per heartbeat interval, sends this server's address to the servers whose responses
    /// it lacks, because they may have no address to respond to.
    pub(super) fn tick(&mut self, node: &Node<impl Storage>, effects: &mut Effects) {
        let id = node.id();
        let now = node.now();
        let timeout = node.config().election_timeout_ticks;
        let lifetime = node.election_timeouts(CONTACT_TIMEOUTS);
        self.contacts.tick(node.leader(), now, lifetime);
        self.report_missing_addresses(node, effects);
        if !node.is_heartbeat_due() {
            return;
        }

        let awaited: Vec<NodeId> = match node.as_leader() {
            Some(leader) => {
                let silent = leader.followers().iter().filter(|(_, its)| !its.has_responded_within(timeout, now));
                silent.map(|(follower, _)| *follower).collect()
            }
            // A candidate or pre-candidate awaits votes.
            None if node.role() != RoleName::Follower => node.configuration().members(),
            None => node.awaited_peers(),
        };
        for to in awaited.into_iter().filter(|to| *to != id) {
            if self.address_of(node, id).is_none() {
                return;
            }
            effects.send_with_address(to, id, Content::Address);
        }
    }
}

/// The addresses that this server has from messages, and those of followers that it has removed. They expire.
#[derive(Debug, Default)]
pub(super) struct Contacts {
    /// The contact of each server, with the tick at which it was last confirmed.
    known: BTreeMap<NodeId, (Contact, u64)>,
    /// The servers that a request is about to add. They don't count towards the limit, because each must be asked for its
    /// versions.
    requested: BTreeSet<NodeId>,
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

        if self.known.len() > CONTACTS_MAX + self.requested.len() {
            let others = self.known.iter().filter(|(id, _)| Some(**id) != self.leader && !self.requested.contains(id));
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
        self.requested.retain(|id| self.known.contains_key(id));
    }
}

/// The limit of contacts. Non-members with ever new ids must not fill the memory.
const CONTACTS_MAX: usize = 16;

/// A contact is kept for this number of election timeouts. That spans two checks of a removed server (`removal.rs`).
const CONTACT_TIMEOUTS: u64 = 16;

#[cfg(test)]
mod tests {
    use super::*;

    fn contact(id: u64, address: &str, added_at: u64) -> Contact {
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
