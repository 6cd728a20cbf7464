//! The state machine that runs an `Application`.

use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use raft_core::error::{DecodeError, RestoreError};
use raft_core::machine::{CommandNeeds, FrozenState, LogTime, MachineUsage, Position, SnapshotReader, Versions};
use raft_core::{Digest, LogIndex, StateMachine};

use crate::command_digest::{self, CommandDigest};
use crate::encoding::{INITIAL_STATE, NO_INITIAL_STATE, limit_reply};
use crate::value::order::Order;
use crate::value::receive;
use crate::{Application, codec, state};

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
    /// Whether the first command must be an [initial state](crate::encode_initial_state).
    needs_initial_state: bool,
    /// The active version.
    version: u32,
    /// Whether `state_hash` covers the order of lists.
    pub(crate) order: Order,
    /// The time of the last entry. An initial state in that entry arrives after `advance`, and still needs this time.
    time: LogTime,
}

impl<A: Application> Typed<A> {
    /// Replicates this state. It must be the same on every server and at every start, as in a test. If the log begins
    /// with an [initial state](crate::encode_initial_state), that one replaces it.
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

    /// Creates a machine that takes its [initial state](crate::encode_initial_state) from the log. That state is the
    /// same on every server and at every start, even if the program builds it from a clock or from local settings.
    /// Until it arrives, each reply is [`TypedError::NoInitialState`](crate::TypedError::NoInitialState). `placeholder`
    /// has no effect.
    pub const fn without_initial_state(placeholder: A) -> Self {
        let mut machine = Self::new(placeholder);
        machine.needs_initial_state = true;
        machine
    }

    /// Creates a machine whose state is existing data, so that no initial state can replace it.
    pub(crate) fn imported(application: A) -> Self {
        Self { command_digest: CommandDigest::of_import(), ..Self::new(application) }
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
    fn apply(&mut self, at: &Position, command: &[u8]) -> Bytes {
        limit_reply(self.apply_direct(at, command))
    }

    fn apply_direct(&mut self, at: &Position, command: &[u8]) -> Bytes {
        self.state_hash.take();
        if let [INITIAL_STATE, state @ ..] = command {
            self.apply_initial_state(command, state);
            return Bytes::new();
        }
        // The placeholder may differ between the servers, so no command may run on it.
        if self.lacks_initial_state() {
            return Bytes::from_static(NO_INITIAL_STATE);
        }
        self.command_digest.apply(command, |command| {
            self.application.before_apply((*at).into());
            Some(self.application.apply(command))
        })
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

    /// Takes a snapshot, which has none of the deleted data that is still in the log. The server can't read a backup
    /// back to verify it, so this does that in memory before it passes on any bytes.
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

#[cfg(test)]
mod tests;
