//! Membership requests, leadership transfers and activations of versions, on any server.
//!
//! The server that has a request is its *origin*. It repeats an [`Attempt`] until the leader's response ends the request:
//!
//! ```text
//!   origin                                   leader
//!   attempt without a version   ───────>     checks the change
//!                               <───────     Ready in version V, or a refusal
//!   attempt for version V       ───────>     begins the change if its version is still V, which ends V
//!                               <───────     Begun
//!   the same attempt            ───────>
//!                               <───────     Unchanged: the change is committed
//! ```
//!
//! * A delayed or duplicated copy has no effect, because its [version](crate::types::message::cluster_request::Version) has ended.
//! * A request is reported as refused only if no attempt has named a version. Otherwise its outcome is unknown.
//! * After a failover or a concurrent change, the leader responds with its new version, and the origin continues with
//!   that. The leader first checks in its log that this would not undo a later change.
//!
//! `members/leader.rs` has the leader's side, and `members/origin.rs` the origin's. A server also sends such requests for
//! itself: to find out whether it was removed (`members/removal.rs`), to rejoin after a reset (`members/rejoin.rs`), and to lead
//! if it is preferred (`members/preferred.rs`).

use alloc::boxed::Box;
use alloc::vec::Vec;

use super::Replica;
use crate::node::Node;
use crate::replica::request::{Outcome, RequestId};
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::action::RoleName;
use crate::types::config::Config;
use crate::types::error::{PeerFault, Refusal, StartError};
use crate::types::event::{Event, MembershipChange};
use crate::types::message::cluster_request::{
    Attempt, ClusterMessage, ClusterRequest, Contact, Content, Response, Token,
};
use crate::types::message::{Body, Message};
use crate::types::notice::Notice;
use crate::types::{LineageId, NodeId, Term};

mod addresses;
mod leader;
mod origin;
mod own;
mod preferred;
mod rejoin;
mod removal;
mod skips;
mod stall;
mod stop_check;
mod trials;
mod versions;

use addresses::Addresses;
use origin::{Next, OpenRequest, Owner};
use own::records_own_disk;
use preferred::Preference;
use rejoin::Rejoin;
use removal::Removal;
use skips::PanicReports;
use stall::TaskTimer;
use stop_check::StopCheck;
use trials::Trial;
use versions::VersionReports;

#[derive(Debug)]
pub(super) struct Members {
    /// The requests of which this server is the origin.
    requests: Vec<OpenRequest>,
    stop_checks: Vec<StopCheck>,
    last_token: Token,
    addresses: Addresses,
    versions: VersionReports,
    trial: Option<Trial>,
    panics: PanicReports,
    /// Leader only: a change to repeat as soon as the current one is committed, and the term in which it was deferred.
    deferred: Option<(Term, MembershipChange)>,
    /// The number of changes that this server has begun as a leader.
    changes: u64,
    preference: Preference,
    removal: Removal,
    rejoin: Option<Rejoin>,
    has_reported_lost_disk: bool,
    /// Whether a configuration has recorded this disk since the start. A new server replays older ones, which have not removed *it*.
    was_member: bool,
    task: TaskTimer,
}

impl Members {
    pub(super) fn new<S: Storage>(node: &Node<S>) -> Self {
        let Config { boot_id, election_timeout_ticks, rejoin, .. } = *node.config();
        let was_member = records_own_disk(node.configuration(), node);
        let was_added_again = was_member && node.incarnation().is_known();
        Self {
            requests: Vec::new(),
            stop_checks: Vec::new(),
            last_token: Token { boot_id: boot_id.unwrap_or_default(), sequence: 0 },
            addresses: Addresses::new(node),
            versions: VersionReports::default(),
            trial: None,
            panics: PanicReports::default(),
            deferred: None,
            changes: 0,
            preference: Preference::default(),
            removal: Removal::new(election_timeout_ticks),
            rejoin: rejoin.map(|_| Rejoin::new(election_timeout_ticks, was_added_again)),
            has_reported_lost_disk: false,
            was_member,
            task: TaskTimer::default(),
        }
    }

    const fn next_token(&mut self) -> Token {
        self.last_token.sequence = self.last_token.sequence.saturating_add(1);
        self.last_token
    }
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Changes the members, the leader or the version, from any server. The request gets one [reply](Self::next_reply):
    ///
    /// * [`Outcome::Done`] when the change is committed, or the target leads. A member waits a few election timeouts
    ///   longer if its own status does not show this yet.
    /// * [`Outcome::Refused`] if the change is impossible or changes nothing.
    /// * [`Outcome::Blocked`] if the leader refuses a new voter, or if the request is cancelled while the leader knows another obstacle.
    /// * [`Outcome::Unknown`] if the change may have begun, and cannot continue: another change has cancelled it, the
    ///   target of a transfer has not taken over in time, or this server has halted.
    ///
    /// The request waits while there is no leader, another change is in progress, a new voter catches up, or a member blocks
    /// an activation. It has no timeout: use [`cancel`](Self::cancel).
    pub fn request(&mut self, request: RequestId, change: ClusterRequest) {
        if self.is_halted() {
            self.reply(request, Outcome::Refused(Refusal::Halted));
        } else if self.members.requests.len() >= REQUESTS_MAX {
            self.reply(request, Outcome::Refused(Refusal::Overloaded));
        } else {
            self.open_request(Owner::Caller(request), change);
        }
    }

