//! The hash by which a state is compared: between servers (fault A2), and with the copy in its snapshot (fault S11).
//!
//! It is computed from the value, because the encoding does not show whether the [order](super::order) of a sequence matters.
//! A field with an *empty* value counts as absent, so that an unused new field changes nothing. Zero, `false`, `None`, and empty
//! texts and collections are empty, and so are structs and tuples of such values.
//!
//! The hash is part of the digests in the log, and must not change between versions.

use std::any::type_name;

use serde::ser::{self, Serialize, Serializer};

use super::order::{Collection, Pass};
use crate::value::hash::{Kind, float_bits, hash_bytes, hash_integer, hash_pair};
use crate::value::{Result, ValueError};

/// All states that refuse to be serialized have the same hash.
pub(crate) fn state_hash<T: Serialize>(state: &T) -> u64 {
    Pass::run(&|pass| hash_in_place(pass, state, true).map_or(u64::MAX, |hashed| hashed.hash))
}

/// Hashes one value.
struct StateHasher<'a> {
    pass: &'a mut Pass,
    /// `None` within a temporary.
    declared_type: Option<&'static str>,
}

#[derive(Clone, Copy)]
struct Hashed {
    hash: u64,
    is_empty: bool,
}

/// An unfinished struct, tuple or collection.
struct Parts<'a> {
    hasher: StateHasher<'a>,
    kind: u64,
    content: Hashed,
    collection: Collection,
    /// A struct with `flatten` is a map of unknown length.
    may_have_fields: bool,
    /// The hash of a key whose value follows.
    key: u64,
}

#[inline]
fn hash_in_place<T: Serialize + ?Sized>(pass: &mut Pass, value: &T, is_in_state: bool) -> Result<Hashed> {
    value.serialize(StateHasher { pass, declared_type: is_in_state.then(type_name::<T>) })
}

impl<'a> StateHasher<'a> {
    #[inline]
    fn field<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<Hashed> {
        let is_in_state = self.declared_type.is_some() && !self.pass.is_temporary(value);
        hash_in_place(self.pass, value, is_in_state)
    }

    #[inline]
    const fn open(self, kind: Kind) -> Parts<'a> {
        let content = Hashed { hash: 0, is_empty: true };
        Parts {
            hasher: self,
            kind: kind as u64,
            content,
            collection: Collection::Unknown,
            may_have_fields: false,
            key: 0,
        }
    }

    #[inline]
    fn open_variant(self, variant: &str) -> Parts<'a> {
        let content = Hashed { hash: 0, is_empty: false };
        Parts { kind: hash_bytes(variant.as_bytes()), content, ..self.open(Kind::Map) }
    }

    #[inline]
    fn open_collection(self, kind: Kind) -> Parts<'a> {
        let collection = self.declared_type.map_or(Collection::Unknown, |name| self.pass.collection(name));
        Parts { collection, ..self.open(kind) }
    }
}

macro_rules! scalars {
    ($($($method:ident($kind:ty))* => $hash:expr;)*) => {$($(
        #[inline]
        fn $method(self, value: $kind) -> Result<Hashed> {
            Ok($hash(value.into()))
        }
    )*)*};
}

impl<'a> Serializer for StateHasher<'a> {
    type Ok = Hashed;
    type Error = ValueError;
    type SerializeSeq = Parts<'a>;
    type SerializeTuple = Parts<'a>;
    type SerializeTupleStruct = Parts<'a>;
    type SerializeTupleVariant = Parts<'a>;
    type SerializeMap = Parts<'a>;
    type SerializeStruct = Parts<'a>;
    type SerializeStructVariant = Parts<'a>;

    scalars! {
        serialize_bool(bool) => |value| scalar(Kind::Bool, value);
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128) => unsigned;
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128) => signed;
        serialize_f32(f32) serialize_f64(f64) => |value| scalar(Kind::Float, float_bits(value));
    }

    fn serialize_char(self, value: char) -> Result<Hashed> {
        self.serialize_str(value.encode_utf8(&mut [0; 4]))
    }

    #[inline]
    fn serialize_str(self, value: &str) -> Result<Hashed> {
        self.serialize_bytes(value.as_bytes())
    }

    #[inline]
    fn serialize_bytes(self, value: &[u8]) -> Result<Hashed> {
        Ok(Hashed { hash: hash_bytes(value), is_empty: value.is_empty() })
    }

    #[inline]
    fn serialize_none(self) -> Result<Hashed> {
        self.serialize_unit()
    }

    fn serialize_some<T: Serialize + ?Sized>(mut self, value: &T) -> Result<Hashed> {
        Ok(Hashed { hash: hash_pair(Kind::Option as u64, self.field(value)?.hash), is_empty: false })
    }

    #[inline]
    fn serialize_unit(self) -> Result<Hashed> {
        Ok(scalar(Kind::Option, 0))
    }

    fn serialize_unit_struct(self, _: &str) -> Result<Hashed> {
        self.serialize_unit()
    }

    #[inline]
    fn serialize_unit_variant(self, _: &str, _: u32, variant: &str) -> Result<Hashed> {
        self.serialize_str(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(mut self, _: &str, value: &T) -> Result<Hashed> {
        self.field(value)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        _: u32,
        name: &str,
        value: &T,
    ) -> Result<Hashed> {
        let mut variant = self.open_variant(name);
        variant.unnamed_field(value).map(|()| variant.close())
    }

    #[inline]
    fn serialize_seq(self, _: Option<usize>) -> Result<Parts<'a>> {
        Ok(self.open_collection(Kind::Sequence))
    }

    #[inline]
    fn serialize_tuple(self, _: usize) -> Result<Parts<'a>> {
        Ok(self.open(Kind::Sequence))
    }

    #[inline]
    fn serialize_tuple_struct(self, _: &str, length: usize) -> Result<Parts<'a>> {
        self.serialize_tuple(length)
    }

    #[inline]
    fn serialize_tuple_variant(self, _: &str, _: u32, variant: &str, _: usize) -> Result<Parts<'a>> {
        Ok(self.open_variant(variant))
    }

    #[inline]
    fn serialize_map(self, length: Option<usize>) -> Result<Parts<'a>> {
        Ok(Parts { may_have_fields: length.is_none(), ..self.open_collection(Kind::Map) })
    }

    #[inline]
    fn serialize_struct(self, _: &str, _: usize) -> Result<Parts<'a>> {
        Ok(self.open(Kind::Map))
    }

    #[inline]
    fn serialize_struct_variant(self, _: &str, _: u32, variant: &str, _: usize) -> Result<Parts<'a>> {
        Ok(self.open_variant(variant))
    }
}

