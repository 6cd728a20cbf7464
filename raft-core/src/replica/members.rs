//! Membership requests, leadership transfers and activations of versions, on any server.
//!
//! Only the leader can make such a change, but an operator may ask any server. That server is the *origin* of the
//! request. Messages may be lost, delayed or duplicated, and the leader may fail at any time. Yet a late copy of
//! "remove 4" must not remove server 4 after it was added again.
//!
//! So each change is conditional on the leader's [version](crate::types::message::cluster_request::Version): a value
//! that increases with every election and with every change that begins. It is unrelated to the versions of the state
//! machine. The origin repeats an [`Attempt`] until the leader's response ends the request:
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
//! * A delayed or duplicated copy has no effect, because its version has ended.
//! * A request is reported as refused only if no attempt has named a version. Otherwise its outcome is unknown.
//! * After a failover or a concurrent change, the leader responds with its new version, and the origin continues with
//!   that. The leader first checks in its log that this would not undo a later change.
//!
//! `members/leader.rs` has the leader's side, and `members/origin.rs` the origin's. A server also sends such requests
//! for itself: to find out whether it was removed (`members/removal.rs`), to regain its vote with a new disk
//! (`members/rejoin.rs`), and to lead if it is preferred (`members/preferred.rs`).
//!
//! This file keeps the open requests. It also sends and dispatches all *cluster messages*: those that one `Replica`
//! sends to another, outside the Raft protocol.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::Replica;
use crate::node::Node;
use crate::replica::request::{Outcome, RequestId};
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::Incarnation;
use crate::types::action::RoleName;
use crate::types::config::Config;
use crate::types::error::{PeerFault, Refusal, StartError};
use crate::types::event::{Event, MembershipChange};
use crate::types::message::cluster_request::{Attempt, ClusterMessage, ClusterRequest, Contact, Content, Response};
use crate::types::message::{Body, Message};
use crate::types::notice::Notice;
use crate::types::version::Versions;
use crate::types::{LineageId, NodeId, Term};

mod addresses;
mod leader;
mod origin;
mod own;
mod preferred;
mod rejoin;
mod release_0_5;
mod removal;
mod stop_check;

use addresses::Addresses;
use origin::{Next, OpenRequest, Owner};
use own::records_own_disk;
use preferred::Preference;
use rejoin::Rejoin;
use removal::Removal;
use stop_check::StopCheck;

/// The state of this module and its submodules. It is not stored, so a restart clears it.
#[derive(Debug)]
pub(super) struct Members {
    /// The requests of which this server is the origin.
    requests: Vec<OpenRequest>,
    /// The open checks whether a server may be stopped.
    stop_checks: Vec<StopCheck>,
    /// The tick at which each member has last reported its health. A report shows a link that works both ways.
    reached_at: BTreeMap<NodeId, u64>,
    addresses: Addresses,
    /// Leader only: a change to repeat as soon as the current one is committed, and the term in which it was deferred.
    deferred: Option<(Term, MembershipChange)>,
    /// The number of changes that this server has begun as a leader. It is a part of the leader's version.
    changes: u64,
    preference: Preference,
    removal: Removal,
    rejoin: Rejoin,
    has_reported_lost_disk: bool,
    /// Whether a configuration has recorded this disk since the start. A new server replays older configurations that
    /// lack it, and must not take them for its removal.
    was_member: bool,
}

impl Members {
    pub(super) fn new<S: Storage>(node: &Node<S>) -> Self {
        let Config { election_timeout_ticks, rejoin, .. } = *node.config();
        let was_member = records_own_disk(node.configuration(), node);
        Self {
            requests: Vec::new(),
            stop_checks: Vec::new(),
            reached_at: BTreeMap::new(),
            addresses: Addresses::new(node),
            deferred: None,
            changes: 0,
            preference: Preference::default(),
            removal: Removal::new(election_timeout_ticks),
            rejoin: Rejoin::new(rejoin),
            has_reported_lost_disk: false,
            was_member,
        }
    }
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Begins a change of the members, the leader or the version.
    pub(super) fn request(&mut self, request: RequestId, change: ClusterRequest) {
        if let ClusterRequest::Activate { version } = change
            && self.machine.has_failed_to_migrate(&self.node)
            && let Some(outcome) = self.outcome_of_activation(version, false)
        {
            self.effects.reply(request, outcome);
        } else if self.node.is_halted() {
            self.effects.reply(request, Outcome::Refused(Refusal::Halted));
        } else if change.ids().contains(&NodeId(0)) && !self.node.configuration().is_member(NodeId(0)) {
            // An old log may have such a member, and it must be possible to remove it.
            self.effects.reply(request, Outcome::Refused(Refusal::ZeroId));
        } else if self.members.requests.len() >= REQUESTS_MAX {
            self.effects.reply(request, Outcome::Refused(Refusal::Overloaded));
        } else {
            self.open_request(Owner::Caller(request), change);
        }
    }

