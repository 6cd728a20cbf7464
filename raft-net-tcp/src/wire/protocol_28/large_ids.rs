//! Finds large server ids at any depth of a request or a response.
//!
//! Dozens of refusals, faults and obstacles name a server. A serializer visits all of them, including those that are
//! added later.

use std::fmt;

use raft_core::NodeId;
use serde::ser::{self, Serialize, Serializer};

/// Whether `value` has a server id in the long form, which release 0.4.0 can't decode.
pub(super) fn has_large_id(value: &impl Serialize) -> bool {
    value.serialize(Search).is_err()
}

/// A serializer that has no output, and fails at the first large id.
struct Search;

/// Ends a [`Search`]. Serde already accepts this type as the error of a serializer.
type Found = fmt::Error;

/// Defines methods for values that contain no other value.
macro_rules! skip {
    ($($method:ident($($argument:ty),*))*) => {$(
        fn $method(self, $(_: $argument),*) -> Result<(), Found> {
            Ok(())
        }
    )*};
}

/// Defines methods for values that wrap one other value.
macro_rules! unwrap {
    ($($method:ident($($argument:ty),*))*) => {$(
        fn $method<T: Serialize + ?Sized>(self, $(_: $argument,)* value: &T) -> Result<(), Found> {
            value.serialize(self)
        }
    )*};
}

/// Defines methods that begin a container.
macro_rules! enter {
    ($($method:ident($($argument:ty),*))*) => {$(
        fn $method(self, $(_: $argument),*) -> Result<Self, Found> {
            Ok(self)
        }
    )*};
}

impl Serializer for Search {
    type Ok = ();
    type Error = Found;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    fn serialize_tuple_struct(self, name: &'static str, _: usize) -> Result<Self, Found> {
        if name == NodeId::LONG_FORM_NAME { Err(fmt::Error) } else { Ok(self) }
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    skip! {
        serialize_bool(bool) serialize_char(char) serialize_f32(f32) serialize_f64(f64)
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
        serialize_str(&str) serialize_bytes(&[u8]) serialize_none() serialize_unit()
        serialize_unit_struct(&'static str) serialize_unit_variant(&'static str, u32, &'static str)
    }

    unwrap! {
        serialize_some() serialize_newtype_struct(&'static str)
        serialize_newtype_variant(&'static str, u32, &'static str)
    }

    enter! {
        serialize_seq(Option<usize>) serialize_tuple(usize) serialize_map(Option<usize>)
        serialize_struct(&'static str, usize) serialize_tuple_variant(&'static str, u32, &'static str, usize)
        serialize_struct_variant(&'static str, u32, &'static str, usize)
    }
}

/// Implements the traits that receive the parts of a container.
macro_rules! search_parts {
    ($($container:ident: $($method:ident($($name:ty)?))*;)*) => {$(
        impl ser::$container for Search {
            type Ok = ();
            type Error = Found;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $(_: $name,)? part: &T) -> Result<(), Found> {
                part.serialize(Self)
            })*

            fn end(self) -> Result<(), Found> {
                Ok(())
            }
        }
    )*};
}

search_parts! {
    SerializeSeq: serialize_element();
    SerializeTuple: serialize_element();
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeMap: serialize_key() serialize_value();
    SerializeStruct: serialize_field(&'static str);
    SerializeStructVariant: serialize_field(&'static str);
}
