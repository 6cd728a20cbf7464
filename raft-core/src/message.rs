//! The messages that servers exchange: `RequestVote`, `AppendEntries` and Raft's other RPCs.
//!
//! Every [`Message`] names its sender, its receiver and the sender's term, and its [`Body`] holds one request or one
//! response. You don't need to look inside a message to deliver it, so these types are mainly for tracing, testing and
//! learning. A minor release may change them.
//!
//! # The paper's RPCs
//!
//! | RPC | source | request | response |
//! |---|---|---|---|
//! | RequestVote | Figure 2, §5.2 | [`RequestVote`] | [`RequestVoteResponse`] |
//! | AppendEntries | Figure 2, §5.3 | [`AppendEntries`] | [`AppendEntriesResponse`] |
//! | AppendEntries as a heartbeat | Figure 2, §5.2 | [`Heartbeat`] | [`HeartbeatResponse`] |
//! | InstallSnapshot | Figure 13, §7 | [`Body::InstallSnapshot`] | [`InstallSnapshotResponse`] |
//! | Pre-Vote | dissertation §9.6 | [`PreVote`] | [`PreVoteResponse`] |
//! | TimeoutNow | dissertation §3.10 | [`Body::TimeoutNow`] | none |
//! | a follower's request for a read index | dissertation §6.4 | [`ReadIndex`] | [`ReadIndexResponse`] |
//!
//! The fields have the paper's names in `snake_case`, so `prevLogIndex` is [`AppendEntries::prev_log_index`]. If you
//! compare them with Figure 2, you'll notice a few differences:
//!
//! * The fields that all RPCs share are in the [`Message`]: `term` is [`Message::term`], and `candidateId` and
//!   `leaderId` are [`Message::from`].
//! * A response is a separate message, and the network may lose, duplicate, delay or reorder any message. Each response
//!   therefore carries enough information for its receiver to tell whether it's out of date.
//! * [`AppendEntriesResponse`] is an enum rather than a `success` flag. It tells the leader how much of the log
//!   matches, or where to try next.
//! * A heartbeat has its own type instead of being an empty `AppendEntries`, which lets it overtake large messages.
//!
//! Servers also exchange messages for this library's extensions, such as forwarded writes. Those are opaque, so a
//! `match` on a [`Body`] needs a `_` arm.
//!
//! # Example
//!
//! This function lists the entries in an `AppendEntries` request. You could call it on each
//! [`Action::Send`](crate::Action::Send) from a [`Node`](crate::Node), or in your
//! [`Transport::send`](crate::Transport::send).
//!
//! ```
//! use raft_core::message::Body;
//! use raft_core::{Message, Payload};
//!
//! fn trace(message: &Message) {
//!     match &message.body {
//!         Body::AppendEntries(request) => {
//!             println!("leader {} appends after entry {}", message.from, request.prev_log_index);
//!             for entry in request.entries.iter() {
//!                 let content = match &entry.payload {
//!                     Payload::Command(command) => format!("a command of {} bytes", command.len()),
//!                     other => format!("{other:?}"),
//!                 };
//!                 println!("  entry {} from term {}: {content}", entry.index, entry.term);
//!             }
//!         }
//!         // Every message can describe itself in one line.
//!         _ => println!("{message}"),
//!     }
//! }
//! ```
//!
//! A `Node` puts each proposal into its own entry, unchanged. A [`Replica`](crate::Replica), and every server built on
//! one, packs a batch of commands into each entry in a private format.

#[cfg(doc)]
use crate::types::message::Message;
pub use crate::types::message::{
    AppendEntries, AppendEntriesResponse, Body, ForwardResponse, Heartbeat, HeartbeatResponse, InstallSnapshotResponse,
    MessageKind, PreVote, PreVoteResponse, ReadIndex, ReadIndexResponse, ReadToken, RequestVote, RequestVoteResponse,
};
pub use crate::types::{Entries, ReadId};
