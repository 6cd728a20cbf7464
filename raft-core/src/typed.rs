//! Replicates a Rust type. Its commands and replies are Rust types too.
//!
//! ```
//! use raft_core::{LogIndex, Position, StateMachine, Term};
//! use raft_core::typed::{Application, Typed, decode, encode};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Default, Serialize, Deserialize)]
//! struct Counter {
//!     count: u64,
//! }
//!
//! #[derive(Serialize, Deserialize)]
//! struct Add(u64);
//!
//! impl Application for Counter {
//!     type Command = Add;
//!     type Reply = u64;
//!
//!     fn apply(&mut self, Add(amount): Add) -> u64 {
//!         self.count = self.count.saturating_add(amount);
//!         self.count
//!     }
//! }
//!
//! let mut machine = Typed::new(Counter::default());
//! let at = Position { index: LogIndex(1), term: Term(1), number: 0, digest: None };
//! assert_eq!(decode::<u64>(&machine.apply(&at, &encode(&Add(3))?))?, 3);
//! assert_eq!(machine.application().count, 3);
//! # Ok::<(), raft_core::typed::TypedError>(())
//! ```
//!
//! # Changing the types
//!
//! Everything is encoded as MessagePack with the names of fields and variants. So a new version of a program reads the
//! log and the snapshots of the old one:
//!
//! * You may add variants, and fields that have `#[serde(default)]`. To remove a field, keep it with
//!   `#[serde(default, skip_serializing)]`.
//! * Send a new variant or field only when all servers run the new version; `skip_serializing_if` omits an unused field.
//!
//! A server never skips a command or a field that it cannot decode. It stops, names the entry, and keeps its files. One
//! exception: serde itself drops unknown fields in types with `tag`, `untagged` or `flatten`, unless they have
//! `deny_unknown_fields`.
//!
//! MessagePack does not distinguish `Some(None)` and `Some(())` from `None`: use an enum instead of an option in an option.
//!
//! # Comparison of the servers' states
//!
//! The [digest](StateMachine::digest) covers all commands with their replies, and [`Application::checksum`]. It does not
//! cover the encoded state, so that servers with different versions of a type can be compared.
//!
//! The order of the elements in a reply is not compared, so a reply may contain a `HashMap` or a `HashSet`.
//!
//! A new version must give the same replies as the old one to the commands that the old one accepts. Otherwise it has
//! another digest, and halts. A new field of a reply is therefore an `Option`, which is `None` for these commands: fields
//! that are `None` are not compared.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use bytes::Bytes;
use rmp_serde::config::BytesMode;
use serde::Serialize;
use serde::de::DeserializeOwned;
use twox_hash::XxHash3_128;

use crate::{DecodeError, Digest, Position, RestoreError, StateMachine};

mod query;
mod reply_hash;
mod strict;

pub use query::{Queries, Query};

/// A replicated type.
///
/// `apply` must be deterministic: it uses no clock, no random numbers, and no iteration order of a `HashMap`. If it panics,
/// the server stops, and panics again when it applies the same command after a restart.
pub trait Application: Serialize + DeserializeOwned {
    /// A change.
    type Command: Serialize + DeserializeOwned;
    /// The result of a change. If a change can fail, this is a `Result`.
    type Reply: Serialize + DeserializeOwned;

    /// The queries that remote clients can send. Default: none. Callers in the server's process need no queries, because
    /// they read the state with a closure.
    const QUERIES: Queries<Self> = Queries::NONE;

    /// Applies a committed command.
    fn apply(&mut self, command: Self::Command) -> Self::Reply;

    /// A number that depends on the state, and that all versions of the program compute alike. The servers compare it now
    /// and then, and a server that disagrees with a majority restores its state. Default: 0, so that only the applied
    /// commands and their replies are compared.
    fn checksum(&self) -> u64 {
        0
    }
}