    /// Ends the requests that their callers have cancelled. This does not undo a change that has begun.
    pub(super) fn cancel_cluster_requests(&mut self, is_cancelled: impl Fn(RequestId) -> bool) {
        self.end_requests(|this, open| match open.owner {
            Owner::Caller(id) if is_cancelled(id) => Some(this.outcome_so_far(open, None)),
            _ => None,
        });
    }

    /// Ends all requests and stop checks, because this server has halted.
    pub(super) fn abort_cluster_requests(&mut self) {
        self.end_requests(|this, open| Some(this.outcome_so_far(open, Some(Refusal::Halted))));
        self.abort_stop_checks();
    }

    /// Returns the outcome of a request that ends now, for this reason or for the one that it was waiting for.
    fn outcome_so_far(&self, open: &OpenRequest, reason: Option<Refusal>) -> Outcome {
        let activated = open.activated_version();
        let outcome = activated.and_then(|version| self.outcome_of_activation(version, open.is_confirmed()));
        outcome.unwrap_or_else(|| open.cancelled(reason))
    }

    /// Advances the timers of all submodules, and repeats the attempts of the open requests.
    pub(super) fn tick_members(&mut self) {
        self.resume_deferred_change();
        self.tick_addresses();
        self.tick_removal();
        self.tick_rejoin();
        self.tick_preference();
        self.tick_stop_checks();

        if self.members.requests.is_empty() {
            return;
        }
        // An origin only learns of progress by asking again. A leader needs no message for that, so it asks at each
        // tick.
        if self.node.is_heartbeat_due() || self.node.role() == RoleName::Leader {
            let attempts: Vec<Attempt> = self.members.requests.iter().filter_map(OpenRequest::attempt).collect();
            attempts.into_iter().for_each(|attempt| self.send_to_leader(&Content::Request(attempt)));
        }
        self.end_confirmed_requests();
    }

    /// Returns the message if the node should handle it. Handles cluster messages here, and drops the messages that
    /// must not reach the node.
    pub(super) fn admit(&mut self, message: Message) -> Option<Message> {
        let from = message.from;
        let node = &self.node;
        // The node would adopt this term, and a term never decreases.
        if message.term.0.saturating_sub(node.current_term().0) > TERM_JUMP_MAX {
            self.effects.notice(Notice::MessageDropped { from, reason: PeerFault::TermTooHigh });
            return None;
        }
        if message.compares_clocks() {
            self.clocks.receive(&self.node, &message);
            return None;
        }
        if let Body::Cluster(_) = message.body {
            self.on_cluster_message(message);
            return None;
        }

        self.members.addresses.contacts.confirm(from, node.now());
        if message.introduces_member() && !self.admit_introduction() {
            return None;
        }
        if self.machine.declines_election(&self.node, &message.body) {
            return None;
        }

        // A non-member must not depose a working leader (fault N6). But the leader itself may be missing in this
        // server's configuration, and without a leader that configuration may be outdated.
        let node = &self.node;
        let may_be_member = node.leader().is_none_or(|leader| leader == from) || node.configuration().is_member(from);
        // Any server may exchange greetings, and get data for a repair.
        let is_open_to_all = message.body.is_greeting() || matches!(message.body, Body::Recovery(_));
        // The node refuses a server of another lineage by itself (`greeting.rs`).
        let is_other_lineage = node.lineage().is_known() && message.lineage != node.lineage();
        // This server may lead because it runs on an old copy, from before the sender was added (fault D10).
        let is_own_leader = message.body.is_from_leader()
            && message.to_incarnation.is_known()
            && message.to_incarnation == node.incarnation();
        if may_be_member || is_open_to_all || is_other_lineage || is_own_leader { Some(message) } else { None }
    }

