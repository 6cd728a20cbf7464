//! Replicates a Rust type, using ordinary Rust types for its commands and replies too.
//!
//! Raft's [`StateMachine`] works with raw bytes. With this crate, you implement [`Application`] instead, and [`Typed`]
//! turns your type into a state machine. It decodes commands, encodes replies, writes snapshots and hashes the state so
//! that the servers can compare their copies. If your state doesn't fit in memory, implement [`Database`]. The
//! [`session`] module makes sure that a remote client's write is applied only once, even if the client retries it.
//!
//! ```
//! use raft_core::{LogIndex, StateMachine, Term};
//! use raft_core::machine::Position;
//! use raft_typed::{Application, Typed, decode, encode};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Clone, Default, Serialize, Deserialize)]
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
//! # Ok::<(), raft_typed::TypedError>(())
//! ```
//!
//! # Changing the types
//!
//! This section explains how to change your types when you upgrade your program. A *release* is a build of your
//! program, and the *active version* is the version under which the cluster applies commands. An operator activates a
//! new version once every server is running a release that supports it.
//!
//! Because the encoding always includes the names of fields and variants, a new version of your program can read the
//! old version's log and snapshots. Follow these rules when you make a change:
//!
//! * You can add variants, and you can add fields as long as they have `#[serde(default)]`. To remove a field, turn it
//!   into an `Option` with `default` and `skip_serializing_if`, and clear it in [`Application::migrate`]. The old
//!   release still needs the field until that migration runs.
//! * Increase [`Application::VERSION`], and use [`Application::version_of`] to specify which commands need the new
//!   version. The cluster refuses those commands until every server has been upgraded and the new version has been
//!   activated.
//! * If you add a field to an existing command or query, make it an `Option`. An old server ignores the field as long
//!   as it's `None`, but with any other value, the command needs the new version. A few values have the same encoding
//!   as `None`, so only `version_of` can tell them apart from it: `()`, a unit struct, and a `Some(None)` that a
//!   `deserialize_with` function reads from JSON's `null`.
//! * Inside a type that uses `tag`, `untagged` or `flatten`, serde passes the new field's `None` on to the old type. A
//!   tuple or a struct with `deny_unknown_fields` then rejects it, and a flattened map collects it. In these places,
//!   mark the new field with `#[serde(default, skip_serializing_if = "Option::is_none")]`.
//!
//! If a server can't decode a command, a variant or a value, it doesn't skip it. Instead, the server stops, reports
//! which entry it couldn't decode and keeps its files. It does the same if its types would drop data from a command or
//! a state, which serde does silently in types that use `tag`, `untagged`, `flatten` or `other`. There are two
//! exceptions:
//!
//! * An old release drops unknown fields from a state that was written by a release with a higher version. This is what
//!   makes a rollback possible, so don't use a new field until its version is active. The old release can't tell a
//!   renamed field from a new one, even if it has an `alias`, so keep the stored name with `#[serde(rename)]`.
//! * The search for dropped data is bounded, so it can miss something if many values arrive under an `alias` or change
//!   their type. In that case, only `version_of` keeps a command from reaching an old server.
//!
//! # Supported types
//!
//! Any type that works with JSON works here, and so do NaN, `Some(None)` and maps with any type of key. Because the
//! state is decoded from a stream, its types can't borrow a `&str` from the input.
//!
//! The crate checks that values come back unchanged when they're decoded. A command that would decode to a different
//! value is refused before it reaches the log, and a state with the same problem doesn't get a snapshot. However, this
//! check only sees what `Serialize` writes. It can't see a field marked `skip` or `skip_serializing`, and it can't
//! distinguish between variants of a nested untagged enum that have the same content.
//!
//! # Comparison of the servers' states
//!
//! To detect whether their states have diverged, the servers compare a [digest](StateMachine::digest). It covers every
//! command and its reply, as well as everything that `Serialize` writes for the state. The state itself is only
//! compared between releases with the same [`Application::VERSION`], so increase the version whenever you change the
//! types in your state.
//!
//! In the state, the comparison covers the order of every `Vec`, `VecDeque`, `LinkedList`, array and slice, at any
//! depth. It does the same for the ordered collections of `arrayvec`, `im`, `imbl`, `indexmap`, `smallvec` and
//! `tinyvec`, and for `serde_json::Value`. It ignores the order of other collections, such as `HashSet`, `HashMap` and
//! `BinaryHeap`, and of all collections in replies. A cluster that was created with release 0.4.0 or earlier of this
//! crate, or with an older `initial_version`, only starts comparing the order when you next activate a version.
//!
//! A type that serializes a copy of itself may be writing a set as a list, so the order is ignored wherever the
//! serializer can't rule out a copy. To compare it in these places, define [`Application::checksum`]:
//!
//! * Inside a type with `into`, a field with `with` or `serialize_with`, or a collection from any other crate that
//!   serializes its elements one by one or by value.
//! * Inside a collection, `Box` or `Arc` that is itself the content of a `transparent` type, a flattened field, or a
//!   newtype variant with `untagged` or with `tag` alone.
//! * Inside an *indirect* value whose type has `rename`, `transparent` or a flattened field, or whose variant is a
//!   newtype with `tag` alone, a tuple or struct with `content`, or a newtype or tuple with `untagged`. A value is
//!   indirect if it's an element, key or value of a collection, or the content of a `Box`, `Arc` or `Cow`. Its
//!   fields aren't indirect, and neither is the state itself.
//!
//! If your own code copies a set into a string or a `Vec<u8>`, sort the copy. Otherwise, equal states can have different
//! hashes.
//!
//! A field in the state counts as absent if it's zero, `false`, `None` or empty. The bit pattern of a NaN isn't
//! compared.
//!
//! Until its version is active, a new release must return the same replies as the old one. Otherwise, it computes a
//! different digest and halts. If you add a field to a reply, make it an `Option` and leave it as `None` until the new
//! version is active. This is safe because fields that are `None` aren't compared.

