//! One Raft server as a deterministic state machine: [`Node::step`] takes an event and returns actions.
//!
//! A node does no I/O and has no clock. Its caller, usually a `Replica`, reports ticks, messages and completed writes
//! as events, and performs the actions.
//!
//! This file has the state of Figure 2 of the Raft paper, and passes each event to the file of its section of the
//! paper: `election.rs`, `replication.rs` and so on. These section files never call each other. Their shared code is in
//! the folder `node/`:
//!
//! * `roles.rs`: the transitions between the roles.
//! * `log_changes.rs`: changes of the log, and with it of the configuration in effect.
//! * `output.rs`: messages and writes. No message leaves before the writes that it depends on are durable.
//! * `settle.rs`: follow-ups across sections, in a fixed order. For example, a commit releases reads that wait for it.
//! * `status.rs`: conditions that several sections test, and the status for operators.
//! * `view.rs`: read access for a `Replica`. The fields are private to this folder, so only a step changes them.

use alloc::borrow::Cow;
use alloc::boxed::Box;
use alloc::collections::VecDeque;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use crate::traits::storage::Storage;
use crate::types::action::{Action, HardState, RoleName};
use crate::types::config::{Config, FormerMembership, LeaderLease};
use crate::types::error::{Fault, PeerFault, StartError, StorageError};
use crate::types::event::Event;
use crate::types::message::{Body, Message};
use crate::types::settings::{OwnSettings, SharedSettings};
use crate::types::{Digest, Entry, Incarnation, LineageId, LogIndex, NodeId, Term, WriteId};
use extensions::founding::FOUNDING_TERM;
use extensions::slow_link::SlowTransfers;
use extensions::succession::Succession;
use state::configurations::Configurations;
use state::disk_identity::{DiskIdentity, HandledMessage, ReplacementReport};
use state::disk_latency::DiskLatency;
use state::forwarded_reads::ForwardedReads;
use state::founding::Founding;
use state::known_peers::KnownPeers;
use state::log::Log;
use state::read_rounds::ConfirmedRead;
use state::role::Role;
use state::snapshot_transfer::{IncomingSnapshot, OwnSnapshot};
use state::write_gate::WriteGate;

pub(crate) mod dissertation;
pub(crate) mod extensions;
mod log_changes;
mod output;
pub mod paper;
mod roles;
mod settle;
pub(crate) mod state;
pub(crate) mod status;
mod view;

/// The protocol state of one server. The documentation of the crate explains how to use it.
#[derive(Clone, Debug)]
pub struct Node<S> {
    config: Config,
    storage: S,
    /// This server's id and disk (`incarnation.rs`).
    identity: DiskIdentity,
    /// The settings that must be equal on all servers (`greeting.rs`).
    settings: OwnSettings,
    /// The peers that this server waits for, or refuses (`greeting.rs`).
    peers: KnownPeers,
    /// The voters that have reported what they know, while the storage is a copy (`copied_storage.rs`).
    copy_witnesses: Vec<NodeId>,
    /// This server's promise and proposal while it is empty (`founding.rs`). The promise is persistent.
    founding: Founding,
    /// The sender of the message that the current step handles, so that a response goes to the same disk. `None` for
    /// other events.
    handled: Option<HandledMessage>,
    /// The sender of the last message from a leader, and its disk. Valid only while it leads: afterwards it may be
    /// replaced.
    leader_disk: (NodeId, Incarnation),
    /// Whether this server is empty, and its cluster expects another disk under its id (`incarnation.rs`).
    has_lost_disk: bool,
    /// A halted sole founder's membership in its previous cluster (`lineage.rs`).
    other_cluster: Option<FormerMembership>,

    // Persistent state (Figure 2).
    current_term: Term,
    voted_for: Option<NodeId>,
    log: Log,
    /// Identifies the beginning of the log (`lineage.rs`). Also persistent.
    lineage: LineageId,
    /// Also persistent: see [`HardState::has_joined`].
    has_joined: bool,
    /// Whether the persistent state besides the log, the *hard state*, has changed and is not written yet.
    hard_state_changed: bool,

    /// Follower, candidate or leader, with the volatile state that belongs to the role.
    role: Role,
    /// The members of the cluster, now and as of earlier entries.
    configurations: Configurations,
    /// Messages that wait for writes.
    gate: WriteGate,
    /// Latency of this server's disk, which the timeouts depend on.
    disk: DiskLatency,
    /// Actions of the current step.
    actions: Vec<Action>,

