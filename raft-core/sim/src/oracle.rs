//! The oracle checks the invariants of Raft on the whole cluster, after every *input* of every server: a message, a
//! tick, a request or the end of a sync.
//!
//! It does not rely on what a server claims. A wrapper around the storage (`WatchedStorage`) reports each write when it
//! begins and when it is durable. From these reports, the server's *tap* rebuilds its log, term and vote. A wrapper
//! around the state machine (`WatchedMachine`) reports each command that is applied. `oracle/recovery.rs` defines
//! *lineage* and *outsider*, and `oracle/states.rs` defines *dispute*.
//!
//! # From a violation to its check
//!
//! A violation has the form `time: rule: details`. Find the rule in this list. If several files check it, search them
//! for the words of the details.
//!
//! * `oracle.rs`: commit evidence; durable responses; durable state; no unverified answers; state machine safety
//! * `oracle/audit.rs`: budgets; configurations; equal logs; equal states; match index is durable;
//!   nothing is sent too early; order; settled; snapshots; the log matches the writes
//! * `oracle/past.rs`: election safety; equal applies; equal states; log matching; one vote per term;
//!   state machine safety
//! * `oracle/reads.rs`: no stale reads
//! * `oracle/recovery.rs`: acknowledged writes stay; lineages are not mixed; no second cluster
//! * `oracle/states.rs`: servers with a different state stop; the past stays
//! * `oracle/steps.rs`: applied is committed; applied never falls; commit by counting only in the own term;
//!   commit evidence; commit never falls; configurations; election evidence; leader append-only; leader completeness;
//!   order; readiness; term and vote; voters have no later log
//! * `oracle/submissions.rs`: fencing; writes apply once and in order
//! * `oracle/tap.rs`: a vote is durable; acknowledged is durable; appends; applied is durable; committed entries stay;
//!   configurations; durable state; durable term and vote; no commands on a full disk; nothing is sent too early;
//!   snapshots; term and vote
//! * `oracle/times.rs`: equal applies; log time
//! * `oracle/transfers.rs`: transfers continue
//! * `world.rs`: traffic
//! * `world/clocks.rs`: timers fire
//! * `world/damage.rs`, `world/recovery.rs`: recovery
//! * `world/first_start.rs`: founding
//! * `world/foreign_leader.rs`: two histories
//! * `world/group.rs`: deleting; preferred leader; routing; starts
//! * `world/healing.rs`: healing; linearizable; readiness; settled
//! * `world/hung.rs`: handover
//! * `world/init.rs`: init
//! * `world/leases.rs`: a lease excludes other leaders
//! * `world/lists.rs`: addresses
//! * `world/liveness.rs`: requests end
//! * `world/maintenance.rs`: snapshots
//! * `world/old_machine.rs`: old machine
//! * `world/operator.rs`: done is done; readiness; settled
//! * `world/process.rs`: addresses; starts
//! * `world/quota.rs`: quota
//! * `world/releases.rs`: versions
//! * `world/requests.rs`: done is done; members stay; old machine; versions
//! * `world/server/outputs.rs`: answered once; equal states; exactly once; halts only where its disk fails;
//!   log matching; log time
//! * `world/steady.rs`: progress
//!
//! The details of "exactly once" come from the workload's `applied`, and those of "linearizable" from its `check`.
//!
//! # The invariants
//!
//! Comments and tests refer to these numbers. One invariant can have several rules.
//!
//! | | invariant | check |
//! |---|---|---|
//! | 1 | election safety | A term has one leader, which was elected by the durable votes of a quorum. Only the vote of a recorded disk counts. |
//! | 2 | one vote per term | A server has one durable vote per term, and sends it only when it is durable. |
//! | 3 | monotonic state | Term, commit index and applied index never decrease while a server runs. After a restart the server has everything that was durable. |
//! | 4 | leader append-only | A leader removes no entries, and appends only entries of its own term. |
//! | 5 | log matching | Two entries with the same index and term are equal, including everything before them. |
//! | 6 | state machine safety | At each index, all servers commit the same entry and get the same replies. |
//! | 7 | leader completeness | A new leader has all entries that were committed in earlier terms. |
//! | 8 | commit evidence | When an entry is first committed, a quorum has it on disk. A leader commits by counting only entries of its own term. |
//! | 9 | order | snapshot <= applied <= commit <= last; match < next; no committed entry is removed. |
//! | 10 | configurations | A log has at most one uncommitted configuration. Consecutive configurations have overlapping quorums. A leader appends one only after a commit in its term. |
//! | 11 | durable responses | A response to a client names a committed entry that is on disk. |
//! | 12 | equal states | Servers have equal state digests at every 64th entry and in snapshots, and equal states at the end. A server whose state differs from the majority's, or whose replay differs from a recorded digest, stops. No server answers during a dispute. |
//! | 13, 14 | exactly once, linearizable | The workload checks these (`take_applied`). |
//! | 15 | budgets | Queues and uncommitted entries stay within their limits. A server without free space appends no commands. The state exceeds its quota by at most a 32nd per start of a server (`world/quota.rs`). |
//! | 16 | nothing is sent too early | Terms, votes, acknowledgements and responses leave a server only when they are durable. |
//! | 17 | recovery | When all faults have ended, the servers become equal and idle (`settled`). |
//! | 18 | one lineage | A message from another lineage changes no server with data. No server with an empty log is elected. |
//! | 19 | acknowledged writes stay | An acknowledged write remains on every disk that had it, until the operator erases the disk. |
//! | 20 | writes apply once and in order | A submitted command applies at most once: never if it was refused, and surely if it was acknowledged. The commands of one process apply in the order of the calls. A fenced command applies only in its term. |
//! | 21 | log time | An entry has the same time and version on all servers. Log time never goes back, and never advances faster than the fastest clock of a leader. When all faults have ended, timers fire. |
//! | 22 | versions | A leader activates a version only if all members have run a release that supports it, and have the same state under it. Until then, no server stops because of its release. |
//! | 23 | readiness | A ready server has applied everything that was committed before it started. A voter that rejoins is not ready. When all faults have ended, all members become ready. |
//! | 24 | transfers continue | While a follower accepts the chunks of a snapshot, its leader begins no other one, unless the operator requests it. |
//! | 25 | routing | A message reaches only its own group. A closed or deleted group responds to greetings, and to nothing else (`world/group.rs`). |
//! | 26 | deleting | A host deletes only a replica whose removal a leader has confirmed. It never creates that group again, also after a crash. |
//! | 27 | preferred leader | When all faults have ended, a preferred voter becomes the leader. |
//! | 28 | addresses | A server uses the newer of an edit of its list and an add. A restart alone changes no address. |
//! | 29 | old machine | The old machine of a replaced server never leads or answers for the leader, changes nothing that a leader knows about the member, and learns of its replacement, but only while the new server responds. No member takes itself for replaced. |
//! | 30 | requests end | While the cluster is healthy, every request gets an outcome in bounded time. A cancel or a halt answers its requests at once (`world/liveness.rs`). |
//! | 31 | founding | A disk makes one promise. The first entry has all listed servers, whose disks have durably promised it. A founder that lists only itself stays the only voter. |
//!
//! Three cases are not violations. A server whose disk was replaced (`wiped`) may vote again and lacks
//! its old entries; what the old disk acknowledged counts only for configurations that refer to that disk. The leader
//! of an old term may lack entries of later terms. And if the storage computes no digests, entries are compared only by
//! term.

