//! The Raft consensus protocol as a deterministic state machine.
//!
//! Raft keeps several servers in the same state by giving them identical logs, which each server applies to its own
//! [`StateMachine`]. One server is the leader. It accepts commands, replicates them to the other servers and commits
//! each command once a majority has it on disk. The cluster keeps working as long as a majority of its servers are
//! running and can reach each other.
//!
//! This crate performs no I/O and doesn't use a clock, threads or a source of randomness. It works without the standard
//! library.
//!
//! **New to Raft?** Start with the introduction in [`paper`] (`node/paper.rs`). If you already know the Raft paper, you
//! can go straight to [the function for each rule](#the-rules-of-figure-2). You'll find the paper's RPCs, such as
//! `AppendEntries` and `RequestVote`, in [`message`].
//!
//! # Two ways to use it
//!
//! You can build on either [`Replica`] or [`Node`], depending on how much of the server you want to write yourself.
//!
//! [`Replica`] is a complete server, apart from the network and the clock. You provide a [`Storage`], a [`Transport`]
//! and a [`StateMachine`].
//!
//! [`Node`] is just the protocol: you pass an [`Event`] to [`Node::step`], and it returns the [`Action`]s for you to
//! perform. Your side of the contract fits in two sentences. **Every time you start, [restore your state](Node::new)
//! from the storage's snapshot, if it has one. Then perform the actions in the order given, as soon as you like, and
//! report each [`Write`](storage::Write) once it is durable.**
//!
//! ```
//! use raft_core::storage::Incarnation;
//! use raft_core::{Action, Config, Configuration, Event, MemStorage, Node, NodeId, Storage};
//!
//! let disk = Incarnation(1); // another number for each new storage
//! let mut node = Node::new(Config::new(NodeId(1)), MemStorage::new(Configuration::new([NodeId(1)]), disk))?;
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
//!                 let mut next = first;
//!                 while next <= last { // one call may return only the first few entries
//!                     for entry in node.entries(next, last)?.iter() {
//!                         applied.push(entry.payload.clone());
//!                         next = entry.index.next();
//!                     }
//!                 }
//!                 events.push(Event::Applied(last));
//!             }
//!             Action::Restore(_) => unreachable!("only a follower receives a snapshot"),
//!             Action::Forwarded { .. } | Action::ForwardConfirmed(_) => unreachable!("no follower forwards proposals"),
//!             Action::Halt(fault) => return Err(fault.into()),
//!             Action::ProposalAppended { .. } | Action::ReadReady { .. } => { /* continue the client's request */ }
//!             Action::ProposalRefused(reason) | Action::ReadFailed { reason, .. } => return Err(reason.into()),
//!             Action::Notice(notice) => println!("{notice}"),
//!         }
//!     }
//! }
//! assert_eq!(applied.len(), 3, "the members with their disks, the leader's no-op, and the proposal");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! For a larger example with three nodes, ticks, lost messages, a snapshot and a restart, see
//! `examples/three_nodes.rs`.
//!
//! # The rules of Figure 2
//!
//! This section shows where each of Raft's rules is implemented. Throughout this crate, "the paper" means *In Search of
//! an Understandable Consensus Algorithm* by Ongaro and Ousterhout. Its Figure 2 summarizes the algorithm, and we
//! number the rules under each of the figure's headings.
//!
//! The functions in the table are methods of [`Node`], and the paths are relative to `src/`. The paper's `commitIndex`
//! and `lastApplied` live in `node/state/log.rs`, while `nextIndex` and `matchIndex` live in `node/state/progress.rs`.
//!
//! | rule | subject | function | file |
//! |---|---|---|---|
//! | State | what a server loads at its start | `new` | [`node.rs`] |
//! | State | writes are durable before a response | `send_after` | [`node/output.rs`] |
//! | AppendEntries 1 | refuse an old term | `reject_old_term` | [`node/paper/term.rs`] |
//! | AppendEntries 2 | check the preceding entry | `on_append_entries` | [`node/paper/replication.rs`] |
//! | AppendEntries 3 | remove conflicting entries | `on_append_entries` | [`node/paper/replication.rs`] |
//! | AppendEntries 4 | append new entries | `on_append_entries` | [`node/paper/replication.rs`] |
//! | AppendEntries 5 | adopt the commit index | `on_append_entries` | [`node/paper/replication.rs`] |
//! | RequestVote 1 | refuse an old term | `reject_old_term` | [`node/paper/term.rs`] |
//! | RequestVote 2 | vote once, for an up-to-date log | `on_request_vote` | [`node/paper/election.rs`] |
//! | All Servers 1 | apply committed entries | `apply_committed` | [`node/settle.rs`] |
//! | All Servers 2 | adopt a higher term | `adopt_term` | [`node/paper/term.rs`] |
//! | Followers 1 | answer requests | `on_message` | [`node.rs`] |
//! | Followers 2 | campaign after a timeout | `tick_election` | [`node/paper/election.rs`] |
//! | Candidates 1 | begin a term, and ask for votes | `request_votes` | [`node/paper/election.rs`] |
//! | Candidates 2 | win with a majority | `record_vote` | [`node/paper/election.rs`] |
//! | Candidates 3 | follow another winner | `follow` | [`node/roles.rs`] |
//! | Candidates 4 | try again after a timeout | `tick_election` | [`node/paper/election.rs`] |
//! | Leaders 1 | send a first append at once | `become_leader` | [`node/roles.rs`] |
//! | Leaders 1 | repeat heartbeats | `tick_heartbeat` | [`node/paper/heartbeat.rs`] |
//! | Leaders 2 | append a client's command | `on_propose` | [`node/paper/replication.rs`] |
//! | Leaders 3 | send missing entries | `send_append` | [`node/paper/replication.rs`] |
//! | Leaders 3 | record a success, or retry | `on_append_entries_response` | [`node/paper/replication.rs`] |
//! | Leaders 4 | commit what a majority has | `update_commit_index` | [`node/paper/replication.rs`] |
//!
//! Figure 13 adds the rules for transferring a snapshot:
//!
//! | rule | subject | function | file |
//! |---|---|---|---|
//! | InstallSnapshot 1 | refuse an old term | `reject_old_term` | [`node/paper/term.rs`] |
//! | InstallSnapshot 2 to 4 | write the chunks | `receive_chunk` | [`node/paper/install_snapshot.rs`] |
//! | InstallSnapshot 5 | replace the older snapshot | `on_restored` | [`node/paper/install_snapshot.rs`] |
//! | InstallSnapshot 6 | keep a matching log | `on_install_snapshot` | [`node/paper/install_snapshot.rs`] |
//! | InstallSnapshot 7 | discard any other log | `replace_log` | [`node/paper/install_snapshot.rs`] |
//! | InstallSnapshot 8 | restore the state | `start_restore` | [`node/paper/install_snapshot.rs`] |
//!
//! # The other parts
//!
//! The next table maps the rest of the paper, and parts of the dissertation, to source files. "The dissertation" is
//! Ongaro's *Consensus: Bridging Theory and Practice*, and rows marked "ours" are this crate's own additions. A
//! *lineage* is the set of logs that share a common origin. Creating a cluster, forcing a recovery or restoring a
//! backup starts a new lineage.
//!
//! | source | file |
//! |---|---|
//! | Figure 2, state | `node.rs`, `node/state/log.rs`, `node/state/progress.rs` |
//! | Figure 3, safety properties | `node/paper/invariants.rs` |
//! | Figure 4, roles | `node/state/role.rs`, `node/roles.rs` |
//! | §5.1, terms | `node/paper/term.rs` |
//! | §5.2 and §5.4.1, leader election; dissertation §9.6, pre-vote | `node/paper/election.rs` |
//! | §5.2, heartbeats; dissertation §6.2, check-quorum | `node/paper/heartbeat.rs` |
//! | §5.3, log replication; §5.4.2, commitment | `node/paper/replication.rs` |
//! | §5.5, crashes; what survives them | `traits/storage.rs`, `node/state/write_gate.rs` |
//! | §5.6, timing and availability | `types/config.rs`, `node/extensions/slow_link.rs` |
//! | §6, cluster membership changes | `node/paper/membership.rs`, `types/quorum.rs` |
//! | §7, log compaction | `node/paper/snapshot.rs`, `node/paper/install_snapshot.rs` |
//! | §8, client interaction | `replica/writes.rs`, `types/entry/origins.rs` |
//! | §8, read-only operations | `node/paper/read_index.rs` |
//! | dissertation §3.10, leadership transfer | `node/dissertation/transfer.rs` |
//! | dissertation §5.2, disk-based state machines | `replica/machine/database.rs` |
//! | dissertation §6.4, faster reads | `node/dissertation/follower_read.rs`, `node/dissertation/lease.rs` |
//! | ours: membership requests on any server | `replica/members.rs` |
//! | ours: servers that have lost their disk | `node/extensions/incarnation.rs` |
//! | ours: servers of another lineage, or with other settings | `node/extensions/lineage.rs`, `node/extensions/greeting.rs` |
//! | ours: many groups in one process, and a preferred leader | `host.rs`, `replica/members/preferred.rs` |
//! | ours: repair and reset of a damaged storage | `recovery.rs` |
//! | ours: comparison of the servers' states | `node/extensions/state_digest.rs` |
//! | ours: versions of the state machine, and time | `types/version.rs`, `replica/clocks/timers.rs` |
//!
//! Some comments refer to known faults in consensus systems by an id such as "fault E11". You can look these ids up in
//! `raft-core/tests/faults.md` in the repository.
//!
//! # Features
//!
//! * `std`: Implements `io::Read` and `io::Write` for snapshots, provides `Digest::link` for computing the hash chain,
//!   and turns a panic in `apply` into a fault.
//! * `ring`: Uses the `ring` crate to compute the hash chain.
//! * `marks`: Counts how often subtle branches in the code are taken. The simulator's tests use these counts.
//!
//! [`node.rs`]: ../src/raft_core/node.rs.html
//! [`node/output.rs`]: ../src/raft_core/node/output.rs.html
//! [`node/paper/election.rs`]: ../src/raft_core/node/paper/election.rs.html
//! [`node/paper/heartbeat.rs`]: ../src/raft_core/node/paper/heartbeat.rs.html
//! [`node/paper/install_snapshot.rs`]: ../src/raft_core/node/paper/install_snapshot.rs.html
//! [`node/paper/replication.rs`]: ../src/raft_core/node/paper/replication.rs.html
//! [`node/paper/term.rs`]: ../src/raft_core/node/paper/term.rs.html
//! [`node/roles.rs`]: ../src/raft_core/node/roles.rs.html
//! [`node/settle.rs`]: ../src/raft_core/node/settle.rs.html
#![no_std]