/// The state machine of an [`Application`].
///
/// A snapshot replaces the log only if it decodes to a state with the same encoding and [checksum](Application::checksum).
/// Commands and queries wait for this trial. If it takes longer than some milliseconds,
/// implement [`StateMachine`] and its chunked snapshots instead.
#[derive(Clone, Debug)]
pub struct Typed<A> {
    application: A,
    /// A hash chain over all commands and their replies. It detects accidents, but not attackers.
    history: u128,
    /// Whether the first command must be an [initial state](encode_initial_state).
    needs_initial_state: bool,
    /// Digest of the copy that the last snapshot was decoded to.
    snapshot_digest: Option<Digest>,
    /// Reused to encode replies.
    buffer: Vec<u8>,
}

/// A value that cannot be encoded or decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TypedError {
    /// The type refuses to be serialized.
    #[error("the value cannot be encoded: {0}")]
    Encode(String),
    /// The bytes have another type.
    #[error("this program and the servers use different types: {0}")]
    Decode(String),
    /// The server does not know this command or query.
    #[error("the server does not know this command or query: upgrade all servers first")]
    Unknown,
    /// The command was applied, or the query answered, but the result cannot be sent.
    #[error("the reply is larger than 2 MiB, or its type refuses to be serialized")]
    NoReply,
    /// The command was not applied, or the query not answered.
    #[error("the servers have no initial state yet: submit it first")]
    NoInitialState,
    /// The query was not answered.
    #[error("the application accepts no queries: set `Application::QUERIES`")]
    NoQueries,
}

/// Encodes a command, query, reply or answer. It must not be larger than 2 MiB.
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, TypedError> {
    let mut encoded = Vec::with_capacity(128);
    encode_into(value, &mut encoded)?;
    Ok(encoded)
}

/// Like [`encode`], but appends to `buffer`. After an error, `buffer` is unchanged.
pub fn encode_into<T: Serialize + ?Sized>(value: &T, buffer: &mut Vec<u8>) -> Result<(), TypedError> {
    let start = buffer.len();
    let reason = match serialize(value, buffer) {
        Ok(()) if buffer.len().saturating_sub(start) <= ENCODED_BYTES_MAX => return Ok(()),
        Ok(()) => "it is larger than 2 MiB".into(),
        Err(reason) => reason,
    };
    buffer.truncate(start);
    Err(TypedError::Encode(reason))
}

/// Encodes the command that gives a machine from [`Typed::without_initial_state`] its state. Only the first such command
/// in the log has an effect. The state must not be larger than 2 MiB.
pub fn encode_initial_state<A: Application>(state: &A) -> Result<Vec<u8>, TypedError> {
    let encoded = encode(state)?;
    check_copy(state, &encoded).map_err(TypedError::Encode)?;
    Ok([&[INITIAL_STATE], &encoded[..]].concat())
}

/// Decodes the result of [`encode`].
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, TypedError> {
    match bytes {
        UNKNOWN => Err(TypedError::Unknown),
        NO_REPLY => Err(TypedError::NoReply),
        NO_QUERIES => Err(TypedError::NoQueries),
        NO_INITIAL_STATE => Err(TypedError::NoInitialState),
        _ => strict::decode_known_fields(bytes).map_err(TypedError::Decode),
    }
}

impl<A: Application> Typed<A> {
    /// Replicates this state. It must be the same on every server and at every start, as in a test. If the log begins
    /// with an [initial state](encode_initial_state), that one replaces it.
    pub const fn new(application: A) -> Self {
        Self { application, history: NO_HISTORY, needs_initial_state: false, snapshot_digest: None, buffer: Vec::new() }
    }

    /// Takes the [initial state](encode_initial_state) from the log, so that it is the same on every server and at every
    /// start (fault N10). Until then, each reply is [`TypedError::NoInitialState`]. `placeholder` has no effect.
    pub const fn without_initial_state(placeholder: A) -> Self {
        Self {
            application: placeholder,
            history: NO_HISTORY,
            needs_initial_state: true,
            snapshot_digest: None,
            buffer: Vec::new(),
        }
    }

    /// The current state.
    pub const fn application(&self) -> &A {
        &self.application
    }

