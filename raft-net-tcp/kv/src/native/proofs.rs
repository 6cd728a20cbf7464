//! Proofs about the block chain, for clients.
//!
//! The prover follows the applied blocks and keeps a Merkle tree of their hashes. Each iteration of the event loop does
//! a bounded amount of this work (fault P4).
//!
//! Applied blocks never change, so a client can rely on the head. The store keeps the height of the block that wrote
//! each value, and a client asks for a proof of that block. A proof that no later block wrote the key would need a hash
//! tree over all keys.

use std::sync::Arc;

use raft_core::LogIndex;
use raft_kv::BlockLog;
use raft_kv::log::FileDisk;
use raft_kv::proof::{BlockProof, ChainHead, ChainSource, NoProof, PrefixProof, Prover};
use raft_net_tcp::{Error, Inbox};
use raft_typed::codec;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

/// A request to the extension of a server.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum ProofRequest {
    /// The head of the applied blocks, and a proof that their chain continues the one that ends at `since`.
    Head { since: Option<LogIndex> },
    /// A proof that a block belongs to the chain that ends at `head`.
    Block { height: LogIndex, head: LogIndex },
}

/// The response to a [`ProofRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub enum ProofResponse {
    /// There is no proof if the chain is shorter than `since`.
    Head(ChainHead, Option<Box<PrefixProof>>),
    Block(Box<BlockProof>),
    NoProof(NoProof),
}

#[derive(Clone)]
pub(crate) struct Proofs {
    inbox: Inbox,
    /// The lock admits one user per iteration of the event loop.
    prover: Arc<Mutex<Prover>>,
}

impl ProofResponse {
    /// A server that serves no proofs sends an empty response.
    pub fn decode(response: &[u8]) -> Self {
        codec::decode(response).unwrap_or(Self::NoProof(NoProof::NotServed))
    }
}

impl Proofs {
    pub(crate) fn start(inbox: &Inbox) -> Self {
        let proofs = Self { inbox: inbox.clone(), prover: Arc::default() };
        let following = proofs.clone();
        inbox.spawn(|| following.follow_chain());
        proofs
    }

    async fn follow_chain(self) {
        let mut status = self.inbox.status();
        while status.changed().await.is_ok() {
            if status.borrow_and_update().is_none() {
                // The server may be reset.
                *self.prover.lock().await = Prover::default();
            }
            while matches!(self.with_prover(|_, _, is_behind| Ok(is_behind)).await, Ok(Ok(true))) {}
        }
    }

    pub(crate) async fn respond(self, request: Option<ProofRequest>) -> Result<Vec<u8>, Error> {
        let proved = self.with_prover(move |prover, source, _| match request.ok_or(NoProof::NotServed)? {
            ProofRequest::Head { since } => {
                let head = prover.head()?;
                let proof = since
                    .filter(|since| *since <= head.height)
                    .map(|since| prover.prove_prefix(source, since, head.height));
                Ok(ProofResponse::Head(head, proof.transpose()?.map(Box::new)))
            }
            ProofRequest::Block { height, head } => {
                Ok(ProofResponse::Block(prover.prove_block(source, height, head)?.into()))
            }
        });
        Ok(codec::encode(&proved.await?.unwrap_or_else(ProofResponse::NoProof)))
    }

    /// Follows some more blocks first. `use_prover` also learns whether more remain.
    async fn with_prover<R: Send + 'static>(
        &self,
        use_prover: impl FnOnce(&Prover, &dyn ChainSource, bool) -> Result<R, NoProof> + Send + 'static,
    ) -> Result<Result<R, NoProof>, Error> {
        let mut prover = self.prover.clone().lock_owned().await;
        let used = self.inbox.inspect(move |server| {
            let applied = server.status().last_applied;
            let log = server.storage_mut().downcast_mut::<BlockLog<FileDisk>>().ok_or(NoProof::NotServed)?;
            let is_behind = log.continue_search() | prover.follow(log, applied, BLOCKS_PER_ITERATION);
            use_prover(&prover, log, is_behind)
        });
        used.await
    }
}

const BLOCKS_PER_ITERATION: usize = 256;
