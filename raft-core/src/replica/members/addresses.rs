//! The addresses of the other servers.
//!
//! A transport such as HTTP can only send to an address that it was given, also to respond. But a new or lagging server
//! may not have the leader or a candidate in its configuration, and the leader does not have a removed server in its own.
//! So a server sends its address with each request, and regularly to the servers whose responses it lacks. The receiver
//! keeps such a *contact* for a while.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use crate::node::paper::membership::MAX_ADDRESS_LEN;
use crate::replica::Replica;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::action::RoleName;
use crate::types::message::cluster_request::{Contact, Content};
use crate::types::{LogIndex, NodeId};

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// The addresses of all other servers to which this one may send: the members, the leader, and up to 16 servers that
    /// have recently contacted it. Pass them to the transport whenever they have changed after a tick or a notice.
    #[must_use]
    pub fn peers(&self) -> BTreeMap<NodeId, String> {
        self.peer_ids().into_iter().filter_map(|id| Some((id, self.address_of(id)?.into()))).collect()
    }

    pub(super) fn peer_ids(&self) -> Vec<NodeId> {
        let config = self.node.config();
        let mut ids = self.node.configuration().members();
        ids.extend(self.node.leader());
        ids.extend(self.members.contacts.known.keys());
        if self.is_rejoining() {
            // The configuration of an empty log only has the initial members, which may be gone.
            ids.extend(config.addresses.keys().chain(config.moved.keys()));
        }
        ids.retain(|id| *id != config.id);
        ids.sort_unstable();
        ids.dedup();
        ids
    }

    pub(super) fn address_of(&self, id: NodeId) -> Option<&str> {
        let config = self.node.config();
        let contact = self.members.contacts.known.get(&id).map(|(contact, _)| contact);
        let newer = contact.filter(|contact| contact.recorded_at > self.node.configuration_index());
        let preferred = config.moved.get(&id).or(newer.map(|contact| &contact.address));
        let fallback = config.addresses.get(&id).or(contact.map(|contact| &contact.address));
        let recorded = self.node.configuration().address(id);
        preferred.map(String::as_str).or(recorded).or(fallback.map(String::as_str)).filter(|found| !found.is_empty())
    }

    pub(super) fn contact(&self, id: NodeId) -> Option<Contact> {
        let address = self.address_of(id)?;
        let is_recorded = self.node.configuration().address(id) == Some(address);
        let recorded_at = if is_recorded { self.node.configuration_index() } else { LogIndex(0) };
        Some(Contact { id, address: address.into(), recorded_at })
    }

    pub(super) fn tick_addresses(&mut self) {
        let id = self.node.id();
        let now = self.node.now();
        let timeout = self.node.config().election_timeout_ticks;
        self.members.contacts.tick(self.node.leader(), now, self.election_timeouts(CONTACT_TIMEOUTS));
        if !self.is_heartbeat_due() || self.address_of(id).is_none() {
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
            self.send_cluster_message(to, self.contact(id), Content::Address);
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
        let recorded_at = if is_firsthand { contact.recorded_at } else { LogIndex(0) };
        let is_outdated = self.known.get(&contact.id).is_some_and(|(known, _)| match is_firsthand {
            true => known.recorded_at > recorded_at,
            false => known.recorded_at > recorded_at || self.leader == Some(contact.id),
        });
        if is_outdated || contact.address.len() > MAX_ADDRESS_LEN {
            return;
        }
        self.known.insert(contact.id, (Contact { recorded_at, ..contact.clone() }, now));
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

    fn contact(id: u32, address: &str, recorded_at: u64) -> Contact {
        Contact { id: NodeId(id), address: address.into(), recorded_at: LogIndex(recorded_at) }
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
