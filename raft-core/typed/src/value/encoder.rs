//! Converts an application's value to bytes: a serde `Serializer` that writes the tokens of `token.rs`.
//!
//! There are three entry points:
//!
//! * [`append`] encodes a command, a query or a reply into one buffer.
//! * [`stream`] encodes a state in chunks, so that a snapshot need not be in memory as a whole.
//! * [`stream_normalized`] writes the *normal form* of a state, which the servers hash to compare their states.
//!
//! The first two also return a hash of the names of the value's types. It helps to check that a decoded copy equals the
//! original.

use std::any::type_name;
use std::mem;

use serde::ser::{Serialize, SerializeMap as _, Serializer};

use super::order::{ListFinder, Order, Shape};
use super::token::{self, Token};
use super::{Result, ValueError};

mod container;

use container::Container;

/// The serializer for one value.
pub(crate) struct Encoder<'a> {
    out: &'a mut Vec<u8>,
    /// Takes the content of `out` whenever that reaches [`CHUNK_BYTES`]. Without a sink, `out` gets the whole value.
    sink: Option<Sink<'a>>,
    /// The number of chunks that `sink` has taken.
    chunks: u64,
    /// Whether to write the normal form. See [`stream_normalized`].
    normalizes: bool,
    /// Finds the lists whose order the normal form keeps.
    lists: ListFinder,
    /// The hash of the types so far.
    types: Types,
    /// The number of `Some`s around the next token. That token decides whether they are written.
    options: usize,
    /// If this is `Some`, it receives a `u8` in place of `out`. Only [`to_byte`] uses that.
    byte: Option<u8>,
}

/// A hash of the names of all types in a value. They are not encoded, but often distinguish the variants of an untagged
/// enum.
pub(crate) type Types = u64;

/// Receives the chunks of an encoding.
type Sink<'a> = &'a mut dyn FnMut(&[u8]) -> Result;

/// Appends the encoding of `value` to `out`, and returns the hash of its types.
pub(crate) fn append<T: Serialize + ?Sized>(value: &T, out: &mut Vec<u8>) -> Result<Types> {
    Encoder::new(out).run(value)
}

/// Passes the encoding of `value` to `sink`, in chunks of whole tokens. Returns the hash of its types.
pub(crate) fn stream(value: &impl Serialize, sink: Sink<'_>) -> Result<Types> {
    let mut chunk = Vec::new();
    let types = Encoder { sink: Some(&mut *sink), ..Encoder::new(&mut chunk) }.run(value)?;
    sink(&chunk).map(|()| types)
}

/// Like [`stream`], but writes the *normal form* of a state, which is only hashed and never decoded:
///
/// * An [empty](token::is_empty) field is omitted, so that a new field with such a default value changes no hash.
/// * A tuple is a struct whose names are numbers, so that its fields keep their places.
/// * Each `Some` is written, so that `Some(0)` is not empty.
/// * Each value in a map or variant gets a `Some`, so that its key counts even if the value is `None` or `()`.
/// * If the `order` is compared, a [list](super::order) is a map from positions to items.
pub(super) fn stream_normalized(value: &impl Serialize, order: Order, sink: Sink<'_>) -> Result {
    let mut chunk = Vec::new();
    ListFinder::run(order, &mut |lists| {
        Encoder { sink: Some(&mut *sink), normalizes: true, lists, ..Encoder::new(&mut chunk) }.run(value)
    })?;
    sink(&chunk)
}

impl<'a> Encoder<'a> {
    #[inline]
    const fn new(out: &'a mut Vec<u8>) -> Self {
        let lists = ListFinder::DISABLED;
        Self { out, sink: None, chunks: 0, normalizes: false, lists, types: 0, options: 0, byte: None }
    }

    fn run<T: Serialize + ?Sized>(mut self, value: &T) -> Result<Types> {
        self.value(value).map(|()| self.types)
    }

    /// Writes a value that is declared with the type `T`.
    #[inline(always)]
    fn value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result {
        self.lists.declare(value);
        value.serialize(self)
    }

    /// Writes a token, after those of its `Some`s that are needed.
    #[inline(always)]
    fn write(&mut self, token: Token<'_>) {
        let options = mem::take(&mut self.options);
        // Any value but `Null` already shows that its option is `Some`.
        if matches!(token, Token::Null) || self.normalizes {
            (0..options).for_each(|_| Token::Some.write(self.out));
        }
        token.write(self.out);
    }

    /// Writes an element of a sequence, or a value of a map.
    #[inline]
    fn element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result {
        self.value(value)?;
        self.flush_if_full()
    }