mod audit;
mod past;
mod reads;
mod recovery;
mod shadow;
mod states;
mod steps;
mod submissions;
mod tap;
#[cfg(test)]
mod tests;
mod times;
mod transfers;
mod watched;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use raft_core::machine::Position;
use raft_core::message::Body;
use raft_core::replica::{Outcome, Reply, RequestId};
use raft_core::status::RoleName;
use raft_core::storage::{HardState, Incarnation};
use raft_core::{LogIndex, Message, Node, NodeId, Replica, StateMachine, Storage, Term, Transport};

use crate::plan::ServerLimits;
use crate::report::Failure;
use past::ClusterPast;
pub(crate) use past::check;
use recovery::DiskHistory;
use shadow::EntryMark;
pub(crate) use submissions::{Submissions, split_tag};
use tap::{StepChanges, Tap};
pub(crate) use times::{AppliedBatch, LogTimes};
pub(crate) use watched::{WatchedMachine, WatchedStorage};

/// Checks the invariants of one group in one run.
#[derive(Debug)]
pub(crate) struct Oracle {
    limits: ServerLimits,
    /// Whether equal replies and states may have different bytes. See [`typed`](Self::typed).
    is_typed: bool,
    servers: BTreeMap<NodeId, ObservedServer>,
    /// The servers as they were when they lost a disk. Votes and acknowledgements from those may still arrive.
    lost_disks: Vec<(NodeId, ObservedServer)>,
    past: ClusterPast,
    /// The entries with which the operator has begun new lineages. Their count is the number of the current lineage.
    recoveries: Vec<LogIndex>,
    /// The newest entry of the current lineage that was acknowledged to a client.
    acknowledged: Option<(LogIndex, EntryMark)>,
    /// An empty spare, which is swapped with the changes of a tap so that their allocations are reused.
    changes: StepChanges,
}

