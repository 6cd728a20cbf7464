//! Details of the members in a [`Configuration`], and its binary encoding. `quorum.rs` has the type, and counts votes.
//!
//! The *details* of a member are its network address and its *incarnation*, the random id of its disk. They are in the
//! log together with the ids, so every server learns where a new member is, and which disk may vote under its id.
//!
//! A configuration has exactly one encoding, so that equal log entries have equal hashes. For that, the details are
//! sorted by id, are never empty, and exist only for members.

use alloc::string::String;
use alloc::vec::Vec;

use bytes::Buf;

use crate::types::id_encoding::list::{self, ListedId};
use crate::types::quorum::{Configuration, Member};
use crate::types::{Incarnation, LineageId, LogIndex, NodeId, mix};

impl Configuration {
    /// Returns the details of this member, or `None` if none are recorded.
    #[must_use]
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        let at = self.position(id).ok()?;
        self.details.get(at).map(|(_, member)| member)
    }

    /// The recorded incarnation, or [`Incarnation::UNKNOWN`].
    #[must_use]
    pub fn incarnation(&self, id: NodeId) -> Incarnation {
        self.member(id).map_or(Incarnation::UNKNOWN, |member| member.incarnation)
    }

    /// The network address, if it is known.
    #[must_use]
    pub fn address(&self, id: NodeId) -> Option<&str> {
        self.member(id).map(|member| member.address.as_str()).filter(|address| !address.is_empty())
    }

    /// The network address, and the entry that has set it.
    pub(crate) fn added_address(&self, id: NodeId) -> Option<(&str, LogIndex)> {
        Some((self.address(id)?, self.member(id)?.added_at))
    }

    /// Sets the address of a member. Does nothing if `id` is not a member.
    #[must_use]
    pub fn with_address(mut self, id: NodeId, address: impl Into<String>) -> Self {
        self.edit(id, |member| member.address = address.into());
        self
    }

    /// Records that the entry at `index` sets the address of a member.
    pub(crate) fn with_added_at(mut self, id: NodeId, index: LogIndex) -> Self {
        self.edit(id, |member| member.added_at = index);
        self
    }

    /// Sets the incarnation of a member. Does nothing if `id` is not a member.
    #[must_use]
    pub fn with_incarnation(mut self, id: NodeId, incarnation: Incarnation) -> Self {
        self.edit(id, |member| member.incarnation = incarnation);
        self
    }

    /// Returns a hash of the recorded disks, or `None` if there are none. Incarnations are random, so it can serve as
    /// the id of a lineage (a cluster's history) that begins with this configuration.
    pub(crate) fn hash_of_disks(&self) -> Option<LineageId> {
        let mut disks = self.details.iter().map(|(_, member)| member.incarnation).filter(|disk| disk.is_known());
        let mut hash = mix(0, disks.next()?.0);
        for disk in disks {
            hash = mix(hash, disk.0);
        }
        Some(LineageId::from_random(hash))
    }

    /// Adds the details that only `previous` has. A membership change names only ids and new addresses, and the members
    /// that stay must keep the rest.
    pub(crate) fn inheriting(mut self, previous: &Self) -> Self {
        for (id, details) in &previous.details {
            self.edit(*id, |member| {
                if !member.incarnation.is_known() {
                    member.incarnation = details.incarnation;
                }
                // An address that does not change keeps the entry that has set it.
                if member.address.is_empty() || member.address == details.address {
                    member.address.clone_from(&details.address);
                    member.added_at = details.added_at;
                }
            });
        }
        self
    }

    /// Applies `change` to the details of a member, and keeps the list in the one form that the encoding allows.
    fn edit(&mut self, id: NodeId, change: impl FnOnce(&mut Member)) {
        if !self.is_member(id) {
            return;
        }
        let (at, mut member) = match self.position(id) {
            Ok(at) => (at, self.details.remove(at).1),
            Err(at) => (at, Member::default()),
        };
        change(&mut member);
        if member != Member::default() {
            self.details.insert(at, (id, member));
        }
    }

    /// Returns the position of `id` in `details`, or as an error the position at which to insert it.
    fn position(&self, id: NodeId) -> Result<usize, usize> {
        self.details.binary_search_by_key(&id, |(member, _)| *member)
    }

    /// Encodes the configuration. All numbers are little-endian. An id is a `u32`, or else a zero `u32` and a `u64`.
    /// A list that contains such a large id begins with a copy of its first entry under the `u32` 0.
    ///
    /// ```text
    /// 3 lists (voters, outgoing voters, learners):  count u32, then ids
    /// only if any member has details:               count u32, then for each:
    ///                                               id, incarnation u64, added at u64,
    ///                                               address length u32, address (UTF-8)
    /// ```
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        // A longer list does not occur, and would be rejected when it is decoded.
        let count = |len: usize| u32::try_from(len).unwrap_or(u32::MAX).to_le_bytes();
        let mut bytes = Vec::new();
        for ids in [&self.voters, &self.voters_outgoing, &self.learners] {
            let ids = list::stored(ids.iter().map(|id| (*id, ())));
            bytes.extend(count(ids.len()));
            ids.iter().for_each(|(id, ())| id.encode_into(&mut bytes));
        }
        let details = list::stored(self.details.iter().map(|(id, member)| (*id, member)));
        if !details.is_empty() {
            bytes.extend(count(details.len()));
        }
        for (id, member) in details {
            id.encode_into(&mut bytes);
            bytes.extend(member.incarnation.0.to_le_bytes());
            bytes.extend(member.added_at.0.to_le_bytes());
            bytes.extend(count(member.address.len()));
            bytes.extend(member.address.as_bytes());
        }
        bytes
    }

    /// Decodes the result of [`to_bytes`](Self::to_bytes). Returns `None` for any other bytes, and for a configuration
    /// without voters.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let mut rest = bytes;
        let mut ids = || {
            let count = rest.try_get_u32_le().ok()?;
            // A wrong count ends with an error, before it can allocate memory.
            let ids = (0..count as usize).map(|at| ListedId::decode(at, &mut rest)).collect::<Option<_>>()?;
            Some(list::without_placeholder(ids, |id| *id))
        };
        let mut configuration = Self::joint(ids()?, ids()?, ids()?);

        // The count is left out if no member has details.
        let detailed_members = if rest.is_empty() { 0 } else { rest.try_get_u32_le().ok()? };
        let mut details = Vec::new();
        for at in 0..detailed_members as usize {
            let id = ListedId::decode(at, &mut rest)?;
            let incarnation = Incarnation(rest.try_get_u64_le().ok()?);
            let added_at = LogIndex(rest.try_get_u64_le().ok()?);
            let length = usize::try_from(rest.try_get_u32_le().ok()?).ok()?;
            let (address, after) = rest.split_at_checked(length)?;
            let address = String::from(core::str::from_utf8(address).ok()?);
            details.push((id, Member { incarnation, address, added_at }));
            rest = after;
        }
        for (id, details) in list::without_placeholder(details, |(id, _)| *id) {
            configuration.edit(id, |member| *member = details);
        }

        if configuration.voters.is_empty() {
            return None;
        }
        // Encoding the result again reveals unsorted lists, duplicates, empty details, details of non-members and
        // trailing bytes.
        let is_canonical = configuration.to_bytes() == bytes;
        if is_canonical { Some(configuration) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use proptest::prelude::*;

    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);

    fn any_configuration() -> impl Strategy<Value = Configuration> {
        let id = || (0_u64..9, prop::sample::select(&[0, 32, 60][..])).prop_map(|(id, shift)| id << shift);
        let ids = |count| prop::collection::vec(id().prop_map(NodeId), count);
        let details = prop::collection::vec((id(), 0_u64..3, "[a-zé:]{0,3}"), 0..6);
        (ids(1..5), ids(0..3), ids(0..3), details).prop_map(|(voters, outgoing, learners, details)| {
            details.into_iter().fold(
                Configuration::joint(voters, outgoing, learners),
                |made, (id, incarnation, address)| {
                    made.with_incarnation(NodeId(id), Incarnation(incarnation)).with_address(NodeId(id), address)
                },
            )
        })
    }

    proptest! {
        #[test]
        fn an_encoded_configuration_decodes_to_itself(configuration in any_configuration()) {
            prop_assert_eq!(Configuration::from_bytes(&configuration.to_bytes()), Some(configuration));
        }

        #[test]
        fn changed_bytes_are_rejected_or_decode_to_another_configuration(
            configuration in any_configuration(), at in any::<prop::sample::Index>(), byte in any::<u8>(), cut in any::<bool>(),
        ) {
            let mut bytes = configuration.to_bytes();
            let at = at.index(bytes.len());
            if cut {
                bytes.truncate(at);
            } else {
                bytes[at] = byte;
            }
            if let Some(read) = Configuration::from_bytes(&bytes) {
                prop_assert_eq!(read.to_bytes(), bytes);
            }
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(
            bytes in prop::collection::vec(prop_oneof![3 => 0_u8..3, 1 => any::<u8>()], 0..60),
        ) {
            if let Some(read) = Configuration::from_bytes(&bytes) {
                prop_assert_eq!(read.to_bytes(), bytes);
            }
        }
    }

    #[test]
    fn only_the_canonical_encoding_is_accepted() {
        let lists = Configuration::new([A]).to_bytes();
        let details = |id: u32, incarnation: u64, address: &[u8]| {
            let mut bytes = id.to_le_bytes().to_vec();
            bytes.extend(incarnation.to_le_bytes());
            bytes.extend(0_u64.to_le_bytes());
            bytes.extend((address.len() as u32).to_le_bytes());
            bytes.extend(address);
            bytes
        };
        let read = |count: u32, members: &[Vec<u8>]| {
            Configuration::from_bytes(&[&lists[..], &count.to_le_bytes(), &members.concat()].concat())
        };
        assert_eq!(read(1, &[details(1, 7, b"a")]).unwrap().address(A), Some("a"));
        assert_eq!(read(0, &[]), None, "a count of zero is left out");
        assert_eq!(read(1, &[details(1, 0, b"")]), None, "empty details");
        assert_eq!(read(1, &[details(2, 7, b"a")]), None, "a non-member");
        assert_eq!(read(2, &[details(1, 7, b"a"), details(1, 7, b"a")]), None, "a duplicate");
        assert_eq!(read(1, &[details(1, 7, b"\xff")]), None, "an address that is not UTF-8");
        assert_eq!(read(1, &[details(1, 7, b"a"), vec![0]]), None, "a trailing byte");
    }

    #[test]
    fn members_without_details_take_no_space() {
        assert_eq!(Configuration::new([A]).to_bytes(), [1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    }

    #[test]
    fn details_of_non_members_are_ignored() {
        let configuration = Configuration::new([A]).with_address(B, "b").with_incarnation(B, Incarnation(2));
        assert_eq!(configuration, Configuration::new([A]));
    }

    #[test]
    fn existing_details_are_not_overwritten() {
        let previous = Configuration::new([A, B, C])
            .with_incarnation(A, Incarnation(1))
            .with_address(A, "old")
            .with_address(C, "removed");
        let next = Configuration::joint([A], [], [B]).with_address(A, "new").inheriting(&previous);
        assert_eq!((next.incarnation(A), next.address(A)), (Incarnation(1), Some("new")));
        assert_eq!((next.member(B), next.member(C)), (None, None));
    }
}