    pub(super) fn cancel_cluster_requests(&mut self, is_cancelled: impl Fn(RequestId) -> bool) {
        self.end_requests(|open| {
            matches!(open.owner, Owner::Caller(id) if is_cancelled(id)).then(|| open.cancelled(None))
        });
    }

    pub(super) fn abort_cluster_requests(&mut self) {
        self.end_requests(|open| Some(open.cancelled(Some(Refusal::Halted))));
        self.abort_stop_checks();
    }

    pub(super) fn tick_members(&mut self) {
        if self.is_halted() {
            return;
        }
        self.resume_deferred_change();
        self.tick_addresses();
        self.tick_versions();
        self.tick_removal();
        self.tick_rejoin();
        self.tick_preference();
        self.tick_stop_checks();
        self.tick_stall();
        self.tick_panic_reports();
        if self.members.requests.is_empty() {
            return;
        }
        if self.is_heartbeat_due() || self.node.role() == RoleName::Leader {
            let attempts: Vec<Attempt> = self.members.requests.iter().filter_map(OpenRequest::attempt).collect();
            attempts.into_iter().for_each(|attempt| self.send_attempt(attempt));
        }
        self.end_confirmed_requests();
    }

    /// Handles the messages of this module, and drops those that must not reach the node. Returns all others.
    pub(super) fn admit(&mut self, message: Message) -> Option<Message> {
        let from = message.from;
        let node = &self.node;
        if message.term.0.saturating_sub(node.current_term().0) > TERM_JUMP_MAX {
            self.notice(Notice::MessageDropped { from, reason: PeerFault::TermTooHigh });
            return None;
        }
        if let Body::Cluster(_) = message.body {
            self.on_cluster_message(message);
            return None;
        }
        self.members.addresses.contacts.confirm(from, node.now());
        if self.declines_election(&message.body) {
            return None;
        }
        // While there is a leader, a non-member can only get a greeting or data for a repair (fault N6). Without a leader,
        // this server's configuration may be outdated.
        let is_admitted = node.leader().is_none_or(|leader| leader == from)
            || node.configuration().is_member(from)
            || matches!(message.body, Body::Greeting(_) | Body::Recovery(_))
            || (node.lineage().is_known() && message.lineage != node.lineage());
        is_admitted.then_some(message)
    }

    fn on_cluster_message(&mut self, message: Message) {
        let Body::Cluster(body) = &message.body else { return };
        let from = message.from;
        let node = &self.node;
        if message.to != node.id() || from == node.id() {
            return self.handle(Event::Message(message)); // The node reports it.
        }
        // An empty server has no data to protect, and may ask to be added to any lineage.
        let has_same_lineage = message.lineage == node.lineage() || node.may_change_lineage();
        let is_request = matches!(body.content, Content::Request(_));
        let agrees = message.settings == node.settings_digest()
            && (has_same_lineage || (is_request && !message.lineage.is_known()));
        if let Some(contact) = &body.contact {
            self.members.addresses.contacts.insert(contact, contact.id == from && has_same_lineage, node.now());
        }
        // The node adopts the lineage. Otherwise, it could create a second cluster (fault M12).
        if node.awaits_lineage() && message.lineage.is_known() {
            self.handle(Event::Message(message.clone()));
        }
        // A process with the id of a member but another disk must not report in its name.
        let is_other_disk = !self.node.incarnation_of(from).matches(message.from_incarnation);
        if !is_other_disk {
            self.record_versions(from, body.versions);
        }
        match &body.content {
            // `finish_receive` responds to a trial.
            Content::Address | Content::Trial(..) => {}
            Content::AskVersions => self.send_cluster_message(from, None, Content::Address),
            Content::Tried(..) | Content::Blocked(_) | Content::Shortage(_) | Content::Health(_) if is_other_disk => {}
            Content::Tried(token, failed) => self.on_tried(from, *token, failed),
            // The node responds with a greeting.
            _ if !agrees => self.handle(Event::Message(message)),
            _ if self.is_halted() => {}
            Content::Request(attempt) => self.on_attempt(from, is_other_disk, attempt),
            Content::Blocked(step) => self.on_panic_report(from, *step),
            Content::Shortage(shortage) => self.on_growth_report(from, *shortage),
            Content::Response(response) => self.on_response(from, response),
            Content::AskDigest(index) => self.on_ask_digest(from, *index),
            Content::AskDigestEntry(index) => self.on_ask_digest_entry(*index),
            Content::AskHealth(token) => self.on_ask_health(from, *token),
            Content::Health(health) => {
                self.on_health(from, health);
                self.transfer_if_overtaken(from, health);
            }
        }
    }