/// An applied command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AppliedCommand {
    /// The position of the command in the log.
    pub(crate) position: Position,
    /// The command.
    pub(crate) command: Bytes,
    /// The reply of the state machine.
    pub(crate) reply: Bytes,
    /// Identifies the submission, if the simulator has made it.
    pub(crate) tag: Option<usize>,
}

/// The oracle's data about one server. It survives a crash, and is reset when the disk is replaced.
#[derive(Debug)]
struct ObservedServer {
    /// The model of its storage, shared with the wrappers that report to it.
    tap: Rc<RefCell<Tap>>,
    /// The id of its disk, as the storage reports it.
    incarnation: Incarnation,
    /// The oracle's number for that disk: how many disks the server has lost.
    disk: u32,
    /// Whether the tap has a model of the disk. `false` before the first start on it, and after a forced recovery.
    is_known: bool,
    /// The node after its last input. `None` while the server is down.
    view: Option<NodeView>,
    /// The index of the newest configuration in its log after the previous input, or 0 during a start.
    configuration: LogIndex,
    /// The number of inputs so far, which decides when an audit is due.
    inputs: u64,
    /// The number of recoveries and the last committed entry when the process started.
    started_after: (usize, LogIndex),
    /// The reads that have no reply yet, each with the last entry that was committed when it arrived.
    reads: BTreeMap<RequestId, LogIndex>,
    disk_history: DiskHistory,
}

/// The variables of a node that the oracle compares before and after an input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct NodeView {
    role: RoleName,
    term: Term,
    voted_for: Option<NodeId>,
    commit: LogIndex,
    applied: LogIndex,
}

impl NodeView {
    fn of<S: Storage>(node: &Node<S>) -> Self {
        Self {
            role: node.role(),
            term: node.current_term(),
            voted_for: node.voted_for(),
            commit: node.commit_index(),
            applied: node.last_applied(),
        }
    }

    fn leads(&self) -> bool {
        self.role == RoleName::Leader
    }
}

impl Oracle {
    /// Creates the oracle for a run.
    #[must_use]
    pub(crate) fn new(limits: &ServerLimits) -> Self {
        Self {
            limits: limits.clone(),
            is_typed: false,
            servers: BTreeMap::new(),
            lost_disks: Vec::new(),
            past: ClusterPast::default(),
            recoveries: Vec::new(),
            acknowledged: None,
            changes: StepChanges::default(),
        }
    }

