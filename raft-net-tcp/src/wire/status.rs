//! The status that a server reports to remote clients.
//!
//! It combines the state of one group's replica with that of the server's connections. `server/status.rs` collects
//! it.
//!
//! Unlike the rest of the protocol, a status is sent with the names of its fields and variants. A reader ignores the
//! fields that it doesn't have, so you can add a field without a new protocol version if it's an `Option` or has
//! `#[serde(default)]`. You do need a new version to rename a field or a variant at any depth, to remove a required
//! field, or to add a variant.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_core::error::{Fault, Mismatch, Refusal};
use raft_core::message::MessageKind;
use raft_core::status::{MemberRole, MemberStatus, PendingUpgrade, Readiness, RoleName, SnapshotProgress};
use raft_core::storage::{Incarnation, LineageId};
use raft_core::{Digest, LogIndex, NodeId, Term};
use serde::{Deserialize, Serialize};

use crate::link::Link;

/// The status of a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ServerStatus {
    /// The server.
    pub id: NodeId,
    /// Its role.
    pub role: RoleName,
    /// Its current term.
    pub term: Term,
    /// The leader of that term, if known.
    pub leader: Option<NodeId>,
    /// The current members.
    pub members: Vec<MemberStatus>,
    /// Whether a membership change is in progress. Only the leader's status covers the wait for new voters to catch up.
    pub is_changing: bool,
    /// The entry that contains these members.
    pub configuration_index: LogIndex,
    /// The first entry in the log. A snapshot has replaced the earlier ones.
    pub first_index: LogIndex,
    /// The last entry in the log, durable or not.
    pub last_index: LogIndex,
    /// The terms of the entries up to `last_index`, oldest first. There are at most 16.
    #[doc(hidden)]
    pub last_terms: Vec<Term>,
    /// The last durable entry.
    pub persisted_index: LogIndex,
    /// The last entry known to be committed.
    pub commit_index: LogIndex,
    /// The last applied entry.
    pub last_applied: LogIndex,
    /// The hash of the last entry's block, if the storage keeps a chain.
    pub head: Option<Digest>,
    /// On a leader: the `matchIndex` of each other member, or `None` if it has not responded to this leader.
    pub followers: Vec<(NodeId, Option<LogIndex>)>,
    /// The connected servers.
    pub connected: Vec<NodeId>,
    /// The links that are cut on purpose.
    pub cut: Vec<Link>,
    /// Whether the disk has free space. Otherwise writes are refused (fault D6).
    pub has_free_space: bool,
    /// Why the server refuses the commands that may grow the state (fault D17).
    pub growth_refusal: Option<Refusal>,
    /// Whether the server is ready for requests, or why not.
    pub readiness: Readiness,
    /// Lines for operators: the results of repairs and of the checks of the files, a rejoin, the skipped steps, a slow
    /// disk, a nearly full store, certificates that expire, wrong clocks, and a round trip that is too long.
    pub remarks: Vec<String>,
    /// The lineage of its log.
    pub lineage: LineageId,
    /// The servers whose messages it drops, with the reason.
    pub refused: Vec<(NodeId, Mismatch)>,
    /// The progress of a snapshot that the server writes, receives or restores.
    pub snapshot_progress: Option<SnapshotProgress>,
    /// The active version of the state machine; 0 before the first command.
    pub version: u32,
    /// A newer version that the server supports, and the members that block its activation.
    pub upgrade: Option<PendingUpgrade>,
    /// Why the server has halted.
    pub fault: Option<Fault>,
    /// Time since the server last received a message from a leader, granted a vote or asked for votes.
    #[doc(hidden)]
    pub silence: Duration,
    /// The server asks for votes when `silence` reaches this time.
    #[doc(hidden)]
    pub election_timeout: Duration,
    /// The number of votes that a candidate has, or of pre-votes.
    #[doc(hidden)]
    pub votes: usize,
    /// The number of commands applied since the start.
    pub applied_commands: u64,
    /// The number of messages sent since the start, by receiver and kind. It includes those that were lost.
    #[doc(hidden)]
    pub sent: BTreeMap<(NodeId, MessageKind), u64>,
    /// Further details, which every server reports.
    pub details: Option<ServerDetails>,
}

/// The part of a status that describes a server's release, size and disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ServerDetails {
    /// The release of this library that the server runs, such as `0.5.0`.
    pub release: String,
    /// Its address, according to its own options.
    pub address: Option<String>,
    /// The size of its state as the quota counts it, if the state machine reports one.
    pub state_bytes: Option<u64>,
    /// Its own quota.
    pub quota_bytes: Option<u64>,
    /// The disk on which it runs.
    pub disk: Incarnation,
    /// The disk of each member, as its configuration records it.
    pub recorded_disks: BTreeMap<NodeId, Incarnation>,
    /// The median time that its disk has needed for the last writes of the log, each with its sync. `None` before the
    /// first one, and for another storage than the block log.
    pub sync_time: Option<Duration>,
    /// Whether it's a [`Host`](crate::Host), which may run other groups too. `None` if its release doesn't say.
    pub is_host: Option<bool>,
}

impl ServerStatus {
    /// Returns the role of server `id`, or `None` if it is not a member.
    #[must_use]
    pub fn member_role(&self, id: NodeId) -> Option<MemberRole> {
        self.members.iter().find(|member| member.id == id).map(|member| member.role)
    }
}

/// Embeds a value in a response as a byte string, which holds the self-describing encoding of `raft_typed`.
pub(super) mod named_fields {
    use serde::de::{DeserializeOwned, Error as _};
    use serde::ser::Error as _;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    // Both functions are cold, so that the compiler optimizes for the other responses (`benches/instructions`).