    fn on_attempt(&mut self, from: NodeId, is_other_disk: bool, attempt: &Attempt) {
        match self.node.leader() {
            Some(leader) if leader == self.node.id() => {
                let response = self.respond(from, is_other_disk, attempt);
                self.send_cluster_message(from, self.contact(leader), Content::Response(response));
            }
            // The sender may be a non-member that lacks the leader's address.
            Some(leader) => {
                if let Some(contact) = self.contact(leader) {
                    self.send_cluster_message(from, Some(contact), Content::Address);
                }
            }
            None => {}
        }
    }

    fn on_response(&mut self, from: NodeId, response: &Response) {
        self.on_removal_response(response);
        let deadline = self.node.now().saturating_add(self.election_timeouts(OWN_STATUS_TIMEOUTS));
        let token = self.members.next_token();
        let Some(open) = self.members.requests.iter_mut().find(|open| open.awaits(response)) else { return };
        match open.on_response(from, response, token, deadline) {
            Next::Wait => self.end_confirmed_requests(),
            Next::Send(attempt) => self.send_attempt(attempt),
            Next::End(outcome) => self.end_requests(|open| open.awaits(response).then(|| outcome.clone())),
        }
    }

    fn open_request(&mut self, owner: Owner, change: ClusterRequest) {
        let attempt = Attempt { token: self.members.next_token(), change, version: None };
        self.members.requests.push(OpenRequest::new(owner, attempt.clone()));
        self.send_attempt(attempt);
    }

    fn end_confirmed_requests(&mut self) {
        let now = self.node.now();
        let commit_index = self.node.commit_index();
        let led_term = self.node.leader().map(|_| self.node.current_term());
        let version = self.active_version();
        self.end_requests(|open| open.is_done(led_term, commit_index, version, now).then_some(Outcome::Done));
    }

    /// Ends each request for which `outcome` returns one.
    fn end_requests(&mut self, outcome: impl Fn(&OpenRequest) -> Option<Outcome>) {
        let mut ended = Vec::new();
        self.members.requests.retain(|open| outcome(open).map(|outcome| ended.push((open.owner, outcome))).is_none());
        for (owner, outcome) in ended {
            match owner {
                Owner::Caller(request) => self.reply(request, outcome),
                Owner::Rejoin => self.on_rejoin_outcome(&outcome),
                Owner::PreferredLeader => {}
            }
        }
    }

    /// Sends an attempt to the leader. A server without one asks all peers.
    fn send_attempt(&mut self, attempt: Attempt) {
        let id = self.node.id();
        let receivers = match self.node.leader() {
            Some(leader) if leader == id => {
                let response = self.respond(id, false, &attempt);
                return self.on_response(id, &response);
            }
            Some(leader) => Vec::from([leader]),
            None => self.peer_ids(),
        };
        for to in receivers {
            self.send_cluster_message(to, self.contact(id), Content::Request(attempt.clone()));
        }
    }

    /// Like a greeting, the message has no term and promises nothing, so it waits for no write.
    pub(super) fn send_cluster_message(&mut self, to: NodeId, contact: Option<Contact>, content: Content) {
        let lineage = if self.node.may_change_lineage() { LineageId::UNKNOWN } else { self.node.lineage() };
        let body = Body::Cluster(Box::new(ClusterMessage { contact, versions: self.facts.versions, content }));
        self.transport.send(Message { lineage, ..self.node.message(to, Term(0), body) });
    }

    fn is_heartbeat_due(&self) -> bool {
        self.node.now().is_multiple_of(self.node.config().heartbeat_ticks.into())
    }

    /// This number of election timeouts, in ticks.
    pub(crate) fn election_timeouts(&self, count: u64) -> u64 {
        count.saturating_mul(self.node.config().election_timeout_ticks.into())
    }
}

/// An empty server that does not join a cluster must be one of the initial members.
pub(super) fn check_initial_member<S: Storage>(node: &Node<S>) -> Result<(), StartError> {
    let id = node.id();
    if node.is_empty() && !node.hard_state().has_joined && !node.configuration().is_member(id) {
        return Err(StartError::NoMember { id });
    }
    Ok(())
}

const REQUESTS_MAX: usize = 256;

/// For this number of election timeouts, a completed request waits until the origin's own status shows the change.
const OWN_STATUS_TIMEOUTS: u64 = 4;

/// More than the date in milliseconds, to which a recovery raises the term. A much higher term would leave too few for later elections.
const TERM_JUMP_MAX: u64 = 1 << 48;
