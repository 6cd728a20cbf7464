//! Forced recovery: continues a cluster from one server, after a majority of the disks is lost for good. The restore of
//! a backup ends with the same step.
//!
//! Raft then never elects a leader again, because the lost servers may have committed more entries than the survivors
//! have. Only an operator can decide to continue without those entries. [`force_new_cluster`] appends a configuration
//! to the log of one survivor in which it is the only voter. At its next start it elects itself, and commits its whole
//! log.
//!
//! This gives up a guarantee: committed entries that only the lost servers had are lost. The survivor therefore begins
//! a new *lineage*: its log gets a new random id, which its messages carry (`lineage.rs`). If old servers return with
//! their files, both sides refuse each other (fault M13).
//!
//! Applications use terms as fencing tokens, so terms must not repeat either (fault K2). The log cannot show how far
//! the old cluster has got, or that the same backup was restored before. The new term is therefore the date in
//! milliseconds, which grows faster than elections occur. An entry reports the recovery to the state machine, as a
//! [`TimeGap::Recovery`](crate::machine::TimeGap::Recovery).

use alloc::vec::Vec;
use core::time::Duration;

use crate::traits::storage::Storage;
use crate::types::action::{HardState, Write, WriteOp};
use crate::types::entry::batch::{Batch, Stamp};
use crate::types::error::StorageError;
use crate::types::quorum::Configuration;
use crate::types::{Entry, LineageId, LogIndex, NodeId, Payload, Term};

/// Makes `survivor`, whose log this is, the only member of its cluster. Returns the last entry of the old cluster, or
/// `None` if the server, with this disk, is already the only member. It begins a new lineage in both cases.
///
/// `address` replaces its stored address, if there is one. `random` becomes the id of the new lineage, so draw a new
/// number for each call. `unix` is the wall clock, since 1970.
///
/// Two writes have begun when this function returns. Wait until both are durable ([`Storage::persisted`]), then start
/// the server. The first new entry is an empty [`Batch`], which a program with only a [`Node`](crate::Node) must
/// ignore.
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
    let newest = storage.configurations()?.pop();
    let current = match newest {
        Some((_, configuration)) => configuration,
        None => storage.snapshot_meta()?.configuration,
    };
    let last = storage.last_index();
    let current_term = storage.hard_state()?.current_term;
    let term = term_after(current_term.max(storage.term(last)?), unix);

    // The first entry has no commands. Its stamp reports the recovery and the date to the state machine.
    let stamp = Stamp { unix: u64::try_from(unix.as_nanos()).unwrap_or(u64::MAX), recovers: true, ..Stamp::default() };
    let payload = Payload::Command(stamp.put_on(Batch::default().into_payload()));
    let mut entries = Vec::from([Entry { index: last.next(), term, payload }]);

    // The second entry changes the members. A member is an id and a disk, so it is also needed if the only member had
    // another disk.
    let changes_members = current.members() != [survivor] || current.incarnation(survivor) != storage.incarnation();
    if changes_members {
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

    // The hash of each entry covers the previous one. All are `None` if the storage has no hash chain.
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
    // But a storage that is being restored is in term 0, and counts as complete once it has a term. There the hard
    // state must be the last write, or a server could start from half of a restore (fault D16).
    if current_term == Term(0) {
        writes.reverse();
    }

    let mut id = storage.persisted()?;
    for op in writes {
        id = id.next();
        storage.write(Write { id, op })?;
    }
    // The operator has given up whatever a copy may lack.
    storage.accept_copy();
    Ok(if changes_members { Some(last) } else { None })
}

/// Returns the first term of the new lineage. `known` is the highest term in the storage.
fn term_after(known: Term, unix: Duration) -> Term {
    let date = u64::try_from(unix.as_millis()).unwrap_or_default();
    // A clock that is not set shows the first days of 1970. One that is slow may be behind an earlier recovery.
    let is_date_usable = date > known.0.max(JUMP_WITHOUT_DATE);
    Term(if is_date_usable { date } else { known.0.saturating_add(JUMP_WITHOUT_DATE) })
}

/// The term grows by this if the date is not usable. It is far more than the elections that the old cluster can have
/// held. As milliseconds it is only 12 days, so a correct clock soon passes such a term again.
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