    /// Whether the [initial state](Self::without_initial_state) is still missing. [`application`](Self::application)
    /// then returns the placeholder.
    pub fn lacks_initial_state(&self) -> bool {
        self.needs_initial_state && self.history == NO_HISTORY
    }

    fn record(&mut self, command: &[u8], reply: &[u8]) {
        let step = XxHash3_128::oneshot(command) ^ u128::from(reply_hash::of(reply));
        self.history = XxHash3_128::oneshot(&concatenate(self.history, step));
    }

    /// A reply of one byte, such as `()`, `None` or a small number, needs no allocation.
    fn encode_reply(&mut self, reply: &A::Reply) -> Bytes {
        self.buffer.clear();
        if encode_into(reply, &mut self.buffer).is_err() {
            self.buffer = Vec::new();
            return Bytes::from_static(NO_REPLY);
        }
        if let [byte] = *self.buffer
            && let Some(byte) = SINGLE_BYTES.get(usize::from(byte))
        {
            return Bytes::from_static(core::slice::from_ref(byte));
        }
        if self.buffer.len() > COPIED_BYTES_MAX {
            return core::mem::take(&mut self.buffer).into();
        }
        Bytes::copy_from_slice(&self.buffer)
    }

    /// The history, followed by the state.
    fn encode_snapshot(&self) -> Result<Vec<u8>, String> {
        let mut snapshot = self.history.to_le_bytes().to_vec();
        serialize(&self.application, &mut snapshot)?;
        Ok(snapshot)
    }
}

impl<A: Application> StateMachine for Typed<A> {
    fn apply(&mut self, _at: &Position, command: &[u8]) -> Bytes {
        if let [INITIAL_STATE, state @ ..] = command {
            if self.history == NO_HISTORY
                && let Ok(application) = strict::decode(state)
            {
                self.application = application;
                self.record(command, &[]);
            }
            return Bytes::new();
        }
        if self.lacks_initial_state() {
            return Bytes::from_static(NO_INITIAL_STATE);
        }
        let Ok(known) = strict::decode(command) else {
            self.record(UNKNOWN, UNKNOWN);
            return Bytes::from_static(UNKNOWN);
        };
        let reply = self.application.apply(known);
        let reply = self.encode_reply(&reply);
        self.record(command, &reply);
        reply
    }

    fn check_command(command: &[u8]) -> Result<(), DecodeError> {
        let decoded = match command {
            [INITIAL_STATE, state @ ..] => strict::decode::<A>(state).map(drop),
            _ => strict::decode::<A::Command>(command).map(drop),
        };
        decoded.map_err(|what| DecodeError { what })
    }

    fn query(&self, query: &[u8]) -> Bytes {
        if self.lacks_initial_state() {
            return Bytes::from_static(NO_INITIAL_STATE);
        }
        A::QUERIES.answer(&self.application, query)
    }

    fn snapshot(&self) -> Vec<u8> {
        self.encode_snapshot().unwrap_or_default()
    }

    /// The trial restores a copy, so that the state survives a failure.
    fn begin_snapshot(&mut self) -> Result<Bytes, RestoreError> {
        let snapshot = self.encode_snapshot().map_err(|what| RestoreError { what })?;
        let state = snapshot.get(size_of::<u128>()..).unwrap_or_default();
        check_copy(&self.application, state).map_err(|what| RestoreError { what })?;
        self.snapshot_digest = Some(self.digest());
        Ok(snapshot.into())
    }

    fn snapshot_digest(&self) -> Option<Digest> {
        self.snapshot_digest
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        let (history, state) = snapshot.split_first_chunk().ok_or(RestoreError { what: "it is too short".into() })?;
        self.application = strict::decode(state).map_err(|what| RestoreError { what })?;
        self.history = u128::from_le_bytes(*history);
        Ok(())
    }

    fn digest(&self) -> Digest {
        let checksum = if self.lacks_initial_state() { 0 } else { self.application.checksum() };
        // A change of the checksum also changes the first bytes, which messages show.
        Digest(concatenate(self.history ^ u128::from(checksum), u128::from(checksum)))
    }
}

