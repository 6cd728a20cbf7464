//! The library's metadata rows in a [`Database`](super::Database).
//!
//! Row 0 is the [`Head`], which each commit replaces. Each further row is a *slot* with one session, or empty. A commit
//! writes only the slots that have changed. Slots are reused, so no row is ever deleted. The head has their number: later
//! rows may be left from before a restore, and are ignored.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_core::machine::SnapshotReader;
use serde::{Deserialize, Serialize};

use super::MetadataRow;
use crate::codec;
use crate::session::{SessionChange, SessionLimits, SessionTable};

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Head {
    format: u32,
    pub(super) position: Bytes,
    pub(super) command_digest: u128,
    limits: SessionLimits,
    opened: u64,
    slots: u32,
}

/// The sessions as the database has them.
#[derive(Debug, Default)]
pub(super) struct SessionSlots {
    /// By the id of the session: its slot, and its last stored change.
    stored: BTreeMap<u64, (u32, SessionChange)>,
    free: Vec<u32>,
    slots: u32,
}

impl Head {
    pub(super) fn to_row(
        position: &[u8],
        command_digest: u128,
        sessions: &SessionTable,
        stored: &SessionSlots,
    ) -> MetadataRow {
        let position = Bytes::copy_from_slice(position);
        let limits = sessions.limits();
        let opened = sessions.opened();
        (0, codec::encode(&Self { format: FORMAT, position, command_digest, limits, opened, slots: stored.slots }))
    }
}

impl SessionSlots {
    /// Returns the slots that must be written, and assumes that they will be.
    pub(super) fn changes(&mut self, sessions: &SessionTable) -> Vec<MetadataRow> {
        let mut changed = BTreeMap::new();
        for (_, (slot, _)) in self.stored.extract_if(.., |id, _| !sessions.contains(*id)) {
            self.free.push(slot);
            changed.insert(slot, Vec::new());
        }
        for (id, session) in sessions.iter() {
            let slot = match self.stored.get(&id) {
                Some((_, stored)) if *stored == session.last_change() => continue,
                Some((slot, _)) => *slot,
                None => self.free.pop().unwrap_or_else(|| {
                    self.slots = self.slots.saturating_add(1);
                    self.slots
                }),
            };
            self.stored.insert(id, (slot, session.last_change()));
            changed.insert(slot, session.encode(id));
        }
        changed.into_iter().collect()
    }
}

/// The head is `None` in a new database.
pub(super) fn decode(metadata_rows: Vec<MetadataRow>) -> Result<(Option<Head>, SessionTable, SessionSlots), String> {
    let mut metadata_rows = BTreeMap::from_iter(metadata_rows);
    if metadata_rows.is_empty() {
        return Ok((None, SessionTable::new(SessionLimits::default()), SessionSlots::default()));
    }
    let mut take =
        |key| metadata_rows.remove(&key).ok_or_else(|| format!("the library's metadata row {key} is missing"));
    let head = codec::decode::<Head>(&take(0)?).ok().filter(|head| head.format == FORMAT);
    let head = head.ok_or("the library's metadata rows have another format: start the release that wrote them")?;
    let mut by_id = BTreeMap::new();
    let mut free = Vec::new();
    for slot in 1..=head.slots {
        let row = take(slot)?;
        match row.first_chunk() {
            Some(id) => drop(by_id.insert(u64::from_le_bytes(*id), (slot, row))),
            None => free.push(slot),
        }
    }
    let mut encoded = by_id.values().map(|(_, row)| Bytes::copy_from_slice(row));
    let mut reader = SnapshotReader::new(|| Ok(encoded.next().unwrap_or_default()));
    let sessions = SessionTable::decode(head.limits, head.opened, by_id.len() as u64, &mut reader);
    let sessions = sessions.map_err(|error| format!("a metadata row of the library is damaged: {}", error.what))?;
    let slots = sessions.iter().zip(by_id.values());
    let stored = slots.map(|((id, session), (slot, _))| (id, (*slot, session.last_change()))).collect();
    let slots = head.slots;
    Ok((Some(head), sessions, SessionSlots { stored, free, slots }))
}

const FORMAT: u32 = 3;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::{OperationId, session_id};
    use raft_core::machine::{FrozenState, Position};
    use raft_core::{LogIndex, Term};

    fn at(index: u64) -> Position {
        Position { index: LogIndex(index), term: Term(1), number: 0, digest: None }
    }

    #[test]
    fn c3_only_changed_slots_are_written_and_those_of_expired_sessions_are_reused() {
        let mut sessions = SessionTable::new(SessionLimits { sessions_max: 3, ..SessionLimits::default() });
        let mut stored = SessionSlots::default();
        let mut database = BTreeMap::from([(4, b"from before a restore".to_vec())]);
        let snapshot = |table: &SessionTable| table.prepend_to(FrozenState::stream(|_| Ok(()))).into_bytes().unwrap();
        for client in 1..10 {
            sessions.open(&at(2 * client), client, client);
            let request = OperationId { client: 1, session: session_id(1, 1), number: client };
            sessions.apply_once(&at(2 * client + 1), &request, 0, || Some(client.to_string().into()));
            let changes = stored.changes(&sessions);
            assert_eq!(changes.len() as u64, client.min(2), "the new session, and the one that has written");
            database.extend(changes.into_iter().chain([Head::to_row(b"position", 7, &sessions, &stored)]));

            let (head, decoded, reloaded) = decode(database.clone().into_iter().collect()).unwrap();
            assert_eq!((snapshot(&decoded), u64::from(head.unwrap().slots)), (snapshot(&sessions), client.min(3)));
            sessions = decoded;
            stored = reloaded;
        }
        database.remove(&2);
        assert_eq!(decode(database.into_iter().collect()).unwrap_err(), "the library's metadata row 2 is missing");
    }
}
