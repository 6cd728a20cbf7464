//! The checks of the rules about addresses. They use the first route, and are skipped if the harness has no
//! [endpoints](TransportHarness::endpoint).

use std::collections::{BTreeMap, BTreeSet};

use raft_core::config::{AddressSource, PeerAddress};
use raft_core::message::{Body, Heartbeat};
use raft_core::storage::Incarnation;
use raft_core::{LogIndex, Message, NodeId};

use super::{LARGE_SENDS_MAX, SENDS_MAX, Traffic, TransportHarness, noise};
use crate::{Clause, Violation, ensure};

/// The first route, with the disks of its servers.
#[derive(Clone, Copy)]
struct Link {
    leader: NodeId,
    leader_disk: Incarnation,
    member: NodeId,
    member_disk: Incarnation,
}

impl<H: TransportHarness> Traffic<H> {
    /// Tells each transport the addresses of all others.
    pub(super) fn connect(&mut self, routes: &[(NodeId, NodeId)]) {
        for server in servers_of(routes) {
            self.set_peers(server, servers_of(routes));
        }
    }

    /// A server learns of its removal from the last message that it gets.
    pub(super) fn check_removal(&mut self, routes: &[(NodeId, NodeId)]) -> Result<(), Violation> {
        let Some(Link { leader, member, .. }) = self.link(routes) else { return Ok(()) };
        let data = noise(LAST_MESSAGE_BYTES);
        // Any single message may be lost, so the transport gets several attempts.
        for _ in 0..LARGE_SENDS_MAX {
            let last = self.next_large_message(leader, member, &data);
            self.sent.push(last.clone());
            self.send(leader, last.clone())?;
            self.set_peers(leader, servers_of(routes).into_iter().filter(|server| *server != member));
            let has_arrived = self.arrives(&last)?;

            self.connect(routes);
            let next = self.next_message(leader, member);
            self.deliver(&next, SENDS_MAX, Clause::Located)?;
            if has_arrived {
                return Ok(());
            }
        }
        let check = format!("message to server {member} just before its removal, in {LARGE_SENDS_MAX} attempts");
        Err(Violation::new(Clause::Removal, check, "it arrives", "it does not arrive"))
    }

    pub(super) fn check_confirmations(&mut self, routes: &[(NodeId, NodeId)]) -> Result<(), Violation> {
        let Some(link) = self.link(routes) else { return Ok(()) };
        self.check_only_disk(link, Incarnation(!link.member_disk.0))
    }

    /// Contract 4: the leader records the first disk that responds to an introduction, so no old process may get one.
    pub(super) fn check_replacement(&mut self, routes: &[(NodeId, NodeId)]) -> Result<(), Violation> {
        let Some(old) = self.link(routes) else { return Ok(()) };
        // This leaves the transport with an open connection to the old process, and with a recent confirmation.
        let heartbeat = self.next_heartbeat(old, old.member_disk);
        self.deliver(&heartbeat, SENDS_MAX, Clause::Delivery)?;
        self.await_confirmation(old)?;
        if !self.harness.replace(old.member) {
            return Ok(());
        }

        self.connect(routes);
        let Some(new) = self.link(routes) else { return Ok(()) };
        self.check_only_disk(new, old.member_disk)?;

        let introduction = self.next_heartbeat(new, Incarnation::UNKNOWN);
        let delivered = self.deliver(&introduction, SENDS_MAX, Clause::Located);
        self.receive_all()?;
        ensure(!self.harness.receive_replaced().contains(&introduction), || {
            let check = format!("receiver of a message that introduces server {}", new.member);
            Violation::new(Clause::Located, check, "the process at its address", "the replaced process")
        })?;
        delivered?;

        let heartbeat = self.next_heartbeat(new, new.member_disk);
        self.deliver(&heartbeat, SENDS_MAX, Clause::Located)
    }