    /// Number of ticks since this node was created.
    now: u64,
    /// Ticks since this server last received a leader's message, granted a vote or started an election.
    election_elapsed: u32,
    /// The value of `election_elapsed` at which this server starts an election.
    randomized_election_timeout: u32,
    rng: ChaCha8Rng,
    /// Whether the caller has asked for an election that could not begin yet.
    is_campaign_due: bool,
    /// `Some` while this server replaces a leader that has stopped (`succession.rs`).
    succession: Option<Succession>,
    /// Tick before which this server does not vote, because a leader's lease may rely on it (`lease.rs`).
    lease_promise_end: u64,
    /// Tick before which this server asks its leader to announce each commit: see [`Event::SetWatched`].
    watched_until: u64,

    /// The peers from which a part of a message has arrived since the last tick (`slow_link.rs`).
    receiving_from: Vec<NodeId>,
    /// Tick before which [`is_transferring`](Self::is_transferring) holds.
    transferring_until: u64,
    slow_transfers: SlowTransfers,

    /// Reads that wait until their index is applied.
    confirmed_reads: VecDeque<ConfirmedRead>,
    /// Reads of a follower that wait for the leader.
    forwarded_reads: ForwardedReads,

    /// The write that installs the latest snapshot.
    last_install: WriteId,
    incoming_snapshot: Option<Box<IncomingSnapshot>>,
    own_snapshot: Option<Box<OwnSnapshot>>,

    // These conditions are reported only once.
    /// The leader whose log has other digests than this one.
    diverged_leader: Option<NodeId>,
    replacement_report: ReplacementReport,
    reported_role: (RoleName, Term, Option<NodeId>),

    /// Why this node has halted.
    fault: Option<Fault>,
}

impl<S: Storage> Node<S> {
    /// Creates a node with the state of its storage. "When servers start up, they begin as followers" (§5.2).
    ///
    /// **The caller restores the state machine**, to the state after the entry [`last_applied`](Self::last_applied). If
    /// that is 0, this is the initial state. Otherwise it is the storage's snapshot, which [`Storage::snapshot_chunk`]
    /// reads with that index. No action asks for this: [`Action::Restore`] is only for a received snapshot, and
    /// [`Action::Apply`] begins with the next entry. A state that survives restarts must skip the entries that it has.
    ///
    /// # Errors
    /// The configuration is invalid, or the storage cannot be read or belongs to another server.
    pub fn new(config: Config, storage: S) -> Result<Self, StartError> {
        config.validate()?;
        let on_disk = storage.hard_state()?;
        // A reset has emptied the storage, but the server still belongs to its former lineage.
        let stored = match config.rejoin {
            Some(former) if former.lineage.is_known() && !on_disk.adopted_lineage().is_known() => {
                HardState { current_term: on_disk.current_term.max(FOUNDING_TERM), lineage: former.lineage, ..on_disk }
            }
            _ => on_disk,
        };
        let HardState { current_term, voted_for, has_joined, .. } = stored;
        let configurations = Configurations::open(&storage)?;
        configurations.check_owner(config.id, storage.incarnation())?;
        let log = Log::open(&storage, config.tail_bytes)?;
        check_log(&log, current_term)?;

        // An empty storage records that its server joins a cluster, so that it founds none by itself after a restart
        // with other options. A storage that was created to join has no initial members.
        let joins = !config.is_initial_member || configurations.current().voters().is_empty();
        let begins_to_join = joins && !has_joined && log.last().index == LogIndex(0);
        let identity = DiskIdentity { id: config.id, incarnation: storage.incarnation() };
        // The paper's protocol has no greetings to wait for.
        let start_wait_ticks =
            if identity.incarnation.is_known() { config.election_timeout_ticks.min(config.discovery_ticks) } else { 0 };

        let mut node = Self {
            rng: ChaCha8Rng::seed_from_u64(config.seed),
            settings: OwnSettings::new(shared_settings(&config, &storage)),
            peers: KnownPeers::new(start_wait_ticks, config.discovery_ticks),
            copy_witnesses: Vec::new(),
            founding: Founding { promise: stored.promise(), ..Founding::default() },
            config,
            storage,
            identity,
            handled: None,
            // A placeholder until the first message from a leader. An unknown incarnation means any disk.
            leader_disk: (NodeId(0), Incarnation::UNKNOWN),
            has_lost_disk: false,
            other_cluster: None,
            current_term,
            voted_for,
            log,
            lineage: stored.adopted_lineage(),
            has_joined: has_joined || begins_to_join,
            hard_state_changed: begins_to_join || stored != on_disk,
            role: Role::Follower { leader: None },
            configurations,
            gate: WriteGate::default(),
            disk: DiskLatency::default(),
            actions: Vec::new(),
            now: 0,
            election_elapsed: 0,
            randomized_election_timeout: 0,
            is_campaign_due: false,
            succession: None,
            lease_promise_end: 0,
            // A node counts as watched until its caller reports otherwise.
            watched_until: u64::MAX,
            receiving_from: Vec::new(),
            transferring_until: 0,
            slow_transfers: SlowTransfers::default(),
            confirmed_reads: VecDeque::new(),
            forwarded_reads: ForwardedReads::default(),
            last_install: WriteId(0),
            incoming_snapshot: None,
            own_snapshot: None,
            diverged_leader: None,
            replacement_report: ReplacementReport::CheckDue,
            reported_role: (RoleName::Follower, current_term, None),
            fault: None,
        };

        node.check_no_other_cluster()?;
        node.reset_election_timer();
        if node.current_term > Term(0) && node.may_have_other_leader() {
            // This server may have promised its leader not to vote, shortly before it restarted.
            node.renew_lease_promise();
        }
        Ok(node)
    }

