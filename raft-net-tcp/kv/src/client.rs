//! Client of the key-value machine.

use bytes::Bytes;
use raft_core::{LogIndex, NodeId, codec};
use raft_kv::proof::{BlockProof, ChainHead, ProofError};
use raft_kv::{Key, Operation, OperationOutcome, Pair, Query, QueryReply, Value};
use raft_net_tcp::{Client, ClientError, ClientResponse};

use crate::error::{HistoryError, KvError};
use crate::history::{History, missing_proof};
use crate::proofs::{ProofRequest, ProofResponse};

/// A client of the key-value machine. Each write is applied exactly once, and each read is linearizable.
#[derive(Debug)]
pub struct KvClient {
    client: Client,
    history: History,
}

/// A page of pairs, ordered by key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanPage {
    /// The pairs.
    pub pairs: Vec<Pair>,
    /// Whether there are more pairs.
    pub more: bool,
}

/// A head that continues the trusted one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VerifiedHead {
    /// The server that proved it.
    pub server: NodeId,
    /// The new trusted head.
    pub head: ChainHead,
    /// The previous trusted head, if any.
    pub since: Option<ChainHead>,
}

impl KvClient {
    /// Sends its requests through `client`.
    #[must_use]
    pub fn new(client: Client) -> Self {
        Self { client, history: History::default() }
    }

    /// Uses only servers which prove on each new connection that their history continues the
    /// [trusted head](Self::trusted_head). They must keep every block.
    #[must_use]
    pub fn checking_history(self) -> Self {
        Self { client: self.client.with_check(self.history.check(self.client.servers(), None)), ..self }
    }

    /// The underlying client, for the status and the members.
    pub const fn cluster(&mut self) -> &mut Client {
        &mut self.client
    }

    /// Stores `value` under `key`.
    pub async fn put(&mut self, key: Key, value: Value) -> Result<ClientResponse<OperationOutcome>, KvError> {
        self.write(Operation::Put { key, value }).await
    }

    /// Deletes `key`.
    pub async fn delete(&mut self, key: Key) -> Result<ClientResponse<OperationOutcome>, KvError> {
        self.write(Operation::Delete { key }).await
    }

    /// Stores `new` if the current value is `expected`.
    pub async fn compare_and_swap(
        &mut self,
        key: Key,
        expected: Value,
        new: Value,
    ) -> Result<ClientResponse<OperationOutcome>, KvError> {
        self.write(Operation::CompareAndSwap { key, expected, new }).await
    }

    /// Applies an operation.
    ///
    /// # Errors
    /// The operation was not applied. If [`KvError::is_unknown`] holds, it may have been, or may still be until this
    /// client's next write.
    pub async fn write(&mut self, operation: Operation) -> Result<ClientResponse<OperationOutcome>, KvError> {
        self.client.write(&operation).await.map_err(|error| self.history.explain(error))
    }

    /// Reads the value under a canonical key.
    pub async fn get(&mut self, canonical: Bytes) -> Result<ClientResponse<Option<Value>>, KvError> {
        let found = |reply| if let QueryReply::Value { value } = reply { Some(value) } else { None };
        self.query(&Query::Get { key: canonical }, found).await
    }

    /// Reads up to `limit` pairs whose canonical keys begin with `prefix` and are greater than `after`.
    pub async fn scan(
        &mut self,
        prefix: Option<Bytes>,
        after: Option<Bytes>,
        limit: u32,
    ) -> Result<ClientResponse<ScanPage>, KvError> {
        let found =
            |reply| if let QueryReply::Page { pairs, more } = reply { Some(ScanPage { pairs, more }) } else { None };
        self.query(&Query::Scan { prefix, after, limit }, found).await
    }

    /// Returns the height of the block that last wrote a canonical key.
    pub async fn last_write(&mut self, canonical: Bytes) -> Result<ClientResponse<Option<LogIndex>>, KvError> {
        let found =
            |reply| if let QueryReply::Written { height, .. } = reply { Some(height.map(LogIndex)) } else { None };
        self.query(&Query::Written { key: canonical }, found).await
    }

    /// The newest verified head of the chain. Store it apart from the servers, and pass it to the next client.
    #[must_use]
    pub fn trusted_head(&self) -> Option<ChainHead> {
        self.history.lock().trusted_head
    }

    /// Sets the trusted head.
    pub fn trust_head(&mut self, head: ChainHead) {
        self.history.lock().trusted_head = Some(head);
    }

    /// Verifies the cluster's history, and updates the trusted head.
    pub async fn verify(&mut self) -> Result<VerifiedHead, KvError> {
        let since = self.trusted_head();
        let floor = self.query(&Query::Size, Some).await?.index;
        // A new client responds only after a server has passed the check.
        let mut checking = self.client.with_check(self.history.check(self.client.servers(), Some(floor)));
        let server = checking.query(&Query::Size.encode()).await.map_err(|error| self.history.explain(error))?.server;
        Ok(VerifiedHead { server, head: self.trusted_head().ok_or(ClientError::UnexpectedReply)?, since })
    }

    /// Returns a verified proof that the history contains the block at this height.
    pub async fn prove_block(&mut self, height: LogIndex) -> Result<BlockProof, KvError> {
        let VerifiedHead { server, head, .. } = self.verify().await?;
        let request = codec::encode(&ProofRequest::Block { height, head: head.height });
        let response = self.client.ask(server, &request).await.map_err(|error| self.history.explain(error))?;
        let proof = match ProofResponse::decode(&response) {
            ProofResponse::Block(proof) => *proof,
            other => return Err(missing_proof(server, other).into()),
        };
        let error = match proof.verify_for(&head.id()) {
            Ok(()) if proof.block.height == height => return Ok(proof),
            Ok(()) => ProofError::NotInChain { height, head: head.height },
            Err(error) => error,
        };
        Err(HistoryError::InvalidProof { server, error }.into())
    }

    /// `found` returns `None` for a reply that does not match the query.
    async fn query<T>(
        &mut self,
        query: &Query,
        found: impl FnOnce(QueryReply) -> Option<T>,
    ) -> Result<ClientResponse<T>, KvError> {
        let response = self.client.query(&query.encode()).await.map_err(|error| self.history.explain(error))?;
        let ClientResponse { server, index, hash, value } = response;
        match QueryReply::decode(&value) {
            Ok(QueryReply::Malformed { what }) => Err(ClientError::Malformed { what: what.into_owned() }.into()),
            reply => Ok(ClientResponse {
                server,
                index,
                hash,
                value: reply.ok().and_then(found).ok_or(ClientError::UnexpectedReply)?,
            }),
        }
    }
}
