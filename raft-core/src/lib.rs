//! The Raft consensus protocol as a deterministic state machine.
//!
//! Several servers keep identical logs and apply them to a [`StateMachine`], so that all have the same state. One of
//! them is the leader: it accepts commands, replicates them to the others, and commits what a majority has on disk. The
//! cluster works as long as a majority of its servers is running and connected.
//!
//! This crate does no I/O and has no clock, no threads and no random source. It works without the standard library.
//!
//! # Two ways to use it
//!
//! [`Replica`] is a complete server except for its network and its clock. You provide a [`Storage`], a [`Transport`]
//! and a [`StateMachine`].
//!
//! [`Node`] is the protocol alone: [`Node::step`] takes an [`Event`] and returns [`Action`]s. The contract is one
//! sentence: **perform each action as soon as you like, in the order given, and report each [`Write`] once it is
//! durable.**
//!
//! ```
//! use raft_core::{Action, Config, Configuration, Event, MemStorage, Node, NodeId, Storage};
//!
//! let mut node = Node::new(Config::new(NodeId(1)), MemStorage::new(Configuration::new([NodeId(1)])))?;
//! let mut applied = Vec::new();
//! let mut events = vec![Event::Campaign, Event::Propose(vec!["hello".into()])];
//! while !events.is_empty() {
//!     for action in node.step(events.remove(0)) {
//!         match action {
//!             Action::Send(message) => { /* give it to the transport, which may lose it */ }
//!             Action::Persist(write) => {
//!                 let id = write.id;
//!                 node.storage_mut().write(write)?;
//!                 events.insert(0, Event::Persisted(id)); // once it is durable
//!             }
//!             Action::Apply { first, last } => {
//!                 applied.extend(node.entries(first, last)?.iter().map(|entry| entry.payload.clone()));
//!                 events.push(Event::Applied(last));
//!             }
//!             Action::Restore(_) => unreachable!("only a follower receives a snapshot"),
//!             Action::Halt(fault) => return Err(fault.into()),
//!             Action::ProposalAppended { .. } | Action::ReadReady { .. } => { /* continue the client's request */ }
//!             Action::ProposalRefused(reason) | Action::ReadFailed { reason, .. } => return Err(reason.into()),
//!             Action::Notice(notice) => println!("{notice}"),
//!         }
//!     }
//! }
//! assert_eq!(applied.len(), 2, "the leader's no-op and the proposal");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # From the paper to the code
//!
//! "The paper" is Ongaro and Ousterhout, *In Search of an Understandable Consensus Algorithm*. "The dissertation" is
//! Ongaro, *Consensus: Bridging Theory and Practice*.
//!
//! | source | file |
//! |---|---|
//! | Figure 2, state | `node.rs`, `log.rs`, `progress.rs` |
//! | Figure 4, roles | `role.rs`, `node/roles.rs` |
//! | §5.1, terms | `term.rs` |
//! | §5.2 and §5.4.1, leader election; dissertation §9.6, pre-vote | `election.rs` |
//! | §5.2, heartbeats; dissertation §6.2, check-quorum | `heartbeat.rs` |
//! | §5.3, log replication; §5.4.2, commitment | `replication.rs` |
//! | Figure 2, "updated on stable storage before responding to RPCs" | `state/write_gate.rs` |
//! | §5.5, crashes; what survives them | `storage.rs` |
//! | §5.6, timing and availability | `config.rs` |
//! | §6, cluster membership changes | `quorum.rs`, `membership.rs`, `state/configurations.rs` |
//! | §5.6, timing, on a narrow link | `slow_link.rs` |
//! | §7, log compaction; Figure 13, `InstallSnapshot` | `snapshot.rs`, `install_snapshot.rs` |
//! | §8, client interaction | `replica.rs`, `replica/writes.rs`, `origins.rs`, `session.rs` |
//! | §8, read-only operations; dissertation §6.4 | `read_index.rs`, `follower_read.rs`, `lease.rs` |
//! | dissertation §3.10, leadership transfer | `transfer.rs` |
//! | not in the paper: membership requests on any server, addresses, removal | `replica/members.rs` |
//! | not in the paper: servers that have lost their disk | `incarnation.rs` |
//! | not in the paper: servers of another history, or with other settings | `history.rs`, `greeting.rs`, `settings.rs` |
//! | not in the paper: repair and reset of a damaged storage | `recovery.rs` |
//! | not in the paper: comparison of the replicas' states | `state_digest.rs` |
//! | not in the paper: versions of the state machine, and time | `version.rs`, `apply_state.rs`, `replica/timers.rs` |
//! | dissertation §5.2, disk-based state machines | `replica/database.rs`, `replica/compaction.rs` |
//! | Figure 3, safety properties | `invariants.rs` |
//!
//! Comments cite known faults of consensus systems by an id, such as "fault E11". `docs/FAULTS.md` in the repository
//! explains each id.
//!
//! # Features
//!
//! * `std`: snapshots implement `io::Read` and `io::Write`, and `Digest::link` computes the hash chain.
//! * `ring`: computes that chain with the crate `ring`.
//! * `marks`: counts how often subtle branches are taken, for tests of the simulator.
#![no_std]

extern crate alloc;
#[cfg(feature = "std")]
extern crate std;

#[macro_use]
mod mark;

#[cfg(feature = "marks")]
pub mod marks;
mod node;
pub mod recovery;
mod replica;
mod traits;
mod types;

pub use bytes::Bytes;
pub use node::Node;
pub use node::state::progress::{Progress, ProgressState};
pub use node::status::{MemberRole, MemberStatus, SnapshotProgress, Status};
pub use recovery::new_cluster::force_new_cluster;
pub use replica::request::{Limits, Outcome, QUERY_COST, Reply, RequestId};
pub use replica::{MachineTask, Replica, SnapshotRequest, SnapshotTask, check_entry};
pub use traits::snapshot_stream::{FrozenState, SnapshotError, SnapshotReader, SnapshotWriter};
pub use traits::state_machine::{CommandNeeds, DurableState, Position, StateMachine};
pub use traits::storage::{MemStorage, Snapshot, Storage};
pub use traits::transport::Transport;
pub use types::action::{Action, HardState, ReadKind, RoleName, Write, WriteOp};
pub use types::config::{Config, Lease};
pub use types::entry::apply_state::ApplyState;
pub use types::entry::batch::{Batch, Commands};
pub use types::error::{
    ConfigError, DatabaseError, DecodeError, Fault, Mismatch, PeerFault, Refusal, RestoreError, StartError,
    StorageError, UnreadableEntry, UnsupportedVersion,
};
pub use types::event::{Event, MembershipChange};
pub use types::log_time::LogTime;
pub use types::message::cluster_request::{ClusterMessage, ClusterRequest};
pub use types::message::{
    AppendEntries, AppendEntriesResponse, Body, Forward, ForwardResponse, Greeting, Heartbeat, HeartbeatResponse,
    InstallSnapshotResponse, Message, PreVote, PreVoteResponse, ReadIndex, ReadIndexResponse, ReadToken, RequestVote,
    RequestVoteResponse, SnapshotChunk, SnapshotMeta, StateDigest, StateReport,
};
pub use types::notice::{Notice, Severity};
pub use types::quorum::{Configuration, Member, VoteResult};
pub use types::readiness::Readiness;
pub use types::settings::SharedSettings;
pub use types::version::{PendingUpgrade, Versions};
pub use types::{Digest, Entries, Entry, HistoryId, Incarnation, LogIndex, NodeId, Payload, ReadId, Term, WriteId};