    /// See [`Workload::is_typed`](crate::workload::Workload::is_typed).
    pub(crate) fn typed(self, is_typed: bool) -> Self {
        Self { is_typed, ..self }
    }

    /// Wraps the storage for the next start of a server.
    pub(crate) fn watch<S: Storage>(&mut self, server: NodeId, storage: S) -> WatchedStorage<S> {
        WatchedStorage::new(storage, self.tap(server))
    }

    /// Wraps the empty state machine for the next start of a server.
    pub(crate) fn watch_machine<M: StateMachine>(&mut self, server: NodeId, machine: M) -> WatchedMachine<M> {
        WatchedMachine::new(machine, self.tap(server))
    }

    /// Returns the tap of a server, and registers the server if it is new.
    fn tap(&mut self, id: NodeId) -> Rc<RefCell<Tap>> {
        Rc::clone(&self.servers.entry(id).or_insert_with(|| ObservedServer::new(id, self.is_typed)).tap)
    }

    /// Checks the storage of a server that has started. Call this before its first input.
    ///
    /// # Errors
    /// The storage lacks something that was durable, or the server breaks another invariant.
    pub(crate) fn started<S: Storage, T: Transport, M: StateMachine>(
        &mut self,
        id: NodeId,
        replica: &Replica<WatchedStorage<S>, T, WatchedMachine<M>>,
    ) -> Result<(), Failure> {
        let started_after = (self.recoveries.len(), self.committed());
        let Some(server) = self.servers.get_mut(&id) else { return Ok(()) };
        server.started_after = started_after;
        let node = replica.node();
        let incarnation = replica.node().storage().incarnation();
        let is_same_disk = !server.is_known || incarnation == server.incarnation;
        check(is_same_disk, "durable state", || format!("server {id} starts with a different disk"))?;
        server.tap.borrow_mut().start(node.storage().inner(), server.is_known)?;
        server.tap.borrow_mut().recoveries.clone_from(&self.recoveries);
        server.is_known = true;
        server.incarnation = incarnation;
        server.view = Some(NodeView::of(node));
        server.configuration = LogIndex(0);
        self.stepped(id, replica)
    }

    /// Records that a server has crashed. Its pending writes remain in the tap, because some may have reached the disk.
    pub(crate) fn crashed(&mut self, server: NodeId) {
        if let Some(server) = self.servers.get_mut(&server) {
            server.view = None;
            server.reads.clear();
            server.tap.borrow_mut().state = states::OwnState::default();
        }
    }

    /// Records that a server has lost its files. It continues with a new, empty disk.
    pub(crate) fn wiped(&mut self, id: NodeId) {
        let Some(server) = self.servers.get_mut(&id) else { return };
        let new = ObservedServer { disk: server.disk.saturating_add(1), ..ObservedServer::new(id, self.is_typed) };
        self.lost_disks.push((id, std::mem::replace(server, new)));
    }

    /// Records that a stopped server has exchanged its disk for one that it had before.
    pub(crate) fn disk_returned(&mut self, id: NodeId, disk: Incarnation) {
        // A disk that was restored from a copy is listed twice.
        let lost = self.lost_disks.iter_mut().rfind(|(owner, lost)| *owner == id && lost.incarnation == disk);
        if let Some(((_, lost), server)) = lost.zip(self.servers.get_mut(&id)) {
            std::mem::swap(lost, server);
        }
    }

    /// Returns the present and former disks of a server that count as `recorded`. `UNKNOWN` matches all of them.
    fn disks_of(&self, id: NodeId, recorded: Incarnation) -> impl Iterator<Item = &ObservedServer> {
        let lost = self.lost_disks.iter().filter(move |(owner, _)| *owner == id).map(|(_, lost)| lost);
        self.servers.get(&id).into_iter().chain(lost).filter(move |disk| recorded.matches(disk.incarnation))
    }

