//! Checks that the cluster's history continues the history that this client has seen.
//!
//! The client keeps the newest verified head of the chain, its *trusted head*. Each later one must come with a proof
//! that its chain contains the trusted head.
//!
//! Servers only report heads of committed blocks, which never change. If a server has another head at the trusted
//! height, or a shorter chain that nevertheless contains everything that a linearizable read has returned, its history
//! was rewritten.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use raft_core::{LogIndex, NodeId};
use raft_kv::proof::{BlockProof, ChainHead, NoProof, ProofError};

use super::cached_connection::CachedConnection;
use super::{AttemptError, Client, ClientError, HistoryError, LeaderSearch, RewrittenHistory, deadline_after};
use crate::protocol::{RequestBody, ResponseBody};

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

impl Client {
    /// The trusted head.
    #[must_use]
    pub const fn trusted_head(&self) -> Option<ChainHead> {
        self.trusted_head
    }

    /// Sets the trusted head.
    pub const fn trust_head(&mut self, head: ChainHead) {
        self.trusted_head = Some(head);
    }

    /// Verifies the history of `server`, or of others if it has no proof. `floor` is an index that a linearizable read
    /// has returned: every complete history reaches it.
    pub async fn verify(
        &mut self,
        server: NodeId,
        floor: LogIndex,
        deadline: Instant,
    ) -> Result<VerifiedHead, ClientError> {
        let since = self.trusted_head;
        let mut search = self.search(deadline);
        let (mut without_proof, mut next) = (BTreeSet::new(), Some(server));
        search.start_at(server);
        while let Some(server) = next {
            match self.verify_with(server, floor, &search).await {
                Ok(head) => return Ok(VerifiedHead { server, head, since }),
                Err(error @ ClientError::History(HistoryError::Rewritten(_))) => return Err(error),
                Err(ClientError::History(error)) => {
                    if let HistoryError::ProofUnavailable {
                        reason: NoProof::Gone { .. } | NoProof::NotServed, ..
                    } = error
                    {
                        without_proof.insert(server);
                    }
                    search.last_error = error.into();
                }
                Err(error) if !matches!(search.last_error, ClientError::History(_)) => search.last_error = error,
                Err(_) => {}
            }
            if search.remaining().is_zero() || self.servers.keys().all(|id| without_proof.contains(id)) {
                break;
            }
            search.pause().await;
            next = search.next_server(&self.servers);
        }
        Err(search.final_error())
    }

    async fn verify_with(
        &mut self,
        server: NodeId,
        floor: LogIndex,
        search: &LeaderSearch,
    ) -> Result<ChainHead, ClientError> {
        let (trusted, timeout) = (self.trusted_head, search.attempt_timeout.min(search.remaining()));
        let (connection, _) = self.connection(server, Instant::now(), deadline_after(timeout)).await?;
        let checked = check(server, connection, trusted, Some(floor), timeout).await;
        if checked == Err(HistoryError::NoResponse { server }) {
            self.connections.remove(&server);
        }
        Ok(*self.trusted_head.insert(checked?))
    }

    /// Returns a verified proof for the block at this height. `head` must be trusted.
    pub async fn prove_block(
        &mut self,
        server: NodeId,
        height: LogIndex,
        head: &ChainHead,
    ) -> Result<BlockProof, ClientError> {
        let body = RequestBody::ProveBlock { height, head: head.height };
        let proof = match self.attempt(server, body, self.options.deadline, self.deadline()).await {
            Ok(ResponseBody::BlockProof(proof)) => *proof,
            Err(AttemptError::HistoryRejected(error)) => return Err(error.into()),
            result => return Err(missing_proof(server, result.ok()).into()),
        };
        proof.verify_for(&head.id()).map_err(|error| HistoryError::InvalidProof { server, error })?;
        if proof.block.height != height {
            let error = ProofError::NotInChain { height, head: head.height };
            return Err(HistoryError::InvalidProof { server, error }.into());
        }
        Ok(proof)
    }
}

/// A shorter chain is rewritten only if it reaches `floor`: otherwise the server may just be behind.
pub(super) async fn check(
    server: NodeId,
    connection: &mut CachedConnection,
    trusted: Option<ChainHead>,
    floor: Option<LogIndex>,
    timeout: Duration,
) -> Result<ChainHead, HistoryError> {
    let deadline = deadline_after(timeout);
    let head = match connection.request(RequestBody::Head, Instant::now(), deadline).await {
        Some(ResponseBody::Head(head)) => head,
        response => return Err(missing_proof(server, response)),
    };
    let needed = floor.or(trusted.map(|head| head.height)).unwrap_or_default();
    if head.height < needed {
        return Err(HistoryError::Behind { server, found: head.height, needed });
    }
    let Some(older) = trusted else { return Ok(head) };
    let rewritten = |found| HistoryError::Rewritten(RewrittenHistory { server, trusted: older, found }.into());
    if head.height < older.height {
        return Err(rewritten(head));
    }
    let body = RequestBody::ProvePrefix { older: older.height, newer: head.height };
    let proof = match connection.request(body, Instant::now(), deadline).await {
        Some(ResponseBody::PrefixProof(proof)) => proof,
        response => return Err(missing_proof(server, response)),
    };
    proof.verify().map_err(|error| HistoryError::InvalidProof { server, error })?;
    if proof.newer != head || proof.older.height != older.height {
        let error = ProofError::OtherHead { trusted: head.id(), found: proof.newer.id(), height: proof.newer.height };
        return Err(HistoryError::InvalidProof { server, error });
    }
    if proof.older == older { Ok(head) } else { Err(rewritten(proof.older)) }
}

fn missing_proof(server: NodeId, response: Option<ResponseBody>) -> HistoryError {
    match response {
        Some(ResponseBody::NoProof(reason)) => HistoryError::ProofUnavailable { server, reason },
        _ => HistoryError::NoResponse { server },
    }
}
