//! Decodes all of a value, or fails (fault V1).
//!
//! Serde skips fields that a type does not have, and MessagePack's decoder ignores trailing bytes. Both would apply a
//! command only in part. This module wraps the decoder and everything that it passes to a type, and refuses to skip.
//!
//! It also limits the nesting and catches panics, because the bytes come from clients.
//!
//! A `Vec<u8>` is encoded as a byte string. Serde buffers the content of types with `tag`, `untagged` or `flatten`, and
//! cannot read a `Vec<u8>` from a buffered byte string. So a type that asks for any value receives a sequence instead.

use std::fmt;
use std::io::Read;
use std::panic::{AssertUnwindSafe, catch_unwind};

use rmp_serde::decode::{Error as MessagePackError, ReadSlice};
use serde::Deserialize;
use serde::de::value::SeqDeserializer;
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess, Visitor,
};

/// A part of a decoder, or a visitor. With `ANY`, the visitor has asked for any value.
struct Strict<T, const ANY: bool = false>(T, Rules);

#[derive(Clone, Copy)]
struct Rules {
    /// The number of levels that may still be nested.
    levels: u8,
    skips_unknown_fields: bool,
}

/// Returns the reason as the error.
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    decode_with(rmp_serde::Deserializer::from_read_ref(bytes), false)
}

/// Like [`decode`], but skips unknown fields, so that a client can read the replies of newer servers.
pub(super) fn decode_known_fields<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    decode_with(rmp_serde::Deserializer::from_read_ref(bytes), true)
}

/// Decodes all of a stream.
pub(super) fn read<T: DeserializeOwned>(stream: &mut dyn Read, skips_unknown_fields: bool) -> Result<T, String> {
    decode_with(rmp_serde::Deserializer::new(stream), skips_unknown_fields)
}

fn decode_with<'de, T: DeserializeOwned>(
    mut decoder: rmp_serde::Deserializer<impl ReadSlice<'de>>,
    skips_unknown_fields: bool,
) -> Result<T, String> {
    let rules = Rules { levels: DEPTH_MAX, skips_unknown_fields };
    let decoded = catch_unwind(AssertUnwindSafe(|| {
        let value = T::deserialize(strict(&mut decoder, rules)).map_err(|error| error.to_string())?;
        // The decoder does not reveal its position. At the end, it cannot read the first byte of another value.
        match bool::deserialize(&mut decoder) {
            Err(MessagePackError::InvalidMarkerRead(_)) => Ok(value),
            _ => Err("unexpected bytes follow the value".into()),
        }
    }));
    decoded.unwrap_or_else(|_| Err("the type has panicked while it was decoded".into()))
}

const fn strict<T>(inner: T, rules: Rules) -> Strict<T> {
    Strict(inner, rules)
}

fn nested<T, E: Error>(inner: T, rules: Rules) -> Result<Strict<T>, E> {
    let levels = rules.levels.checked_sub(1).ok_or_else(|| E::custom("the value is nested too deeply"))?;
    Ok(strict(inner, Rules { levels, ..rules }))
}

