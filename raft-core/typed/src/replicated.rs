//! The kinds of state that a server replicates: an [`Application`], a database [`OnDisk`], or a [`Raw`] state machine.
//!
//! The handle `Raft` of `raft-runtime` is generic over [`Replicated`], so it has the same `write` and `read` for all
//! three. For a write, it encodes the command, replicates the bytes, and decodes the reply. For a read, it passes the
//! state within the state machine to the caller's closure.
//!
//! Callers in the server's process need no session, because the server submits their writes exactly once. Their
//! commands therefore begin with [`DIRECT_PREFIX`], which bypasses the sessions of remote clients.

use bytes::Bytes;
use raft_core::StateMachine;
use raft_core::error::DatabaseError;

use super::encoding::encode_command_after;
use super::{Application, Database, OnDisk, Query, Typed, TypedError, decode, encode_initial_state};
use crate::session::{DIRECT_PREFIX, SessionLimits, Sessions};
use crate::value::hash::value_hash;
use crate::value::order::Order;

/// Connects the types of a server's handle with a [`StateMachine`], which works with bytes. This trait is sealed:
/// implement [`Application`], or wrap a [`Database`] in [`OnDisk`], or a state machine in [`Raw`].
pub trait Replicated: sealed::Sealed + Send + 'static {
    /// The argument of a write.
    type Command;
    /// The result of a write.
    type Reply;
    /// The argument of the closure of a read.
    type State;
    /// Applies the encoded commands.
    #[doc(hidden)]
    type Machine: StateMachine + Send + Sync + 'static;

    /// Whether the commands of the state machine are those of [`Sessions`].
    #[doc(hidden)]
    const HAS_SESSIONS: bool = true;

    /// Returns a new state machine, in the state before the first command.
    #[doc(hidden)]
    fn machine(&self) -> Self::Machine;

    /// Returns a state machine with the data of this value, for an import.
    #[doc(hidden)]
    fn into_imported(self) -> Self::Machine;

    /// Returns the state within the state machine; `None` if its database is closed.
    #[doc(hidden)]
    fn state(machine: &Self::Machine) -> Option<&Self::State>;

    /// Returns a second state machine that only reads the same state, if reads may run beside commands.
    #[doc(hidden)]
    fn reader(_machine: &Self::Machine) -> Result<Option<Self::Machine>, DatabaseError> {
        Ok(None)
    }

    /// Encodes the command of a caller in the server's process, as the state machine expects it.
    #[doc(hidden)]
    fn encode(command: Self::Command) -> Result<Vec<u8>, TypedError>;

    /// Encodes a query, if it has the type in [`Application::QUERIES`].
    #[doc(hidden)]
    fn encode_query(_query: &impl Query<Self::State>) -> Result<Vec<u8>, TypedError> {
        Err(TypedError::NoQueries)
    }

    /// Decodes the state machine's reply to such a command.
    #[doc(hidden)]
    fn decode(reply: Bytes) -> Result<Self::Reply, TypedError>;

    /// Encodes the command that writes this state to the log as the initial one, if the state machine needs that.
    #[doc(hidden)]
    fn initial_command(&self) -> Result<Option<Vec<u8>>, TypedError> {
        Ok(None)
    }

    /// Returns the hash by which the founders of a cluster compare the state in their
    /// [`initial_command`](Self::initial_command).
    #[doc(hidden)]
    fn initial_state_hash(&self) -> u64 {
        0
    }

    /// Whether the state machine still needs the [`initial_command`](Self::initial_command).
    #[doc(hidden)]
    fn lacks_initial_state(_machine: &Self::Machine) -> bool {
        false
    }
}

mod sealed {
    use super::{Application, OnDisk, Raw};

    /// Other crates cannot name this trait, so they cannot implement `Replicated`.
    pub trait Sealed {}

    impl<A: Application> Sealed for A {}
    impl<D> Sealed for OnDisk<D> {}
    impl<M> Sealed for Raw<M> {}
}

/// A [`StateMachine`] in its initial state. Its commands and replies are bytes, and it writes its own snapshots.
#[derive(Clone, Debug, Default)]
pub struct Raw<M>(pub M);

impl<A: Application + Sync> Replicated for A {
    type Command = A::Command;
    type Reply = A::Reply;
    type State = A;
    /// Only remote clients use the sessions.
    type Machine = Sessions<Typed<A>>;

    fn machine(&self) -> Self::Machine {
        // `self` may differ after a restart or on a server that joins, so it is only a placeholder. The state that
        // counts arrives through the log, as the `initial_command` of one server.
        Sessions::new(Typed::without_initial_state(self.clone()), SessionLimits::default())
    }

    fn into_imported(self) -> Self::Machine {
        Sessions::new(Typed::imported(self), SessionLimits::default())
    }

    fn state(machine: &Self::Machine) -> Option<&A> {
        Some(machine.machine().application())
    }

    fn encode(command: A::Command) -> Result<Vec<u8>, TypedError> {
        encode_command_after(DIRECT_PREFIX, &command)
    }

    fn encode_query(query: &impl Query<A>) -> Result<Vec<u8>, TypedError> {
        A::QUERIES.encode(query)
    }

    fn decode(reply: Bytes) -> Result<A::Reply, TypedError> {
        decode(&reply)
    }

    fn initial_command(&self) -> Result<Option<Vec<u8>>, TypedError> {
        Ok(Some([DIRECT_PREFIX, &encode_initial_state(self)?].concat()))
    }

    fn initial_state_hash(&self) -> u64 {
        // Each process may build its lists in another order. That is harmless, because the log gets only one copy.
        value_hash(self, Order::Ignored)
    }

    fn lacks_initial_state(machine: &Self::Machine) -> bool {
        machine.machine().lacks_initial_state()
    }
}

impl<D: Database> Replicated for OnDisk<D> {
    type Command = D::Command;
    type Reply = D::Reply;
    type State = D;
    type Machine = Self;

    fn machine(&self) -> Self {
        self.unopened()
    }

    fn into_imported(self) -> Self {
        self
    }

    fn state(machine: &Self) -> Option<&D> {
        machine.database()
    }

    fn reader(machine: &Self) -> Result<Option<Self>, DatabaseError> {
        machine.open_reader()
    }

    fn encode(command: D::Command) -> Result<Vec<u8>, TypedError> {
        encode_command_after(DIRECT_PREFIX, &command)
    }

    fn encode_query(query: &impl Query<D>) -> Result<Vec<u8>, TypedError> {
        D::QUERIES.encode(query)
    }

    fn decode(reply: Bytes) -> Result<D::Reply, TypedError> {
        decode(&reply)
    }
}

impl<M: StateMachine + Clone + Send + Sync + 'static> Replicated for Raw<M> {
    type Command = Vec<u8>;
    type Reply = Bytes;
    type State = M;
    type Machine = M;

    const HAS_SESSIONS: bool = false;

    fn machine(&self) -> M {
        self.0.clone()
    }

    fn into_imported(self) -> M {
        self.0
    }

    fn state(machine: &M) -> Option<&M> {
        Some(machine)
    }

    fn encode(command: Vec<u8>) -> Result<Vec<u8>, TypedError> {
        Ok(command)
    }

    fn decode(reply: Bytes) -> Result<Bytes, TypedError> {
        Ok(reply)
    }
}
