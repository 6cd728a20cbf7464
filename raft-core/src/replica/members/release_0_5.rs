//! Supports a cluster in which some servers still run release 0.5.0. The release after 0.6.0 can delete this file.
//!
//! # Openings
//!
//! Release 0.5.0 also talked to 0.4.0, whose protocol 28 had neither today's greeting nor the messages about clocks. So
//! it opens both exchanges with a message that 0.4.0 understood, and only continues once it gets a newer one back:
//!
//! ```text
//!   0.5.0 ── OpeningGreeting ─────> this server ── Greeting ──> 0.5.0 ── Greeting in response ─────> this server
//!   0.5.0 ── marked AskVersions ──> this server ── AskClock ──> 0.5.0 ── Clock, and its AskClock ──> this server
//! ```
//!
//! # Promotion after a rejoin
//!
//! A leader of 0.5.0 only vacates the seat of a lost disk (`rejoin.rs`) if all members have greeted it. Otherwise the
//! voter gets its new disk as a learner:
//!
//! ```text
//!   old disk, voter ──joint consensus──> old disk, learner ──> new disk, learner ──caught up──> new disk, voter
//! ```
//!
//! Only the server remembers that the member was a voter, and it asks for the last step with an ordinary `Promote`.
//! It forgets that role if an operator has removed it and added it again. A message that
//! [introduces a member](crate::Message::introduces_member) does not prove that: it may be a late one for the old disk.
//! So the server ignores those messages, until the response to one of its own requests names no disk, or until it has
//! had no response for a long time.
//!
//! # Variants
//!
//! bincode numbers variants by position, so `Body::OpeningGreeting`, `Refusal::LargeId` and `InitRefusal::OlderRelease`
//! keep their places, although this release never sends them.

use super::Members;
use super::origin::Owner;
use super::rejoin::PATIENCE_TIMEOUTS;
use crate::node::Node;
use crate::node::status::MemberRole;
use crate::replica::effects::Effects;
use crate::traits::storage::Storage;
use crate::types::message::cluster_request::{ClusterRequest, Content};
use crate::types::message::{Body, Message};

impl<S: Storage> Node<S> {
    /// Responds to an opening greeting with a complete one, which asks for the sender's.
    pub(crate) fn answer_opening_greeting(&mut self, opening: &Message) {
        if opening.settings == OPENING_MARK {
            self.send_greeting(opening.from, opening.from_incarnation, false);
        }
    }
}

impl Message {
    /// Whether the sender waits for an `AskClock` before it asks for the receiver's clock.
    pub(crate) const fn opens_clock_exchange(&self) -> bool {
        let Body::Cluster(message) = &self.body else { return false };
        matches!(message.content, Content::AskVersions) && self.settings == OPENING_MARK
    }
}

// The promotion after a rejoin.
impl Members {
    /// Whether this server was a voter before its rejoin, and isn't one now.
    pub(super) fn is_demoted(&self, node: &Node<impl Storage>) -> bool {
        self.awaits_former_vote(node) && self.changes.member_role(node, node.id()) != Some(MemberRole::Voter)
    }

    /// Asks for this server's vote, unless that request is open.
    pub(super) fn request_promotion(&mut self, node: &Node<impl Storage>, effects: &mut Effects) {
        if self.requests.iter().all(|open| open.owner != Owner::Rejoin) {
            self.open_request(node, Owner::Rejoin, ClusterRequest::Promote { id: node.id() }, effects);
        }
    }

    pub(super) fn withdraw_promotion(&mut self) {
        self.requests.retain(|open| open.owner != Owner::Rejoin);
    }

    /// Returns whether the node may respond to a message that introduces a member. Its sender would record this disk.
    pub(super) fn admit_introduction(&mut self, node: &Node<impl Storage>) -> bool {
        // The leader that adds this server may never respond to its requests: it may have another lineage, for example.
        let expects_response = self.rejoin.wait.ticks < node.election_timeouts(PATIENCE_TIMEOUTS);
        if self.awaits_former_vote(node) && expects_response {
            return false;
        }
        self.on_added();
        true
    }

    /// Forgets the former role, because an operator adds this server, and has chosen its role.
    pub(super) fn on_added(&mut self) {
        if let Some(former) = self.rejoin.former_mut() {
            former.was_voter = false;
        }
        self.withdraw_promotion();
    }
}

/// An opening has this number in place of the digest of its sender's settings.
const OPENING_MARK: u64 = 29;
