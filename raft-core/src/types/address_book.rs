//! The *address book*: the addresses at which one server looks for the others (fault M11). A `Replica` keeps it up to
//! date (`replica/members/addresses.rs`), and stores it with `Storage::store_address_book`.
//!
//! An operator can change an address in two ways: in the list with which a server starts, or with a membership change
//! (an *add*), which the log carries to all servers. The newer of the two wins. Each server decides that alone, so the
//! lists may differ:
//!
//! ```text
//!   log      ── add 3 at B ─────────────────────────── add 3 at D ──>
//!   list     3=A ──────────────────── 3=C ──────────────────────────>
//!   in use   A      B                 C                D
//! ```
//!
//! Lists have no place in the log, so a server stores the list of its last start, and dates each changed entry with a
//! log index. That is the commit index at which it has caught up after the change: every add from before the start is
//! at or below it. Until then, the entry wins against everything. So a copy of a disk that starts with other addresses
//! never dials the original cluster.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Serialize};

use crate::types::id_encoding::list::{self, ListedId};
use crate::types::quorum::Configuration;
use crate::types::{LogIndex, NodeId};

/// The address that a server uses for another one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerAddress {
    /// The address, in the transport's format.
    pub address: String,
    /// Where it came from.
    pub source: AddressSource,
}

impl PeerAddress {
    /// Returns the address that a stopped server has last used for member `id`, from its
    /// [address book](crate::Storage::address_book). Returns `None` if the book has none, or is damaged.
    #[must_use]
    #[doc(hidden)]
    pub fn last_used(address_book: &[u8], id: NodeId) -> Option<Self> {
        AddressBook::from_bytes(address_book)?.address(id, None)
    }
}

/// Where an address came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AddressSource {
    /// This server's [list](crate::Config::addresses).
    List,
    /// The membership change in this entry, or with 0 the beginning of the cluster.
    Log(LogIndex),
    /// Another server has sent it, and neither the list nor the log has one.
    Peer,
}

/// The addresses that one server has chosen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AddressBook(BTreeMap<NodeId, BookEntry>);

/// The address of one server, with the facts that decide whether a later list or add replaces it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct BookEntry {
    /// The last address that the list had for this server; empty if it never had one. A start compares it with its own
    /// list to detect a change.
    listed: String,
    /// The newer of the listed address and the last recorded add.
    chosen: PeerAddress,
    /// The date of `chosen`: only an add after this log entry replaces it. [`UNDATED`] until the server has caught up.
    since: LogIndex,
    /// Whether the server was a member at the last update. A server whose log is damaged or empty finds its peers by
    /// this.
    is_member: bool,
}

/// The date of a changed entry of the list until the server has caught up. No add is after this index, so none wins.
const UNDATED: LogIndex = LogIndex(u64::MAX);

impl AddressBook {
    /// Returns the book for a start with this `list`. `stored` is from [`to_bytes`](Self::to_bytes), or empty. A
    /// damaged book counts as empty.
    pub(crate) fn open(stored: &[u8], list: &BTreeMap<NodeId, String>) -> Self {
        let mut book = Self::from_bytes(stored).unwrap_or_default();
        // A member stays even if it is not listed, because the book may be the only source of its address.
        book.0.retain(|id, entry| list.contains_key(id) || entry.is_member);
        for (id, listed) in list {
            let known = book.0.get(id);
            // Only a new or edited entry of the list is newer than the log. A restart with the same list must not undo
            // an add.
            if known.is_none_or(|entry| entry.listed != *listed) {
                let is_member = known.is_some_and(|entry| entry.is_member);
                let chosen = PeerAddress { address: listed.clone(), source: AddressSource::List };
                book.0.insert(*id, BookEntry { listed: listed.clone(), chosen, since: UNDATED, is_member });
            }
        }
        book
    }

    /// Drops the addresses that came from the list, and have left it. One stays if the log also has an address for that
    /// server: that older address has lost against it, and must not return.
    pub(crate) fn drop_unlisted(&mut self, list: &BTreeMap<NodeId, String>, members: &Configuration) {
        self.0.retain(|id, entry| {
            let has_left_list = entry.chosen.source == AddressSource::List && !list.contains_key(id);
            !has_left_list || members.address(*id).is_some()
        });
    }

    /// Prefers the addresses with which a cluster is being created. They are newer than the list.
    pub(crate) fn prefer_initial(&mut self, initial: &Configuration) {
        for (id, entry) in &mut self.0 {
            if let Some(address) = initial.address(*id) {
                entry.chosen = PeerAddress { address: address.into(), source: AddressSource::Log(LogIndex(0)) };
            }
        }
    }

