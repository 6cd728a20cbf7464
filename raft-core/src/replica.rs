//! The connection between a [`Node`], its storage, its state machine and its clients.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use crate::node::Node;
use crate::node::status::Status;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::action::Action;
use crate::types::config::Config;
use crate::types::error::{ConfigError, Fault, Refusal, StartError};
use crate::types::event::Event;
use crate::types::message::{Body, Message};
use crate::types::notice::Notice;
use crate::types::{Digest, Entry, LogIndex, NodeId, Payload, Term, WriteId};

pub(crate) mod actions;
pub(crate) mod apply;
pub(crate) mod disk;
mod members;
mod readiness;
mod reads;
pub(crate) mod request;
pub(crate) mod shares;
mod snapshot;
mod writes;

pub use crate::types::entry::apply_state::ApplyState;
pub use crate::types::entry::batch::{Batch, Commands};
pub use crate::types::entry::skip::SkipDecision;
pub use crate::types::message::cluster_request::ClusterRequest;
use actions::StepObserver;
use apply::applier::{Applier, MachineFacts};
use apply::comparison::Comparisons;
pub use apply::decoding::check_entry;
use apply::digests::OwnDigests;
pub use apply::machine_task::MachineTask;
use apply::machine_task::WaitingWork;
use apply::panics::Panics;
pub use apply::replay::Replay;
use apply::{database, decoding};
use disk::growth::Growth;
use disk::seal_timer::SealTimer;
use members::Members;
use readiness::LagMonitor;
use reads::WaitingReads;
pub use request::{Limits, Outcome, Reply, RequestId};
use shares::Shares;
use snapshot::NewSnapshot;
use snapshot::compaction::Compaction;
pub use snapshot::task::{SnapshotRequest, SnapshotTask};
use writes::CatchUp;
pub use writes::decode_task::DecodeTask;
use writes::forwarded::ForwardedWrites;
use writes::own::OwnWrites;
use writes::timers::LeaderClock;