/// Appends the encoding of `value`, in which a `Vec<u8>` is a byte string. Returns the reason as the error.
fn serialize<T: Serialize + ?Sized>(value: &T, buffer: &mut Vec<u8>) -> Result<(), String> {
    let start = buffer.len();
    let mut write = |mode| {
        buffer.truncate(start);
        value.serialize(&mut rmp_serde::Serializer::new(&mut *buffer).with_struct_map().with_bytes(mode))
    };
    // The first mode fails on a sequence that only begins with a `u8`, as one of an untagged enum can.
    write(BytesMode::ForceIterables).or_else(|_| write(BytesMode::Normal)).map_err(|error| error.to_string())
}

#[inline]
fn concatenate(first: u128, second: u128) -> [u8; 32] {
    let mut bytes = [0; 32];
    bytes.as_chunks_mut().0.copy_from_slice(&[first.to_le_bytes(), second.to_le_bytes()]);
    bytes
}

/// Checks that `encoded` decodes to `state` (fault S11). Returns the reason as the error.
fn check_copy<A: Application>(state: &A, encoded: &[u8]) -> Result<(), String> {
    let copy: A = strict::decode(encoded).map_err(|what| format!("the state cannot be decoded again: {what}"))?;
    let mut encoded_again = Vec::with_capacity(encoded.len());
    serialize(&copy, &mut encoded_again)?;
    if copy.checksum() == state.checksum() && byte_counts(&encoded_again) == byte_counts(encoded) {
        return Ok(());
    }
    Err("the state is decoded to another state: check the serde attributes of its types".into())
}

/// How often each byte occurs. Unlike the bytes, this does not depend on the order of a `HashMap`.
fn byte_counts(bytes: &[u8]) -> [usize; 256] {
    let mut counts = [0_usize; 256];
    for byte in bytes {
        if let Some(count) = counts.get_mut(usize::from(*byte)) {
            *count = count.saturating_add(1);
        }
    }
    counts
}

const NO_HISTORY: u128 = 0;

/// Each byte value at its own index.
static SINGLE_BYTES: [u8; 256] = {
    let (mut bytes, mut byte) = ([0; 256], 0);
    let mut rest: &mut [u8] = &mut bytes;
    while let [first, others @ ..] = rest {
        (*first, byte, rest) = (byte, u8::wrapping_add(byte, 1), others);
    }
    bytes
};

/// A longer reply takes over the buffer instead of being copied from it.
const COPIED_BYTES_MAX: usize = 4 << 10;

/// The first byte of the command that contains the initial state. MessagePack never uses this byte.
const INITIAL_STATE: u8 = 0xc1;

/// The reply to an unknown command or query. No value has this encoding: MessagePack never uses this byte.
const UNKNOWN: &[u8] = &[0xc1];

/// The reply in place of one that cannot be encoded.
const NO_REPLY: &[u8] = &[0xc1, 0xc1];

/// The reply to commands and queries before the initial state.
const NO_INITIAL_STATE: &[u8] = &[0xc1, 0xc1, 0xc1];

/// The reply to a query if the application has none.
const NO_QUERIES: &[u8] = &[0xc1, 0xc1, 0xc1, 0xc1];

/// A reply must fit into a network frame.
const ENCODED_BYTES_MAX: usize = 2 << 20;

#[cfg(test)]
mod tests {
    use alloc::vec;

    use std::collections::{BTreeMap, HashMap};

    use crate::{LogIndex, Term};
    use serde::Deserialize;

    use super::*;
    use crate::codec;
    use crate::session::{
        DIRECT_PREFIX, OperationId, SessionCommand, SessionLimits, SessionReply, Sessions, session_id,
    };

    #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
    struct Jobs {
        queue: BTreeMap<u64, String>,
    }

    #[derive(Debug, Serialize, Deserialize)]
    enum JobCommand {
        Push { name: String },
        Pop,
    }

    impl Application for Jobs {
        type Command = JobCommand;
        type Reply = Option<(u64, String)>;

        const QUERIES: Queries<Self> = Queries::of::<()>();