/// Forwards methods whose last argument is a visitor.
macro_rules! forward_with_visitor {
    ($($method:ident($($argument:ident: $kind:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $($argument: $kind,)* visitor: V) -> Result<V::Value, Self::Error> {
            self.0.$method($($argument,)* strict(visitor, self.1))
        }
    )*};
}

/// Forwards the methods of a visitor that receive a complete value.
macro_rules! forward_values {
    ($($method:ident($($argument:ident: $kind:ty)?))*) => {$(
        fn $method<E: Error>(self $(, $argument: $kind)?) -> Result<Self::Value, E> {
            self.0.$method($($argument)?)
        }
    )*};
}

type Names = &'static [&'static str];

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Strict<D> {
    type Error = D::Error;

    forward_with_visitor! {
        deserialize_bool() deserialize_char() deserialize_f32() deserialize_f64()
        deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128()
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128()
        deserialize_str() deserialize_string() deserialize_bytes() deserialize_byte_buf() deserialize_identifier()
        deserialize_option() deserialize_unit() deserialize_seq() deserialize_map() deserialize_tuple(len: usize)
        deserialize_unit_struct(name: &'static str)
        deserialize_newtype_struct(name: &'static str)
        deserialize_tuple_struct(name: &'static str, len: usize)
        deserialize_struct(name: &'static str, fields: Names)
        deserialize_enum(name: &'static str, variants: Names)
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_any(Strict::<_, true>(visitor, self.1))
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        if self.1.skips_unknown_fields {
            return self.0.deserialize_ignored_any(strict(visitor, self.1));
        }
        Err(Error::custom("it has a field that this program does not have"))
    }

    fn is_human_readable(&self) -> bool {
        self.0.is_human_readable()
    }
}

impl<'de, V: Visitor<'de>, const ANY: bool> Visitor<'de> for Strict<V, ANY> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    forward_values! {
        visit_none() visit_unit() visit_bool(value: bool) visit_char(value: char)
        visit_f32(value: f32) visit_f64(value: f64)
        visit_i8(value: i8) visit_i16(value: i16) visit_i32(value: i32) visit_i64(value: i64) visit_i128(value: i128)
        visit_u8(value: u8) visit_u16(value: u16) visit_u32(value: u32) visit_u64(value: u64) visit_u128(value: u128)
        visit_str(value: &str) visit_borrowed_str(value: &'de str) visit_string(value: String)
        visit_byte_buf(value: Vec<u8>)
    }

    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<V::Value, E> {
        if ANY { self.visit_seq(SeqDeserializer::new(bytes.iter().copied())) } else { self.0.visit_bytes(bytes) }
    }

    fn visit_borrowed_bytes<E: Error>(self, bytes: &'de [u8]) -> Result<V::Value, E> {
        if ANY {
            self.visit_seq(SeqDeserializer::new(bytes.iter().copied()))
        } else {
            self.0.visit_borrowed_bytes(bytes)
        }
    }

    fn visit_some<D: Deserializer<'de>>(self, decoder: D) -> Result<V::Value, D::Error> {
        self.0.visit_some(nested(decoder, self.1)?)
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, decoder: D) -> Result<V::Value, D::Error> {
        self.0.visit_newtype_struct(nested(decoder, self.1)?)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, elements: A) -> Result<V::Value, A::Error> {
        let mut elements = nested(elements, self.1)?;
        let value = self.0.visit_seq(&mut elements)?;
        // The decoder does not check that an array or a tuple has read all of a byte string.
        match elements.size_hint() {
            Some(1..) => Err(Error::custom("a sequence has more elements than its type")),
            _ => Ok(value),
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, entries: A) -> Result<V::Value, A::Error> {
        self.0.visit_map(nested(entries, self.1)?)
    }

    fn visit_enum<A: EnumAccess<'de>>(self, variant: A) -> Result<V::Value, A::Error> {
        self.0.visit_enum(nested(variant, self.1)?)
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Strict<S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, decoder: D) -> Result<S::Value, D::Error> {
        self.0.deserialize(strict(decoder, self.1))
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Strict<A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.0.next_element_seed(strict(seed, self.1))
    }

    fn size_hint(&self) -> Option<usize> {
        self.0.size_hint()
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Strict<A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.0.next_key_seed(strict(seed, self.1))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.0.next_value_seed(strict(seed, self.1))
    }

    fn size_hint(&self) -> Option<usize> {
        self.0.size_hint()
    }
}

impl<'de, A: EnumAccess<'de>> EnumAccess<'de> for Strict<A> {
    type Error = A::Error;
    type Variant = Strict<A::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self::Variant), A::Error> {
        let (name, content) = self.0.variant_seed(strict(seed, self.1))?;
        Ok((name, strict(content, self.1)))
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for Strict<A> {
    type Error = A::Error;

    forward_with_visitor! { tuple_variant(len: usize) struct_variant(fields: Names) }

    fn unit_variant(self) -> Result<(), A::Error> {
        self.0.unit_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, A::Error> {
        self.0.newtype_variant_seed(strict(seed, self.1))
    }
}

/// A recursive type must not overflow the stack of 2 MiB that a thread has.
const DEPTH_MAX: u8 = u8::MAX;

#[cfg(test)]
mod tests {

    use std::collections::BTreeMap;
    use std::net::IpAddr;

    use serde::Serialize;

    use super::*;
    use crate::encode;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Tree<T> {
        Empty,
        Leaf { value: T },
        Pair(u8, T),
        Above(Box<Self>),
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Old {
        amount: u64,
    }

    #[derive(Serialize)]
    struct New {
        amount: u64,
        bonus: u64,
    }

    fn recode<T: DeserializeOwned>(value: &impl Serialize) -> Result<T, String> {
        decode(&encode(value).unwrap())
    }

    #[test]
    fn values_are_decoded_unchanged() {
        let ip = IpAddr::from([1, 2, 3, 4]);
        let map = BTreeMap::from([((1, 'a'), Tree::Empty), ((2, 'b'), Tree::Pair(3, Some(String::from("x"))))]);
        let value = (ip, u128::MAX, -1.5, (), map, vec![Tree::Above(Tree::Leaf { value: Old { amount: 1 } }.into())]);
        assert_eq!(recode(&value).as_ref(), Ok(&value));
    }

    #[test]
    fn v1_an_unknown_field_is_refused_at_any_depth() {
        let new = || New { amount: 1, bonus: 2 };
        let errors = [
            recode::<Old>(&new()).err(),
            recode::<Vec<Option<Old>>>(&[Some(new())]).err(),
            recode::<BTreeMap<u8, Old>>(&BTreeMap::from([(1, new())])).err(),
            recode::<Tree<Old>>(&Tree::Pair(1, new())).err(),
            recode::<Tree<Old>>(&Tree::Above(Tree::Leaf { value: new() }.into())).err(),
        ];
        assert_eq!(errors, [(); 5].map(|()| Some("it has a field that this program does not have".into())));
    }

    #[test]
    fn a_client_skips_unknown_fields() {
        assert_eq!(decode_known_fields(&encode(&New { amount: 1, bonus: 2 }).unwrap()), Ok(Old { amount: 1 }));
    }

    #[test]
    fn a_vector_of_bytes_costs_its_length_in_any_type() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        #[serde(tag = "kind")]
        enum Tagged {
            Put { value: Vec<u8>, shared: bytes::Bytes },
        }
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        #[serde(untagged)]
        enum Untagged {
            Small(u8),
            Text(String),
            Bytes(Vec<u8>),
        }
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Flat {
            #[serde(flatten)]
            fields: BTreeMap<String, Vec<u8>>,
        }
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Byte(u8);

        for bytes in [vec![], vec![b'a'], vec![200; 1000]] {
            let tagged = Tagged::Put { value: bytes.clone(), shared: "b".into() };
            let flat = Flat { fields: [("a".into(), bytes.clone())].into() };
            let value = (bytes.clone(), tagged, Untagged::Bytes(bytes.clone()), flat);
            assert!(encode(&value).unwrap().len() < 4 * bytes.len() + 60);
            assert_eq!(recode(&value).as_ref(), Ok(&value));
        }
        let similar = (vec![Byte(200)], vec![Some(1_u8), None], vec![1_i8, -1], vec![true], [200_u8; 2]);
        assert_eq!(recode(&similar).as_ref(), Ok(&similar));
        let mixed = vec![Untagged::Small(1), Untagged::Text("a".into())];
        assert_eq!(recode(&mixed).as_ref(), Ok(&mixed));
        assert!(recode::<[u8; 2]>(&vec![7_u8; 3]).is_err());
    }

    #[test]
    fn v1_any_trailing_byte_is_refused() {
        assert_eq!(decode(&[7]), Ok(7_u8));
        assert!((0..=u8::MAX).all(|byte| decode::<u8>(&[7, byte]).is_err()));
    }

    #[test]
    fn v1_a_client_cannot_overflow_the_stack_or_cause_a_panic() {
        let deep = [b"\x81\xa5Above".repeat(100_000), b"\xa5Empty".to_vec()].concat();
        assert_eq!(decode::<Tree<u8>>(&deep), Err("the value is nested too deeply".into()));

        #[derive(Debug, Deserialize)]
        #[serde(from = "u8")]
        struct Panics;
        impl From<u8> for Panics {
            fn from(_: u8) -> Self {
                panic!("a bug in the application")
            }
        }
        assert!(decode::<Panics>(&[7]).unwrap_err().contains("panicked"));
    }
}