extern crate alloc;
#[cfg(feature = "std")]
extern crate std;

#[macro_use]
mod mark;

mod host;
mod intake;
#[doc(hidden)]
pub mod internals;
#[cfg(feature = "marks")]
mod marks;
pub mod message;
mod node;
mod recovery;
pub mod replica;
mod traits;
mod types;

pub use bytes::Bytes;
pub use node::{Node, paper};
pub use replica::Replica;
pub use traits::state_machine::StateMachine;
pub use traits::storage::{MemStorage, Storage};
pub use traits::transport::Transport;
pub use types::action::Action;
pub use types::config::Config;
pub use types::event::Event;
pub use types::message::Message;
pub use types::quorum::Configuration;
pub use types::{Digest, Entry, GroupId, LogIndex, NodeId, Payload, Term};

/// The parts of a [`Config`] and of a [`Configuration`], changes of the members, and their addresses.
pub mod config {
    pub use crate::types::address_book::{AddressSource, PeerAddress};
    pub use crate::types::config::LeaderLease;
    pub use crate::types::event::MembershipChange;
    pub use crate::types::quorum::Member;
    pub use crate::types::settings::SharedSettings;
}

/// Refusals of requests, and faults that stop a server.
pub mod error {
    pub use crate::host::GroupError;
    pub use crate::traits::snapshot_stream::SnapshotError;
    pub use crate::types::entry::skip::MachinePanic;
    pub use crate::types::error::{
        ConfigError, DatabaseError, DecodeError, Fault, Mismatch, Obstacle, PeerFault, Refusal, RejoinDelay,
        RestoreError, StartError, StorageError, UnreadableEntry, UnsupportedVersion,
    };
    pub use crate::types::founding::InitRefusal;
}