        fn apply(&mut self, command: JobCommand) -> Self::Reply {
            match command {
                JobCommand::Push { name } => {
                    let id = self.queue.last_key_value().map_or(1, |(id, _)| id + 1);
                    self.queue.insert(id, name.clone());
                    Some((id, name))
                }
                JobCommand::Pop => self.queue.pop_first(),
            }
        }
    }

    impl Query<Jobs> for () {
        type Answer = usize;

        fn answer(self, jobs: &Jobs) -> usize {
            jobs.queue.len()
        }
    }

    /// The next version of [`Jobs`].
    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    struct JobsWithOwner {
        #[serde(default)]
        owners: HashMap<u64, String>,
        queue: BTreeMap<u64, String>,
    }

    #[derive(Debug, Serialize, Deserialize)]
    enum JobCommandWithOwner {
        Push {
            #[serde(default)]
            owner: Option<String>,
            name: String,
        },
        Clear,
        Pop,
    }

    impl Application for JobsWithOwner {
        type Command = JobCommandWithOwner;
        type Reply = Option<(u64, String)>;

        fn apply(&mut self, command: JobCommandWithOwner) -> Self::Reply {
            let mut jobs = Jobs { queue: std::mem::take(&mut self.queue) };
            let reply = match command {
                JobCommandWithOwner::Push { name, .. } => jobs.apply(JobCommand::Push { name }),
                JobCommandWithOwner::Pop => jobs.apply(JobCommand::Pop),
                JobCommandWithOwner::Clear => {
                    jobs.queue.clear();
                    None
                }
            };
            self.queue = jobs.queue;
            reply
        }
    }

    fn at(index: u64) -> Position {
        Position { index: LogIndex(index), term: Term(1), number: 0, digest: None }
    }

    fn commands() -> Vec<Vec<u8>> {
        let push = |name: &str| JobCommand::Push { name: name.into() };
        [push("mail"), push("backup"), JobCommand::Pop].iter().map(|command| encode(command).unwrap()).collect()
    }

    #[test]
    fn a_new_version_of_the_types_reads_the_old_log_and_snapshot_and_has_the_same_digest() {
        let (mut old, mut new) = (Typed::new(Jobs::default()), Typed::new(JobsWithOwner::default()));
        for (index, command) in (1..).zip(commands()) {
            assert_eq!(old.apply(&at(index), &command), new.apply(&at(index), &command));
        }
        assert_eq!(old.digest(), new.digest());
        let mut restored = Typed::new(JobsWithOwner::default());
        restored.restore(&old.snapshot()).unwrap();
        assert_eq!((restored.application(), restored.digest()), (new.application(), old.digest()));
        assert_eq!(restored.application().queue, BTreeMap::from([(2, "backup".into())]));
    }

    #[test]
    fn i12_a_server_that_cannot_apply_a_new_command_has_another_digest() {
        let (mut old, mut new) = (Typed::new(Jobs::default()), Typed::new(JobsWithOwner::default()));
        let clear = encode(&JobCommandWithOwner::Clear).unwrap();
        let reply = old.apply(&at(1), &clear);
        assert_eq!(decode::<Option<(u64, String)>>(&reply), Err(TypedError::Unknown));
        assert_eq!(decode::<Option<(u64, String)>>(&new.apply(&at(1), &clear)), Ok(None));
        assert_ne!(old.digest(), new.digest());
    }

    #[test]
    fn i12_different_replies_give_different_digests() {
        let digest = |name: &str| {
            let mut machine = Typed::new(Jobs { queue: [(1, name.into())].into() });
            let reply = machine.apply(&at(1), &encode(&JobCommand::Pop).unwrap());
            assert_eq!(decode(&reply), Ok(Some((1, String::from(name)))));
            assert_eq!(machine.apply(&at(2), &encode(&JobCommand::Pop).unwrap()), encode(&()).unwrap());
            machine.digest()
        };
        assert_eq!(digest("mail"), digest("mail"));
        assert_ne!(digest("mail"), digest(&"x".repeat(COPIED_BYTES_MAX)));
    }