use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use raft_core::error::{DecodeError, RestoreError};
use raft_core::machine::{CommandNeeds, FrozenState, LogTime, MachineUsage, Position, SnapshotReader, Versions};
use raft_core::{Digest, LogIndex, StateMachine};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub mod codec;
mod command_digest;
mod database;
#[doc(hidden)]
pub mod internals;
mod query;
mod replicated;
pub mod session;
mod state;
mod value;

use command_digest::CommandDigest;
pub use database::{Cause, Database, MetadataRow, OnDisk};
pub use query::{Queries, Query};
pub use replicated::{Raw, Replicated};
use value::order::Order;
use value::{encoder, receive, send};

/// A replicated type.
///
/// ```
/// # use raft_typed::Application;
/// #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// struct Counter {
///     count: i64,
/// }
///
/// impl Application for Counter {
///     type Command = i64;
///     type Reply = i64;
///
///     fn apply(&mut self, amount: i64) -> i64 {
///         self.count = self.count.saturating_add(amount);
///         self.count
///     }
/// }
/// ```
///
/// `raft_net_tcp::start` runs it on several servers. `docs/GUIDE.md` in the repository shows each optional method.
///
/// `apply` must be deterministic: it uses no clock, no random numbers, and no iteration order of a `HashMap`. If it
/// panics, the servers name the entry, and wait until an operator skips the command or starts a corrected release.
///
/// A snapshot begins with a `clone`, during which no command is applied. To make it cheap for a large state, use
/// persistent collections, such as those of the crate `imbl`. Later commands must not change the clone, so the state
/// must not contain an `Arc<Mutex<_>>`. A state that outgrows the memory is a [`Database`].
pub trait Application: Clone + Serialize + DeserializeOwned + Send + 'static {
    /// A change.
    type Command: Serialize + DeserializeOwned;
    /// The result of a change. If a change can fail, this is a `Result`.
    type Reply: Serialize + DeserializeOwned;

    /// The newest version that this release supports. Raise it for a new command or field, or for another effect or
    /// reply. A new cluster begins with it; an existing one keeps its version until you activate this one. Default: 1.
    const VERSION: u32 = 1;

    /// The oldest version that this release supports. It refuses to start on older entries or snapshots. Default: 1.
    const OLDEST_VERSION: u32 = 1;

    /// The queries that remote clients can send. Default: none. Callers in the server's process need no queries,
    /// because they read the state with a closure.
    const QUERIES: Queries<Self> = Queries::NONE;

    /// Applies a committed command.
    fn apply(&mut self, command: Self::Command) -> Self::Reply;

    /// Returns the version that a command needs. The cluster refuses the command until that version is active. Default:
    /// [`VERSION`](Self::VERSION), so an upgraded server refuses all commands until the activation.
    fn version_of(command: &Self::Command) -> u32 {
        let _ = command;
        Self::VERSION
    }

    /// Converts the state from the previous version to this one. Every server calls it at the same entry. A new cluster
    /// calls it for each version from 2 on, so write the initial state as for version 1. Default: does nothing.
    ///
    /// Before an activation, one server calls it on a clone. A panic in that *dry run* only refuses the activation.
    fn migrate(&mut self, version: u32) {
        let _ = version;
    }

    /// Reports the time of the log, before the commands of each entry. Store it if `apply` needs it, and fire the
    /// timers that are due. Default: does nothing.
    fn advance(&mut self, time: LogTime) {
        let _ = time;
    }

    /// Returns the [log time](LogTime::now) of the next timer, at which [`advance`](Self::advance) is called even
    /// without a command. Default: there is no timer.
    fn next_deadline(&self) -> Option<Duration> {
        None
    }

    /// Returns a hash that the servers compare in addition to the serialized state, for example of the order of a
    /// list that has its own `Serialize` implementation. Default: 0.
    ///
    /// It must be the same on every server, with every compiler, and after a snapshot is restored. Raise
    /// [`VERSION`](Self::VERSION) when you add or change it. No command is applied while it runs.
    fn checksum(&self) -> u64 {
        0
    }

    /// Returns an upper estimate of the state's size in bytes. It must be fast to compute. With it, the cluster refuses
    /// the commands that [may grow](Self::may_grow) the state before the disks are full, and at its
    /// [quota](raft_core::replica::Limits::max_state_bytes). Default: unknown, so all commands are accepted until the
    /// disks are full.
    fn size(&self) -> Option<u64> {
        None
    }

    /// Whether a command can increase the [size](Self::size). Return `false` for deletes, which are then still
    /// accepted. Default: `true`.
    fn may_grow(command: &Self::Command) -> bool {
        let _ = command;
        true
    }
}

