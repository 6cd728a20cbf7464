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
//! This part owns the open requests, the addresses of the other servers, and what this server knows about its own
//! membership. It promises each request exactly one reply. This file keeps the requests, and orders the subparts:
//!
//! | file | content |
//! |---|---|
//! | `leader.rs`, `origin.rs` | the two sides of a request |
//! | `addresses.rs` | the addresses, which it passes to the transport |
//! | `stop_check.rs` | checks whether a server may be stopped |
//! | `own.rs`, `removal.rs` | asks whether this server was removed |
//! | `rejoin.rs`, `release_0_5.rs` | regains its role with a new disk |
//! | `preferred.rs` | asks for the leadership, if this server is preferred |

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use crate::node::Node;
use crate::node::status::{MemberRole, MemberStatus};
use crate::replica::effects::Effects;
use crate::replica::effects::Outgoing;
use crate::replica::permit::Permit;
use crate::replica::request::{Outcome, RequestId};
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::action::RoleName;
use crate::types::address_book::PeerAddress;
use crate::types::config::Config;
use crate::types::error::{Refusal, StartError};
use crate::types::message::cluster_request::Verdict;
use crate::types::message::cluster_request::{Attempt, ClusterMessage, ClusterRequest, Contact, Content, Response};
use crate::types::message::{Body, Message};
use crate::types::quorum::Configuration;
use crate::types::version::Versions;
use crate::types::{LineageId, NodeId, Term};

mod addresses;
pub(super) mod leader;
pub(super) mod origin;
mod own;
mod preferred;
mod rejoin;
mod release_0_5;
mod removal;
mod stop_check;

use addresses::Addresses;
use leader::{Changes, Judgement, Plan};
use origin::{Migration, Next, OpenRequest, Owner};
use own::records_own_disk;
use preferred::Preference;
use rejoin::Rejoin;
use removal::Removal;
use stop_check::StopChecks;

/// The members of the cluster, as one server sees them. Only the address book is stored, so a restart clears the rest.
#[derive(Debug)]
pub(super) struct Members {
    /// The requests of which this server is the origin.
    requests: Vec<OpenRequest>,
    changes: Changes,
    stop_checks: StopChecks,
    addresses: Addresses,
    preference: Preference,
    /// For asking for the leadership, as the preferred leader.
    transfer_permit: Permit,
    removal: Removal,
    rejoin: Rejoin,
    has_reported_lost_disk: bool,
    /// Whether a configuration has recorded this disk since the start. A new server replays older configurations that
    /// lack it, and must not take them for its removal.
    was_member: bool,
}

/// Whether the cluster can rely on this server, apart from its membership.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fitness {
    /// Whether it has caught up and takes part in writes, its state machine doesn't hang, and its disk isn't full.
    pub(super) is_working: bool,
    /// Whether its disk is nearly full.
    pub(super) is_low: bool,
    /// Whether its disk is nearly full while the others are a quorum with space, so that it drops entries.
    pub(super) is_low_alone: bool,
}

impl Members {
    pub(super) fn new<S: Storage>(node: &Node<S>) -> Self {
        let Config { election_timeout_ticks, rejoin, .. } = *node.config();
        let was_member = records_own_disk(node.configuration(), node);
        Self {
            requests: Vec::new(),
            changes: Changes::default(),
            stop_checks: StopChecks::default(),
            addresses: Addresses::new(node),
            transfer_permit: Permit::default(),
            preference: Preference::default(),
            removal: Removal::new(election_timeout_ticks),
            rejoin: Rejoin::new(rejoin),
            has_reported_lost_disk: false,
            was_member,
        }
    }

    /// Begins a change of the members, the leader or the version.
    pub(super) fn request(
        &mut self,
        node: &Node<impl Storage>,
        request: RequestId,
        change: ClusterRequest,
        migration: &Migration,
        effects: &mut Effects,
    ) {
        if let ClusterRequest::Activate { version } = change
            && migration.has_failed
            && let Some(outcome) = migration.outcome_of_activation(version, false)
        {
            effects.reply(request, outcome);
        } else if node.is_halted() {
            effects.reply(request, Outcome::Refused(Refusal::Halted));
        } else if change.ids().contains(&NodeId(0)) && !node.configuration().is_member(NodeId(0)) {
            // An old log may have such a member, and it must be possible to remove it.
            effects.reply(request, Outcome::Refused(Refusal::ZeroId));
        } else if self.requests.len() >= REQUESTS_MAX {
            effects.reply(request, Outcome::Refused(Refusal::Overloaded));
        } else {
            self.open_request(node, Owner::Caller(request), change, effects);
        }
    }

