//! Greets servers of release 0.4.0, which speak protocol 28, and tells which protocol a peer speaks.
//!
//! A server of 0.4.0 can't decode a [`Greeting`], and a transport that a user has written has no handshake that would
//! reveal its release. So an exchange opens with a greeting in the old shape. It carries a mark in a field that 0.4.0
//! ignores, and the response shows the receiver's protocol:
//!
//! ```text
//!   marked Greeting28 ──> protocol 28 ──> Greeting28 in response
//!   marked Greeting28 ──> protocol 29 ──> Greeting ──> this server ──> Greeting in response
//! ```

use alloc::boxed::Box;
use alloc::collections::BTreeMap;

use crate::node::Node;
use crate::node::extensions::founding::FOUNDING_TERM;
use crate::traits::storage::Storage;
use crate::types::action::Action;
use crate::types::error::Fault;
use crate::types::founding::InitRefusal;
use crate::types::message::cluster_request::Content;
use crate::types::message::{Body, Greeting, Greeting28, Message};
use crate::types::{Incarnation, LogIndex, NodeId, Term};

/// The last greeting of each peer.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerProtocols(BTreeMap<NodeId, LastGreeting>);

#[derive(Clone, Debug)]
struct LastGreeting {
    speaks_29: bool,
    /// The disk that has sent it.
    disk: Incarnation,
    /// The tick of its arrival.
    at: u64,
}

impl PeerProtocols {
    pub(crate) fn speaks_29(&self, peer: NodeId) -> bool {
        self.0.get(&peer).is_some_and(|last| last.speaks_29)
    }

    /// Records the protocol in which a greeting was sent. The limit on peers doesn't apply to members.
    pub(in crate::node) fn record(&mut self, greeting: &Message, is_member: bool, now: u64) {
        let speaks_29 = !matches!(greeting.body, Body::Greeting28(_)) || greeting.settings == SPEAKS_29;
        if is_member || self.0.len() < PEERS_MAX || self.0.contains_key(&greeting.from) {
            self.0.insert(greeting.from, LastGreeting { speaks_29, disk: greeting.from_incarnation, at: now });
        }
    }
}

impl Message {
    /// Whether this message is part of a comparison of wall clocks. A marked `AskVersions` opens one
    /// (`replica/members/protocol_28.rs`).
    #[must_use]
    #[doc(hidden)]
    pub const fn compares_clocks(&self) -> bool {
        let Body::Cluster(message) = &self.body else { return false };
        match message.content {
            Content::AskClock(_) | Content::Clock(..) => true,
            Content::AskVersions => self.settings == SPEAKS_29,
            _ => false,
        }
    }

    /// Gives this message the mark of protocol 29. Only use it for a message whose settings the receiver ignores.
    pub(crate) fn marked(self) -> Self {
        Self { settings: SPEAKS_29, ..self }
    }
}

impl<S: Storage> Node<S> {
    /// Returns the message that begins an exchange of greetings.
    pub(crate) fn opening_greeting(&self, to: NodeId) -> Message {
        self.greeting_28(to, false).marked()
    }

    /// Whether a peer is known to speak protocol 29.
    pub(crate) fn speaks_29(&self, peer: NodeId) -> bool {
        peer == self.config.id || self.protocols.speaks_29(peer)
    }

    /// Whether a greeting has shown the protocol of a peer at this tick or later.
    pub(crate) fn knows_protocol_since(&self, peer: NodeId, tick: u64) -> bool {
        self.protocols.0.get(&peer).is_some_and(|last| last.at >= tick)
    }

    /// Whether the log shows that release 0.4.0 has founded this cluster. In a later one, the first entry and no other
    /// has the founding term. A compacted log shows nothing, and neither does a storage without incarnations.
    pub(crate) fn was_founded_by_0_4(&self) -> bool {
        let term = |index| self.log.term(&self.storage, LogIndex(index)).ok();
        self.identity.incarnation.is_known()
            && self.log.compacted_index() <= LogIndex(1)
            && (term(1).is_some_and(|term| term > FOUNDING_TERM) || term(2) == Some(FOUNDING_TERM))
    }

    /// Whether all members understand a vacant seat, including the disk `new` that is to take the seat of `member`.
    pub(crate) fn may_vacate(&self, member: NodeId, new: Incarnation) -> bool {
        self.protocols.0.get(&member).is_some_and(|last| last.speaks_29 && last.disk == new)
            && self.configurations.current().members().into_iter().all(|id| self.speaks_29(id))
    }

    /// Whether a running member has last greeted this leader an election timeout ago or earlier. It may have been rolled
    /// back to 0.4.0 since then.
    pub(crate) fn has_outdated_protocols(&self) -> bool {
        let timeout = u64::from(self.config.election_timeout_ticks);
        let mut members = self.protocols.0.iter().filter(|(id, _)| self.configurations.current().is_member(**id));
        members
            .any(|(id, last)| last.speaks_29 && self.now.saturating_sub(last.at) >= timeout && self.may_be_running(*id))
    }

    /// Handles a greeting in the old shape. A marked one only opens the exchange, and a complete one follows.
    pub(in crate::node) fn on_greeting_28(&mut self, message: &Message, old: &Greeting28) -> Result<(), Fault> {
        if message.settings == SPEAKS_29 {
            return Ok(());
        }
        let from = message.from;
        let greeting = Greeting {
            is_response: old.is_response,
            is_empty: old.is_empty,
            receiver: old.receiver,
            settings: old.settings.clone(),
            committed: Default::default(),
            report: Err(if old.is_empty { InitRefusal::OlderRelease(from) } else { InitRefusal::NotEmpty(from) }),
            initial_state_hash: 0,
            proposal: None,
        };
        self.on_greeting(message, &greeting)
    }

    /// Responds to a greeting in the old shape, in the protocol of its sender.
    pub(in crate::node) fn answer_greeting_28(&mut self, message: &Message) {
        if message.settings == SPEAKS_29 {
            self.send_greeting(message.from, message.from_incarnation, false);
        } else {
            self.actions.push(Action::Send(self.greeting_28(message.from, true)));
        }
    }

    fn greeting_28(&self, to: NodeId, is_response: bool) -> Message {
        let Greeting { is_empty, receiver, settings, .. } = self.greeting(to, is_response);
        let listed = self.initial_members().map(|members| members.voters()).unwrap_or_default();
        // Only release 0.4.0 looks at this list, and it can't decode a large id.
        let initial_members = listed.iter().copied().filter(|id| !id.is_large()).collect();
        let greeting = Greeting28 { is_response, is_empty, initial_members, receiver, settings };
        self.message(to, Term(0), Body::Greeting28(Box::new(greeting)))
    }
}

/// The mark of a message that opens an exchange. It takes the place of the settings' digest, which a greeting doesn't
/// need because it has the settings themselves.
const SPEAKS_29: u64 = 29;

/// Peers with ever new ids must not fill the memory. A cluster has far fewer members.
const PEERS_MAX: usize = 256;
