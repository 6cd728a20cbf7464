//! Converts bytes to an application's value: a serde `Deserializer` that reads the tokens of `token.rs`.
//!
//! The input is one buffer for a command, a query or a reply. A state arrives as a stream of chunks.
//!
//! Another release may have written the value, with fields or variants that this one does not have. The decoder skips
//! unknown fields that are `None`, even for a type that would refuse them. It also notes whether the type may have
//! ignored anything. `receive.rs` and `state.rs` then decide whether data was lost.
//!
//! The bytes may come from a client, so the decoder limits the nesting, and catches the panics of the type.

use std::borrow::Cow;

use serde::de::value::SeqDeserializer;
use serde::de::{
    Deserialize, DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error as _, IgnoredAny, IntoDeserializer,
    MapAccess, SeqAccess, VariantAccess, Visitor,
};

use super::token::{END, MAP, NULL, SEQUENCE, SOME, Token, read_bytes, read_short_text};
use super::{DEPTH_MAX, Result, ValueError, catch_panic};

/// The deserializer for one value.
pub(crate) struct Decoder<'de> {
    /// All of the input, or the current chunk of `source`.
    chunk: Cow<'de, [u8]>,
    /// The offset of the next token in `chunk`.
    position: usize,
    /// Supplies the further chunks of a stream.
    source: Option<Source<'de>>,
    /// The number of levels that may still be nested.
    levels: u8,
    /// Whether to skip all unknown fields of a struct with `deny_unknown_fields`, and not only those that are `None`.
    pub(crate) hides_unknown_fields: bool,
    /// The number of values that were skipped.
    pub(crate) skipped: u64,
    /// The number of values that the type has dropped, other than `None`. The values inside them do not count.
    pub(super) dropped: u64,
    /// Whether the type could have ignored something: it has skipped or buffered a value, or received an unknown
    /// variant.
    pub(crate) may_have_ignored: bool,
}

/// Replaces a chunk of whole tokens by the next one.
type Source<'a> = &'a mut dyn FnMut(&mut Vec<u8>) -> Result;

/// The names of the fields of a struct, or of the variants of an enum.
type Names = &'static [&'static str];

/// Gives serde the entries of a map or struct. The names are those of the struct's fields, and empty for a map.
struct Entries<'d, 'de>(&'d mut Decoder<'de>, Names);

impl<'de> Decoder<'de> {
    /// Creates a decoder for a value that is in one buffer.
    #[inline]
    pub(crate) const fn new(bytes: &'de [u8]) -> Self {
        let chunk = Cow::Borrowed(bytes);
        Self {
            chunk,
            position: 0,
            source: None,
            levels: DEPTH_MAX,
            hides_unknown_fields: false,
            skipped: 0,
            dropped: 0,
            may_have_ignored: false,
        }
    }

    /// Creates a decoder that takes its input from `source`, chunk by chunk.
    pub(crate) fn of_chunks(source: Source<'de>) -> Self {
        Self { source: Some(source), ..Self::new(&[]) }
    }

    /// Decodes a value. Fails if bytes follow it in the input, or in the last chunk.
    #[inline]
    pub(crate) fn decode<T: DeserializeOwned>(&mut self) -> Result<T> {
        let mut result = catch_panic(|| T::deserialize(&mut *self));
        if result.is_ok() && self.position != self.chunk.len() {
            result = Err(ValueError::Malformed);
        }
        result
    }

    /// Returns the first byte of the next token, without consuming it. Reads the next chunk if this one is used up, so
    /// that `chunk` then contains the token.
    #[inline]
    fn peek_tag(&mut self) -> Result<u8> {
        loop {
            match self.chunk.get(self.position) {
                Some(tag) => return Ok(*tag),
                None => self.read_chunk()?,
            }
        }
    }

    /// Replaces the chunk by the next one. Without a source, the input has ended within the value.
    #[cold]
    fn read_chunk(&mut self) -> Result {
        let Some(source) = self.source.as_mut() else { return Err(ValueError::Malformed) };
        source(self.chunk.to_mut())?;
        self.position = 0;
        Ok(())
    }

    /// Consumes the next token if it consists of this tag, and returns whether it did.
    #[inline]
    fn take(&mut self, tag: u8) -> Result<bool> {
        let is_next = self.peek_tag()? == tag;
        if is_next {
            self.position += 1;
        }
        Ok(is_next)
    }

    /// Whether the next token is a text, but none of these `names`. It does not consume the token.
    #[inline]
    fn is_unknown_name(&mut self, names: Names) -> Result<bool> {
        self.peek_tag()?;
        let mut lookahead = self.position;
        let token = match read_short_text(&self.chunk, &mut lookahead) {
            Some(text) => Token::Text(text),
            None => Token::read(&self.chunk, &mut lookahead)?,
        };
        Ok(matches!(token, Token::Text(text) if names.iter().all(|name| name.as_bytes() != text)))
    }