    /// Writes a field of a struct, unless the normal form omits it.
    #[inline]
    fn field<N: Serialize + ?Sized, T: Serialize + ?Sized>(&mut self, name: &N, value: &T) -> Result {
        let chunks_before = self.chunks;
        let name_start = self.out.len();
        name.serialize(&mut *self)?;
        let value_start = self.out.len();
        self.value(value)?;

        // If a chunk has ended within the value, the offsets are no longer valid. Such a value is not empty.
        let is_in_one_chunk = self.chunks == chunks_before;
        if self.normalizes && is_in_one_chunk && self.out.get(value_start..).is_some_and(token::is_empty) {
            self.out.truncate(name_start);
            return Ok(());
        }
        self.flush_if_full()
    }

    /// Ends the chunk if it is long enough. This is only called after a part that stays, so no chunk ends within an
    /// empty field, which the normal form must still remove.
    #[inline]
    fn flush_if_full(&mut self) -> Result {
        if self.out.len() >= CHUNK_BYTES { self.flush() } else { Ok(()) }
    }

    /// Passes the chunk to the sink, if there is one.
    #[cold]
    fn flush(&mut self) -> Result {
        if let Some(sink) = &mut self.sink {
            sink(self.out)?;
            self.out.clear();
            self.chunks += 1;
        }
        Ok(())
    }

    /// Returns the token that begins a tuple. The hash of a sequence ignores the order, so the normal form uses a map.
    #[inline]
    const fn tuple_token(&self) -> Token<'static> {
        if self.normalizes { Token::Map } else { Token::Sequence }
    }

    /// Adds the name of a type to [`Types`]. The hashes are summed, so that the order of a `HashMap` does not matter.
    #[inline]
    fn note_type(&mut self, name: &str) {
        // This is FNV-1a, which the compiler can compute for a constant name.
        let hash = name
            .bytes()
            .fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3));
        self.types = self.types.wrapping_add(hash);
    }

    /// Begins a sequence or a map, for the type `name`.
    #[inline(always)]
    fn open(&mut self, token: Token<'_>, name: &str, shape: Shape<'_>) -> Container<'_, 'a> {
        self.note_type(name);
        Container::open(self, token, shape)
    }

    /// Begins a map with this number of entries, if that is known.
    #[inline]
    fn open_map(&mut self, length: Option<usize>, shape: Shape<'_>) -> Container<'_, 'a> {
        let mut map = self.open(Token::Map, "", shape);
        map.may_have_fields = length.is_none();
        map
    }

    /// Begins a variant of the enum `name`: a map with one entry, from `variant` to a container that begins with
    /// `token`.
    #[inline(always)]
    fn open_variant(&mut self, token: Token<'_>, name: &str, variant: &str) -> Result<Container<'_, 'a>> {
        self.note_type(name);
        self.write(Token::Map);
        self.write(Token::Text(variant.as_bytes()));
        let mut content = self.open(token, variant, Shape::Named(name));
        content.is_variant = true;
        Ok(content)
    }

    /// Writes the only field of the type `name`.
    #[inline]
    fn inner<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) -> Result {
        let scope = self.lists.enter(Shape::Named(name));
        let result = self.value(value);
        self.lists.leave(scope);
        result
    }
}

/// Defines the methods that write one token for a primitive type.
macro_rules! scalars {
    ($($method:ident($kind:ty) => $token:expr;)*) => {$(
        #[inline]
        fn $method(self, value: $kind) -> Result {
            self.note_type(stringify!($kind));
            self.write($token(value.into()));
            Ok(())
        }
    )*};
}

impl<'e, 'a> Serializer for &'e mut Encoder<'a> {
    type Ok = ();
    type Error = ValueError;
    type SerializeSeq = Container<'e, 'a>;
    type SerializeTuple = Container<'e, 'a>;
    type SerializeTupleStruct = Container<'e, 'a>;
    type SerializeTupleVariant = Container<'e, 'a>;
    type SerializeMap = Container<'e, 'a>;
    type SerializeStruct = Container<'e, 'a>;
    type SerializeStructVariant = Container<'e, 'a>;

    scalars! {
        serialize_bool(bool) => Token::Bool;
        serialize_u16(u16) => Token::Unsigned;
        serialize_u32(u32) => Token::Unsigned;
        serialize_u64(u64) => Token::Unsigned;
        serialize_u128(u128) => Token::Unsigned;
        serialize_i8(i8) => signed;
        serialize_i16(i16) => signed;
        serialize_i32(i32) => signed;
        serialize_i64(i64) => signed;
        serialize_i128(i128) => signed;
        serialize_f32(f32) => Token::F32;
        serialize_f64(f64) => Token::F64;
        serialize_bytes(&[u8]) => Token::Bytes;
    }

    #[inline(always)]
    fn serialize_u8(self, value: u8) -> Result {
        match &mut self.byte {
            Some(byte) => *byte = value,
            None => self.write(Token::Unsigned(value.into())),
        }
        Ok(())
    }

    fn serialize_char(self, value: char) -> Result {
        self.note_type("char");
        self.serialize_str(value.encode_utf8(&mut [0; 4]))
    }