    #[test]
    fn i12_the_checksum_distinguishes_states() {
        #[derive(Serialize, Deserialize)]
        struct Random(u64);
        impl Application for Random {
            type Command = ();
            type Reply = Vec<u8>;
            fn apply(&mut self, (): ()) -> Vec<u8> {
                vec![0; ENCODED_BYTES_MAX]
            }
            fn checksum(&self) -> u64 {
                self.0
            }
        }
        let (mut one, mut other) = (Typed::new(Random(1)), Typed::new(Random(2)));
        let reply = one.apply(&at(1), &encode(&()).unwrap());
        assert_eq!(decode::<Vec<u8>>(&reply), Err(TypedError::NoReply), "it is too large");
        assert_eq!(other.apply(&at(1), &encode(&()).unwrap()), reply);
        assert_ne!(one.digest(), other.digest());
    }

    #[test]
    fn s11_a_state_without_an_encoding_has_no_snapshot() {
        #[derive(Debug, Deserialize)]
        struct Unencodable;
        impl Serialize for Unencodable {
            fn serialize<S: serde::Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
                Err(serde::ser::Error::custom("no"))
            }
        }
        impl Application for Unencodable {
            type Command = ();
            type Reply = ();
            fn apply(&mut self, (): ()) {}
        }
        assert_eq!(Typed::new(Unencodable).begin_snapshot(), Err(RestoreError { what: "no".into() }));
    }

    #[derive(Default, Serialize, Deserialize)]
    struct Lossy {
        unordered: HashMap<u64, f64>,
        /// `Some(None)` is decoded to `None`, which is not encoded.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        nested: Option<Option<u64>>,
        #[serde(skip)]
        skipped: u64,
    }

    impl Application for Lossy {
        type Command = ();
        type Reply = ();
        fn apply(&mut self, (): ()) {}
        fn checksum(&self) -> u64 {
            self.skipped
        }
    }

    #[test]
    fn s11_a_state_that_is_decoded_to_another_one_has_no_snapshot() {
        for state in [Lossy { nested: Some(None), ..Lossy::default() }, Lossy { skipped: 1, ..Lossy::default() }] {
            assert!(encode_initial_state(&state).is_err());
            let mut machine = Typed::new(state);
            let before = (machine.snapshot(), machine.digest());
            assert!(machine.begin_snapshot().unwrap_err().what.contains("another state"));
            assert_eq!((machine.snapshot(), machine.digest()), before, "the trial does not change the state");
        }
        let unordered = (0..1000).map(|key| (key, f64::NAN)).collect();
        let mut machine = Typed::new(Lossy { unordered, ..Lossy::default() });
        assert_eq!(machine.begin_snapshot().unwrap(), machine.snapshot());
    }

    #[test]
    fn v1_an_old_version_refuses_new_variants_and_fields() {
        let owned = JobCommandWithOwner::Push { owner: Some("ann".into()), name: "mail".into() };
        for command in [JobCommandWithOwner::Clear, owned] {
            let (request, operation) = (OperationId { client: 7, session: 1, number: 1 }, encode(&command).unwrap());
            let write = codec::encode(&SessionCommand::Write { request, acknowledged: 0, operation });
            assert_eq!(Sessions::<Typed<JobsWithOwner>>::check_command(&write), Ok(()));
            assert!(Sessions::<Typed<Jobs>>::check_command(&write).is_err(), "{command:?}");
        }
        assert!(Typed::new(Jobs::default()).restore(&Typed::new(JobsWithOwner::default()).snapshot()).is_err());
    }

    #[test]
    fn n10_the_first_initial_state_in_the_log_wins() {
        let jobs = |count| Jobs { queue: (0..count).map(|id| (id, String::new())).collect() };
        let (pop, query) = (encode(&JobCommand::Pop).unwrap(), encode(&()).unwrap());
        let mut machine = Typed::without_initial_state(jobs(1));
        assert_eq!(decode::<()>(&machine.apply(&at(1), &pop)), Err(TypedError::NoInitialState));
        machine.restore(&Typed::without_initial_state(jobs(2)).snapshot()).unwrap();
        assert_eq!(decode::<usize>(&machine.query(&query)), Err(TypedError::NoInitialState));
        for count in [3, 4] {
            machine.apply(&at(count), &encode_initial_state(&jobs(count)).unwrap());
            assert_eq!(decode(&machine.query(&query)), Ok(3));
        }
    }

    #[test]
    fn v1_an_initial_state_at_the_beginning_of_the_log_is_not_skipped() {
        let jobs = |count| Jobs { queue: (0..count).map(|id| (id, String::new())).collect() };
        let (mut given, mut from_log) = (Typed::new(jobs(1)), Typed::without_initial_state(jobs(1)));
        for count in [3, 4] {
            let command = encode_initial_state(&jobs(count)).unwrap();
            assert_eq!(given.apply(&at(count), &command), from_log.apply(&at(count), &command));
            assert_eq!((given.application(), given.digest()), (&jobs(3), from_log.digest()));
        }
    }

    #[test]
    fn an_unknown_query_and_an_application_without_queries_have_their_own_errors() {
        let query = encode("next").unwrap();
        assert_eq!(decode::<usize>(&Typed::new(Jobs::default()).query(&query)), Err(TypedError::Unknown));
        assert_eq!(decode::<usize>(&Typed::new(Lossy::default()).query(&query)), Err(TypedError::NoQueries));
    }

    #[test]
    fn a_direct_command_and_its_reply_pass_through_the_sessions() {
        let mut machine = Sessions::new(Typed::new(Jobs::default()), SessionLimits::default());
        let mut command = DIRECT_PREFIX.to_vec();
        assert!(encode_into(&"x".repeat(ENCODED_BYTES_MAX), &mut command).is_err());
        assert!(Sessions::<Typed<Jobs>>::check_command(&command).is_err());
        encode_into(&JobCommand::Push { name: "mail".into() }, &mut command).unwrap();
        assert_eq!(Sessions::<Typed<Jobs>>::check_command(&command), Ok(()));
        for id in 1..3 {
            assert_eq!(decode(&machine.apply(&at(id), &command)), Ok(Some((id, String::from("mail")))));
        }
    }

    #[test]
    fn c1_a_repeated_command_of_any_state_machine_is_applied_once() {
        let mut machine = Sessions::new(Typed::new(Jobs::default()), SessionLimits::default());
        machine.apply(&at(1), &codec::encode(&SessionCommand::<()>::OpenSession { client: 7, nonce: 0 }));
        let write = |number, command: &[u8]| {
            let request = OperationId { client: 7, session: session_id(1, 0), number };
            let operation = serde_bytes::Bytes::new(command);
            codec::encode(&SessionCommand::Write { request, acknowledged: number - 1, operation })
        };
        let done = |reply: &[u8]| match codec::decode(reply).unwrap() {
            SessionReply::Done { outcome, .. } => {
                decode::<Option<(u64, String)>>(&serde_bytes::ByteBuf::into_vec(outcome)).unwrap()
            }
            other => panic!("{other:?}"),
        };
        let commands = commands();
        let first = machine.apply(&at(2), &write(1, &commands[0]));
        assert_eq!(machine.apply(&at(3), &write(1, &commands[0])), first);
        assert_eq!(done(&first), Some((1, "mail".into())));

        let mut restored = Sessions::new(Typed::new(Jobs::default()), SessionLimits::default());
        restored.restore(&machine.begin_snapshot().unwrap()).unwrap();
        assert_eq!((restored.digest(), restored.snapshot()), (machine.digest(), machine.snapshot()));
        assert_eq!(machine.snapshot_digest(), Some(restored.digest()));
        assert_eq!(restored.apply(&at(4), &write(1, &commands[0])), first);
        assert_eq!(done(&restored.apply(&at(5), &write(2, &commands[2]))), Some((1, "mail".into())));
        assert_ne!(restored.digest(), machine.digest());
        assert_eq!(restored.machine().application(), &Jobs::default());
    }
}