/// The state machine of an [`Application`].
///
/// Another thread encodes a snapshot from a clone of the state. The snapshot replaces the log only if it decodes to the
/// state that was cloned.
#[derive(Clone, Debug)]
pub struct Typed<A> {
    application: A,
    /// The first hash of `application` since its last change. A snapshot follows a digest, and reuses its hash, so that
    /// commands wait for only one pass over the state.
    state_hash: OnceLock<u64>,
    /// A hash of all applied commands and their replies. It is empty until the first command or the initial state.
    command_digest: CommandDigest,
    /// Whether the first command must be an [initial state](encode_initial_state).
    needs_initial_state: bool,
    /// The active version.
    version: u32,
    /// Whether `state_hash` covers the order of lists.
    order: Order,
    /// The time of the last entry. An initial state in that entry arrives after `advance`, and still needs this time.
    time: LogTime,
}

/// A value that cannot be encoded or decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TypedError {
    /// The type refuses to be serialized, or the value would be decoded to another one.
    #[error("the value cannot be encoded: {0}")]
    Encode(String),
    /// The bytes have another type.
    #[error("this program and the servers use different types: {0}")]
    Decode(String),
    /// The server cannot decode this command or query.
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
    /// The query was not sent.
    #[error("`QUERIES` names only the type `{expected}`: use one enum for all queries")]
    OtherQuery {
        /// The type of the application's queries.
        expected: &'static str,
    },
}