    /// Changes the state digest of a server until it restarts or installs a snapshot.
    pub(crate) fn alter_state(&mut self, server: NodeId) {
        if let Some(server) = self.servers.get(&server) {
            server.tap.borrow_mut().state.is_altered = true;
        }
    }

    /// Returns the commands that a server has applied since the last call. Call this after every input.
    pub(crate) fn take_applied(&mut self, server: NodeId) -> Vec<AppliedCommand> {
        self.servers.get(&server).map_or_else(Vec::new, |server| std::mem::take(&mut server.tap.borrow_mut().applied))
    }

    /// Returns the batches that a server has begun to apply since the last call.
    pub(crate) fn take_batches(&mut self, server: NodeId) -> Vec<AppliedBatch> {
        self.servers.get(&server).map_or_else(Vec::new, |server| std::mem::take(&mut server.tap.borrow_mut().batches))
    }

    /// Records that the disk of a stopped server was written without its tap, so that the next start reads it afresh.
    pub(crate) fn changed_offline(&mut self, id: NodeId) {
        if let Some(server) = self.servers.get_mut(&id) {
            server.is_known = false;
        }
    }

    /// Forgets all entries and votes, because the operator has wiped every server before anything was committed.
    pub(crate) fn forget_past(&mut self) {
        self.past = ClusterPast::default();
        self.lost_disks.clear();
    }

    /// Returns the last hard state that a server has written, and the last one that is durable.
    pub(crate) fn hard_states(&self, id: NodeId) -> Option<(HardState, HardState)> {
        let tap = self.servers.get(&id)?.tap.borrow();
        Some((tap.live.hard_state, tap.durable.hard_state))
    }

    /// Whether the disk of a server has an entry or a snapshot.
    pub(crate) fn has_log(&self, id: NodeId) -> bool {
        self.servers.get(&id).is_some_and(|server| server.tap.borrow().durable.log.last() > LogIndex(0))
    }

    /// Whether the operator has begun a new lineage.
    pub(crate) const fn has_recovered(&self) -> bool {
        !self.recoveries.is_empty()
    }

    /// Returns the highest committed index.
    #[must_use]
    pub(crate) const fn committed(&self) -> LogIndex {
        self.past.last_committed()
    }
}

impl ObservedServer {
    fn new(id: NodeId, is_typed: bool) -> Self {
        Self {
            tap: Rc::new(RefCell::new(Tap::new(id, is_typed))),
            incarnation: Incarnation::UNKNOWN,
            disk: 0,
            is_known: false,
            view: None,
            configuration: LogIndex(0),
            inputs: 0,
            started_after: (0, LogIndex(0)),
            reads: BTreeMap::new(),
            disk_history: DiskHistory::default(),
        }
    }
}

impl Oracle {
    /// Checks a message that a server sends. Call this after [`stepped`](Self::stepped) for the input that caused it.
    ///
    /// # Errors
    /// The message is wrong, or promises something that is not durable.
    pub(crate) fn sent(&mut self, message: &Message) -> Result<(), Failure> {
        let Message { from, to, term, body, .. } = message;
        let Some(server) = self.servers.get(from) else { return Ok(()) };
        let disk = server.disk;
        let mut tap = server.tap.borrow_mut();
        tap.check_message(message);
        tap.failure.take().map_or(Ok(()), Err)?;
        drop(tap);
        match body {
            // The terms and indexes of another lineage cannot be compared with those of the current one.
            _ if server.disk_history.is_outsider => Ok(()),
            Body::RequestVoteResponse(response) if response.vote_granted => {
                self.past.record_vote(*from, disk, *term, *to)
            }
            Body::AppendEntries(request) => self.check_leader_message(*from, *term, request.leader_commit),
            Body::Heartbeat(request) => self.check_leader_message(*from, *term, request.leader_commit),
            Body::InstallSnapshot(chunk) => {
                self.check_leader_message(*from, *term, chunk.meta.last_included_index)?;
                self.check_committed(*from, chunk.meta.last_included_index, EntryMark::of(&chunk.meta))
            }
            // Only a leader sends this message.
            Body::TimeoutNow => self.past.record_leader(*from, *term),
            _ => Ok(()),
        }
    }