    /// Returns the address of a server: the chosen one, unless `added` is newer. `added` is the address that the log
    /// has for it, with the entry that has set it.
    pub(crate) fn address(&self, id: NodeId, added: Option<(&str, LogIndex)>) -> Option<PeerAddress> {
        let entry = self.0.get(&id);
        let newer_add = added.filter(|(_, index)| entry.is_none_or(|entry| *index > entry.since));
        match newer_add {
            Some((address, index)) => Some(PeerAddress { address: address.into(), source: AddressSource::Log(index) }),
            None => entry.map(|entry| entry.chosen.clone()),
        }
    }

    /// Records the committed `members`, and dates the changed entries. The server must have caught up to
    /// `commit_index`.
    pub(crate) fn update(&mut self, members: &Configuration, commit_index: LogIndex) {
        // A removed server is forgotten, unless it was listed: the next start compares its list with that entry.
        self.0.retain(|id, entry| members.is_member(*id) || !entry.listed.is_empty());
        for (id, entry) in &mut self.0 {
            // This replaces `UNDATED`. An entry that has an earlier date keeps it.
            entry.since = entry.since.min(commit_index);
            entry.is_member = members.is_member(*id);
        }

        // Record each add that is newer than the chosen address.
        for id in members.members() {
            let Some((address, index)) = members.added_address(id) else { continue };
            let known = self.0.get(&id);
            if known.is_none_or(|entry| index > entry.since) {
                let listed = known.map(|entry| entry.listed.clone()).unwrap_or_default();
                let chosen = PeerAddress { address: address.into(), source: AddressSource::Log(index) };
                self.0.insert(id, BookEntry { listed, chosen, since: index, is_member: true });
            }
        }
    }