/// A complete server without network and clock. It connects a [`Node`] with a [`Storage`], a [`Transport`] and a
/// [`StateMachine`], and replies to clients.
///
/// The caller runs the event loop. The same `Replica` therefore works over TCP and in a simulator:
///
/// ```text
/// loop {
///     wait until the next tick, a message, a request, or the end of a disk write or a task
///     call the matching input:  tick(), receive(message), submit(id, command), read(id)
///     call set_time(monotonic, unix) and poll()
///     pass take_task() and take_snapshot_task() to other threads, or call run_tasks()
///     send each next_reply() to its client, and log each next_notice()
/// }
/// ```
///
/// A cluster with one server and the `Counter` from the documentation of [`StateMachine`]:
///
/// ```
/// use raft_core::{Config, Configuration, MemStorage, NodeId, Replica};
/// use raft_core::replica::{Limits, Outcome, RequestId};
/// # use raft_core::{Bytes, Digest, StateMachine};
/// # use raft_core::machine::{FrozenState, Position, SnapshotReader};
/// # use raft_core::error::RestoreError;
/// # #[derive(Default)]
/// # struct Counter(u64);
/// # impl StateMachine for Counter {
/// #     fn apply(&mut self, _: &Position, _: &[u8]) -> Bytes { self.0 += 1; self.0.to_string().into() }
/// #     fn query(&self, _: &[u8]) -> Bytes { self.0.to_string().into() }
/// #     fn snapshot(&self) -> FrozenState { FrozenState::from_bytes(self, []) }
/// #     fn restore(&mut self, _: &mut SnapshotReader) -> Result<(), RestoreError> { Ok(()) }
/// #     fn digest(&self) -> Digest { Digest([0; 32]) }
/// # }
///
/// let id = NodeId(1);
/// let storage = MemStorage::new(Configuration::new([id]));
/// let transport = Vec::new(); // collects messages; here there are none
/// let config = Config { boot_id: Some(1), ..Config::new(id) }; // another number at each start
/// let mut replica = Replica::new(config, Limits::default(), storage, transport, Counter::default())?;
/// replica.campaign(); // or wait until enough ticks have passed
/// replica.poll();
///
/// replica.submit(RequestId(7), b"increment");
/// replica.poll();
/// replica.run_tasks();
/// let reply = replica.next_reply().expect("one server commits alone");
/// assert_eq!(reply.request, RequestId(7));
/// assert!(matches!(reply.outcome, Outcome::Applied { reply, .. } if reply == "1"));
/// # Ok::<(), raft_core::error::StartError>(())
/// ```
///
/// # Guarantees
///
/// * Each request gets exactly one reply: executed, refused (not executed, and never will be), or unknown.
/// * Every server accepts commands. Each applies at most once, and those of one server in the order of the calls, also
///   if messages are lost or the leader changes.
/// * A reply to a command leaves after a quorum has committed the command, and after it is durable and applied on this
///   server.
/// * A command enters the log only if the state machine can decode it, and only an operator can skip a committed one.
/// * A snapshot replaces the log only after it was verified.
/// * Commands are written with group commit. They are queued while the disk is busy, and proposed together when it is
///   idle. This needs no timer and adds no latency.
#[derive(Debug)]
pub struct Replica<S, T, M> {
    node: Node<S>,
    transport: T,
    /// `None` while a [`MachineTask`] has it.
    applier: Option<Applier<M>>,
    /// As of the last finished task.
    facts: MachineFacts,
    /// For the next tasks.
    waiting_work: VecDeque<WaitingWork>,
    panics: Panics,
    limits: Limits,
    pub(crate) shares: Shares,
    /// As of the last entry that was passed to a task.
    apply_state: ApplyState,
    /// The last entry that the state had at the start, with its term. A database may be ahead of the snapshot.
    stored: (LogIndex, Term),
    /// The last entry whose digest the log had at the start, with its term.
    recorded_at_start: (LogIndex, Term),
    /// The entry of the last restore or forced recovery that the state lacked at the start, or 0.
    last_recovery: LogIndex,
    comparisons: Comparisons,
    clock: LeaderClock,
    own_writes: OwnWrites,
    forwarded_writes: ForwardedWrites,
    catch_up: CatchUp,
    /// The role at the last change of the leader.
    was_leader: bool,
    lag: LagMonitor,
    reads: WaitingReads,
    members: Members,
    /// The last write that has begun. Equal to `durable` when the disk is idle.
    begun: WriteId,
    durable: WriteId,
    actions: Vec<Action>,
    events: VecDeque<Event>,
    replies: VecDeque<Reply>,
    notices: VecDeque<Notice>,
    transferred_when_full: bool,
    /// Whether the last message with entries or a chunk was dropped for lack of space.
    is_dropping_data: bool,
    growth: Growth,
    compaction: Compaction,
    snapshot: Option<NewSnapshot>,
    /// They free the states of cancelled snapshots, which takes long (fault P9).
    discard_tasks: Vec<SnapshotTask>,
    snapshot_attempts: u64,
    /// A snapshot was requested while it could not begin.
    is_snapshot_requested: bool,
    /// The progress of the current restore.
    restored_bytes: u64,
    seal: SealTimer,
    observer: Option<StepObserver<S>>,
}