    #[inline(always)]
    fn serialize_str(self, value: &str) -> Result {
        self.write(Token::Text(value.as_bytes()));
        Ok(())
    }

    #[inline]
    fn serialize_none(self) -> Result {
        self.serialize_unit_struct("None")
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result {
        self.options += 1;
        self.note_type("Some");
        self.inner("Option", value)
    }

    #[inline]
    fn serialize_unit(self) -> Result {
        self.serialize_unit_struct("()")
    }

    #[inline]
    fn serialize_unit_struct(self, name: &str) -> Result {
        self.note_type(name);
        self.write(Token::Null);
        Ok(())
    }

    #[inline]
    fn serialize_unit_variant(self, name: &'static str, _: u32, variant: &str) -> Result {
        self.note_type(name);
        self.serialize_str(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: &str, value: &T) -> Result {
        self.note_type(name);
        self.inner(name, value)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(self, name: &str, _: u32, variant: &str, value: &T) -> Result {
        self.note_type(name);
        let mut map = self.open(Token::Map, variant, Shape::Named(name));
        map.serialize_key(variant)?;
        map.serialize_value(value)?;
        map.close()
    }

    /// Writes a sequence. A `Vec<u8>` or a slice of bytes becomes a byte string, which is shorter and keeps its order
    /// in the hash.
    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, elements: I) -> Result {
        let mut elements = elements.into_iter();
        // Serde passes a `Vec<u8>` like any other collection, so only the type of the iterator identifies it. A set or
        // heap of `u8` has another iterator. It must stay a sequence, whose hash ignores the order.
        let is_byte_slice = type_name::<I::IntoIter>() == type_name::<std::slice::Iter<'_, u8>>();
        if is_byte_slice && elements.size_hint().0 > 0 {
            self.write(Token::Bytes(&Vec::from_iter(elements.map(to_byte))));
            return Ok(());
        }

        let mut sequence = Container::open(self, Token::Sequence, Shape::Collection(type_name::<I>()));
        elements.try_for_each(|element| sequence.element(&element))?;
        sequence.close()
    }

    fn collect_map<K: Serialize, V: Serialize, I: IntoIterator<Item = (K, V)>>(self, entries: I) -> Result {
        let mut entries = entries.into_iter();
        let (fewest, most) = entries.size_hint();
        let mut map = self.open_map(most.filter(|most| *most == fewest), Shape::Collection(type_name::<I>()));
        entries.try_for_each(|(key, value)| map.serialize_entry(&key, &value))?;
        map.close()
    }

    #[inline]
    fn serialize_seq(self, _: Option<usize>) -> Result<Container<'e, 'a>> {
        Ok(self.open(Token::Sequence, "", Shape::Elements))
    }

    #[inline]
    fn serialize_tuple(self, _: usize) -> Result<Container<'e, 'a>> {
        Ok(self.open(self.tuple_token(), "", Shape::Tuple))
    }

    #[inline]
    fn serialize_tuple_struct(self, name: &str, _: usize) -> Result<Container<'e, 'a>> {
        Ok(self.open(self.tuple_token(), name, Shape::Named(name)))
    }

    #[inline]
    fn serialize_tuple_variant(self, name: &str, _: u32, variant: &str, _: usize) -> Result<Container<'e, 'a>> {
        self.open_variant(self.tuple_token(), name, variant)
    }

    #[inline]
    fn serialize_map(self, length: Option<usize>) -> Result<Container<'e, 'a>> {
        Ok(self.open_map(length, Shape::Elements))
    }

    #[inline]
    fn serialize_struct(self, name: &str, _: usize) -> Result<Container<'e, 'a>> {
        Ok(self.open(Token::Map, name, Shape::Named(name)))
    }

    #[inline]
    fn serialize_struct_variant(self, name: &str, _: u32, variant: &str, _: usize) -> Result<Container<'e, 'a>> {
        self.open_variant(Token::Map, name, variant)
    }
}

/// Returns the value of `element`, which is a `u8`. Generic code can only get that value by serializing it. The
/// compiler reduces this to a copy.
#[inline]
fn to_byte(element: impl Serialize) -> u8 {
    let mut unused = Vec::new();
    let mut encoder = Encoder { byte: Some(0), ..Encoder::new(&mut unused) };
    element.serialize(&mut encoder).ok().and(encoder.byte).unwrap_or(0)
}

/// Returns the token for a signed integer. One that is not negative has the same token as an unsigned one.
#[inline]
fn signed(value: i128) -> Token<'static> {
    u128::try_from(value).map_or(Token::Negative(value), Token::Unsigned)
}

/// The size at which a chunk ends. Larger chunks need more memory, and smaller ones more calls of the sink. A token is
/// never split, so a chunk can be longer.
const CHUNK_BYTES: usize = 64 << 10;
