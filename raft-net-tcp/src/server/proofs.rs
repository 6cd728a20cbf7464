//! Proofs about the block chain, for clients.
//!
//! The prover follows the applied blocks and keeps a Merkle tree of their hashes. Each iteration of the event loop does
//! a bounded amount of this work (fault P4).

use std::sync::Arc;

use raft_core::LogIndex;
use raft_kv::proof::{ChainSource, NoProof, Prover};
use raft_kv::{BlockLog, FileDisk};
use raft_runtime::Error;
use tokio::sync::Mutex;

use super::Endpoint;
use crate::protocol::ResponseBody;

/// The lock admits one user per iteration of the event loop.
#[derive(Debug, Default)]
pub(super) struct Proofs(Arc<Mutex<Prover>>);

pub(super) enum ProofRequest {
    Head,
    Block { height: LogIndex, head: LogIndex },
    Prefix { older: LogIndex, newer: LogIndex },
}

impl Endpoint {
    pub(super) async fn follow_chain(self) {
        let mut status = self.inbox.status();
        while status.changed().await.is_ok() {
            if status.borrow_and_update().is_none() {
                // The server may be reset.
                *self.tcp.proofs.0.lock().await = Prover::default();
            }
            while matches!(self.with_prover(|_, _, is_behind| Ok(is_behind)).await, Ok(Ok(true))) {}
        }
    }

    pub(super) async fn prove(self, request: ProofRequest) -> Result<ResponseBody, Error> {
        let proved = self.with_prover(move |prover, source, _| {
            Ok(match request {
                ProofRequest::Head => ResponseBody::Head(prover.head()?),
                ProofRequest::Block { height, head } => {
                    ResponseBody::BlockProof(prover.prove_block(source, height, head)?.into())
                }
                ProofRequest::Prefix { older, newer } => {
                    ResponseBody::PrefixProof(prover.prove_prefix(source, older, newer)?.into())
                }
            })
        });
        Ok(proved.await?.unwrap_or_else(ResponseBody::NoProof))
    }

    /// Follows some more blocks first. `use_prover` also learns whether more remain.
    async fn with_prover<R: Send + 'static>(
        &self,
        use_prover: impl FnOnce(&Prover, &dyn ChainSource, bool) -> Result<R, NoProof> + Send + 'static,
    ) -> Result<Result<R, NoProof>, Error> {
        let (mut prover, is_served) = (self.tcp.proofs.0.clone().lock_owned().await, self.tcp.options.proofs);
        let used = self.inbox.inspect(move |server| {
            let applied = server.status().last_applied;
            let log = server.storage_mut().downcast_mut::<BlockLog<FileDisk>>();
            let log = log.filter(|_| is_served).ok_or(NoProof::NotServed)?;
            let is_behind = log.continue_search() | prover.follow(log, applied, BLOCKS_PER_ITERATION);
            use_prover(&prover, log, is_behind)
        });
        used.await
    }
}

const BLOCKS_PER_ITERATION: usize = 256;