    /// Returns the servers that were members at the last update, or all servers if there was none. A server uses them
    /// while it cannot read the members from its damaged log.
    pub(crate) fn probable_members(&self) -> BTreeMap<NodeId, PeerAddress> {
        let knows_members = self.0.values().any(|entry| entry.is_member);
        let members = self.0.iter().filter(|(_, entry)| entry.is_member || !knows_members);
        members.map(|(id, entry)| (*id, entry.chosen.clone())).collect()
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = NodeId> {
        self.0.keys().copied()
    }

    /// Encodes the book. All numbers are little-endian. Each server has:
    ///
    /// | bytes | content |
    /// |---|---|
    /// | 4 or 12 | its id (`id_encoding/list.rs`) |
    /// | 8 | `since` |
    /// | 1 | `is_member` |
    /// | 8 | the log entry of the chosen address; all bits are set if it is from the list |
    /// | 4 + length, twice | the listed and the chosen address, each after its length |
    pub(crate) fn to_bytes(&self) -> Bytes {
        let mut bytes = Vec::new();
        let entries = list::stored(self.0.iter().map(|(id, entry)| (*id, entry)));
        for (id, BookEntry { listed, chosen, since, is_member }) in entries {
            let added_at = if let AddressSource::Log(index) = chosen.source { index.0 } else { u64::MAX };
            id.encode_into(&mut bytes);
            bytes.put_u64_le(since.0);
            bytes.put_u8((*is_member).into());
            bytes.put_u64_le(added_at);
            for text in [listed, &chosen.address] {
                bytes.put_u32_le(u32::try_from(text.len()).unwrap_or(u32::MAX));
                bytes.put_slice(text.as_bytes());
            }
        }
        bytes.into()
    }

    fn from_bytes(mut bytes: &[u8]) -> Option<Self> {
        let mut entries = Vec::new();
        while !bytes.is_empty() {
            let id = ListedId::decode(entries.len(), &mut bytes)?;
            let since = LogIndex(bytes.try_get_u64_le().ok()?);
            let is_member = bytes.try_get_u8().ok()? != 0;
            let source = match bytes.try_get_u64_le().ok()? {
                u64::MAX => AddressSource::List,
                index => AddressSource::Log(LogIndex(index)),
            };
            let listed = take_text(&mut bytes)?;
            let chosen = PeerAddress { address: take_text(&mut bytes)?, source };
            entries.push((id, BookEntry { listed, chosen, since, is_member }));
        }
        Some(Self(list::without_placeholder(entries, |(id, _)| *id).into_iter().collect()))
    }
}

/// Takes a length (4 bytes) and as many bytes of UTF-8 from the front of `bytes`.
fn take_text(bytes: &mut &[u8]) -> Option<String> {
    let length = usize::try_from(bytes.try_get_u32_le().ok()?).ok()?;
    let text = bytes.split_off(..length)?;
    core::str::from_utf8(text).ok().map(String::from)
}

/// For example `db3:8001 (from the list of servers)`.
impl fmt::Display for PeerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let address = &self.address;
        match self.source {
            AddressSource::List => write!(f, "{address} (from the list of servers)"),
            AddressSource::Log(LogIndex(0)) => write!(f, "{address} (from the beginning of the cluster)"),
            AddressSource::Log(index) => write!(f, "{address} (from the `add` in entry {index})"),
            AddressSource::Peer => write!(f, "{address} (from another server)"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(3);

    fn added(address: &str, index: u64) -> Configuration {
        Configuration::new([NodeId(1), PEER]).with_address(PEER, address).with_added_at(PEER, LogIndex(index))
    }

    fn restart(book: &AddressBook, listed: &[(u64, &str)], members: &Configuration) -> AddressBook {
        let list = listed.iter().map(|(id, address)| (NodeId(*id), String::from(*address))).collect();
        let mut book = AddressBook::open(&book.to_bytes(), &list);
        book.drop_unlisted(&list, members);
        book
    }

    fn in_use(book: &AddressBook, members: &Configuration) -> Option<String> {
        book.address(PEER, members.added_address(PEER)).map(|found| found.address)
    }

    /// A server that has listed `A`, and has then caught up with entry 5.
    fn dated() -> AddressBook {
        let initial = Configuration::new([NodeId(1), PEER]);
        let mut book = restart(&AddressBook::default(), &[(3, "A")], &initial);
        book.update(&initial, LogIndex(5));
        book
    }

    #[test]
    fn m11_the_newer_of_an_add_and_a_change_of_the_list_wins() {
        let mut book = restart(&dated(), &[(3, "A"), (4, "other")], &added("B", 6));
        assert_eq!(in_use(&book, &added("B", 6)).unwrap(), "B", "another entry has changed");
        book.update(&added("B", 6), LogIndex(9));
        let mut book = restart(&book, &[(3, "C")], &added("B", 6));
        assert_eq!(in_use(&book, &added("missed", 10)).unwrap(), "C", "the server has not caught up");
        book.update(&added("missed", 10), LogIndex(12));
        assert_eq!(in_use(&book, &added("missed", 10)).unwrap(), "C");
        assert_eq!(in_use(&book, &added("D", 13)).unwrap(), "D");
        book.update(&added("D", 13), LogIndex(13));
        assert_eq!(in_use(&restart(&book, &[(3, "A")], &added("D", 13)), &added("D", 13)).unwrap(), "A");
    }

    #[test]
    fn m11_an_address_that_has_lost_never_returns() {
        let mut book = dated();
        book.update(&added("B", 6), LogIndex(6));
        let empty = Configuration::new([]);
        assert_eq!(in_use(&restart(&book, &[(3, "A")], &empty), &empty).unwrap(), "B", "after a reset");
        let mut book = restart(&book, &[(3, "C")], &added("B", 6));
        book.update(&added("B", 6), LogIndex(7));
        assert_eq!(in_use(&restart(&book, &[], &added("B", 6)), &added("B", 6)).unwrap(), "C", "in a shorter list");
    }

    #[test]
    fn m11_a_server_does_not_dial_an_address_that_only_an_earlier_list_had() {
        let initial = Configuration::new([NodeId(1), PEER]);
        assert_eq!(in_use(&restart(&dated(), &[(1, "copy")], &initial), &initial), None);
    }

    #[test]
    fn a_book_keeps_the_id_zero_and_large_ids() {
        for listed in [&[(0, "A"), (3, "B")][..], &[(1 << 32, "A")], &[(0, "A"), (u64::MAX, "B")]] {
            let book = restart(&AddressBook::default(), listed, &Configuration::new([]));
            assert_eq!(book.ids().count(), listed.len());
            assert_eq!(AddressBook::from_bytes(&book.to_bytes()), Some(book));
        }
    }

    #[test]
    fn a_damaged_book_counts_as_empty() {
        let bytes = dated().to_bytes();
        assert_eq!(AddressBook::from_bytes(&bytes), Some(dated()));
        assert_eq!(AddressBook::open(&bytes[..bytes.len() - 1], &BTreeMap::new()), AddressBook::default());
    }
}