    /// Checks that the sender is the only leader of `term`, and that `commit` is committed (invariants 1 and 8).
    fn check_leader_message(&mut self, server: NodeId, term: Term, commit: LogIndex) -> Result<(), Failure> {
        self.past.record_leader(server, term)?;
        let committed = self.committed();
        let what = || {
            format!("server {server} sends commit index {commit} in term {term}; the cluster has committed {committed}")
        };
        check(commit <= committed, "commit evidence", what)
    }

    /// Checks that the entry that a server refers to is the committed one (invariant 6).
    fn check_committed(&self, server: NodeId, index: LogIndex, mark: EntryMark) -> Result<(), Failure> {
        let first = self.past.committed(index);
        let is_committed = index <= self.committed() && first.is_none_or(|first| first.agrees(mark));
        check(is_committed, "state machine safety", || {
            let first = first.map_or_else(|| String::from("nothing"), |first| first.to_string());
            format!("server {server} refers to {mark} at {index}; committed there: {first}")
        })
    }

    /// Checks a response to a client (invariants 11 and 12).
    ///
    /// # Errors
    /// The response is wrong or stale, or may be lost.
    pub(crate) fn replied(&mut self, id: NodeId, reply: &Reply) -> Result<(), Failure> {
        self.check_read(id, reply)?;
        let outcome = &reply.outcome;
        let Some(ObservedServer { view: Some(seen), tap, .. }) = self.servers.get(&id) else { return Ok(()) };
        let is_answer = matches!(outcome, Outcome::Applied { .. } | Outcome::Readable { .. });
        check(!(is_answer && tap.borrow().state.is_unverified()), "no unverified answers", || {
            format!("server {id} answers during a dispute, or from a replay that differs")
        })?;
        match outcome {
            Outcome::Applied { position, .. } => {
                let mark = EntryMark { term: position.term, digest: position.digest };
                self.check_committed(id, position.index, mark)?;
                let rule = "durable responses";
                tap.borrow().check_durable(position.index).map_err(|what| {
                    Failure::new(rule, format!("server {id} responds from entry {}: {what}", position.index))
                })?;
                self.record_acknowledged(position.index, mark);
                Ok(())
            }
            // After a snapshot from the leader, the entry need not be durable here: other servers have it.
            Outcome::Readable { index, .. } => {
                check(*index <= self.committed(), "durable responses", || {
                    format!("server {id} responds from entry {index}, which is not committed")
                })?;
                let what = || format!("server {id} responds from entry {index}, but has applied only {}", seen.applied);
                check(*index <= seen.applied, "durable responses", what)
            }
            _ => Ok(()),
        }
    }
}

/// Continues the hash `seed` with `bytes`. The hash is not cryptographic: it only has to reveal accidental differences.
fn hash(seed: u64, bytes: &[u8]) -> u64 {
    // 2^64 divided by the golden ratio. The factor is odd, so the multiplication loses no information.
    const ODD: u64 = 0x9e37_79b9_7f4a_7c15;
    let mix = |hash: u64, word: u64| (hash ^ word).wrapping_mul(ODD).rotate_left(29);
    let (words, rest) = bytes.as_chunks::<8>();
    let whole = words.iter().fold(mix(seed, bytes.len() as u64), |hash, word| mix(hash, u64::from_le_bytes(*word)));
    rest.iter().fold(whole, |hash, byte| mix(hash, u64::from(*byte)))
}
