//! The list of operations in a command, of reads in a query, and of their results.
//!
//! Most requests are a single put or get. With a `Vec`, each of them and each reply would need an allocation, so this
//! list holds a single item inline.

use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};
use std::{fmt, mem, slice};

use serde::de::{Error as _, SeqAccess, Visitor};
use serde::ser::SerializeTuple as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A list that usually has one item, and then needs no allocation. Create it from an item, a `Vec` or an iterator.
///
/// Its encoding has a length of two bytes. It ends after 65,534 items, which is far more than the store accepts.
#[derive(Clone, Debug)]
pub struct InlineList<T>(Items<T>);

/// The storage of a list. `Any` may have a single item too, so lists are compared as slices.
///
/// A `SmallVec` needs more instructions per put, because it moves the item more often.
#[derive(Clone, Debug)]
enum Items<T> {
    One(T),
    Any(Vec<T>),
}

impl<T> InlineList<T> {
    /// Removes the last item.
    pub fn pop(&mut self) -> Option<T> {
        match mem::take(self).0 {
            Items::One(item) => Some(item),
            Items::Any(mut items) => {
                let last = items.pop();
                *self = items.into();
                last
            }
        }
    }
}

impl<T> Default for InlineList<T> {
    fn default() -> Self {
        Vec::new().into()
    }
}

impl<T> From<T> for InlineList<T> {
    fn from(item: T) -> Self {
        Self(Items::One(item))
    }
}

impl<T> From<Vec<T>> for InlineList<T> {
    fn from(items: Vec<T>) -> Self {
        Self(Items::Any(items))
    }
}

impl<T> FromIterator<T> for InlineList<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        let mut items = items.into_iter();
        let Some(first) = items.next() else { return Self::default() };
        let Some(second) = items.next() else { return first.into() };
        Self(Items::Any([first, second].into_iter().chain(items).collect()))
    }
}

impl<T> From<InlineList<T>> for Vec<T> {
    fn from(list: InlineList<T>) -> Self {
        match list.0 {
            Items::One(item) => vec![item],
            Items::Any(items) => items,
        }
    }
}

impl<T> Deref for InlineList<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        match &self.0 {
            Items::One(item) => slice::from_ref(item),
            Items::Any(items) => items,
        }
    }
}

impl<T> DerefMut for InlineList<T> {
    fn deref_mut(&mut self) -> &mut [T] {
        match &mut self.0 {
            Items::One(item) => slice::from_mut(item),
            Items::Any(items) => items,
        }
    }
}

impl<T: PartialEq> PartialEq for InlineList<T> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl<T: Eq> Eq for InlineList<T> {}

impl<T: Serialize> Serialize for InlineList<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if let Items::One(item) = &self.0 {
            return (1_u16, item).serialize(serializer);
        }

        // A request may begin with the prefix of a `Caller`, whose first bytes are those of the greatest length. So no
        // list has that length.
        let len = u16::try_from(self.len()).unwrap_or(u16::MAX).min(u16::MAX - 1);

        // A tuple has no length of its own in the encoding, so the `u16` takes that place.
        let mut tuple = serializer.serialize_tuple(usize::from(len) + 1)?;
        tuple.serialize_element(&len)?;
        self.iter().take(len.into()).try_for_each(|item| tuple.serialize_element(item))?;
        tuple.end()
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for InlineList<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // The length is the first element, so it is not known yet. The visitor stops after the last item.
        deserializer.deserialize_tuple(usize::MAX, ListVisitor(PhantomData))
    }
}

struct ListVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for ListVisitor<T> {
    type Value = InlineList<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a length, and as many items")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut tuple: A) -> Result<Self::Value, A::Error> {
        let incomplete = || A::Error::custom("the list ends early");
        let len: u16 = tuple.next_element()?.ok_or_else(incomplete)?;
        if len == 1 {
            return tuple.next_element::<T>()?.map(InlineList::from).ok_or_else(incomplete);
        }
        let mut items = Vec::with_capacity(len.min(RESERVED_MAX).into());
        for _ in 0..len {
            items.push(tuple.next_element()?.ok_or_else(incomplete)?);
        }
        Ok(items.into())
    }
}

/// The most items for which the decoder reserves memory in advance. The claimed length may be wrong, and a short
/// message must not cause a large allocation (fault N1).
const RESERVED_MAX: u16 = 1024;

#[cfg(test)]
mod tests {
    use super::*;
    use raft_typed::codec;

    #[test]
    fn n1_a_list_must_have_as_many_items_as_it_claims() {
        let decode = codec::decode::<InlineList<u8>>;
        assert_eq!(codec::encode(&InlineList::from(7_u8)), [1, 0, 7]);
        assert!(matches!(decode(&[1, 0, 7]), Ok(InlineList(Items::One(7)))));
        assert_eq!(decode(&[2, 0, 7, 8]), Ok(vec![7, 8].into()));
        assert!(decode(&[255, 255, 7]).is_err() && decode(&[1, 0, 7, 8]).is_err());
    }
}
