//! In Redis a `SCAN` cursor is a number, but here a scan continues after a key. The server stores that key, and returns
//! a number for it.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use bytes::Bytes;

/// The cursors of one user. Another user could learn their keys from the pages that follow them.
///
/// A cursor becomes invalid when the server restarts, or after [`CURSORS_MAX`] newer ones of any user.
#[derive(Debug)]
pub(super) struct ScanCursors {
    table: Rc<RefCell<CursorTable>>,
    user: Option<Rc<str>>,
}

#[derive(Debug, Default)]
struct CursorTable {
    first: u64,
    /// Each key with its user.
    keys: VecDeque<(Bytes, Option<Rc<str>>)>,
    bytes: usize,
    after_random_key: Option<Bytes>,
}

impl ScanCursors {
    /// A random `run` separates the cursors from those of other servers and earlier runs.
    pub(super) fn new(run: u32) -> Self {
        // Numbers stay below 10^14, because Lua writes only 14 digits. 0 is reserved for the start of a scan.
        let first = (u64::from(run) << 14).saturating_add(1);
        Self { table: Rc::new(CursorTable { first, ..CursorTable::default() }.into()), user: None }
    }

    pub(super) fn of_user(&self, user: Option<&str>) -> Self {
        Self { table: self.table.clone(), user: user.map(Rc::from) }
    }

    pub(super) fn insert(&self, canonical: Bytes) -> u64 {
        let CursorTable { first, keys, bytes, .. } = &mut *self.table.borrow_mut();
        *bytes = bytes.saturating_add(canonical.len());
        keys.push_back((canonical, self.user.clone()));
        while keys.len() > CURSORS_MAX || *bytes > BYTES_MAX {
            let Some((oldest, _)) = keys.pop_front() else { break };
            *bytes = bytes.saturating_sub(oldest.len());
            *first = first.saturating_add(1);
        }
        first.saturating_add(u64::try_from(keys.len().saturating_sub(1)).unwrap_or(0))
    }

    pub(super) fn get(&self, cursor: u64) -> Option<Bytes> {
        let table = self.table.borrow();
        let (key, user) = table.keys.get(usize::try_from(cursor.checked_sub(table.first)?).ok()?)?;
        (*user == self.user).then(|| key.clone())
    }

    /// The canonical key at which the next `RANDOMKEY` begins. All users share it, because that command needs the permission for all keys.
    pub(super) fn after_random_key(&self) -> Option<Bytes> {
        self.table.borrow().after_random_key.clone()
    }

    pub(super) fn set_after_random_key(&self, canonical: Option<Bytes>) {
        self.table.borrow_mut().after_random_key = canonical;
    }
}

const CURSORS_MAX: usize = 4096;

/// This is larger than the longest key, so that the newest cursor is kept.
const BYTES_MAX: usize = 4 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn n5_the_oldest_cursors_expire() {
        let cursors = ScanCursors::new(u32::MAX);
        let first = cursors.insert(Bytes::from("a"));
        assert_eq!(cursors.get(first), Some(Bytes::from("a")));
        assert_eq!([0, first - 1, first + 1].map(|cursor| cursors.get(cursor)), [None, None, None]);
        let mut last = first;
        for _ in 0..CURSORS_MAX {
            last = cursors.insert(Bytes::from("b"));
        }
        assert_eq!((cursors.get(first), cursors.get(last)), (None, Some(Bytes::from("b"))));
        assert!(last < 10_u64.pow(14));
        let large = cursors.insert(Bytes::from(vec![0; BYTES_MAX]));
        assert_eq!((cursors.get(last), cursors.get(large).map(|key| key.len())), (None, Some(BYTES_MAX)));
    }

    #[test]
    fn cursors_are_invalid_after_a_restart() {
        let cursor = ScanCursors::new(1 << 12).insert(Bytes::from("a"));
        let restarted = ScanCursors::new(2 << 12);
        restarted.insert(Bytes::from("b"));
        assert_eq!(restarted.get(cursor), None);
    }
}
