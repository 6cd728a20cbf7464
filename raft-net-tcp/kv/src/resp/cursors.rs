//! The cursors of `SCAN`, with which a Redis client lists the keys page by page.
//!
//! In Redis a cursor is a number, but here a scan continues after a key. The server stores that key in a table, and
//! returns a number for it. A client does not announce that it abandons a scan, so the table is a queue of limited size
//! that drops its oldest cursors. All connections of the port share it, because a client may continue a scan on another
//! connection.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use raft_kv::store::CanonicalKey;

/// One user's view of the table. A cursor is valid only for the user who got it: another one could learn about its key
/// from the page that follows it.
///
/// A cursor becomes invalid when the server restarts, or after [`CURSORS_MAX`] newer ones of any user.
#[derive(Debug)]
pub(super) struct ScanCursors {
    table: Arc<Mutex<CursorTable>>,
    user: Option<Arc<str>>,
}

#[derive(Debug, Default)]
struct CursorTable {
    /// The cursor of the first item of `keys`. The others follow consecutively.
    first: u64,
    /// The key of each cursor with its user, the oldest first.
    keys: VecDeque<(CanonicalKey, Option<Arc<str>>)>,
    /// The total length of these keys.
    bytes: usize,
    after_random_key: Option<CanonicalKey>,
}

impl ScanCursors {
    /// Creates an empty table. A random `run` separates its cursors from those of other servers and earlier runs, so
    /// that such a cursor is refused instead of continuing at a wrong key.
    pub(super) fn new(run: u32) -> Self {
        // Numbers stay below 10^14, because Lua writes only 14 digits. 0 is reserved for the start of a scan.
        let first = (u64::from(run) << 14).saturating_add(1);
        Self { table: Arc::new(CursorTable { first, ..CursorTable::default() }.into()), user: None }
    }

    /// Returns another user's view of the same table.
    pub(super) fn of_user(&self, user: Option<&str>) -> Self {
        Self { table: self.table.clone(), user: user.map(Arc::from) }
    }

    /// Stores the last key of a page, and returns the cursor for it. Drops the oldest cursors if the table is full.
    pub(super) fn insert(&self, canonical: CanonicalKey) -> u64 {
        let CursorTable { first, keys, bytes, .. } = &mut *self.table.lock();
        *bytes = bytes.saturating_add(canonical.as_raw().len());
        keys.push_back((canonical, self.user.clone()));
        while keys.len() > CURSORS_MAX || *bytes > BYTES_MAX {
            let Some((oldest, _)) = keys.pop_front() else { break };
            *bytes = bytes.saturating_sub(oldest.as_raw().len());
            *first = first.saturating_add(1);
        }
        first.saturating_add(u64::try_from(keys.len().saturating_sub(1)).unwrap_or(0))
    }

    /// Returns the key of a cursor, or `None` if the cursor is unknown, has expired, or belongs to another user.
    pub(super) fn get(&self, cursor: u64) -> Option<CanonicalKey> {
        let table = self.table.lock();
        let index = usize::try_from(cursor.checked_sub(table.first)?).ok()?;
        let (key, user) = table.keys.get(index)?;
        if *user == self.user { Some(key.clone()) } else { None }
    }

    /// Returns the key at which the next `RANDOMKEY` begins. All users share it, because that command needs the
    /// permission for all keys.
    pub(super) fn after_random_key(&self) -> Option<CanonicalKey> {
        self.table.lock().after_random_key.clone()
    }

    pub(super) fn set_after_random_key(&self, canonical: Option<CanonicalKey>) {
        self.table.lock().after_random_key = canonical;
    }
}

/// Each page adds a cursor, so a scan survives a pause in which other scans read this many pages.
const CURSORS_MAX: usize = 4096;

/// Limits the total length of the stored keys. It is larger than the longest key, so that the newest cursor is kept.
const BYTES_MAX: usize = 4 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn n5_the_oldest_cursors_expire() {
        let cursors = ScanCursors::new(u32::MAX);
        let first = cursors.insert(CanonicalKey::from("a"));
        assert_eq!(cursors.get(first), Some(CanonicalKey::from("a")));
        assert_eq!([0, first - 1, first + 1].map(|cursor| cursors.get(cursor)), [None, None, None]);
        let mut last = first;
        for _ in 0..CURSORS_MAX {
            last = cursors.insert(CanonicalKey::from("b"));
        }
        assert_eq!((cursors.get(first), cursors.get(last)), (None, Some(CanonicalKey::from("b"))));
        assert!(last < 10_u64.pow(14));
        let large = cursors.insert(CanonicalKey::from_raw(vec![0; BYTES_MAX].into()));
        assert_eq!((cursors.get(last), cursors.get(large).map(|key| key.as_raw().len())), (None, Some(BYTES_MAX)));
    }

    #[test]
    fn cursors_are_invalid_after_a_restart() {
        let cursor = ScanCursors::new(1 << 12).insert(CanonicalKey::from("a"));
        let restarted = ScanCursors::new(2 << 12);
        restarted.insert(CanonicalKey::from("b"));
        assert_eq!(restarted.get(cursor), None);
    }
}
