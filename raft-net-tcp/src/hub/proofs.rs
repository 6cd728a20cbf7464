//! Proofs about the block chain, for clients.
//!
//! The prover follows the applied blocks and keeps a Merkle tree of their hashes. Each iteration of the event loop does
//! a bounded amount of this work (fault P4).

use std::collections::VecDeque;

use raft_core::{LogIndex, RequestId, StateMachine, Storage};
use raft_kv::proof::{ChainSource, NoProof, Prover};

use super::Hub;
use crate::protocol::ResponseBody;

pub(crate) type ChainAccess<S> = fn(&mut S) -> &mut dyn ChainSource;

pub(crate) struct Proofs<S> {
    pub(crate) source: Option<ChainAccess<S>>,
    prover: Prover,
    pub(super) pending: VecDeque<(RequestId, ProofRequest)>,
}

pub(super) enum ProofRequest {
    Head,
    Block { height: LogIndex, head: LogIndex },
    Prefix { older: LogIndex, newer: LogIndex },
}

impl<S> Default for Proofs<S> {
    fn default() -> Self {
        Self { source: None, prover: Prover::default(), pending: VecDeque::new() }
    }
}

impl<S> Proofs<S> {
    fn prove(&self, proof: &ProofRequest, source: &dyn ChainSource) -> Result<ResponseBody, NoProof> {
        Ok(match *proof {
            ProofRequest::Head => ResponseBody::Head(self.prover.head()?),
            ProofRequest::Block { height, head } => {
                ResponseBody::BlockProof(self.prover.prove_block(source, height, head)?.into())
            }
            ProofRequest::Prefix { older, newer } => {
                ResponseBody::PrefixProof(self.prover.prove_prefix(source, older, newer)?.into())
            }
        })
    }
}

impl<S: Storage, M: StateMachine> Hub<S, M> {
    pub(super) fn serve_proofs(&mut self) {
        let (proofs, applied) = (&mut self.proofs, self.replica.node().last_applied());
        let mut source = proofs.source.map(|access| access(self.replica.storage_mut()));
        let mut is_behind = false;
        if let Some(source) = &mut source {
            is_behind = source.continue_search() | proofs.prover.follow(*source, applied, BLOCKS_PER_ITERATION);
        }
        if is_behind || !proofs.pending.is_empty() {
            self.waker.wake();
        }
        let Some((request, proof)) = proofs.pending.pop_front() else { return };
        let source: Option<&dyn ChainSource> = source.map(|source| &*source);
        let body = source.map_or(Err(NoProof::NotServed), |source| proofs.prove(&proof, source));
        self.finish_request(request, body.unwrap_or_else(ResponseBody::NoProof));
    }
}

const BLOCKS_PER_ITERATION: usize = 256;