/// Encodes a value, such as a reply or an answer. It must not be larger than 2 MiB.
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, TypedError> {
    let mut encoded = Vec::with_capacity(128);
    encode_into(value, &mut encoded)?;
    Ok(encoded)
}

/// Like [`encode`], but appends to `buffer`. After an error, `buffer` is unchanged.
pub fn encode_into<T: Serialize + ?Sized>(value: &T, buffer: &mut Vec<u8>) -> Result<(), TypedError> {
    append_limited(buffer, |buffer| encoder::append(value, buffer).map(drop))
}

/// Like [`encode`], but fails if the command would be decoded to another value. The servers would otherwise apply a
/// command that the caller never sent (fault A4).
pub fn encode_command<C: Serialize + DeserializeOwned>(command: &C) -> Result<Vec<u8>, TypedError> {
    encode_command_after(&[], command)
}

/// Encodes the command that gives a machine from [`Typed::without_initial_state`] its state. Only the first such
/// command in the log has an effect. The state must not be larger than 2 MiB.
pub fn encode_initial_state<A: Application>(state: &A) -> Result<Vec<u8>, TypedError> {
    let mut encoded = Vec::new();
    state::write(state, Order::Ignored, state::state_hash(state, Order::Ignored), &mut encoded)
        .map_err(|error| TypedError::Encode(error.to_string()))?;
    if encoded.len() > ENCODED_BYTES_MAX {
        return Err(TypedError::Encode(format!("{TOO_LARGE}: `import` it once, and pass an empty state to `start`")));
    }
    state::check_copy::<A>(&mut &encoded[..]).map_err(TypedError::Encode)?;
    Ok([&[INITIAL_STATE], &encoded[..]].concat())
}

/// Decodes the result of [`encode`]. It skips unknown fields, so that a client can read the replies of newer servers.
///
/// A server reports a failure with a reserved reply, which this function returns as an error.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, TypedError> {
    match bytes {
        UNKNOWN => Err(TypedError::Unknown),
        NO_REPLY => Err(TypedError::NoReply),
        NO_QUERIES => Err(TypedError::NoQueries),
        NO_INITIAL_STATE => Err(TypedError::NoInitialState),
        _ => receive::decode_known_fields(bytes).map_err(|error| TypedError::Decode(error.to_string())),
    }
}

impl<A: Application> Typed<A> {
    /// Replicates this state. It must be the same on every server and at every start, as in a test. If the log begins
    /// with an [initial state](encode_initial_state), that one replaces it.
    pub const fn new(application: A) -> Self {
        let time = LogTime { now: Duration::ZERO, unix: Duration::ZERO, gap: None };
        Self {
            application,
            state_hash: OnceLock::new(),
            command_digest: CommandDigest::new(),
            needs_initial_state: false,
            version: 1,
            order: Order::Ignored,
            time,
        }
    }

    /// Creates a machine that takes its [initial state](encode_initial_state) from the log. That state is the same on
    /// every server and at every start, even if the program builds it from a clock or from local settings. Until it
    /// arrives, each reply is [`TypedError::NoInitialState`]. `placeholder` has no effect.
    pub const fn without_initial_state(placeholder: A) -> Self {
        let mut machine = Self::new(placeholder);
        machine.needs_initial_state = true;
        machine
    }

    /// The current state.
    pub const fn application(&self) -> &A {
        &self.application
    }

    /// Whether the [initial state](Self::without_initial_state) is still missing. [`application`](Self::application)
    /// then returns the placeholder.
    pub fn lacks_initial_state(&self) -> bool {
        self.needs_initial_state && self.command_digest.is_empty()
    }