    /// Records the address and the versions in a cluster message, checks its sender, and dispatches its content.
    fn on_cluster_message(&mut self, message: Message) {
        let Body::Cluster(body) = &message.body else { return };
        let from = message.from;
        let node = &self.node;
        // The message is for another server, or its sender has this server's id. The node reports that.
        if message.to != node.id() || from == node.id() {
            return self.handle(Event::Message(message));
        }

        // Two servers only work together if they have the same settings and the same lineage: their logs grew from the
        // same beginning. An empty server has no data to protect, and may ask to be added to any lineage.
        let has_same_lineage = message.lineage == node.lineage() || node.may_change_lineage();
        let is_request = matches!(body.content, Content::Request(_));
        let agrees = message.settings == node.settings_digest()
            && (has_same_lineage || (is_request && !message.lineage.is_known()));
        if let Some(contact) = &body.contact {
            let is_firsthand = contact.id == from && has_same_lineage;
            self.members.addresses.contacts.insert(contact, is_firsthand, node.now());
        }

        // The message shows that a cluster exists. The node must adopt its lineage, or it could create a second cluster
        // (fault M12).
        if node.awaits_lineage() && message.lineage.is_known() {
            self.handle(Event::Message(message.clone()));
        }

        // A process with the id of a member but another disk must not report in its name.
        let is_other_disk = !self.node.incarnation_of(from).matches(message.from_incarnation);
        if !is_other_disk {
            self.upgrades.record_versions(&self.node, from, body.versions);
        }

        // The order of the arms matters: each guard protects all arms below it.
        match &body.content {
            // The address is recorded above, `finish_receive` responds to a trial, and `admit` takes out the clocks.
            Content::Address | Content::Trial(..) | Content::AskClock(_) | Content::Clock(..) => return,
            Content::AskVersions => {}
            Content::Tried(..)
            | Content::Blocked(_)
            | Content::Shortage(_)
            | Content::Health(_)
            | Content::Links(..)
            | Content::WholeDigest(..)
                if is_other_disk =>
            {
                return;
            }
            Content::Tried(..) => {}
            // The settings or the lineages differ. The node responds with a greeting.
            _ if !agrees => return self.handle(Event::Message(message)),
            _ if self.node.is_halted() => return,
            _ => {}
        }
        self.dispatch(from, message.from_incarnation, body.versions, &body.content);
    }

    /// Passes the content of a cluster message to the part that it's for. The sender has this `disk` and these `versions`.
    pub(super) fn dispatch(&mut self, from: NodeId, disk: Incarnation, versions: Versions, content: &Content) {
        match content {
            Content::Address | Content::Trial(..) | Content::AskClock(_) | Content::Clock(..) => {}
            // Every cluster message carries the sender's versions, so one without further content is the response.
            Content::AskVersions => self.effects.send(from, Content::Address),
            Content::Tried(token, failed) => {
                // The sender may have been upgraded in the meantime. Its response then proves nothing about the older release.
                if self.upgrades.members_with_oldest_release(&self.node, self.machine.apply_state()).contains(&from) {
                    self.writes.on_tried(*token, failed, &mut self.effects);
                }
            }
            Content::Request(_) | Content::ReplaceDisk(_) if self.node.as_leader().is_none() => {
                self.refer_to_leader(from);
            }
            Content::Request(attempt) => {
                let is_other_disk = from != self.node.id() && !self.node.incarnation_of(from).matches(disk);
                let response = Content::Response(self.respond(from, is_other_disk, attempt));
                self.effects.send_with_address(from, self.node.id(), response);
            }
            Content::ReplaceDisk(old) => {
                let response = Content::ReplaceDiskResponse(disk, self.replace_disk(from, *old, disk, versions));
                self.effects.send_with_address(from, self.node.id(), response);
            }
            Content::ReplaceDiskResponse(new, result) => self.on_replace_disk_response(*new, *result),
            Content::Shortage(shortage) => self.snapshots.on_growth_report(
                &self.node,
                from,
                *shortage,
                &self.machine.facts().usage,
                &mut self.effects,
            ),
            Content::Response(response) => self.on_response(from, response),
            Content::AskDigest(_) | Content::AskDigestEntry(_) | Content::AskWholeDigest(_) | Content::Blocked(_) => {
                self.machine.receive(&self.node, from, content, &mut self.effects);
            }
            Content::WholeDigest(index, digest) => {
                self.upgrades.on_whole_digest(&self.node, from, versions, *index, *digest)
            }
            Content::AskLinks(token) => self.on_ask_links(from, *token),
            Content::Links(token, reached) => self.on_links(from, *token, reached),
            Content::AskHealth(token) => self.on_ask_health(from, *token),
            Content::Health(health) => {
                self.on_health(from, health);
                self.machine.receive(&self.node, from, content, &mut self.effects);
            }
        }
    }

    /// Responds to a request for the leader with the leader's address, which a non-member may lack. The sender repeats
    /// its request, so that need not be kept until there is a leader.
    fn refer_to_leader(&mut self, from: NodeId) {
        if let Some(leader) = self.node.leader().filter(|leader| self.contact(*leader).is_some()) {
            self.effects.send_with_address(from, leader, Content::Address);
        }
    }

