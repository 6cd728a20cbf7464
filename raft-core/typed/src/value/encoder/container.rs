//! Writes the content of a sequence, a map, a tuple or a struct, for the [`Encoder`].

use serde::ser::{self, Serialize};

use super::Encoder;
use crate::value::order::{Scope, Shape};
use crate::value::token::Token;
use crate::value::{Result, ValueError};

/// An unfinished sequence or map.
pub(crate) struct Container<'e, 'a> {
    encoder: &'e mut Encoder<'a>,
    /// Whether this is the content of a variant. The map from the variant's name to this content must then be closed
    /// too.
    pub(super) is_variant: bool,
    /// Whether this map could be a struct with `flatten`, which serde writes as a map of unknown length.
    pub(super) may_have_fields: bool,
    /// The number of fields of a tuple so far, or of the items of a list.
    position: u64,
    scope: Scope,
}

impl<'e, 'a> Container<'e, 'a> {
    /// Begins a container with `token`. The hash of a sequence ignores the order, so a list becomes a map from
    /// positions to items.
    #[inline(always)]
    pub(super) fn open(encoder: &'e mut Encoder<'a>, token: Token<'_>, shape: Shape<'_>) -> Self {
        let scope = encoder.lists.enter(shape);
        encoder.write(if scope.is_list { Token::Map } else { token });
        Self { encoder, is_variant: false, may_have_fields: false, position: 0, scope }
    }

    /// Writes the position of the next item, if this is a list. The keys and values of a map are separate items.
    #[inline]
    fn begin_item(&mut self) {
        if self.scope.is_list {
            self.position += 1;
            self.encoder.write(Token::Unsigned(self.position.into()));
            // The hash omits an entry whose value is `None`, unless it has a `Some`.
            self.encoder.options = 1;
        }
    }

    /// Writes an element of a sequence.
    #[inline]
    pub(super) fn element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result {
        self.begin_item();
        self.encoder.element(value)
    }

    /// Writes a field of a tuple. In the normal form, its name is its number.
    #[inline]
    fn unnamed_field<T: Serialize + ?Sized>(&mut self, value: &T) -> Result {
        self.position += 1;
        if self.encoder.normalizes { self.encoder.field(&self.position, value) } else { self.encoder.element(value) }
    }

    #[inline]
    pub(super) fn close(self) -> Result {
        self.encoder.lists.leave(self.scope);
        if self.is_variant {
            self.encoder.write(Token::End);
        }
        self.encoder.write(Token::End);
        Ok(())
    }
}

impl ser::SerializeMap for Container<'_, '_> {
    type Ok = ();
    type Error = ValueError;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result {
        self.begin_item();
        self.encoder.value(key)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result {
        self.begin_item();
        // The hash omits an entry whose value is `None`. The normal form adds a `Some`, so that the key still counts.
        self.encoder.options = if self.encoder.normalizes { 1 } else { 0 };
        self.encoder.element(value)
    }

    fn serialize_entry<K: Serialize + ?Sized, T: Serialize + ?Sized>(&mut self, key: &K, value: &T) -> Result {
        // The fields of a struct with `flatten` arrive here, and the normal form must omit the empty ones. Serde passes
        // the name of a field as a `str`, whose reference is twice as wide as that of a map's key, such as a `String`.
        let is_field_name = size_of::<&K>() == size_of::<&str>();
        if self.may_have_fields && is_field_name && !self.scope.is_list {
            return self.encoder.field(key, value);
        }
        self.serialize_key(key)?;
        self.serialize_value(value)
    }

    fn end(self) -> Result {
        self.close()
    }
}

/// Implements serde's traits for containers, which differ only in how they write one element.
macro_rules! containers {
    ($($kind:ident::$method:ident($this:ident, $value:ident $(, $name:ident)?) => $body:expr;)*) => {$(
        impl ser::$kind for Container<'_, '_> {
            type Ok = ();
            type Error = ValueError;

            fn $method<T: Serialize + ?Sized>(&mut $this, $($name: &'static str,)? $value: &T) -> Result {
                $body
            }

            #[inline]
            fn end(self) -> Result {
                self.close()
            }
        }
    )*};
}

containers! {
    SerializeSeq::serialize_element(self, value) => self.element(value);
    SerializeTuple::serialize_element(self, value) => self.unnamed_field(value);
    SerializeTupleStruct::serialize_field(self, value) => self.unnamed_field(value);
    SerializeTupleVariant::serialize_field(self, value) => self.unnamed_field(value);
    SerializeStruct::serialize_field(self, value, name) => self.encoder.field(name, value);
    SerializeStructVariant::serialize_field(self, value, name) => self.encoder.field(name, value);
}
