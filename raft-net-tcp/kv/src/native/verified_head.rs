//! Checks that the cluster's chain continues the chain that this client has seen.
//!
//! The client keeps the newest verified head of the chain, its *trusted head*. Each later one must come with a proof
//! that its chain contains the trusted head.
//!
//! Servers only report heads of committed blocks, which never change. If a server has another head at the trusted
//! height, or a shorter chain that nevertheless contains everything that a linearizable read has returned, its chain
//! was rewritten.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};

use raft_core::{LogIndex, NodeId};
use raft_kv::proof::{ChainHead, NoProof, ProofError};
use raft_net_tcp::{ClientError, ServerCheck};
use raft_typed::codec;

use crate::local::lock;
use crate::native::error::{KvError, RewrittenChain, VerifyError};
use crate::native::proofs::{ProofRequest, ProofResponse};

/// The state of a client's checks.
#[derive(Clone, Debug, Default)]
pub(crate) struct HeadVerifier(Arc<Mutex<Findings>>);

#[derive(Debug, Default)]
pub(crate) struct Findings {
    pub(crate) trusted_head: Option<ChainHead>,
    /// A rewritten chain stays here, and fails all checks, until it is reported.
    last_error: Option<VerifyError>,
}

#[derive(Debug)]
pub(crate) struct HeadCheck {
    verifier: HeadVerifier,
    /// An index that a linearizable read has returned: every complete chain reaches it.
    floor: Option<LogIndex>,
    /// The servers that may have a proof. With a `floor`, the search ends when none is left.
    candidates: Mutex<BTreeSet<NodeId>>,
}

impl HeadVerifier {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Findings> {
        lock(&self.0)
    }

    pub(crate) fn check(&self, servers: impl Iterator<Item = NodeId>, floor: Option<LogIndex>) -> Arc<HeadCheck> {
        Arc::new(HeadCheck { verifier: self.clone(), floor, candidates: Mutex::new(servers.collect()) })
    }

    /// Replaces the text of a failed check by its error.
    pub(crate) fn explain(&self, error: ClientError) -> KvError {
        let found = self.lock().last_error.take_if(|_| matches!(error, ClientError::CheckFailed { .. }));
        found.map_or(error.into(), KvError::from)
    }
}

impl ServerCheck for HeadCheck {
    fn request(&self) -> Vec<u8> {
        codec::encode(&ProofRequest::Head { since: self.verifier.lock().trusted_head.map(|head| head.height) })
    }

    fn check(&self, server: NodeId, response: &[u8]) -> Result<(), String> {
        let mut findings = self.verifier.lock();
        if let Some(error @ VerifyError::Rewritten(_)) = &findings.last_error {
            return Err(error.to_string());
        }
        match verify(server, ProofResponse::decode(response), findings.trusted_head, self.floor) {
            Ok(head) => findings.trusted_head = Some(head),
            Err(error) => {
                if let VerifyError::ProofUnavailable { reason: NoProof::Gone { .. } | NoProof::NotServed, .. } = error {
                    lock(&self.candidates).remove(&server);
                }
                return Err(findings.last_error.insert(error).to_string());
            }
        }
        Ok(())
    }

    fn is_final(&self) -> bool {
        matches!(self.verifier.lock().last_error, Some(VerifyError::Rewritten(_)))
            || (self.floor.is_some() && lock(&self.candidates).is_empty())
    }
}

/// A shorter chain is rewritten only if it reaches `floor`: otherwise the server may just be behind.
fn verify(
    server: NodeId,
    response: ProofResponse,
    trusted: Option<ChainHead>,
    floor: Option<LogIndex>,
) -> Result<ChainHead, VerifyError> {
    let ProofResponse::Head(head, proof) = response else { return Err(missing_proof(server, response)) };
    let needed = floor.or(trusted.map(|head| head.height)).unwrap_or_default();
    if head.height < needed {
        return Err(VerifyError::Behind { server, found: head.height, needed });
    }
    let Some(older) = trusted else { return Ok(head) };
    let rewritten = |found| VerifyError::Rewritten(RewrittenChain { server, trusted: older, found }.into());
    if head.height < older.height {
        return Err(rewritten(head));
    }
    let proof = proof.ok_or(VerifyError::ProofUnavailable { server, reason: NoProof::NotServed })?;
    proof.verify().map_err(|error| VerifyError::InvalidProof { server, error })?;
    if proof.newer != head || proof.older.height != older.height {
        let error = ProofError::OtherHead { trusted: head.id(), found: proof.newer.id(), height: proof.newer.height };
        return Err(VerifyError::InvalidProof { server, error });
    }
    if proof.older == older { Ok(head) } else { Err(rewritten(proof.older)) }
}

pub(crate) fn missing_proof(server: NodeId, response: ProofResponse) -> VerifyError {
    let reason = if let ProofResponse::NoProof(reason) = response { reason } else { NoProof::NotServed };
    VerifyError::ProofUnavailable { server, reason }
}