    /// Passes the leader's response to the request that awaits it, and takes the next step of that request.
    fn on_response(&mut self, from: NodeId, response: &Response) {
        // The check whether this server was removed uses attempts too, but is no open request.
        self.on_removal_response(response);

        let deadline = self.node.now().saturating_add(self.node.election_timeouts(OWN_STATUS_TIMEOUTS));
        let token = self.effects.next_token();
        let Some(open) = self.members.requests.iter_mut().find(|open| open.awaits(response)) else { return };
        match open.on_response(from, response, token, deadline) {
            // The response may have confirmed the change.
            Next::Wait => self.end_confirmed_requests(),
            Next::Send(attempt) => self.send_to_leader(&Content::Request(attempt)),
            Next::End(outcome) => {
                self.end_requests(|_, open| if open.awaits(response) { Some(outcome.clone()) } else { None });
            }
        }
    }

    /// Begins a request with this server as its origin. The first attempt has no version, so it only checks the change.
    fn open_request(&mut self, owner: Owner, change: ClusterRequest) {
        let attempt = Attempt { token: self.effects.next_token(), change, version: None };
        self.members.requests.push(OpenRequest::new(owner, attempt.clone()));
        self.send_to_leader(&Content::Request(attempt));
    }

    /// Ends the requests that the leader has confirmed, once this server's own status shows their change or they have
    /// waited too long for that.
    fn end_confirmed_requests(&mut self) {
        let now = self.node.now();
        let commit_index = self.node.commit_index();
        let led_term = self.node.leader().map(|_| self.node.current_term());
        let version = self.machine.migrated_version();
        self.end_requests(|_, open| {
            let is_done = open.is_done(led_term, commit_index, version, now);
            if is_done { Some(Outcome::Done) } else { None }
        });
    }

    /// Ends each request for which `outcome_of` returns an outcome, and passes that to its owner.
    fn end_requests(&mut self, outcome_of: impl Fn(&Self, &OpenRequest) -> Option<Outcome>) {
        let mut ended = Vec::new();
        let mut requests = core::mem::take(&mut self.members.requests);
        requests.retain(|open| {
            let Some(outcome) = outcome_of(self, open) else { return true };
            ended.push((open.owner, outcome));
            false
        });
        self.members.requests = requests;

        for (owner, outcome) in ended {
            match owner {
                Owner::Caller(request) => self.effects.reply(request, outcome),
                // These ask again, unless they have their role by then.
                Owner::Rejoin | Owner::PreferredLeader => {}
            }
        }
    }

    /// Sends a request to the leader, which may be this server. A server without one asks all peers.
    fn send_to_leader(&mut self, request: &Content) {
        let id = self.node.id();
        let receivers = self.node.leader().map_or_else(|| self.peer_ids(), |leader| Vec::from([leader]));
        for to in receivers {
            self.effects.send_with_address(to, id, request.clone());
        }
    }

    /// Sends a cluster message at once. Like a greeting, it has no term and promises nothing, so it waits for no write.
    pub(super) fn send_cluster_message(&mut self, to: NodeId, contact: Option<Contact>, content: Content) {
        // An empty server names no lineage, so that it can ask to be added to any. But it replaces a disk only in the
        // lineage whose leader has addressed that disk.
        let is_open = self.node.may_change_lineage() && !matches!(content, Content::ReplaceDisk(_));
        let lineage = if is_open { LineageId::UNKNOWN } else { self.node.lineage() };
        let body =
            Body::Cluster(Box::new(ClusterMessage { contact, versions: self.machine.facts().versions, content }));
        self.send(Message { lineage, ..self.node.message(to, Term(0), body) });
    }
}

/// Checks at the start that an empty server is one of the initial members, unless it joins an existing cluster.
pub(super) fn check_initial_member<S: Storage>(node: &Node<S>) -> Result<(), StartError> {
    let id = node.id();
    if node.is_empty() && !node.hard_state().has_joined && !node.configuration().is_member(id) {
        return Err(StartError::NoMember { id });
    }
    Ok(())
}

/// The limit of open requests, and that of open stop checks. Requests have no timeout, and each one is repeated with
/// every heartbeat, so their memory and their traffic need a bound.
const REQUESTS_MAX: usize = 256;

/// For this number of election timeouts, a completed request waits until the origin's own status shows the change. The
/// caller then usually sees its own change, and a lagging origin still replies.
const OWN_STATUS_TIMEOUTS: u64 = 4;

/// The most by which a message may raise the term. It exceeds the date in milliseconds, to which a recovery raises the
/// term. A much higher term would leave too few for later elections.
const TERM_JUMP_MAX: u64 = 1 << 48;