    /// Ends the requests that their callers have cancelled. This does not undo a change that has begun.
    pub(super) fn cancel(
        &mut self,
        is_cancelled: impl Fn(RequestId) -> bool,
        migration: &Migration,
        effects: &mut Effects,
    ) {
        self.end_requests(
            |open| match open.owner {
                Owner::Caller(id) if is_cancelled(id) => Some(open.outcome_so_far(None, migration)),
                _ => None,
            },
            effects,
        );
    }

    /// Ends all requests and stop checks, because this server has halted.
    pub(super) fn on_halted(&mut self, migration: &Migration, effects: &mut Effects) {
        self.end_requests(|open| Some(open.outcome_so_far(Some(Refusal::Halted), migration)), effects);
        self.stop_checks.abort(effects);
    }

    /// Reacts to a new configuration in the log.
    pub(super) fn on_membership_changed(&mut self, node: &Node<impl Storage>, members: &Configuration) {
        // The configuration may have replaced another one at the same index.
        self.addresses.invalidate_peers();
        self.was_member |= records_own_disk(members, node);
        self.addresses.keep_contacts_of_departing(node);
    }

    /// Advances the timers of all subparts, and repeats the attempts of the open requests. `migrated` is the version of
    /// this server's state.
    pub(super) fn tick(&mut self, node: &Node<impl Storage>, fitness: Fitness, migrated: u32, effects: &mut Effects) {
        self.addresses.tick(node, effects);
        self.tick_removal(node, effects);
        self.tick_rejoin(node, effects);
        // A leader with a low disk or a stalled state machine would pass its leadership on.
        let is_voter = || self.changes.member_role(node, node.id()) == Some(MemberRole::Voter);
        let is_fit = self.preference.is_preferred() && fitness.is_working && !fitness.is_low;
        let is_fit_to_lead = is_fit && !self.awaits_former_vote(node) && is_voter();
        self.tick_preference(node, is_fit_to_lead, effects);
        if !self.stop_checks.is_empty() {
            let peers = self.addresses.peer_ids(node, self.asks_listed_servers(node));
            self.stop_checks.tick(node, peers, self.is_healthy(node, fitness), effects);
        }

        if self.requests.is_empty() {
            return;
        }
        // An origin only learns of progress by asking again. A leader needs no transport for that, so it asks at each
        // tick.
        if node.is_heartbeat_due() || node.role() == RoleName::Leader {
            for attempt in self.requests.iter().filter_map(OpenRequest::attempt) {
                self.send_to_leader(node, &Content::Request(attempt), effects);
            }
        }
        self.end_confirmed_requests(node, migrated, effects);
    }

    /// Begins to check whether the cluster continues if `server` is stopped now.
    pub(super) fn check_stoppable(
        &mut self,
        node: &Node<impl Storage>,
        request: RequestId,
        server: NodeId,
        effects: &mut Effects,
    ) {
        self.stop_checks.begin(node, request, server, effects);
    }

    /// Handles a cluster message of a stop check, and ignores any other.
    pub(super) fn on_stop_check_message(
        &mut self,
        node: &Node<impl Storage>,
        from: NodeId,
        content: &Content,
        fitness: Fitness,
        effects: &mut Effects,
    ) {
        match content {
            Content::AskLinks(token) => self.stop_checks.on_ask_links(node, from, *token, effects),
            Content::Links(token, reached) => self.stop_checks.on_links(from, *token, reached),
            Content::AskHealth(token) => {
                self.stop_checks.on_ask_health(node, from, *token, self.is_healthy(node, fitness), effects)
            }
            Content::Health(health) => self.stop_checks.on_health(node, from, health, effects),
            _ => {}
        }
    }

    /// Whether a quorum can count on this server.
    fn is_healthy(&self, node: &Node<impl Storage>, fitness: Fitness) -> bool {
        fitness.is_working && !fitness.is_low_alone && !self.awaits_former_vote(node)
    }

    /// Responds to a request for the leader with the leader's address, which a non-member may lack. The sender repeats
    /// its request, so that need not be kept until there is a leader.
    pub(super) fn refer_to_leader(&self, node: &Node<impl Storage>, from: NodeId, effects: &mut Effects) {
        if let Some(leader) = node.leader().filter(|leader| self.addresses.address_of(node, *leader).is_some()) {
            effects.send_with_address(from, leader, Content::Address);
        }
    }

    /// Passes the leader's response to the request that awaits it, and takes the next step of that request.
    pub(super) fn on_response(
        &mut self,
        node: &Node<impl Storage>,
        from: NodeId,
        response: &Response,
        migrated: u32,
        effects: &mut Effects,
    ) {
        // The check whether this server was removed uses attempts too, but is no open request.
        self.on_removal_response(node, response, effects);

        let deadline = node.now().saturating_add(node.election_timeouts(OWN_STATUS_TIMEOUTS));
        let token = effects.next_token();
        let Some(open) = self.requests.iter_mut().find(|open| open.awaits(response)) else { return };
        match open.on_response(from, response, token, deadline) {
            // The response may have confirmed the change.
            Next::Wait => self.end_confirmed_requests(node, migrated, effects),
            Next::Send(attempt) => self.send_to_leader(node, &Content::Request(attempt), effects),
            Next::End(outcome) => {
                self.end_requests(|open| if open.awaits(response) { Some(outcome.clone()) } else { None }, effects);
            }
        }
    }