/// The types that an implementation of [`StateMachine`] uses.
pub mod machine {
    pub use crate::traits::snapshot_stream::{FrozenState, SnapshotReader, SnapshotWriter};
    pub use crate::traits::state_machine::{CommandNeeds, DatabaseContent, DurableState, MachineUsage, Position};
    pub use crate::types::entry::skip::{ApplyStep, MachineCall};
    pub use crate::types::log_time::{LogTime, TimeGap};
    pub use crate::types::version::Versions;
}

/// The state of a server and its notices, for operators.
pub mod status {
    pub use crate::node::state::progress::{Progress, ProgressState};
    pub use crate::node::status::{MemberRole, MemberStatus, SnapshotProgress, Status};
    pub use crate::types::action::{ReadKind, RoleName};
    pub use crate::types::entry::skip::Skipped;
    pub use crate::types::notice::{Notice, Severity, StepDownReason};
    pub use crate::types::readiness::Readiness;
    pub use crate::types::version::PendingUpgrade;
}

/// The types that an implementation of [`Storage`] uses.
pub mod storage {
    pub use crate::recovery::{Damage, DamagedStorage, GapState};
    pub use crate::traits::storage::Snapshot;
    pub use crate::types::action::{HardState, Write, WriteOp};
    pub use crate::types::config::FormerMembership;
    pub use crate::types::message::{SnapshotChunk, SnapshotMeta};
    pub use crate::types::{Incarnation, LineageId, WriteId};
}
