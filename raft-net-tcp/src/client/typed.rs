//! The client of an application with Rust types.
//!
//! [`RaftClient`] only encodes commands and queries, and decodes the replies. The [`Client`] inside it finds the
//! leader, and retries.

use std::marker::PhantomData;

use raft_runtime::{Query, Replicated};
use raft_typed::TypedError;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Client, ClientError, ClientOptions};

/// Writes to and reads from the servers of an [`Application`](crate::Application), or of a database
/// [`OnDisk`](crate::OnDisk), in other processes.
///
/// ```no_run
/// # use raft_net_tcp::{Application, ClientError, ClientOptions, Query, RaftClient};
/// # async fn example<Jobs: Application + Sync, Count: Query<Jobs>>(push: Jobs::Command, count: Count) -> Result<(), ClientError> {
/// let mut jobs = RaftClient::<Jobs>::new("127.0.0.1:8001", ClientOptions::default());
/// let id = jobs.write(&push).await?;
/// let waiting = jobs.read(&count).await?;
/// # Ok(())
/// # }
/// ```
///
/// To begin with several addresses, convert a [`Client`].
///
/// # Panics
/// Requests panic outside a Tokio runtime. As for a [`Client`](Client#panics), enable its I/O and time drivers.
///
/// # Cancel safety
/// As for a [`Client`](Client#cancel-safety): `read` is cancel safe, and a dropped `write` may still be applied.
#[derive(Debug)]
pub struct RaftClient<A> {
    client: Client,
    /// The client contains no `A`. With `fn() -> A`, it is `Send` and `Sync` even if `A` is not.
    application: PhantomData<fn() -> A>,
}

impl<A: Replicated<Command: Serialize + DeserializeOwned, Reply: DeserializeOwned>> RaftClient<A> {
    /// Creates a client from the address of any member, `HOST:PORT`. It learns the other members from that server.
    pub fn new(address: impl ToString, options: ClientOptions) -> Self {
        Client::new([(Client::ANY_SERVER, address)], options).into()
    }

    /// Applies a command exactly once, also if the leader changes, and returns its reply.
    ///
    /// The command can be as large as the server's [limit](raft_core::replica::Limits::max_command_bytes), but a reply
    /// above 2 MiB is [lost](ClientError::ReplyLost). If you need the command's [position](crate::LogPosition), put it
    /// in the reply.
    ///
    /// # Errors
    /// The command was not applied, unless [`ClientError::is_unknown`] holds. Then it may have been, or may still be
    /// until this client's next write. `ReplyLost` counts as unknown too, although its command was certainly applied.
    pub async fn write(&mut self, command: &A::Command) -> Result<A::Reply, ClientError> {
        let command = raft_typed::encode_command(command).map_err(malformed)?;
        decode_reply(&self.client.write(&command).await?.value)
    }

    /// Answers a query from a state that has every write which was complete when the read began. It fails unless `Q` is
    /// the type in [`Application::QUERIES`](crate::Application::QUERIES).
    pub async fn read<Q: Query<A::State>>(&mut self, query: &Q) -> Result<Q::Answer, ClientError> {
        let answer = self.client.query(&A::encode_query(query).map_err(malformed)?).await?;
        raft_typed::decode(&answer.value).map_err(malformed)
    }
}

impl<A> Clone for RaftClient<A> {
    /// Returns a client with a session of its own, for concurrent requests. One clone per request is cheap, as for a
    /// [`Client`].
    fn clone(&self) -> Self {
        self.client.clone().into()
    }
}

impl<A> From<Client> for RaftClient<A> {
    fn from(client: Client) -> Self {
        Self { client, application: PhantomData }
    }
}

pub(super) fn decode_reply<R: DeserializeOwned>(reply: &[u8]) -> Result<R, ClientError> {
    // The command was applied, so this error must count as unknown. `Malformed` does not, and would invite a retry.
    raft_typed::decode(reply).map_err(|error| ClientError::ReplyLost { what: error.to_string() })
}

pub(super) fn malformed(error: TypedError) -> ClientError {
    ClientError::Malformed { what: error.to_string() }
}
