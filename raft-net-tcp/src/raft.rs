//! Replicates a Rust type from within an application.

use std::path::Path;
use std::sync::Arc;
use std::thread;

use bytes::Bytes;
use raft_core::session::{SessionLimits, Sessions};
use raft_core::typed::{Application, Query, Typed, TypedError, decode, encode, encode_initial_state};
use raft_core::{LogIndex, NodeId, Refusal, StateMachine, Status};
use tokio::sync::watch;

use crate::BackupError;
use crate::client::{Client, ClientError, ClientOptions, RequestError};
use crate::client_connection::Identity;
use crate::engine::{Engine, EngineHandle, EngineState, RaftOptions};
use crate::handshake::Role;

/// A server in this process that replicates an [`Application`].
///
/// ```no_run
/// # use raft_core::typed::Application;
/// # use raft_net_tcp::{Raft, RaftOptions};
/// # async fn example<Jobs: Application<Command = String> + Clone + Default + Send + 'static>(
/// # ) -> Result<(), Box<dyn std::error::Error>> {
/// let members = [(1, "127.0.0.1:8001".parse()?), (2, "127.0.0.1:8002".parse()?), (3, "127.0.0.1:8003".parse()?)];
/// let raft = Raft::start(RaftOptions::new(1, members, "data"), Jobs::default()).await?;
/// let reply = raft.write("mail".into()).await?;
/// # Ok(())
/// # }
/// ```
///
/// On several machines, the servers need [certificates](crate::ServerConfig::tls).
///
/// Clones refer to the same server. It has a thread of its own, so that other work of the application does not delay it.
/// It stops when the last clone is dropped.
pub struct Raft<A> {
    engine: EngineHandle<TypedMachine<A>>,
    options: Arc<RaftOptions>,
    /// The command that contains the initial state.
    initial: Bytes,
}

type TypedMachine<A> = Sessions<Typed<A>>;

