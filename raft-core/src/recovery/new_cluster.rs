//! Recovery after a majority of the disks is lost for good.
//!
//! Raft then never elects a leader again, because the lost servers may have committed more entries than the survivors
//! have. Only an operator can decide to continue without those entries. [`force_new_cluster`] appends a configuration to the
//! log of one survivor in which it is the only voter. At its next start it elects itself, and commits its whole log.
//!
//! This gives up a guarantee: committed entries that only the lost servers had are lost. The survivor therefore
//! begins a new lineage (`lineage.rs`). If old servers return with their files, both sides refuse each other (fault M13).

use alloc::vec::Vec;

use crate::traits::storage::Storage;
use crate::types::action::{HardState, Write, WriteOp};
use crate::types::error::StorageError;
use crate::types::quorum::Configuration;
use crate::types::{Entry, LineageId, LogIndex, NodeId, Payload};

/// Makes `survivor`, whose log this is, the only member of its cluster. Returns the last entry of the old cluster, or `None`
/// if the server, with this disk, is already the only member. `address` replaces its stored address, if there is one.
/// `random` becomes the id of the new lineage, so draw a new number for each call.
///
/// The writes have begun when this function returns. Wait until all writes are durable ([`Storage::persisted`]), then start
/// the server.
///
/// # Errors
/// The storage cannot be read or written.
pub fn force_new_cluster(
    storage: &mut impl Storage,
    survivor: NodeId,
    address: &str,
    random: u64,
) -> Result<Option<LogIndex>, StorageError> {
    let newest = storage.configurations()?.pop().map(|(_, configuration)| configuration);
    let current = newest.map_or_else(|| storage.snapshot_meta().map(|meta| meta.configuration), Ok)?;
    let last = storage.last_index();
    // Only a leader may append entries of its term, and another server may lead in the current one.
    let term = storage.hard_state()?.current_term.max(storage.term(last)?).next();
    // The lineage changes first: after a crash, a server that has the new entry must not follow the old servers.
    let hard_state =
        HardState { current_term: term, voted_for: None, lineage: LineageId::from_random(random), has_joined: false };
    let id = storage.persisted()?.next();
    storage.write(Write { id, op: WriteOp::HardState(hard_state) })?;
    if current.members() == [survivor] && current.incarnation(survivor) == storage.incarnation() {
        return Ok(None);
    }
    let mut alone = Configuration::new([survivor]).with_incarnation(survivor, storage.incarnation());
    if current.address(survivor).is_some() {
        alone = alone.with_address(survivor, address);
    }
    let entry = Entry { index: last.next(), term, payload: Payload::Configuration(alone.to_bytes().into()) };
    let digests = storage.digest(last)?.and_then(|previous| storage.link(&previous, &entry));
    let append = WriteOp::Append { entries: Vec::from([entry]).into(), digests: digests.map(|digest| [digest].into()) };
    storage.write(Write { id: id.next(), op: append })?;
    Ok(Some(last))
}