    /// Replaces the application by the initial state in `command`. `state` is that command without its first byte.
    fn apply_initial_state(&mut self, command: &[u8], mut state: &[u8]) {
        // Several servers may submit an initial state. A later one must not overwrite the effects of earlier commands.
        if !self.command_digest.is_empty() {
            return;
        }
        // `check_command` has already decoded this state.
        let Ok((application, _)) = state::read(&mut state, 1) else { return };
        self.application = application;

        // The migrations so far, and the time of this entry, have only reached the replaced state. Repeat them.
        for version in 2..=self.version {
            self.application.migrate(version);
        }
        self.application.advance(self.time);
        self.command_digest.record(command, &[]);
    }
}

impl<A: Application> StateMachine for Typed<A> {
    fn apply(&mut self, _at: &Position, command: &[u8]) -> Bytes {
        self.state_hash.take();
        if let [INITIAL_STATE, state @ ..] = command {
            self.apply_initial_state(command, state);
            return Bytes::new();
        }
        // The placeholder may differ between the servers, so no command may run on it.
        if self.lacks_initial_state() {
            return Bytes::from_static(NO_INITIAL_STATE);
        }
        self.command_digest.apply(command, |command| Some(self.application.apply(command)))
    }

    fn check_command(command: &[u8]) -> Result<CommandNeeds, DecodeError> {
        let needs = match command {
            // An initial state is written as for version 1, and migrated when it is applied.
            [INITIAL_STATE, state @ ..] => state::read::<A>(&mut &*state, 1).map(|_| CommandNeeds::of_version(1)),
            _ => receive::needs_of(command, A::version_of, A::may_grow),
        };
        Ok(needs?)
    }

    fn usage(&self) -> MachineUsage {
        let mut usage = MachineUsage::default();
        usage.size = self.application.size();
        usage
    }

    fn query(&self, query: &[u8]) -> Bytes {
        if self.lacks_initial_state() {
            return Bytes::from_static(NO_INITIAL_STATE);
        }
        A::QUERIES.answer(&self.application, query)
    }

    fn snapshot(&self) -> FrozenState {
        let hash = *self.state_hash.get_or_init(|| state::state_hash(&self.application, self.order));
        let frozen = state::freeze(self.application.clone(), self.order, hash);
        state::with_header(frozen, &(self.command_digest.hash, self.version))
    }

    /// Takes a snapshot, which has none of the deleted data that is still in the log. The server can't read a backup back
    /// to verify it, so this does that in memory before it passes on any bytes.
    fn backup(&self) -> Option<(Digest, FrozenState)> {
        let digest = self.digest();
        let snapshot = self.snapshot();
        Some((digest, FrozenState::stream(move |out| out.append(&snapshot.into_bytes()?))))
    }

    fn restore(&mut self, snapshot: &mut SnapshotReader<'_>) -> Result<(), RestoreError> {
        let (command_digest, version) = snapshot.next_item(|bytes| codec::decode_next(bytes))?;
        (self.application, self.order) = state::read(snapshot, version).map_err(RestoreError::new)?;
        self.state_hash.take();
        self.command_digest.hash = command_digest;
        self.version = version;
        Ok(())
    }

    /// Combines the command digest with a hash of the state. This reads the whole state.
    fn digest(&self) -> Digest {
        // Servers with different placeholders have not diverged.
        if self.lacks_initial_state() {
            return command_digest::digest(self.command_digest.hash, 0);
        }
        // A stored hash would hide damaged memory, so each digest computes a new one.
        let state = state::state_hash(&self.application, self.order);
        self.state_hash.get_or_init(|| state);
        command_digest::digest(self.command_digest.hash, state.into())
    }

    fn versions(&self) -> Versions {
        Versions { oldest: A::OLDEST_VERSION, newest: A::VERSION }
    }

    fn migrate(&mut self, version: u32) {
        self.state_hash.take();
        self.version = version;
        self.application.migrate(version);
    }

    fn adopt_new_rules(&mut self) {
        self.state_hash.take();
        self.order = Order::Compared;
    }

    fn dry_run(&mut self, migrate: &mut dyn FnMut(&mut dyn StateMachine)) {
        migrate(&mut self.clone());
    }