impl Parts<'_> {
    #[inline]
    fn named_field<N: Serialize + ?Sized, T: Serialize + ?Sized>(&mut self, name: &N, value: &T) -> Result {
        let value = self.hasher.field(value)?;
        if !value.is_empty {
            let name = self.hash_element(name)?;
            self.add_unordered(hash_pair(name, value.hash));
        }
        Ok(())
    }

    #[inline]
    fn unnamed_field<T: Serialize + ?Sized>(&mut self, value: &T) -> Result {
        self.hasher.field(value).map(|value| self.add_in_order(value))
    }

    #[inline]
    fn element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result {
        let hash = self.hash_element(value)?;
        if self.collection == Collection::List {
            self.add_in_order(Hashed { hash, is_empty: false });
        } else {
            self.add_unordered(hash);
        }
        Ok(())
    }

    #[inline]
    fn hash_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<u64> {
        hash_in_place(self.hasher.pass, value, self.collection != Collection::Unknown).map(|hashed| hashed.hash)
    }

    /// The hash of the part is already mixed, so a cheap step is enough.
    #[inline]
    const fn add_in_order(&mut self, part: Hashed) {
        self.content.hash = self.content.hash.rotate_left(23).wrapping_mul(5).wrapping_add(part.hash);
        self.content.is_empty &= part.is_empty;
    }

    #[inline]
    const fn add_unordered(&mut self, hash: u64) {
        self.content = Hashed { hash: self.content.hash.wrapping_add(hash), is_empty: false };
    }

    #[inline]
    const fn close(self) -> Hashed {
        Hashed { hash: hash_pair(self.kind, self.content.hash), ..self.content }
    }
}

impl ser::SerializeMap for Parts<'_> {
    type Ok = Hashed;
    type Error = ValueError;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result {
        self.hash_element(key).map(|hash| self.key = hash)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result {
        self.hash_element(value).map(|hash| self.add_unordered(hash_pair(self.key, hash)))
    }

    fn serialize_entry<K: Serialize + ?Sized, T: Serialize + ?Sized>(&mut self, key: &K, value: &T) -> Result {
        // Serde passes the name of a field as a `str`. The keys of a map have a size.
        if self.may_have_fields && size_of::<&K>() == size_of::<&str>() {
            return self.named_field(key, value);
        }
        self.serialize_key(key)?;
        self.serialize_value(value)
    }

    #[inline]
    fn end(self) -> Result<Hashed> {
        Ok(self.close())
    }
}

macro_rules! parts {
    ($($kind:ident::$method:ident($($name:ident)?) => $add:ident;)*) => {$(
        impl ser::$kind for Parts<'_> {
            type Ok = Hashed;
            type Error = ValueError;

            #[inline]
            fn $method<T: Serialize + ?Sized>(&mut self, $($name: &'static str,)? value: &T) -> Result {
                self.$add($($name,)? value)
            }

            #[inline]
            fn end(self) -> Result<Hashed> {
                Ok(self.close())
            }
        }
    )*};
}

parts! {
    SerializeSeq::serialize_element() => element;
    SerializeTuple::serialize_element() => unnamed_field;
    SerializeTupleStruct::serialize_field() => unnamed_field;
    SerializeTupleVariant::serialize_field() => unnamed_field;
    SerializeStruct::serialize_field(name) => named_field;
    SerializeStructVariant::serialize_field(name) => named_field;
}

#[inline]
const fn scalar(kind: Kind, content: u64) -> Hashed {
    Hashed { hash: hash_pair(kind as u64, content), is_empty: content == 0 }
}

#[inline]
fn unsigned(value: u128) -> Hashed {
    scalar(Kind::Unsigned, hash_integer(value))
}

#[inline]
fn signed(value: i128) -> Hashed {
    u128::try_from(value).map_or_else(|_| scalar(Kind::Negative, hash_integer(value.unsigned_abs())), unsigned)
}