impl<A: Application + Clone + Send + 'static> Raft<A> {
    /// Starts a server, and waits until it has restored its state. Damaged files are repaired first. This needs the other
    /// servers, and waits for them.
    ///
    /// `initial` is the state before the first command. The first request to a new cluster writes it to the log, so it
    /// must not be larger than 2 MiB. From then on, this argument has no effect on any server.
    ///
    /// # Errors
    /// The server cannot start, for example because its address is in use, or because this program cannot decode its log.
    pub async fn start(options: RaftOptions, initial: A) -> Result<Self, ClientError> {
        let command = encode_initial_state(&initial);
        let command =
            command.map_err(|error| ClientError::stopped(format!("the initial state is invalid: {error}")))?;
        let new_machine =
            move || Sessions::new(Typed::without_initial_state(initial.clone()), SessionLimits::default());
        let (engine, handle) = Engine::new(options.clone(), new_machine.clone());
        let engine = engine.with_server(move |server| Ok(server.with_machine_thread(new_machine())));
        let thread = thread::Builder::new().name(format!("raft-{}", options.server.raft.id));
        // Callers get the error from the handle.
        let started = thread.spawn(move || drop(engine.run()));
        started.map_err(|error| ClientError::stopped(format!("the thread cannot start: {error}")))?;
        handle.wait_for(|state| !matches!(state, EngineState::Recovering)).await?;
        Ok(Self { engine: handle, options: Arc::new(options), initial: command.into() })
    }

    /// Creates the files of a server from a backup of [`Client::backup`]. [Start](Self::start) the server afterwards.
    ///
    /// # Errors
    /// As for [`RaftOptions::restore`].
    pub fn restore(options: &RaftOptions, backup: &Path, initial: A) -> Result<LogIndex, BackupError>
    where
        A: Sync,
    {
        options.restore(backup, Sessions::new(Typed::without_initial_state(initial), SessionLimits::default()))
    }

    /// Replicates a command, and applies it exactly once. Works on every server: a follower forwards it to the leader.
    ///
    /// # Errors
    /// The command was not applied, unless [`RequestError::is_unknown`] holds. After 5 s without a leader, the write
    /// fails.
    pub async fn write(&self, command: A::Command) -> Result<A::Reply, RequestError> {
        let command = Bytes::from(encode(&command).map_err(refused)?);
        loop {
            let reply = self.write_encoded(&command).await?;
            match decode(&reply) {
                Ok(reply) => return Ok(reply),
                Err(TypedError::NoInitialState) => {}
                // The command may have been applied.
                Err(_) => return Err(RequestError::UnexpectedReply),
            }
            self.write_encoded(&self.initial).await?;
        }
    }

    /// Answers a query. The answer includes every write that was complete when the read began (linearizability).
    pub async fn read<Q: Query<A>>(&self, query: Q) -> Result<Q::Answer, RequestError> {
        let query = Bytes::from(encode(&query).map_err(refused)?);
        loop {
            let query = query.clone();
            let answer = self.engine.request(async |server| Ok(server.query(query).await?)).await?;
            match decode(&answer) {
                Err(TypedError::NoInitialState) => {}
                answer => return answer.map_err(refused),
            }
            self.write_encoded(&self.initial).await?;
        }
    }

    /// Status of this server, updated once per tick: leader, term, role, progress and faults. `None` while it repairs
    /// its files. A server with a [fault](Status::fault), such as a failed disk, does nothing until it is started again.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<Option<Status>> {
        self.engine.status()
    }

    /// Adds a server to the cluster, and waits until it votes. Start it with [`RaftOptions::join`].
    ///
    /// # Errors
    /// The change may continue if [`ClientError::is_unknown`] holds.
    pub async fn add_member(&self, id: impl Into<NodeId>, address: &str) -> Result<(), ClientError> {
        self.operator().add_member(id.into(), address).await.map(drop)
    }

    /// Removes a server from the cluster. If it runs, it stops.
    ///
    /// # Errors
    /// The change may continue if [`ClientError::is_unknown`] holds.
    pub async fn remove_member(&self, id: impl Into<NodeId>) -> Result<(), ClientError> {
        self.operator().remove_member(id.into()).await.map(drop)
    }

    /// Transfers the leadership to another server. Does nothing on a follower.
    pub async fn transfer_leadership(&self) -> Result<(), ClientError> {
        Ok(self.engine.server()?.with(|control| control.transfer_leadership()).await?)
    }

    /// Begins a snapshot, which then compacts the log. This also happens by itself.
    pub async fn create_snapshot(&self) -> Result<(), ClientError> {
        Ok(self.engine.server()?.with(|control| control.create_snapshot()).await?)
    }

    /// Transfers the leadership and stops the server.
    ///
    /// # Errors
    /// The server has failed before.
    pub async fn shutdown(self) -> Result<(), ClientError> {
        self.engine.stop();
        self.engine.wait_for(|state| matches!(state, EngineState::Stopped(_))).await
    }

    async fn write_encoded(&self, command: &Bytes) -> Result<Bytes, RequestError> {
        let sent = command.clone();
        let result = self.engine.request(async |server| server.write(sent).await).await;
        // The refusal has no reason, but this program may have the same one.
        if result == Err(ClientError::Refused(Refusal::Undecodable).into()) {
            Typed::<A>::check_command(command).map_err(refused)?;
        }
        result
    }

    fn operator(&self) -> Client {
        let config = &self.options.server;
        let identity = Identity { cluster: config.cluster, client: u64::from(config.raft.id.0), role: Role::Admin };
        let mut client = Client::new(config.peers.clone(), identity, ClientOptions::default());
        client.history = self.status().borrow().as_ref().map(|status| status.history).unwrap_or_default();
        client.with_tls(config.tls.clone())
    }
}

impl<A> Clone for Raft<A> {
    fn clone(&self) -> Self {
        Self { engine: self.engine.clone(), options: self.options.clone(), initial: self.initial.clone() }
    }
}

fn refused(error: impl std::error::Error) -> RequestError {
    RequestError::Malformed { what: error.to_string() }
}