// Inputs.
impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Starts a server from the content of its storage. `machine` must be empty: the server restores its snapshot into
    /// it, or opens its [database](crate::machine::DurableState), and applies the later log entries again.
    ///
    /// # Errors
    /// The configuration is invalid or has no [`boot_id`](Config::boot_id), the storage cannot be read, the database does not
    /// fit the log, or this program cannot apply the snapshot or an entry after it.
    pub fn new(config: Config, limits: Limits, storage: S, transport: T, machine: M) -> Result<Self, StartError> {
        let own_writes = OwnWrites::new(config.id, config.boot_id.ok_or(ConfigError::NoBootId)?, &limits);
        let versions = machine.versions();
        if !(1..=versions.newest).contains(&versions.oldest) {
            return Err(ConfigError::Versions.into());
        }
        decoding::check_configurations::<M>(&storage, versions)?;
        let node = Node::new(node_config(config, &limits, &storage, &machine), storage)?;
        let mut applier = Applier::new(machine, node.config().skippable);
        let (stored, snapshot_bytes) = database::load_state(&node, &mut applier)?;
        let mut panics = Panics::new(node.config().panic.clone());
        let findings =
            decoding::check_log::<M>(node.storage(), stored.index, stored.apply_state.clone(), versions, |entry| {
                panics.record(entry)
            })?;
        members::check_initial_member(&node)?;
        if let Some(version) = node.config().initial_version.filter(|it| node.is_empty() && !versions.contains(*it)) {
            return Err(ConfigError::InitialVersion { version, supported: versions }.into());
        }
        let mut recorded_at_start = Default::default();
        if limits.compares_states() {
            let digests =
                applier.digests.insert(OwnDigests::new(stored.index, node.log().last().index, findings.disputed));
            for digest_entry in findings.last_whole_digest.into_iter().chain(findings.last_digest) {
                digests.expect(digest_entry);
                recorded_at_start = (digest_entry.index, node.storage().term(digest_entry.index)?);
            }
        }
        let mut replica = Self {
            recorded_at_start,
            last_recovery: findings.last_recovery,
            comparisons: Comparisons::default(),
            stored: (stored.index, stored.term),
            apply_state: stored.apply_state,
            clock: LeaderClock::default(),
            compaction: Compaction::new(&node.storage().snapshot_meta()?, snapshot_bytes, stored.applied_bytes),
            members: Members::new(&node),
            shares: Shares::new(node.config(), &limits),
            node,
            transport,
            facts: applier.facts,
            applier: Some(applier),
            waiting_work: VecDeque::new(),
            panics,
            limits,
            own_writes,
            forwarded_writes: ForwardedWrites::default(),
            catch_up: CatchUp::Unknown,
            was_leader: false,
            lag: LagMonitor::default(),
            reads: WaitingReads::default(),
            begun: WriteId(0),
            durable: WriteId(0),
            actions: Vec::new(),
            events: VecDeque::new(),
            replies: VecDeque::new(),
            notices: VecDeque::new(),
            transferred_when_full: false,
            is_dropping_data: false,
            growth: Growth::default(),
            snapshot: None,
            discard_tasks: Vec::new(),
            snapshot_attempts: 0,
            restored_bytes: 0,
            is_snapshot_requested: false,
            seal: SealTimer::default(),
            observer: None,
        };
        replica.update_digest_progress();
        Ok(replica)
    }

    /// Advances time by one tick, the unit of all timeouts in [`Config`].
    pub fn tick(&mut self) {
        if let Some(snapshot) = &mut self.snapshot {
            snapshot.pace.tick();
        }
        self.clock.has_ticked = true;
        self.tick_writes();
        self.report_stored();
        self.tick_growth();
        self.handle(Event::Tick);
        self.tick_readiness();
        self.tick_members();
        self.tick_comparisons();
        // After all steps that can make this server ready: an `add` that follows its readiness must be newer than its list.
        if !self.is_halted() {
            self.update_address_book();
        }
        let is_writing = self.is_writing() || self.shares.is_disk_busy;
        if self.seal.tick((self.durable, self.node.commit_index()), is_writing) && !self.is_halted() {
            self.seal();
        }
    }

    /// Marks the log in the storage as complete. Call it before the server stops; while it runs, [`tick`](Self::tick)
    /// does it shortly after each write.
    pub fn seal(&mut self) {
        let commit_index = self.node.commit_index();
        self.node.storage_mut().seal(commit_index);
    }

    /// Handles a message from another server. Drops it if it needs more free space than the disk has.
    pub fn receive(&mut self, message: Message) {
        if let Some(task) = self.begin_receive(message) {
            self.finish_receive(task.run());
        }
    }

    fn handle_message(&mut self, message: Message) {
        let Some(message) = self.admit(message) else { return };
        if matches!(message.body, Body::Receiving) && self.node.leader() == Some(message.from) {
            self.own_writes.window.data_arrives();
        }
        let has_space = self.has_space_for(&message);
        if has_space && !self.take_permit_for(&message.body) {
            return;
        }
        match &message.body {
            Body::AppendEntries(append) if append.entries.is_empty() => {}
            // It follows a gap, so it does not replace the dropped entries.
            Body::AppendEntries(append) if has_space && append.prev_log_index > self.node.log().last().index => {}
            body if body.carries_data() => self.is_dropping_data = !has_space,
            _ => {}
        }
        if has_space {
            self.handle(Event::Message(message));
        } else {
            mark!(FullDiskLoses);
            self.drop_for_space(&message);
        }
    }

    /// Reports that the transport has lost messages to `peer`.
    pub fn unreachable(&mut self, peer: NodeId) {
        if self.node.leader() == Some(peer) {
            self.own_writes.window.messages_lost();
        }
        self.forget_older_release(peer);
        self.handle(Event::Unreachable(peer));
    }

    /// Reports that the next tick is late: see [`Event::TicksSkipped`].
    pub fn skip_ticks(&mut self, count: u32) {
        self.handle(Event::TicksSkipped(count));
    }

    /// Reports whether clients wait for the changes of this server's state: see [`Event::SetWatched`].
    pub fn set_watched(&mut self, is_watched: bool) {
        self.handle(Event::SetWatched(is_watched));
    }

    /// Reports that a part of a message from `peer` has arrived: see [`Event::Receiving`].
    pub fn receiving(&mut self, peer: NodeId) {
        // Data that will be dropped is no progress. The leader would keep its log for this server.
        if !self.is_dropping_data {
            self.handle(Event::Receiving(peer));
        }
    }

    /// Reports a member that may have data but cannot respond: see [`Event::PeerCannotGreet`].
    pub fn peer_cannot_greet(&mut self) {
        self.handle(Event::PeerCannotGreet);
    }

    /// Starts an election now, unless this server is the leader.
    pub fn campaign(&mut self) {
        self.handle(Event::Campaign);
    }

    /// Transfers leadership to the most up-to-date voter, if this server is the leader. Call it before a planned
    /// shutdown.
    pub fn resign_leadership(&mut self) {
        self.handle(Event::ResignLeadership);
    }

    /// Checks which writes are durable, proposes or forwards queued commands, and writes the next chunk of a snapshot
    /// if it is due. Call it after other inputs, and whenever the storage has completed a write.
    pub fn poll(&mut self) {
        self.check_overdue_timer();
        self.release_held_reads();
        while self.check_writes() {
            self.poll_panic();
            self.start_catch_up();
            self.poll_trial();
            if self.due_bytes() > 0 {
                self.send_batches();
            } else if self.may_continue_snapshot() {
                self.continue_snapshot();
            } else {
                self.begin_comparison_if_due();
                return self.check_free_space();
            }
        }
    }

    /// The first part of [`poll`](Self::poll): handles the writes that have become durable, but proposes nothing. Returns
    /// the size in bytes of the commands that are ready to be sent. The caller may send replies and submit more
    /// commands before it calls `poll`, for a larger batch. If the result is 0, call `poll` at once.
    pub fn poll_writes(&mut self) -> usize {
        if self.check_writes() { self.due_bytes() } else { 0 }
    }

    /// Returns `false` if the storage has failed.
    fn check_writes(&mut self) -> bool {
        loop {
            match self.node.storage_mut().persisted() {
                Ok(durable) if durable > self.durable => {
                    self.durable = durable;
                    self.handle(Event::Persisted(durable));
                }
                Ok(_) => return true,
                Err(error) => {
                    self.handle(Event::WriteFailed(error));
                    return false;
                }
            }
        }
    }
}