    /// Begins a request with this server as its origin. The first attempt has no version, so it only checks the change.
    fn open_request(&mut self, node: &Node<impl Storage>, owner: Owner, change: ClusterRequest, effects: &mut Effects) {
        let attempt = Attempt { token: effects.next_token(), change, version: None };
        self.requests.push(OpenRequest::new(owner, attempt.clone()));
        self.send_to_leader(node, &Content::Request(attempt), effects);
    }

    /// Ends the requests that the leader has confirmed, once this server's own status shows their change or they have
    /// waited too long for that.
    fn end_confirmed_requests(&mut self, node: &Node<impl Storage>, migrated: u32, effects: &mut Effects) {
        let now = node.now();
        let commit_index = node.commit_index();
        let led_term = node.leader().map(|_| node.current_term());
        self.end_requests(
            |open| {
                let is_done = open.is_done(led_term, commit_index, migrated, now);
                if is_done { Some(Outcome::Done) } else { None }
            },
            effects,
        );
    }

    /// Ends each request for which `outcome_of` returns an outcome, and passes that to its owner.
    fn end_requests(&mut self, outcome_of: impl Fn(&OpenRequest) -> Option<Outcome>, effects: &mut Effects) {
        self.requests.retain(|open| {
            let Some(outcome) = outcome_of(open) else { return true };
            match open.owner {
                Owner::Caller(request) => effects.reply(request, outcome),
                // These ask again, unless they have their role by then.
                Owner::Rejoin | Owner::PreferredLeader => {}
            }
            false
        });
    }

    /// Sends a request to the leader, which may be this server. A server without one asks all peers.
    fn send_to_leader(&self, node: &Node<impl Storage>, request: &Content, effects: &mut Effects) {
        let id = node.id();
        let receivers = node.leader().map_or_else(
            || self.addresses.peer_ids(node, self.asks_listed_servers(node)),
            |leader| Vec::from([leader]),
        );
        for to in receivers {
            effects.send_with_address(to, id, request.clone());
        }
    }
}

// The leader's side, in the order in which the router asks for each attempt.
impl Members {
    /// Refuses the request of a process that has the id of a member, but another disk.
    pub(super) fn refuse_other_disk(&self, node: &Node<impl Storage>, id: NodeId) -> Result<Verdict, Refusal> {
        self.changes.refuse_other_disk(node, id)
    }

    /// Returns the plan for a request, or the reason why it's impossible now. `admission` is whether its
    /// [newcomers](leader::newcomers) may become members.
    pub(super) fn plan(
        &self,
        node: &Node<impl Storage>,
        request: &ClusterRequest,
        admission: Result<(), Refusal>,
    ) -> Result<Plan, Refusal> {
        self.changes.plan(node, request, &self.addresses, admission)
    }

    /// Decides about an attempt that has this plan, and begins its change if it names the current version.
    pub(super) fn judge(
        &mut self,
        node: &Node<impl Storage>,
        from: NodeId,
        attempt: &Attempt,
        plan: &Plan,
        effects: &mut Effects,
    ) -> Result<Judgement, Refusal> {
        let judgement = self.changes.judge(node, from, attempt)?;
        if matches!(judgement, Judgement::Begin) {
            self.changes.begin(node, plan, effects);
        }
        Ok(judgement)
    }

    /// Returns the response to an attempt, after the `verdict` has been carried out. `low_disks` are the followers that
    /// lack disk space.
    pub(super) fn response(
        &self,
        node: &Node<impl Storage>,
        attempt: &Attempt,
        verdict: Verdict,
        is_member: bool,
        low_disks: &[NodeId],
    ) -> Response {
        self.changes.response(node, attempt, verdict, is_member, &self.addresses, low_disks)
    }

    /// Repeats a change that another one has interrupted, once that is committed.
    pub(super) fn resume_deferred_change(&mut self, node: &Node<impl Storage>, effects: &mut Effects) {
        self.changes.resume_deferred_change(node, effects);
    }

    /// Returns the role and the address of each member, for the status.
    pub(super) fn statuses(&self, node: &Node<impl Storage>) -> Vec<MemberStatus> {
        let address = |id| self.addresses.address_of(node, id).map(|found| found.address);
        // The log of an old disk does not show its replacement.
        let is_old_disk = |id| id == node.id() && self.removal.is_other_disk;
        let role = |id| if is_old_disk(id) { Some(MemberRole::Replaced) } else { self.changes.member_role(node, id) };
        let status = |id| Some(MemberStatus { id, role: role(id)?, address: address(id) });
        node.configuration().members().into_iter().filter_map(status).collect()
    }

