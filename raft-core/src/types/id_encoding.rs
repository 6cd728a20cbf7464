//! The bytes of a [`NodeId`], in files and on the wire.
//!
//! Release 0.4.0 had 32-bit ids. Their bytes are covered by the hash chain and by the digests, so those ids keep them.
//! A *large* id follows a zero, which is no server's id. Both numbers are little-endian.
//!
//! ```text
//!   1 to 2^32 - 1    id u32
//!   any other id     0 u32 | id u64
//! ```
//!
//! Some formats store four zeros where they have no id, such as a vote that wasn't cast. They must rule that out before
//! they decode an id. Sorted lists of servers have a rule of their own for that (`list.rs`).

use core::fmt;

use bytes::{Buf, BufMut};
use serde::de::{self, SeqAccess, Visitor};
use serde::ser::SerializeTupleStruct;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::types::NodeId;

pub(crate) mod list;

impl NodeId {
    /// The number of bytes by which the long form exceeds the short one.
    #[doc(hidden)]
    pub const LONG_FORM_EXTRA_LEN: usize = size_of::<u64>();

    /// The name of the tuple struct that a binary serde format receives for the long form.
    #[doc(hidden)]
    pub const LONG_FORM_NAME: &str = "LargeNodeId";

    /// Whether this id needs more than 32 bits, and therefore the long form.
    #[doc(hidden)]
    #[must_use]
    pub const fn is_large(self) -> bool {
        self.0 > u32::MAX as u64
    }

    /// Appends the encoding of this id.
    #[doc(hidden)]
    #[inline]
    pub fn encode_into(self, bytes: &mut impl BufMut) {
        let short = self.short_form();
        bytes.put_u32_le(short);
        if short == ESCAPE {
            bytes.put_u64_le(self.0);
        }
    }

    /// Takes an id from the front of `bytes`. Returns `None` if it is incomplete, or longer than it has to be.
    #[doc(hidden)]
    #[inline]
    pub fn decode(bytes: &mut &[u8]) -> Option<Self> {
        match bytes.try_get_u32_le().ok()? {
            ESCAPE => Self::from_long_form(bytes.try_get_u64_le().ok()?),
            short => Some(short.into()),
        }
    }

    /// Returns the first four bytes of the encoding.
    #[inline]
    fn short_form(self) -> u32 {
        u32::try_from(self.0).unwrap_or(ESCAPE)
    }

    /// Each id has exactly one encoding, so that equal entries have equal hashes.
    fn from_long_form(id: u64) -> Option<Self> {
        if Self(id).short_form() == ESCAPE { Some(Self(id)) } else { None }
    }
}

impl Serialize for NodeId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.short_form() {
            ESCAPE if serializer.is_human_readable() => serializer.serialize_u64(self.0),
            ESCAPE => {
                let mut fields = serializer.serialize_tuple_struct(Self::LONG_FORM_NAME, 2)?;
                fields.serialize_field(&ESCAPE)?;
                fields.serialize_field(&self.0)?;
                fields.end()
            }
            short => serializer.serialize_u32(short),
        }
    }
}

impl<'de> Deserialize<'de> for NodeId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            deserializer.deserialize_u64(IdVisitor)
        } else {
            deserializer.deserialize_tuple_struct(Self::LONG_FORM_NAME, 2, IdVisitor)
        }
    }
}

/// Accepts a number, or the fields of the long form. A format without type tags, such as bincode, presents the short
/// form as the first of these fields, and only reads the second one on request.
struct IdVisitor;

impl<'de> Visitor<'de> for IdVisitor {
    type Value = NodeId;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a server id")
    }

    fn visit_u64<E: de::Error>(self, id: u64) -> Result<NodeId, E> {
        Ok(NodeId(id))
    }

    /// Some formats, such as TOML, only have signed integers.
    fn visit_i64<E: de::Error>(self, id: i64) -> Result<NodeId, E> {
        u64::try_from(id).map(NodeId).map_err(|_| E::invalid_value(de::Unexpected::Signed(id), &self))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<NodeId, A::Error> {
        let short: u32 = fields.next_element()?.ok_or_else(|| de::Error::invalid_length(0, &self))?;
        if short != ESCAPE {
            return Ok(short.into());
        }
        let id = fields.next_element()?.ok_or_else(|| de::Error::invalid_length(1, &self))?;
        NodeId::from_long_form(id).ok_or_else(|| de::Error::custom("a 32-bit server id has the long form"))
    }
}

/// Takes the place of a 32-bit id if a `u64` follows.
const ESCAPE: u32 = 0;

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;

    fn encoded(id: u64) -> Vec<u8> {
        let mut bytes = Vec::new();
        NodeId(id).encode_into(&mut bytes);
        bytes
    }

    #[test]
    fn only_ids_above_32_bits_have_the_long_form() {
        assert_eq!(encoded(1), [1, 0, 0, 0]);
        assert_eq!(encoded(u32::MAX.into()), [0xff; 4]);
        assert_eq!(encoded(1 << 32), [0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0]);
    }

    #[test]
    fn an_id_is_decoded_from_exactly_its_bytes() {
        for id in [0, 1, u32::MAX.into(), 1 << 32, (1 << 32) + 1, u64::MAX] {
            let bytes = encoded(id);
            let mut rest = &[&bytes[..], &[7]].concat()[..];
            assert_eq!((NodeId::decode(&mut rest), rest), (Some(NodeId(id)), &[7][..]));
            assert!((0..bytes.len()).all(|length| NodeId::decode(&mut &bytes[..length]).is_none()));
        }
    }

    #[test]
    fn a_32_bit_id_in_the_long_form_is_rejected() {
        assert_eq!(NodeId::decode(&mut &[0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0][..]), None);
    }
}