    /// Whether the next field must be hidden from a struct with these `names`, because `deny_unknown_fields` would
    /// refuse it. That applies to an unknown field that is `None`, and with `hides_unknown_fields` to any unknown
    /// field.
    #[inline]
    fn is_hidden_field(&mut self, names: Names) -> Result<bool> {
        self.peek_tag()?;

        // Look past the name. The encoder never ends a chunk between a name and its value.
        let mut value_start = self.position;
        let short_name = read_short_text(&self.chunk, &mut value_start);
        if short_name.is_none() {
            Token::read(&self.chunk, &mut value_start)?;
        }
        let is_none = self.chunk.get(value_start) == Some(&NULL);
        Ok((is_none || self.hides_unknown_fields) && self.is_unknown_name(names)?)
    }

    /// Decodes the fields of a tuple. It skips further ones that are `None`, which a later release has added.
    #[inline]
    fn tuple_fields<V: Visitor<'de>>(&mut self, visitor: V) -> Result<V::Value> {
        let result = visitor.visit_seq(&mut *self);
        while result.is_ok() && self.take(NULL)? {
            self.skipped += 1;
        }
        result
    }

    /// Runs `decode` one level deeper. Fails beyond [`DEPTH_MAX`] levels, before the stack overflows.
    #[inline]
    fn nested<T>(&mut self, decode: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let Some(levels) = self.levels.checked_sub(1) else { return Err(ValueError::TooDeep) };
        self.levels = levels;
        let value = decode(self);
        self.levels += 1;
        value
    }

    /// Runs `decode` on the content of a sequence or map, and then consumes its `End`.
    #[inline]
    fn container<T>(&mut self, decode: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        // The result stays packed, because `?` and `Ok` would copy the value twice.
        let mut result = self.nested(decode);
        if result.is_ok() && !self.take(END)? {
            result = Err(ValueError::custom("it has more elements than its type"));
        }
        result
    }

    /// Reads the next value, and calls the method of `visitor` for its token. The visitor refuses a token that does not
    /// fit its type. `wants_bytes` tells whether the type has asked for a byte string.
    #[inline(never)]
    fn visit<V: Visitor<'de>>(&mut self, visitor: V, wants_bytes: bool) -> Result<V::Value> {
        self.peek_tag()?;
        // The visitor may borrow from an input that is one buffer, but not from a chunk, which the next one overwrites.
        let token = match &self.chunk {
            &Cow::Borrowed(input) => match Token::read(input, &mut self.position)? {
                Token::Text(text) => return visitor.visit_borrowed_str(utf8(text)?),
                Token::Bytes(bytes) if wants_bytes => return visitor.visit_borrowed_bytes(bytes),
                token => token,
            },
            Cow::Owned(chunk) => Token::read(chunk, &mut self.position)?,
        };

        match token {
            Token::Null => visitor.visit_unit(),
            Token::Bool(value) => visitor.visit_bool(value),
            // Most visitors refuse 128-bit integers, so those methods get only the values that need them.
            Token::Unsigned(value) if value <= u64::MAX.into() => visitor.visit_u64(value as u64),
            Token::Unsigned(value) => visitor.visit_u128(value),
            Token::Negative(value) if value >= i64::MIN.into() => visitor.visit_i64(value as i64),
            Token::Negative(value) => visitor.visit_i128(value),
            Token::F32(value) => visitor.visit_f32(value),
            Token::F64(value) => visitor.visit_f64(value),
            Token::Text(text) => visitor.visit_str(utf8(text)?),
            Token::Bytes(bytes) if wants_bytes => visitor.visit_bytes(bytes),
            // The encoder writes a `Vec<u8>` as a byte string, but serde reads it only from a sequence. That also holds
            // after serde has buffered the value, as it does for `tag`, `untagged` and `flatten`.
            Token::Bytes(bytes) => SeqDeserializer::new(bytes.iter().copied()).deserialize_any(visitor),
            Token::Some => self.nested(|decoder| visitor.visit_some(decoder)),
            Token::Sequence => self.container(|decoder| visitor.visit_seq(decoder)),
            Token::Map => self.container(|decoder| visitor.visit_map(Entries(decoder, &[]))),
            Token::End => Err(ValueError::Malformed),
        }
    }
}