    fn advance(&mut self, _index: LogIndex, time: LogTime) {
        self.state_hash.take();
        self.time = time;
        self.application.advance(time);
    }

    fn next_deadline(&self) -> Option<Duration> {
        let deadline = self.application.next_deadline();
        // The timers of the placeholder are not part of the replicated state.
        if self.lacks_initial_state() { None } else { deadline }
    }
}

/// Like [`encode_command`], but puts `prefix` before the command. The prefix does not count towards the size limit.
fn encode_command_after<C: Serialize + DeserializeOwned>(prefix: &[u8], command: &C) -> Result<Vec<u8>, TypedError> {
    let mut encoded = Vec::with_capacity(COMMAND_BYTES_TYPICAL);
    encoded.extend_from_slice(prefix);
    append_limited(&mut encoded, |encoded| send::append(command, encoded))?;
    Ok(encoded)
}

/// Runs `append` on `buffer`. If it fails, or appends more than [`ENCODED_BYTES_MAX`], this undoes it and returns an
/// error.
fn append_limited(buffer: &mut Vec<u8>, append: impl FnOnce(&mut Vec<u8>) -> value::Result) -> Result<(), TypedError> {
    let start = buffer.len();
    let reason = match append(buffer) {
        Ok(()) if buffer.len().saturating_sub(start) <= ENCODED_BYTES_MAX => return Ok(()),
        Ok(()) => TOO_LARGE.into(),
        Err(error) => error.to_string(),
    };
    buffer.truncate(start);
    Err(TypedError::Encode(reason))
}

/// The initial capacity of a command's buffer. Most commands fit, and then need only one allocation.
const COMMAND_BYTES_TYPICAL: usize = 512;

// No encoded value begins with the byte 0xc1 (`value/token.rs`). So the following tags cannot be confused with a
// command or a reply of the application.

/// The first byte of the command that contains the initial state.
const INITIAL_STATE: u8 = 0xc1;

/// The reply to a command or query that the server cannot decode.
const UNKNOWN: &[u8] = &[0xc1];

/// The reply in place of one that cannot be encoded.
const NO_REPLY: &[u8] = &[0xc1, 0xc1];

/// The reply to commands and queries before the initial state.
const NO_INITIAL_STATE: &[u8] = &[0xc1, 0xc1, 0xc1];

/// The reply to a query if the application has none.
const NO_QUERIES: &[u8] = &[0xc1, 0xc1, 0xc1, 0xc1];

/// The size limit of an encoded command, query, reply or initial state. Each must fit into a network frame of 4 MiB,
/// together with its headers.
const ENCODED_BYTES_MAX: usize = 2 << 20;

const TOO_LARGE: &str = "it is larger than 2 MiB";

#[cfg(test)]
mod tests {

    use std::collections::{BTreeMap, HashMap};
    use std::sync::{Arc, Mutex};

    use raft_core::Term;
    use raft_core::error::SnapshotError;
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
    #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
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

    fn snapshot(machine: &impl StateMachine) -> Bytes {
        machine.snapshot().into_bytes().unwrap()
    }

    fn restore(machine: &mut impl StateMachine, from: &impl StateMachine) -> Result<(), RestoreError> {
        machine.restore(&mut snapshot(from)[..].into())
    }

    fn commands() -> Vec<Vec<u8>> {
        let push = |name: &str| JobCommand::Push { name: name.into() };
        [push("mail"), push("backup"), JobCommand::Pop].iter().map(|command| encode(command).unwrap()).collect()
    }

    #[test]
    fn a_new_version_of_the_types_reads_the_old_log_and_snapshot_and_has_the_same_digest() {
        let mut old = Typed::new(Jobs::default());
        let mut new = Typed::new(JobsWithOwner::default());
        for (index, command) in (1..).zip(commands()) {
            assert_eq!(old.apply(&at(index), &command), new.apply(&at(index), &command));
        }
        assert_eq!(old.digest(), new.digest());
        let mut restored = Typed::new(JobsWithOwner::default());
        restore(&mut restored, &old).unwrap();
        assert_eq!((restored.application(), restored.digest()), (new.application(), old.digest()));
        assert_eq!(restored.application().queue, BTreeMap::from([(2, "backup".into())]));
    }

