//! Client of the key-value machine. Each write is applied once (`session_writer.rs`).

use bytes::Bytes;
use raft_core::session::{AppliedWrite, SessionWriter};
use raft_core::{Digest, LogIndex, NodeId};
use raft_kv::proof::{BlockProof, ChainHead};
use raft_kv::{Key, Operation, OperationOutcome, Pair, Query, QueryReply, Value};

use crate::address::ServerAddress;
use crate::client::{Client, ClientError, ClientOptions, ClientResponse, MemberList, RequestError, VerifiedHead};
use crate::client_connection::Identity;
use crate::pool::ConnectionPool;
use crate::protocol::ServerStatus;
use crate::tls::Tls;

/// A client of the key-value machine.
#[derive(Debug)]
pub struct KvClient {
    client: Client,
    writer: SessionWriter,
}

/// A result, and its origin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvResponse<T> {
    /// The server that responded.
    pub server: NodeId,
    /// The block that contains the write, or the last block applied before the read.
    pub height: u64,
    /// The hash of that block, if blocks are chained.
    pub hash: Option<Digest>,
    /// The result.
    pub value: T,
}

/// A page of pairs, ordered by key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanPage {
    /// The pairs.
    pub pairs: Vec<Pair>,
    /// Whether there are more pairs.
    pub more: bool,
}

impl KvClient {
    /// Creates a client.
    #[must_use]
    pub fn new(
        servers: impl IntoIterator<Item = (NodeId, impl Into<ServerAddress>)>,
        identity: Identity,
        options: ClientOptions,
    ) -> Self {
        Self {
            client: Client::new(servers, identity, options),
            writer: SessionWriter::new(identity.client, rand::random()),
        }
    }

    /// Encrypts and authenticates the connections.
    #[must_use]
    pub fn with_tls(mut self, tls: impl Into<Option<Tls>>) -> Self {
        self.client = self.client.with_tls(tls);
        self
    }

    /// Uses the connections of a pool.
    #[must_use]
    pub fn with_pool(mut self, pool: ConnectionPool) -> Self {
        self.client = self.client.with_pool(pool);
        self
    }

    /// Stores `value` under `key`.
    pub async fn put(&mut self, key: Key, value: Value) -> Result<KvResponse<OperationOutcome>, RequestError> {
        self.write(Operation::Put { key, value }).await
    }

    /// Deletes `key`.
    pub async fn delete(&mut self, key: Key) -> Result<KvResponse<OperationOutcome>, RequestError> {
        self.write(Operation::Delete { key }).await
    }

    /// Stores `new` if the current value is `expected`.
    pub async fn compare_and_swap(
        &mut self,
        key: Key,
        expected: Value,
        new: Value,
    ) -> Result<KvResponse<OperationOutcome>, RequestError> {
        self.write(Operation::CompareAndSwap { key, expected, new }).await
    }

    /// Applies an operation exactly once.
    ///
    /// # Errors
    /// The operation was not applied. If [`RequestError::is_unknown`] holds, it may have been, or may still be until this
    /// client's next write.
    pub async fn write(&mut self, operation: Operation) -> Result<KvResponse<OperationOutcome>, RequestError> {
        let deadline = self.client.deadline();
        loop {
            let is_opening = self.writer.is_opening();
            let command = self.writer.next_command(&operation);
            let response = match self.client.submit_idempotent(command, deadline).await {
                // The session may have been opened, but the operation was never sent.
                Err(ClientError::Timeout { .. }) if is_opening => {
                    return Err(ClientError::Timeout { unknown: false }.into());
                }
                response => response?,
            };
            let applied = self.writer.on_reply(&response.reply, response.repeated)?;
            if let Some(AppliedWrite { outcome, height, hash }) = applied {
                return Ok(KvResponse { server: response.server, height, hash, value: outcome });
            }
        }
    }

    /// Reads the value under a canonical key. The read is linearizable.
    pub async fn get(&mut self, canonical: Bytes) -> Result<KvResponse<Option<Value>>, RequestError> {
        match self.query(&Query::Get { key: canonical }).await? {
            (response, QueryReply::Value { value }) => Ok(located(&response, value)),
            _ => Err(RequestError::UnexpectedReply),
        }
    }

    /// Reads up to `limit` pairs whose canonical keys begin with `prefix` and are greater than `after`.
    pub async fn scan(
        &mut self,
        prefix: Option<Bytes>,
        after: Option<Bytes>,
        limit: u32,
    ) -> Result<KvResponse<ScanPage>, RequestError> {
        match self.query(&Query::Scan { prefix, after, limit }).await? {
            (response, QueryReply::Page { pairs, more }) => Ok(located(&response, ScanPage { pairs, more })),
            _ => Err(RequestError::UnexpectedReply),
        }
    }

    /// Lists the members.
    pub async fn members(&mut self) -> Result<MemberList, ClientError> {
        self.client.members().await
    }

    /// Returns the status of every server.
    pub async fn status(&mut self) -> Vec<(NodeId, Result<ServerStatus, ClientError>)> {
        self.client.statuses().await
    }

    /// Returns the height of the block that last wrote a canonical key.
    pub async fn last_write(&mut self, canonical: Bytes) -> Result<KvResponse<Option<LogIndex>>, RequestError> {
        match self.query(&Query::Written { key: canonical }).await? {
            (response, QueryReply::Written { height, .. }) => Ok(located(&response, height.map(LogIndex))),
            _ => Err(RequestError::UnexpectedReply),
        }
    }

    /// The newest verified head of the chain. Store it apart from the servers, and pass it to the next client.
    #[must_use]
    pub const fn trusted_head(&self) -> Option<ChainHead> {
        self.client.trusted_head()
    }

    /// Sets the trusted head.
    pub const fn trust_head(&mut self, head: ChainHead) {
        self.client.trust_head(head);
    }

    /// Verifies the cluster's history, and updates the trusted head.
    pub async fn verify(&mut self) -> Result<VerifiedHead, RequestError> {
        let (since, deadline) = (self.trusted_head(), self.client.deadline());
        let (response, _) = self.query(&Query::Size).await?;
        let verified = self.client.verify(response.server, response.index, deadline).await?;
        Ok(VerifiedHead { since, ..verified })
    }

    /// Returns a verified proof that the history contains the block at this height.
    pub async fn prove_block(&mut self, height: LogIndex) -> Result<BlockProof, RequestError> {
        let VerifiedHead { server, head, .. } = self.verify().await?;
        Ok(self.client.prove_block(server, height, &head).await?)
    }

    /// Creates a client that may change the members.
    #[must_use]
    pub fn operator(&self) -> Client {
        self.client.operator()
    }

    async fn query(&mut self, query: &Query) -> Result<(ClientResponse, QueryReply), RequestError> {
        let response = self.client.query(&query.encode()).await?;
        match QueryReply::decode(&response.reply).map_err(|_| RequestError::UnexpectedReply)? {
            QueryReply::Malformed { what } => Err(RequestError::Malformed { what: what.into_owned() }),
            reply => Ok((response, reply)),
        }
    }
}

fn located<T>(response: &ClientResponse, value: T) -> KvResponse<T> {
    KvResponse { server: response.server, height: response.index.0, hash: response.hash, value }
}