    /// Whether a membership change is uncommitted, or waits for new voters to catch up.
    pub(super) fn is_changing(&self, node: &Node<impl Storage>) -> bool {
        !node.is_settled() || self.changes.pending_change(node).is_some()
    }
}

// The addresses, and the messages that need them.
impl Members {
    /// Whether the leader may be a server that this one only has in its list. An empty log names no members, and an old
    /// one may name only servers that have left since.
    fn asks_listed_servers(&self, node: &Node<impl Storage>) -> bool {
        self.is_rejoining(node) || (self.removal.has_asked() && node.leader().is_none())
    }

    /// The addresses of all other servers to which this one may send.
    pub(super) fn peers(&self, node: &Node<impl Storage>) -> BTreeMap<NodeId, PeerAddress> {
        self.addresses.peers(node, self.asks_listed_servers(node))
    }

    /// Gives the transport its first peers.
    pub(super) fn set_initial_peers(&mut self, node: &Node<impl Storage>, transport: &mut impl Transport) {
        self.addresses.set_initial_peers(node, self.asks_listed_servers(node), transport);
    }

    /// Passes a message to the transport, which first gets the addresses of new peers.
    #[inline]
    pub(super) fn send(&mut self, node: &Node<impl Storage>, message: Message, transport: &mut impl Transport) {
        self.addresses.send(node, message, self.asks_listed_servers(node), transport);
    }

    /// Sends a cluster message at once. Like a greeting, it has no term and promises nothing, so it waits for no write.
    /// This release supports these `versions`.
    pub(super) fn send_cluster_message(
        &mut self,
        node: &Node<impl Storage>,
        outgoing: Outgoing,
        versions: Versions,
        transport: &mut impl Transport,
    ) {
        let Outgoing { to, address_of, content } = outgoing;
        let contact = address_of.and_then(|id| self.addresses.contact(node, id));
        // An empty server names no lineage, so that it can ask to be added to any. But it replaces a disk only in the
        // lineage whose leader has addressed that disk.
        let is_open = node.may_change_lineage() && !matches!(content, Content::ReplaceDisk(_));
        let lineage = if is_open { LineageId::UNKNOWN } else { node.lineage() };
        let body = Body::Cluster(Box::new(ClusterMessage { contact, versions, content }));
        self.send(node, Message { lineage, ..node.message(to, Term(0), body) }, transport);
    }

    /// Lets the transport send its messages, and then updates its peers.
    pub(super) fn flush(&mut self, node: &Node<impl Storage>, transport: &mut impl Transport) {
        self.addresses.flush(node, self.asks_listed_servers(node), transport);
    }

    /// Records this server's list of addresses once it `is_ready`, and stores the address book.
    pub(super) fn update_address_book(&mut self, node: &mut Node<impl Storage>, is_ready: bool) {
        self.addresses.update_book(node, is_ready);
    }

    /// Makes a server reachable that a request is about to add.
    pub(super) fn record_new_server(&mut self, node: &Node<impl Storage>, id: NodeId, address: String) {
        self.addresses.record_new_server(node, id, address);
    }

    /// Records the address in a message. It `is_firsthand` if a server of this lineage has sent it about itself.
    pub(super) fn record_contact(&mut self, node: &Node<impl Storage>, contact: &Contact, is_firsthand: bool) {
        self.addresses.contacts.insert(contact, is_firsthand, node.now());
    }

    /// Returns whether the node may get a message of the protocol, considering who has sent it.
    pub(super) fn admit(&mut self, node: &Node<impl Storage>, message: &Message) -> bool {
        let from = message.from;
        self.addresses.contacts.confirm(from, node.now());
        if message.introduces_member() && !self.admit_introduction(node) {
            return false;
        }

        // A non-member must not depose a working leader (fault N6). But the leader itself may be missing in this
        // server's configuration, and without a leader that configuration may be outdated.
        let may_be_member = node.leader().is_none_or(|leader| leader == from) || node.configuration().is_member(from);
        // Any server may exchange greetings, and get data for a repair.
        let is_open_to_all = message.body.is_greeting() || matches!(message.body, Body::Recovery(_));
        // The node refuses a server of another lineage by itself (`greeting.rs`).
        let is_other_lineage = node.lineage().is_known() && message.lineage != node.lineage();
        // This server may lead because it runs on an old copy, from before the sender was added (fault D10).
        let is_own_leader = message.body.is_from_leader()
            && message.to_incarnation.is_known()
            && message.to_incarnation == node.incarnation();
        may_be_member || is_open_to_all || is_other_lineage || is_own_leader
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
