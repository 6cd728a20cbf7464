//! Recovery after a majority of the disks is lost for good.
//!
//! Raft then never elects a leader again, because the lost servers may have committed more entries than the survivors
//! have. Only an operator can decide to continue without those entries. [`force_new_cluster`] appends a configuration to the
//! log of one survivor in which it is the only voter. At its next start it elects itself, and commits its whole log.
//!
//! This gives up a guarantee: committed entries that only the lost servers had are lost. The survivor therefore
//! begins a new lineage (`lineage.rs`). If old servers return with their files, both sides refuse each other (fault M13).
//!
//! Terms are fencing tokens, so they must not repeat either (fault K2). The log cannot show how far the old cluster has got, or that
//! the same backup was restored before. The new term is therefore the date in milliseconds, which grows faster than elections occur.
//! An entry reports it to the state machine, as a [`TimeGap::Recovery`](crate::machine::TimeGap::Recovery).

use alloc::vec::Vec;
use core::time::Duration;

use crate::traits::storage::Storage;
use crate::types::action::{HardState, Write, WriteOp};
use crate::types::entry::batch::{Batch, Stamp};
use crate::types::error::StorageError;
use crate::types::quorum::Configuration;
use crate::types::{Entry, LineageId, LogIndex, NodeId, Payload, Term};

/// Makes `survivor`, whose log this is, the only member of its cluster. Returns the last entry of the old cluster, or `None`
/// if the server, with this disk, is already the only member. `address` replaces its stored address, if there is one.
/// `random` becomes the id of the new lineage, so draw a new number for each call. `unix` is the wall clock, since 1970.
///
/// Two writes have begun when this function returns. Wait until both are durable ([`Storage::persisted`]), then start
/// the server. The first new entry is an empty [`Batch`], which a program with only a [`Node`](crate::Node) must ignore.
///
/// # Errors
/// The storage cannot be read or written.
pub fn force_new_cluster(
    storage: &mut impl Storage,
    survivor: NodeId,
    address: &str,
    random: u64,
    unix: Duration,
) -> Result<Option<LogIndex>, StorageError> {
    let newest = storage.configurations()?.pop().map(|(_, configuration)| configuration);
    let current = newest.map_or_else(|| storage.snapshot_meta().map(|meta| meta.configuration), Ok)?;
    let last = storage.last_index();
    let current_term = storage.hard_state()?.current_term;
    let term = term_after(current_term.max(storage.term(last)?), unix);
    let stamp = Stamp { unix: u64::try_from(unix.as_nanos()).unwrap_or(u64::MAX), recovers: true, ..Stamp::default() };
    let payload = Payload::Command(stamp.put_on(Batch::default().into_payload()));
    let mut entries = Vec::from([Entry { index: last.next(), term, payload }]);
    let has_others = current.members() != [survivor] || current.incarnation(survivor) != storage.incarnation();
    if has_others {
        let mut alone = Configuration::new([survivor]).with_incarnation(survivor, storage.incarnation());
        if current.address(survivor).is_some() {
            alone = alone.with_address(survivor, address);
        }
        entries.push(Entry {
            index: last.next().next(),
            term,
            payload: Payload::Configuration(alone.to_bytes().into()),
        });
    }
    let mut digest = storage.digest(last)?;
    let link = |entry| {
        digest = digest.and_then(|previous| storage.link(&previous, entry));
        digest
    };
    let digests = entries.iter().map(link).collect();
    let hard_state =
        HardState { current_term: term, voted_for: None, lineage: LineageId::from_random(random), has_joined: false };
    // The lineage changes first: after a crash, a server that has the new entries must not follow the old servers.
    let mut writes = [WriteOp::HardState(hard_state), WriteOp::Append { entries: entries.into(), digests }];
    // But a restore is complete once it has a term, so that must be its last write (fault D16).
    if current_term == Term(0) {
        writes.reverse();
    }
    let mut id = storage.persisted()?;
    for op in writes {
        id = id.next();
        storage.write(Write { id, op })?;
    }
    Ok(has_others.then_some(last))
}

fn term_after(known: Term, unix: Duration) -> Term {
    let date = u64::try_from(unix.as_millis()).unwrap_or_default();
    Term(if date > known.0.max(JUMP_WITHOUT_DATE) { date } else { known.0.saturating_add(JUMP_WITHOUT_DATE) })
}

/// The term grows by this if the clock is not set, or is behind an earlier recovery. It equals 12 days.
const JUMP_WITHOUT_DATE: u64 = 1 << 30;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn k2_the_term_jumps_even_if_the_clock_is_wrong() {
        let date = 1_800_000_000_000;
        let terms = [(7, date), (7, 60_000), (date, date - 1)]
            .map(|(known, millis)| term_after(Term(known), Duration::from_millis(millis)).0);
        assert_eq!(terms, [date, 7 + JUMP_WITHOUT_DATE, date + JUMP_WITHOUT_DATE]);
    }
}