    #[test]
    fn i12_a_server_that_cannot_apply_a_new_command_has_another_digest() {
        let mut old = Typed::new(Jobs::default());
        let mut new = Typed::new(JobsWithOwner::default());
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
        assert_ne!(digest("mail"), digest(&"x".repeat(command_digest::COPIED_BYTES_MAX)));
    }

    #[test]
    fn a2_different_states_with_the_same_replies_have_different_digests() {
        #[derive(Clone, Serialize, Deserialize)]
        struct Random(u64);
        impl Application for Random {
            type Command = ();
            type Reply = Vec<u8>;
            fn apply(&mut self, (): ()) -> Vec<u8> {
                vec![0; ENCODED_BYTES_MAX]
            }
        }
        let mut one = Typed::new(Random(1));
        let mut other = Typed::new(Random(2));
        let reply = one.apply(&at(1), &encode(&()).unwrap());
        assert_eq!(decode::<Vec<u8>>(&reply), Err(TypedError::NoReply), "it is too large");
        assert_eq!(other.apply(&at(1), &encode(&()).unwrap()), reply);
        assert_ne!(one.digest(), other.digest());
        assert_eq!(one.digest().0[..16], other.digest().0[..16], "the command digest is the same");
    }

    #[test]
    fn s11_a_state_without_an_encoding_has_no_snapshot() {
        #[derive(Clone, Debug, Deserialize)]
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
        assert_eq!(Typed::new(Unencodable).snapshot().into_bytes(), Err(SnapshotError::Failed { what: "no".into() }));
    }

    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Lossy {
        unordered: HashMap<u64, f64>,
        #[serde(skip_deserializing)]
        unread: u64,
    }

    impl Application for Lossy {
        type Command = ();
        type Reply = ();
        fn apply(&mut self, (): ()) {}
    }

    #[test]
    fn s11_a_state_that_is_decoded_to_another_one_has_no_snapshot() {
        let state = Lossy { unread: 1, ..Lossy::default() };
        assert!(encode_initial_state(&state).is_err());
        assert!(Typed::new(state.clone()).backup().unwrap().1.write_to(&mut |_| panic!("it's unverified")).is_err());
        assert!(Typed::new(state).snapshot().into_bytes().unwrap_err().to_string().contains("another state"));
        let unordered = (0..1000).map(|key| (key, f64::NAN)).collect();
        assert!(Typed::new(Lossy { unordered, ..Lossy::default() }).snapshot().into_bytes().is_ok());
    }

    #[test]
    fn s11_a_snapshot_that_a_later_command_has_entered_is_refused() {
        #[derive(Clone, Default, Serialize, Deserialize)]
        struct Shared(Arc<Mutex<u64>>);
        impl Application for Shared {
            type Command = ();
            type Reply = ();
            fn apply(&mut self, (): ()) {
                *self.0.lock().unwrap() += 1;
            }
        }
        let mut machine = Typed::new(Shared::default());
        let overtaken = machine.snapshot();
        machine.apply(&at(1), &encode(&()).unwrap());
        assert!(overtaken.into_bytes().unwrap_err().to_string().contains("Arc<Mutex<_>>"));
        assert!(machine.snapshot().into_bytes().is_ok(), "no command follows this one");
    }

    #[test]
    fn v1_an_old_version_refuses_new_variants_and_fields() {
        let owned = JobCommandWithOwner::Push { owner: Some("ann".into()), name: "mail".into() };
        for command in [JobCommandWithOwner::Clear, owned] {
            let request = OperationId { client: 7, session: 1, number: 1 };
            let operation = encode(&command).unwrap();
            let write =
                codec::encode_with_tail(&SessionCommand::Write { request, acknowledged: 0, operation: () }, &operation);
            assert_eq!(Sessions::<Typed<JobsWithOwner>>::check_command(&write), Ok(CommandNeeds::of_version(1)));
            assert!(Sessions::<Typed<Jobs>>::check_command(&write).is_err(), "{command:?}");
        }
        assert!(restore(&mut Typed::new(Jobs::default()), &Typed::new(JobsWithOwner::default())).is_err());
    }