// Outputs.
impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// The next reply to a client.
    pub fn next_reply(&mut self) -> Option<Reply> {
        self.replies.pop_front()
    }

    /// The next event for operators, such as a role change or a halt. Only the last 100 are kept.
    pub fn next_notice(&mut self) -> Option<Notice> {
        self.notices.pop_front()
    }

    /// The status, for operators and metrics.
    #[must_use]
    pub fn status(&self) -> Status {
        let status = self.node.status();
        let growth_refusal = self.growth_refusal(0);
        Status {
            readiness: self.readiness(),
            has_free_space: status.has_free_space && growth_refusal != Some(Refusal::DiskFull),
            state_bytes: self.facts.usage.size,
            growth_refusal,
            members: self.member_statuses(),
            is_changing: self.is_changing(),
            snapshot_progress: self.snapshot_progress(),
            version: self.apply_state.version(),
            upgrade: self.pending_upgrade(),
            skipped: self.apply_state.skipped.clone(),
            fault: self.blocking_panic().cloned().map(Fault::Panicked).or(status.fault),
            ..status
        }
    }

    /// The protocol state and the log.
    #[must_use]
    pub const fn node(&self) -> &Node<S> {
        &self.node
    }

    /// The storage, for example to flush or close it. Only the replica may write to it.
    pub const fn storage_mut(&mut self) -> &mut S {
        self.node.storage_mut()
    }

    /// The state machine, as of the last applied entry. `None` while a [`MachineTask`] has it.
    #[must_use]
    pub fn machine(&self) -> Option<&M> {
        self.applier.as_ref().map(|applier| &applier.machine)
    }

    /// The number of commands applied since the start, without those of a running [`MachineTask`].
    #[must_use]
    pub const fn applied_commands(&self) -> u64 {
        self.facts.commands
    }

    /// The transport.
    pub const fn transport_mut(&mut self) -> &mut T {
        &mut self.transport
    }

    /// The commands that are not proposed or forwarded yet, oldest first.
    pub fn queued_commands(&self) -> impl Iterator<Item = &[u8]> {
        self.own_writes.unsent_commands()
    }

    /// Whether no write is in progress, no command is ready to be sent, and the state machine has no work. Always `true`
    /// once the server has halted.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        let machine_is_idle = !self.is_machine_away() && (self.waiting_work.is_empty() || self.blocked_at().is_some());
        self.is_halted() || (self.durable == self.begun && self.due_bytes() == 0 && machine_is_idle)
    }

    /// Whether the server has stopped after the error in [`Status::fault`]. It then refuses every request.
    #[must_use]
    pub const fn is_halted(&self) -> bool {
        self.node.is_halted()
    }
}

/// The configuration with which a [`Replica`] runs its node. `machine` is in its initial state.
fn node_config(mut config: Config, limits: &Limits, storage: &impl Storage, machine: &impl StateMachine) -> Config {
    config.tail_bytes = config.tail_bytes.min(limits.snapshot_every_bytes.unwrap_or(usize::MAX));
    // The second half may differ between releases.
    config.shared_settings.set("initial state", format_args!("{:.32}", machine.digest()));
    if let Some(every) = limits.state_digest_every.filter(|every| *every > 0) {
        config.shared_settings.set("state digest interval", every);
    }
    let sample = Entry { index: LogIndex(1), term: Term(1), payload: Payload::Noop };
    if let Some(digest) = storage.link(&Digest([0; 32]), &sample) {
        config.shared_settings.set("hash chain of the storage", format_args!("on ({digest:.8})"));
    }
    config
}
