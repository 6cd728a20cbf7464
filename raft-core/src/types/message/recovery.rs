//! The messages from and to a server whose storage is closed.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::types::message::Body;
use crate::types::{Entry, LogIndex, NodeId};

/// A message from or to a [`Recovery`](crate::recovery::Recovery). It promises nothing and changes no term. The receiver does not
/// compare settings, because a damaged server may have lost them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryMessage {
    /// Identifies the recovery that has sent the request.
    pub(crate) run: u64,
    pub(crate) content: Content,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Content {
    /// Asks for these entries, or for the first of them.
    Fetch { first: LogIndex, last: LogIndex },
    /// The response.
    Entries { first: LogIndex, entries: Fetched },
    /// Asks for the leader.
    WhoLeads,
    /// The response of the leader of the message's term.
    Leading(Leading),
    /// The response of a follower.
    Following { leader: NodeId, address: String },
    /// The response to a greeting: the sender may have data, but cannot show it.
    Closed,
    /// The same for a group that its host has closed or deleted, which may last forever. Also the negative response to `AskOpen`.
    GroupClosed,
    /// Asks whether the receiver runs this group with data, before the sender begins a new lineage of it (`host/stop_probe.rs`).
    AskOpen,
    /// The positive response.
    Open,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Fetched {
    /// The entries may be uncommitted, because the receiver verifies them.
    Held { entries: Vec<Entry>, commit_index: LogIndex },
    /// The log begins with this entry.
    Compacted { first: LogIndex },
    /// The log does not have the first entry, but may receive it later.
    Behind,
    /// The sender cannot read its log, has halted, or belongs to another lineage.
    Unable,
}

/// Times are in the ticks of the leader, which may have another length and another timeout than those of the receiver (fault N10).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Leading {
    pub(crate) now: u64,
    pub(crate) election_timeout: u32,
    /// Whether the receiver votes; `None` if it is not a member.
    pub(crate) is_voter: Option<bool>,
}

impl RecoveryMessage {
    /// The log entries in this message.
    #[must_use]
    pub fn entries(&self) -> &[Entry] {
        match &self.content {
            Content::Entries { entries: Fetched::Held { entries, .. }, .. } => entries,
            _ => &[],
        }
    }
}

impl Content {
    pub(crate) fn into_body(self, run: u64) -> Body {
        Body::Recovery(Box::new(RecoveryMessage { run, content: self }))
    }
}

impl fmt::Display for RecoveryMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.content {
            Content::Fetch { first, last } => write!(f, "fetch entries {first}-{last}"),
            Content::Entries { first, .. } => write!(f, "{} entries from {first} on", self.entries().len()),
            Content::WhoLeads => f.write_str("who leads?"),
            Content::Leading(leading) => write!(f, "leading at tick {}", leading.now),
            Content::Following { leader, .. } => write!(f, "following {leader}"),
            Content::Closed => f.write_str("the storage is closed"),
            Content::GroupClosed => f.write_str("the group is closed"),
            Content::AskOpen => f.write_str("is the group open?"),
            Content::Open => f.write_str("the group is open"),
        }
    }
}