    /// Checks that the leader's transport confirms the member's disk, and from then on doesn't confirm `other_disk`.
    fn check_only_disk(&mut self, link: Link, other_disk: Incarnation) -> Result<(), Violation> {
        self.await_confirmation(link)?;
        for _ in 0..WRONG_QUESTIONS {
            let is_confirmed = self.ask(link, other_disk)?;
            ensure(!is_confirmed, || {
                let check = format!("confirm_address() of a disk that isn't at the address of server {}", link.member);
                Violation::new(Clause::Confirmation, check, false, true)
            })?;
        }
        Ok(())
    }

    /// Asks about the member's disk until it's confirmed, if the transport claims to do that.
    fn await_confirmation(&mut self, link: Link) -> Result<(), Violation> {
        if !self.harness.confirms_addresses() {
            return Ok(());
        }
        for _ in 0..QUESTIONS_MAX {
            if self.ask(link, link.member_disk)? {
                return Ok(());
            }
        }
        let check = format!("confirm_address() of the disk of server {}, called {QUESTIONS_MAX} times", link.member);
        Err(Violation::new(Clause::Confirmation, check, true, false))
    }

    /// Waits for about a heartbeat interval, and then asks the leader's transport whether the member has this disk.
    fn ask(&mut self, link: Link, disk: Incarnation) -> Result<bool, Violation> {
        // A server that rejoins keeps sending, and a transport may learn its disk from those messages.
        let message = Message { from_incarnation: link.member_disk, ..self.next_message(link.member, link.leader) };
        let message = Message { to_incarnation: link.leader_disk, ..message };
        self.sent.push(message.clone());
        self.send(link.member, message)?;
        for _ in 0..RECEIVES_PER_QUESTION {
            self.receive()?;
        }
        let endpoint = self.harness.endpoint(link.leader);
        Ok(endpoint.is_some_and(|endpoint| endpoint.transport.confirm_address(link.member, disk)))
    }

    /// Returns a heartbeat for this disk of the member. If the disk is unknown, the heartbeat introduces the member.
    fn next_heartbeat(&mut self, link: Link, to_incarnation: Incarnation) -> Message {
        let envelope = self.next_message(link.leader, link.member);
        let body = Body::Heartbeat(Heartbeat { leader_commit: LogIndex(0), round: self.number });
        Message { from_incarnation: link.leader_disk, to_incarnation, body, ..envelope }
    }

    /// Reports these servers to the transport of `server`, as if the log had added them at their current addresses.
    fn set_peers(&mut self, server: NodeId, servers: impl IntoIterator<Item = NodeId>) {
        let mut peers = BTreeMap::new();
        for peer in servers.into_iter().filter(|peer| *peer != server) {
            let Some(endpoint) = self.harness.endpoint(peer) else { continue };
            peers.insert(peer, PeerAddress { address: endpoint.address, source: AddressSource::Log(LogIndex(1)) });
        }
        if let Some(endpoint) = self.harness.endpoint(server) {
            endpoint.transport.set_peers(&peers);
            endpoint.transport.flush();
        }
    }

    fn link(&mut self, routes: &[(NodeId, NodeId)]) -> Option<Link> {
        let &(leader, member) = routes.first()?;
        let leader_disk = self.harness.endpoint(leader)?.disk;
        let member_disk = self.harness.endpoint(member)?.disk;
        Some(Link { leader, leader_disk, member, member_disk })
    }
}

fn servers_of(routes: &[(NodeId, NodeId)]) -> BTreeSet<NodeId> {
    routes.iter().flat_map(|(from, to)| [*from, *to]).collect()
}

/// Large enough that the message is usually still on its way when its receiver is removed.
const LAST_MESSAGE_BYTES: usize = 512 << 10;

/// Calls of `receive` between two calls of `confirm_address`: about the default heartbeat interval.
const RECEIVES_PER_QUESTION: u32 = 60;

/// Calls of `confirm_address` after which the right disk counts as never confirmed.
const QUESTIONS_MAX: u32 = 300;

/// Calls of `confirm_address` for a wrong disk. A check that the first one starts has time to finish.
const WRONG_QUESTIONS: u32 = 5;