    /// Handles one event. Returns the actions that the caller must perform.
    pub fn step(&mut self, event: impl Into<Event>) -> Vec<Action> {
        let mut actions = Vec::new();
        self.step_into(event, &mut actions);
        actions
    }

    /// Handles one event. Appends the actions to the caller's buffer, which can be reused.
    pub fn step_into(&mut self, event: impl Into<Event>, actions: &mut Vec<Action>) {
        self.handle(event.into());
        // Swapping the buffers saves the copy, and both keep their capacity.
        if actions.is_empty() {
            core::mem::swap(actions, &mut self.actions);
        } else {
            actions.append(&mut self.actions);
        }
    }

    /// Entries of an [`Apply`](Action::Apply) action, starting with `first`. Returns at least one, but not always all
    /// up to `last`: continue after the last one returned.
    ///
    /// # Errors
    /// The storage cannot be read, or the log does not have these entries.
    pub fn entries(&self, first: LogIndex, last: LogIndex) -> Result<Cow<'_, [Entry]>, StorageError> {
        self.log.entries(&self.storage, first, last)
    }

    /// Digest of the entry at `index`; `None` if the storage computes no digests.
    ///
    /// # Errors
    /// The storage cannot be read, or the log does not have the entry.
    pub fn digest(&self, index: LogIndex) -> Result<Option<Digest>, StorageError> {
        self.log.entry_meta(&self.storage, index).map(|entry| entry.digest)
    }

    /// The storage, for starting writes.
    pub const fn storage_mut(&mut self) -> &mut S {
        &mut self.storage
    }

    /// The storage.
    pub const fn storage(&self) -> &S {
        &self.storage
    }

    /// Runs one step. A fault halts the node. Debug builds then check the invariants of the protocol.
    fn handle(&mut self, event: Event) {
        // A halted node takes no part in the protocol. It still refuses requests, so that no caller waits forever. It
        // also answers greetings and recovery messages, because it may have the only copy of the data.
        if self.fault.is_some() {
            self.actions.extend(event.refused_by_halted());
            if let Event::Message(message) = &event {
                self.answer_greeting(message);
                self.answer_recovery(message);
            }
            return;
        }

        #[cfg(debug_assertions)]
        let before = paper::invariants::Summary::of(self);
        match self.dispatch(event) {
            Ok(()) => self.finish_step(),
            Err(fault) => self.halt(fault),
        }
        #[cfg(debug_assertions)]
        {
            let violation = paper::invariants::check_state(self)
                .and_then(|()| paper::invariants::check_transition(&before, &paper::invariants::Summary::of(self)));
            debug_assert_eq!(violation, Ok(()), "an invariant of the protocol is violated");
        }
    }

    /// Passes an event to its handler.
    fn dispatch(&mut self, event: Event) -> Result<(), Fault> {
        match event {
            Event::Tick => self.on_tick()?,
            Event::Message(message) => {
                let result = self.on_message(message);
                // This precedes the `?`, so that `handled` does not outlive a step that fails.
                self.handled = None;
                result?;
            }
            Event::Propose(payloads) => self.on_propose(payloads)?,
            Event::Forward(payload) => self.forward(payload),
            Event::ConfirmForward(follower, response) => self.confirm_forward(follower, response),
            Event::Read(read) => self.on_read(read),
            Event::SetWatched(is_watched) => self.set_watched(is_watched),
            Event::RequestReadIndex => self.request_read_index_if_idle(),
            Event::PipelineReads => self.on_pipeline_reads(),
            Event::Init(members) => self.on_init(members.map(|members| *members)),
            Event::StandIn(proposal) => self.advance_founding(Some(*proposal)),
            Event::Campaign => self.on_campaign()?,
            Event::ChangeMembership(change) => self.on_membership_change(change)?,
            Event::ReplaceDisk(member, disk) => self.on_replace_disk(member, disk)?,
            Event::TransferLeadership(target) => self.on_transfer_leadership(target),
            Event::ResignLeadership => self.transfer_to_best_voter(),
            Event::Persisted(write) => self.on_persisted(write)?,
            Event::WriteFailed(error) => return Err(error.into()),
            Event::Applied(index) => {
                self.log.applied(index, self.config.cache_bytes);
                self.configurations.forget_before(self.log.last_applied());
                self.release_reads();
            }
            Event::AppliedBeforeRestart(index, term) => self.on_applied_before_restart(index, term),
            Event::SnapshotChunk { chunk, discards_tail } => self.on_own_snapshot_chunk(chunk, discards_tail)?,
            Event::SnapshotOutOfSpace => self.on_snapshot_out_of_space(),
            Event::SnapshotUnreadable(reason) => self.on_snapshot_unreadable(reason),
            Event::Restored(index) => self.on_restored(index)?,
            Event::RestoreFailed(index) => self.on_restore_failed(index),
            Event::TicksSkipped(count) => self.on_ticks_skipped(count),
            Event::Unreachable(peer) => self.on_unreachable(peer),
            Event::PeerStopped(peer) => self.on_peer_stopped(peer)?,
            Event::Receiving(peer) => self.on_receiving(peer),
            Event::PeerCannotGreet => self.prolong_discovery(),
            Event::SetLimits { max_uncommitted_bytes, cache_bytes, tail_bytes } => {
                self.config.max_uncommitted_bytes = max_uncommitted_bytes;
                self.config.cache_bytes = cache_bytes;
                self.config.tail_bytes = tail_bytes;
                self.log.set_limits(cache_bytes, tail_bytes);
            }
            Event::StateDigested(report) => self.on_own_state_report(report)?,
            Event::MachineFailed(fault) => return Err(*fault),
        }
        Ok(())
    }

    /// Advances all timers by one tick.
    fn on_tick(&mut self) -> Result<(), Fault> {
        self.now = self.now.saturating_add(1);
        let is_disk_idle = self.gate.is_idle();
        self.disk.tick(is_disk_idle);
        // The groups of a host queue for the threads that write their logs. That is no stall while the queue advances.
        let queue_position = if is_disk_idle { None } else { self.storage.queue_position() };
        self.disk.set_queue_position(queue_position);

        self.tick_forwarded_reads();
        self.tick_founding();
        self.tick_greetings();
        self.tick_copy();
        self.resume_campaign()?;
        self.tick_receiving();

        if !matches!(self.role, Role::Leader(_)) {
            return self.tick_election();
        }
        if let Some(reason) = self.reason_to_step_down() {
            self.step_down(self.current_term, reason);
        } else {
            self.tick_transfer();
            self.tick_heartbeat();
        }
        Ok(())
    }

    /// Followers 1 (Figure 2): checks the term of a message, and passes it to its handler.
    fn on_message(&mut self, message: Message) -> Result<(), Fault> {
        if message.to != self.config.id || message.from == self.config.id {
            self.drop_message(message.from, PeerFault::Misrouted);
            return Ok(());
        }
        // A server that repairs its storage may have lost its term and its settings, so the checks below do not apply.
        if self.answer_recovery(&message) {
            return Ok(());
        }

        // Terms and logs can only be compared within one lineage, and between servers with equal settings.
        if !self.admit(&message)? {
            return Ok(());
        }

        let Message { from, term, from_incarnation, to_incarnation, body, .. } = message;
        self.handled = Some(HandledMessage { from, from_incarnation, names_this_disk: to_incarnation.is_known() });
        if !self.adopt_term(from, term, &body) {
            return Ok(());
        }
        // A response counts only if it comes from the disk that the configuration records: a new disk has lost its
        // votes.
        if !self.recognize_sender(from, from_incarnation, &body) {
            return Ok(());
        }

        match body {
            // A leader's message first makes this server its follower. That fails if the term has another leader, which
            // only a faulty server can cause. The message is then dropped.
            _ if body.is_from_leader() && !self.follow(from) => {}
            Body::PreVote(request) => {
                self.forget_former_leader(from, &request);
                self.rank_successor(from, &request)?;
                self.on_pre_vote(from, request);
            }
            Body::PreVoteResponse(response) => self.on_pre_vote_response(from, response)?,
            Body::RequestVote(request) => self.on_request_vote(from, request),
            Body::RequestVoteResponse(response) => self.on_request_vote_response(from, response)?,
            Body::AppendEntries(request) => self.on_append_entries(from, request)?,
            Body::AppendEntriesResponse(response) => self.on_append_entries_response(from, response)?,
            Body::Heartbeat(request) => self.on_heartbeat(from, request),
            Body::HeartbeatResponse(response) => self.on_heartbeat_response(from, response)?,
            Body::InstallSnapshot(chunk) => self.on_install_snapshot(from, chunk)?,
            Body::InstallSnapshotResponse(response) => self.on_install_snapshot_response(from, response)?,
            Body::TimeoutNow => self.on_timeout_now()?,
            Body::ReadIndex(request) => self.on_read_index(from, request, self.lease_remaining().is_some())?,
            Body::ReadIndexResponse(response) => self.on_read_index_response(from, response),
            Body::StateDigest(report) => self.on_state_report(from, &report)?,
            Body::Receiving => self.on_peer_receiving(from),
            Body::Greeting(_) | Body::OpeningGreeting(_) | Body::Recovery(_) => {} // Handled above.
            Body::Cluster(_) => {}                                                 // For a `Replica`.
            Body::Forward(request) => self.on_forward(from, *request),
            Body::ForwardResponse(response) => self.on_forward_response(from, *response),
        }

        // The message may have shown the leader a disk that the configuration does not record yet.
        self.record_incarnations()
    }

    /// Commits an entry that the state machine had applied before the restart, if the log has it. Only committed
    /// entries are applied, so this is safe.
    ///
    /// A restarted leader may have no other evidence of that commit. It must apply the entries before it can create a
    /// snapshot, and it may be unable to commit anything in its term before a follower has that snapshot.
    fn on_applied_before_restart(&mut self, index: LogIndex, term: Term) {
        if self.log.term(&self.storage, index) == Ok(term) {
            self.log.commit(index);
        }
    }

    /// Starts a linearizable read. A leader confirms its leadership, and any other server asks its leader.
    fn on_read(&mut self, read: crate::types::ReadId) {
        if matches!(self.role, Role::Leader(_)) {
            self.read_as_leader(read, self.lease_remaining().is_some());
        } else {
            self.read_as_follower(read);
        }
    }

    /// Whether [`Event::PipelineReads`] would have an effect: reads wait, and the limits allow a further round or
    /// request.
    pub(crate) fn may_pipeline_reads(&self) -> bool {
        self.may_start_read_round() || self.may_request_read_index()
    }

    /// Begins a further round or request for the waiting reads.
    fn on_pipeline_reads(&mut self) {
        if self.may_start_read_round() {
            mark!(RoundPipelined);
            self.start_read_round();
        } else if self.may_request_read_index() {
            mark!(RequestPipelined);
            self.request_read_index();
        }
    }
}