/// Defines the methods that need no knowledge of the requested type, and only call [`Decoder::visit`].
macro_rules! visit {
    ($($method:ident($($kind:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $(_: $kind,)* visitor: V) -> Result<V::Value> {
            self.visit(visitor, false)
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Decoder<'de> {
    type Error = ValueError;

    visit! {
        deserialize_bool() deserialize_char() deserialize_f32() deserialize_f64()
        deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128()
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128()
        deserialize_unit_struct(&str) deserialize_seq() deserialize_map()
    }

    // The most frequent types try their usual token first, which is faster than `visit`.

    #[inline(always)]
    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if let Cow::Borrowed(input) = self.chunk
            && let Some(bytes) = read_bytes(input, &mut self.position)
        {
            return visitor.visit_borrowed_bytes(bytes);
        }
        self.visit(visitor, true)
    }

    #[inline(always)]
    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.deserialize_bytes(visitor)
    }

    #[inline(always)]
    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if let Cow::Borrowed(input) = self.chunk
            && let Some(text) = read_short_text(input, &mut self.position)
        {
            return visitor.visit_borrowed_str(utf8(text)?);
        }
        self.visit(visitor, false)
    }

    #[inline(always)]
    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.deserialize_str(visitor)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.deserialize_str(visitor)
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.take(NULL)? { visitor.visit_unit() } else { self.visit(visitor, false) }
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        if self.take(SEQUENCE)? {
            return self.container(|decoder| decoder.tuple_fields(visitor));
        }
        self.visit(visitor, false)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(self, _: &str, length: usize, visitor: V) -> Result<V::Value> {
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        // Serde buffers a value through this method. The decoder cannot see which parts of it the type then uses.
        self.may_have_ignored = true;
        self.visit(visitor, false)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.skipped += 1;
        // The values inside this one pass through here too, so the count is set afterwards.
        let dropped = self.dropped + u64::from(self.peek_tag()? != NULL);
        let result = self.deserialize_any(visitor);
        self.dropped = dropped;
        result
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.take(NULL)? {
            return visitor.visit_none();
        }
        // This token is optional: it is only written before `Null` or another `Some`.
        self.take(SOME)?;
        self.nested(|decoder| visitor.visit_some(decoder))
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, name: &str, visitor: V) -> Result<V::Value> {
        // The `RawValue` of `serde_json` asks for a newtype, but writes and accepts only a map.
        if name.starts_with("$serde_json") && self.take(MAP)? {
            return self.container(|decoder| visitor.visit_map(Entries(decoder, &[])));
        }
        self.nested(|decoder| visitor.visit_newtype_struct(decoder))
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, fields: Names, visitor: V) -> Result<V::Value> {
        if self.take(MAP)? {
            return self.container(|decoder| visitor.visit_map(Entries(decoder, fields)));
        }
        self.visit(visitor, false)
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, variants: Names, visitor: V) -> Result<V::Value> {
        // A unit variant is its name. Any other one is a map from its name to its content.
        let has_content = self.take(MAP)?;
        // An enum with `#[serde(other)]` accepts an unknown variant without an error.
        self.may_have_ignored |= self.is_unknown_name(variants)?;
        if has_content {
            return self.container(|decoder| visitor.visit_enum(decoder));
        }
        match Token::read(&self.chunk, &mut self.position)? {
            Token::Text(name) => visitor.visit_enum(utf8(name)?.into_deserializer()),
            _ => Err(ValueError::invalid_type(serde::de::Unexpected::Other("a value without a variant"), &visitor)),
        }
    }
}

impl<'de> SeqAccess<'de> for Decoder<'de> {
    type Error = ValueError;

    #[inline(always)]
    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        if self.peek_tag()? == END { Ok(None) } else { seed.deserialize(self).map(Some) }
    }
}

impl<'de> MapAccess<'de> for Entries<'_, 'de> {
    type Error = ValueError;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        let Self(decoder, names) = self;
        // A map has no names, and receives all its entries.
        while !names.is_empty() && decoder.is_hidden_field(names)? {
            let _name = Token::read(&decoder.chunk, &mut decoder.position)?;
            let _value = decoder.next_element::<IgnoredAny>()?;
        }
        decoder.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        seed.deserialize(&mut *self.0)
    }
}

impl<'de> EnumAccess<'de> for &mut Decoder<'de> {
    type Error = ValueError;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self)> {
        Ok((seed.deserialize(&mut *self)?, self))
    }
}

impl<'de> VariantAccess<'de> for &mut Decoder<'de> {
    type Error = ValueError;

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value> {
        self.deserialize_tuple(length, visitor)
    }

    fn unit_variant(self) -> Result {
        Deserialize::deserialize(self)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value> {
        seed.deserialize(self)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: Names, visitor: V) -> Result<V::Value> {
        self.deserialize_struct("", fields, visitor)
    }
}

#[inline]
fn utf8(text: &[u8]) -> Result<&str> {
    str::from_utf8(text).map_err(|_| ValueError::Malformed)
}
