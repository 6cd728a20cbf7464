//! The library's metadata rows in a [`Database`](super::Database).
//!
//! After a restart, `OnDisk` needs its position in the log, its command digest and the sessions of remote clients,
//! exactly as of the last transaction. It therefore stores them as rows in the user's database.
//!
//! Row 0 is the [`Head`], which each commit replaces. Each further row is a *slot*, which has one session or is empty.
//! There may be thousands of sessions, so a commit writes only the slots that have changed.
//!
//! Slots are reused, so no row is ever deleted. The head has the number of slots. Later rows may be left from before a
//! restore, and are ignored.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_core::machine::SnapshotReader;
use serde::{Deserialize, Serialize};

use super::MetadataRow;
use crate::codec;
use crate::session::{SessionLimits, SessionTable};

/// Row 0: all metadata except the sessions themselves.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Head {
    format: u32,
    /// Names the last applied entry. Only `raft-core` interprets these bytes.
    pub(super) position: Bytes,
    pub(super) command_digest: u128,
    limits: SessionLimits,
    /// The number of opened sessions, including expired ones.
    opened: u64,
    /// The number of slots. They are the rows from 1 to `slots`.
    slots: u32,
}

/// Tracks which slot has which session.
#[derive(Debug, Default)]
pub(super) struct SessionSlots {
    /// The slot of each session, by its id.
    stored: BTreeMap<u64, u32>,
    /// The empty slots.
    free: Vec<u32>,
    /// The number of slots, including the empty ones.
    slots: u32,
}

impl Head {
    /// Encodes row 0. Call it after [`SessionSlots::changes`], which may add slots.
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
    /// Returns the slots that differ from `sessions`, with their new content. They count as written from now on.
    pub(super) fn changes(&mut self, sessions: &mut SessionTable) -> Vec<MetadataRow> {
        let ids = sessions.take_changed();
        let mut changed = BTreeMap::new();

        // Empty the slots of expired sessions first, so that new sessions can reuse them in the same commit.
        for id in ids.iter().filter(|id| sessions.get(**id).is_none()) {
            if let Some(slot) = self.stored.remove(id) {
                self.free.push(slot);
                changed.insert(slot, Vec::new());
            }
        }

        for id in ids {
            let Some(session) = sessions.get(id) else { continue };
            let slot = self.stored.get(&id).copied().unwrap_or_else(|| self.allocate_slot());
            self.stored.insert(id, slot);
            changed.insert(slot, session.encode(id));
        }
        changed.into_iter().collect()
    }

    /// Returns a slot for a new session: an empty one if possible, and otherwise a new row.
    fn allocate_slot(&mut self) -> u32 {
        if let Some(slot) = self.free.pop() {
            return slot;
        }
        self.slots = self.slots.saturating_add(1);
        self.slots
    }
}

/// Decodes all metadata rows into the head, the sessions, and the slots of these sessions. A new database has no rows,
/// and its head is `None`.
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
        // An encoded session begins with its id. An empty slot has no bytes.
        match row.first_chunk() {
            Some(id) => drop(by_id.insert(u64::from_le_bytes(*id), (slot, row))),
            None => free.push(slot),
        }
    }

    // In the order of their ids, the rows have the same bytes as the sessions in a snapshot. So the same code decodes
    // and checks them.
    let mut encoded = by_id.values().map(|(_, row)| Bytes::copy_from_slice(row));
    let mut reader = SnapshotReader::new(|| Ok(encoded.next().unwrap_or_default()));
    let sessions = SessionTable::decode(head.limits, head.opened, by_id.len() as u64, &mut reader);
    let mut sessions = sessions.map_err(|error| format!("a metadata row of the library is damaged: {}", error.what))?;

    // The rows have all of these sessions, so the next commit need not write them.
    sessions.take_changed();
    let stored = by_id.iter().map(|(id, (slot, _))| (*id, *slot)).collect();
    let slots = head.slots;
    Ok((Some(head), sessions, SessionSlots { stored, free, slots }))
}

/// The version of the rows' encoding. A release refuses a database with another one.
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
            let changes = stored.changes(&mut sessions);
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