    #[cold]
    pub(in crate::wire) fn serialize<S: Serializer>(value: &impl Serialize, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&raft_typed::encode(value).map_err(S::Error::custom)?)
    }

    #[cold]
    pub(in crate::wire) fn deserialize<'de, T: DeserializeOwned, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<T, D::Error> {
        raft_typed::decode(<&[u8]>::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

/// Whether the log of a server with this fault may be copied. A panic leaves it intact, while other faults may not.
pub(crate) const fn has_sound_log(fault: Option<&Fault>) -> bool {
    matches!(fault, None | Some(Fault::Panicked(_)))
}

#[cfg(test)]
mod tests {
    use raft_typed::codec;

    use super::*;
    use crate::wire::protocol::ResponseBody;

    /// Returns a status in which every field is set, and neighbouring fields differ.
    fn full_status() -> ServerStatus {
        // These two types can't be constructed outside their crate.
        let member = codec::decode(&codec::encode(&(NodeId(1), MemberRole::Learner, Some("a:1")))).unwrap();
        let upgrade = codec::decode(&codec::encode(&(17_u32, vec![NodeId(2)]))).unwrap();
        ServerStatus {
            id: NodeId(1),
            role: RoleName::Leader,
            term: Term(2),
            leader: Some(NodeId(3)),
            members: vec![member],
            is_changing: true,
            configuration_index: LogIndex(4),
            first_index: LogIndex(5),
            last_index: LogIndex(6),
            last_terms: vec![Term(7)],
            persisted_index: LogIndex(8),
            commit_index: LogIndex(9),
            last_applied: LogIndex(10),
            head: Some(Digest([0xab; 32])),
            followers: vec![(NodeId(2), Some(LogIndex(11))), (NodeId(3), None)],
            connected: vec![NodeId(2)],
            cut: vec![Link::Client(12)],
            has_free_space: true,
            growth_refusal: Some(Refusal::TooLarge { limit: 13 }),
            readiness: Readiness::Halted,
            remarks: vec!["slow".into()],
            lineage: LineageId(u64::MAX),
            refused: vec![(NodeId(3), codec::decode(&codec::encode(&(0_u32, 14_u64, 27_u64))).unwrap())],
            snapshot_progress: Some(SnapshotProgress::Writing { done: 15 }),
            version: 16,
            upgrade: Some(upgrade),
            fault: Some(Fault::Diverged { index: LogIndex(18) }),
            silence: Duration::from_secs(19),
            election_timeout: Duration::from_millis(300),
            votes: 20,
            applied_commands: 21,
            sent: [((NodeId(2), MessageKind::Vote), 22)].into(),
            details: Some(ServerDetails {
                release: "0.6.0".into(),
                address: Some("a:1".into()),
                state_bytes: Some(23),
                quota_bytes: Some(24),
                disk: Incarnation(25),
                recorded_disks: [(NodeId(1), Incarnation(26))].into(),
                sync_time: Some(Duration::from_micros(900)),
                is_host: Some(true),
            }),
        }
    }

    /// A status of another release, in the encoding of a response.
    fn response_with(status: &impl Serialize) -> Vec<u8> {
        codec::encode(&(STATUS_VARIANT, raft_typed::encode(status).unwrap()))
    }

    #[test]
    fn both_responses_with_a_status_keep_all_its_fields() {
        for body in [ResponseBody::Status(full_status().into()), ResponseBody::ChangeTimedOut(full_status().into())] {
            assert_eq!(codec::decode(&codec::encode(&body)), Ok(body));
        }
    }

    #[test]
    fn an_unknown_field_is_ignored() {
        #[derive(Serialize)]
        struct NewerStatus {
            zones: Vec<(Link, String)>,
            #[serde(flatten)]
            known: ServerStatus,
        }
        let newer = NewerStatus { zones: vec![(Link::Client(1), "west".into())], known: full_status() };
        assert_eq!(codec::decode(&response_with(&newer)), Ok(ResponseBody::Status(full_status().into())));
    }

    #[test]
    fn a_missing_optional_field_is_none() {
        #[derive(Serialize)]
        struct OlderDetails {
            release: &'static str,
            disk: Incarnation,
            recorded_disks: BTreeMap<NodeId, Incarnation>,
        }
        #[derive(Serialize)]
        struct OlderStatus {
            details: OlderDetails,
        }
        // A struct is a map between two one-byte tags. Cut the status off before `details`, and append another ending.
        let current = raft_typed::encode(&ServerStatus { details: None, ..full_status() }).unwrap();
        let details = OlderDetails { release: "0.5.0", disk: Incarnation(25), recorded_disks: BTreeMap::new() };
        let older = raft_typed::encode(&OlderStatus { details }).unwrap();
        let name = raft_typed::encode("details").unwrap();
        let start = current.windows(name.len()).position(|bytes| bytes == name).unwrap();
        let decode = |rest: &[u8]| {
            let response = codec::encode(&(STATUS_VARIANT, [&current[..start], rest].concat()));
            codec::decode::<ResponseBody>(&response).unwrap().into_status().unwrap()
        };

        let (entry_and_end, end) = (&older[1..], &older[older.len() - 1..]);
        let details = decode(entry_and_end).details.unwrap();
        assert_eq!(details.release, "0.5.0");
        assert_eq!((details.address, details.quota_bytes, details.sync_time), (None, None, None));
        assert_eq!(decode(end), ServerStatus { details: None, ..full_status() });
    }

    #[test]
    fn a_missing_required_field_is_an_error() {
        assert!(codec::decode::<ResponseBody>(&response_with(&BTreeMap::from([("id", 1)]))).is_err());
    }

    const STATUS_VARIANT: u32 = 19;
}
