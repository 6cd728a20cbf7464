//! Proofs about the block chain, for clients.
//!
//! The prover follows the applied blocks and keeps a Merkle tree of their hashes. It runs on a thread of its own (fault P9).
//! The event loop owns the log, and only reads hashes and blocks for it.
//!
//! Applied blocks never change, so a client can rely on the head. The store keeps the height of the block that wrote
//! each value, and a client asks for a proof of that block. A proof that no later block wrote the key would need a hash
//! tree over all keys.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use raft_core::error::StorageError;
use raft_core::{Digest, LogIndex};
use raft_kv::BlockLog;
use raft_kv::log::{Block, FileDisk};
use raft_kv::proof::{BlockProof, ChainHead, ChainSource, NoProof, PrefixProof, Prover};
use raft_net_tcp::{Error, Inbox, ServerError, ServerView};
use raft_typed::codec;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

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
    prover: Arc<Mutex<Prover>>,
}

/// The chain of a server, for a thread that may block.
struct ChainReader {
    inbox: Inbox,
    applied: LogIndex,
    /// Read ahead, because each visit to the event loop costs two thread switches.
    hashes: RefCell<BTreeMap<LogIndex, Digest>>,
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

    pub(crate) async fn respond(self, request: Option<ProofRequest>) -> Result<ProofResponse, Error> {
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
        Ok(proved.await?.unwrap_or_else(ProofResponse::NoProof))
    }

    /// Follows some more blocks first. `use_prover` also learns whether more remain.
    async fn with_prover<R: Send + 'static>(
        &self,
        use_prover: impl FnOnce(&Prover, &dyn ChainSource, bool) -> Result<R, NoProof> + Send + 'static,
    ) -> Result<Result<R, NoProof>, Error> {
        let mut prover = self.prover.clone().lock_owned().await;
        let searched =
            self.inbox.inspect(|server| Some((server.status().last_applied, block_log(server)?.continue_search())));
        let Some((applied, is_searching)) = searched.await? else { return Ok(Err(NoProof::NotServed)) };
        let chain = ChainReader { inbox: self.inbox.clone(), applied, hashes: RefCell::default() };
        let used = spawn_blocking(move || {
            let is_behind = prover.follow(&chain, applied, BLOCKS_PER_ITERATION) || is_searching;
            use_prover(&prover, &chain, is_behind)
        });
        Ok(used.await.map_err(|_| ServerError::ShutDown)?)
    }
}

impl ChainReader {
    fn read<R: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn ChainSource) -> Result<R, StorageError> + Send + 'static,
    ) -> Result<R, StorageError> {
        let result = Handle::current().block_on(self.inbox.inspect(|server| block_log(server).map(|log| read(log))));
        result.ok().flatten().unwrap_or_else(|| Err(StorageError::Io { what: "the log is closed".into() }))
    }
}

impl ChainSource for ChainReader {
    fn hash(&self, height: LogIndex) -> Result<Digest, StorageError> {
        if let Some(hash) = self.hashes.borrow().get(&height) {
            return Ok(*hash);
        }
        let later = (height.0..=self.applied.0).take(BLOCKS_PER_ITERATION).skip(1).map(LogIndex);
        self.read(move |log| Ok((log.hash(height)?, later.map_while(|at| Some((at, log.hash(at).ok()?))).collect())))
            .map(|(hash, later)| {
                self.hashes.replace(later);
                hash
            })
    }

    fn block(&self, height: LogIndex) -> Result<Block, StorageError> {
        self.read(move |log| log.block(height))
    }
}

fn block_log(server: &mut dyn ServerView) -> Option<&mut BlockLog<FileDisk>> {
    server.storage_mut().downcast_mut()
}

const BLOCKS_PER_ITERATION: usize = 256;
