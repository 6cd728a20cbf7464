//! The bytes of a stored list that is sorted by id: members, origins or addresses.
//!
//! Release 0.4.0 let a caller add a member with the id 0. Such a list begins with four zeros, which must not be taken
//! for the beginning of a large id. So the first id of a list always has four bytes. A list that contains a large id
//! begins with a *placeholder*, which is a copy of its first entry with the id 0.
//!
//! ```text
//!   ids            stored as
//!   0, 7           0 u32 | 7 u32
//!   2^32           0 u32 | 0 u32, 2^32 u64
//!   7, 2^32        0 u32 | 7 u32 | 0 u32, 2^32 u64
//! ```

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::fmt;
use core::marker::PhantomData;

use bytes::{Buf, BufMut};
use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::types::NodeId;

/// An id in the form that its position in a stored list requires.
#[derive(Clone, Copy, Serialize)]
#[serde(untagged)]
pub(crate) enum ListedId {
    First(u32),
    Later(NodeId),
}

impl ListedId {
    pub(crate) fn encode_into(self, bytes: &mut impl BufMut) {
        match self {
            Self::First(id) => bytes.put_u32_le(id),
            Self::Later(id) => id.encode_into(bytes),
        }
    }

    /// Takes the id of the entry at `position` from the front of `bytes`.
    pub(crate) fn decode(position: usize, bytes: &mut &[u8]) -> Option<NodeId> {
        if position == 0 { bytes.try_get_u32_le().ok().map(NodeId::from) } else { NodeId::decode(bytes) }
    }
}

/// Returns the entries to store for a sorted list, including its placeholder.
pub(crate) fn stored<V: Copy>(entries: impl IntoIterator<Item = (NodeId, V)>) -> Vec<(ListedId, V)> {
    let entries = Vec::from_iter(entries);
    let has_large_id = entries.iter().any(|(id, _)| id.is_large());
    let placeholder = entries.first().filter(|_| has_large_id).map(|(_, value)| (NodeId(0), *value));
    let listed =
        |position, id: NodeId| if position == 0 { ListedId::First(id.short_form()) } else { ListedId::Later(id) };
    placeholder
        .into_iter()
        .chain(entries)
        .enumerate()
        .map(|(position, (id, value))| (listed(position, id), value))
        .collect()
}

/// Removes the placeholder from the decoded entries of a list, if it has one.
pub(crate) fn without_placeholder<T>(mut entries: Vec<T>, id_of: impl Fn(&T) -> NodeId) -> Vec<T> {
    if entries.iter().any(|entry| id_of(entry).is_large()) {
        entries.remove(0);
    }
    entries
}

/// For `#[serde(with)]` on a sorted list of ids. A text format needs no placeholder, here and below.
pub(crate) mod ids {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(ids: &[NodeId], serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            return ids.serialize(serializer);
        }
        serializer.collect_seq(stored(ids.iter().map(|id| (*id, ()))).into_iter().map(|(id, ())| id))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<NodeId>, D::Error> {
        if deserializer.is_human_readable() {
            return Vec::deserialize(deserializer);
        }
        let ids = deserializer.deserialize_seq(ListVisitor(<NodeId as From<u32>>::from))?;
        Ok(without_placeholder(ids, |id| *id))
    }
}

/// For `#[serde(with)]` on a list of pairs that is sorted by id.
pub(crate) mod pairs {
    use super::*;

    pub(crate) fn serialize<V: Serialize, S: Serializer>(
        pairs: &[(NodeId, V)],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            return pairs.serialize(serializer);
        }
        serializer.collect_seq(stored(pairs.iter().map(|(id, value)| (*id, value))))
    }

    pub(crate) fn deserialize<'de, V: Deserialize<'de>, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<(NodeId, V)>, D::Error> {
        if deserializer.is_human_readable() {
            return Vec::deserialize(deserializer);
        }
        let pairs = deserializer.deserialize_seq(ListVisitor(|(id, value): (u32, V)| (NodeId::from(id), value)))?;
        Ok(without_placeholder(pairs, |(id, _)| *id))
    }
}

/// For `#[serde(with)]` on a map from ids.
pub(crate) mod map {
    use super::*;

    pub(crate) fn serialize<V: Serialize, S: Serializer>(
        map: &BTreeMap<NodeId, V>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            return map.serialize(serializer);
        }
        serializer.collect_map(stored(map.iter().map(|(id, value)| (*id, value))))
    }

    pub(crate) fn deserialize<'de, V: Deserialize<'de>, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<BTreeMap<NodeId, V>, D::Error> {
        if deserializer.is_human_readable() {
            return BTreeMap::deserialize(deserializer);
        }
        let pairs = deserializer.deserialize_map(MapVisitor(PhantomData))?;
        Ok(without_placeholder(pairs, |(id, _)| *id).into_iter().collect())
    }
}

/// Reads the first entry as a `First`, and converts it with this function to the type of the later ones.
struct ListVisitor<First, Later>(fn(First) -> Later);

impl<'de, First: Deserialize<'de>, Later: Deserialize<'de>> Visitor<'de> for ListVisitor<First, Later> {
    type Value = Vec<Later>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of servers")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
        let mut entries = Vec::new();
        let mut next = list.next_element()?.map(self.0);
        while let Some(entry) = next {
            entries.push(entry);
            next = list.next_element()?;
        }
        Ok(entries)
    }
}

struct MapVisitor<V>(PhantomData<V>);

impl<'de, V: Deserialize<'de>> Visitor<'de> for MapVisitor<V> {
    type Value = Vec<(NodeId, V)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map from server ids")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut entries = Vec::new();
        let mut next = map.next_entry::<u32, V>()?.map(|(id, value)| (NodeId::from(id), value));
        while let Some(entry) = next {
            entries.push(entry);
            next = map.next_entry()?;
        }
        Ok(entries)
    }
}