    #[test]
    fn n10_the_first_initial_state_in_the_log_wins() {
        let jobs = |count| Jobs { queue: (0..count).map(|id| (id, String::new())).collect() };
        let pop = encode(&JobCommand::Pop).unwrap();
        let query = encode(&()).unwrap();
        let mut machine = Typed::without_initial_state(jobs(1));
        assert_eq!(decode::<()>(&machine.apply(&at(1), &pop)), Err(TypedError::NoInitialState));
        restore(&mut machine, &Typed::without_initial_state(jobs(2))).unwrap();
        assert_eq!(decode::<usize>(&machine.query(&query)), Err(TypedError::NoInitialState));
        for count in [3, 4] {
            machine.apply(&at(count), &encode_initial_state(&jobs(count)).unwrap());
            assert_eq!(decode(&machine.query(&query)), Ok(3));
        }
    }

    #[test]
    fn v1_an_initial_state_at_the_beginning_of_the_log_is_not_skipped() {
        let jobs = |count| Jobs { queue: (0..count).map(|id| (id, String::new())).collect() };
        let mut given = Typed::new(jobs(1));
        let mut from_log = Typed::without_initial_state(jobs(1));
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
    fn a4_a_query_of_another_type_is_refused_although_it_has_the_same_bytes() {
        #[derive(Serialize, Deserialize)]
        struct Zero;
        impl Query<Jobs> for Zero {
            type Answer = usize;
            fn answer(self, _: &Jobs) -> usize {
                0
            }
        }
        assert_eq!(Jobs::encode_query(&()), encode(&Zero));
        assert_eq!(Jobs::encode_query(&Zero), Err(TypedError::OtherQuery { expected: "()" }));
    }

    #[test]
    fn a_direct_command_and_its_reply_pass_through_the_sessions() {
        let mut machine = Sessions::new(Typed::new(Jobs::default()), SessionLimits::default());
        let mut command = DIRECT_PREFIX.to_vec();
        assert!(encode_into(&"x".repeat(ENCODED_BYTES_MAX), &mut command).is_err());
        assert!(Sessions::<Typed<Jobs>>::check_command(&command).is_err());
        encode_into(&JobCommand::Push { name: "mail".into() }, &mut command).unwrap();
        assert_eq!(Sessions::<Typed<Jobs>>::check_command(&command), Ok(CommandNeeds::of_version(1)));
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
            codec::encode_with_tail(
                &SessionCommand::Write { request, acknowledged: number - 1, operation: () },
                command,
            )
        };
        let done = |mut reply: &[u8]| match codec::decode_next(&mut reply).unwrap() {
            SessionReply::Done { outcome: (), .. } => decode::<Option<(u64, String)>>(reply).unwrap(),
            other => panic!("{other:?}"),
        };
        let commands = commands();
        let first = machine.apply(&at(2), &write(1, &commands[0]));
        assert_eq!(machine.apply(&at(3), &write(1, &commands[0])), first);
        assert_eq!(done(&first), Some((1, "mail".into())));

        let mut restored = Sessions::new(Typed::new(Jobs::default()), SessionLimits::default());
        restore(&mut restored, &machine).unwrap();
        assert_eq!((restored.digest(), snapshot(&restored)), (machine.digest(), snapshot(&machine)));
        assert_eq!(restored.apply(&at(4), &write(1, &commands[0])), first);
        assert_eq!(done(&restored.apply(&at(5), &write(2, &commands[2]))), Some((1, "mail".into())));
        assert_ne!(restored.digest(), machine.digest());
        assert_eq!(restored.machine().application(), &Jobs::default());
    }
}