/// Checks that the log, the snapshot and the term of a storage fit together. No crash can separate them, so a violation
/// means damage.
fn check_log(log: &Log, current_term: Term) -> Result<(), StorageError> {
    let start = log.compacted_index();
    let snapshot = log.snapshot_index();
    let commit = log.commit_index();
    let is_contiguous = start <= snapshot && commit <= log.last().index;
    if log.last().term > current_term || !is_contiguous {
        let what = format!(
            "current term {current_term}, snapshot at {snapshot}, committed up to {commit}, log after {start} up to \
                 {:?}: the last entry's term is too new, or the snapshot or a committed entry lies outside the log",
            log.last()
        );
        return Err(StorageError::Damaged { place: String::from("hard state"), what });
    }
    Ok(())
}

/// Returns the settings that a node with this storage compares with its peers: the application's, and those on which
/// the safety of the protocol depends.
fn shared_settings(config: &Config, storage: &impl Storage) -> SharedSettings {
    let mut settings = config.shared_settings.clone();
    // A voter with a shorter timeout could elect a new leader while the lease of the old one is still valid.
    if let Some(LeaderLease { drift_ticks }) = config.lease {
        let timeout = config.election_timeout_ticks;
        let lease = format_args!("a drift of {drift_ticks} in an election timeout of {timeout} ticks");
        settings.set(SharedSettings::LEASES, lease);
    }
    if storage.incarnation().is_known() {
        settings.set("incarnations", "on");
    }
    settings
}

/// The most heartbeat rounds, `ReadIndex` requests or partial batches that a server has in flight, also if the other
/// side is silent. A `Replica` begins one per millisecond, so this covers a round trip between continents.
pub(crate) const IN_FLIGHT_MAX: usize = 256;
