//! Decodes a command, query or reply, which another release may have encoded (faults A3, V1).
//!
//! The attributes of a type are not visible. So this module encodes the decoded value again, to see which parts the type has.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use raft_core::machine::CommandNeeds;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::decoder::Decoder;
use super::hash::{hash_pair, reply_hash};
use super::send::Original;
use super::token::{END, MAP, NULL, Token, UNUSED, flatten_options, replace};
use super::{DEPTH_MAX, Result, ValueError, catch_panic, encoder};

/// Decodes a value, and checks that the type has ignored nothing but unused fields.
pub(crate) fn decode_checked<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    let bytes = drop_unknown_unused_fields::<T>(bytes)?;
    let mut decoder = Decoder::new(&bytes);
    let value = decoder.decode()?;
    if decoder.may_have_ignored {
        catch_panic(|| check_nothing_is_ignored(&value, &bytes))?;
    }
    Ok(value)
}

/// Checks a command. A panic in the application's functions refuses it, because its client would try every server (fault A5).
pub(crate) fn needs_of<C: Serialize + DeserializeOwned>(
    bytes: &[u8],
    version_of: impl FnOnce(&C) -> u32,
    may_grow: impl FnOnce(&C) -> bool,
) -> Result<CommandNeeds> {
    let command = decode_checked(bytes)?;
    catch_panic(|| Ok(CommandNeeds { may_grow: may_grow(&command), ..CommandNeeds::of_version(version_of(&command)) }))
}

/// Decodes a value that has passed [`decode_checked`].
pub(crate) fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    Decoder::new(&drop_unknown_unused_fields::<T>(bytes)?).decode()
}

/// Decodes a reply, and skips the fields that the type does not have.
pub(crate) fn decode_known_fields<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    let decode = |bytes: &[u8]| {
        let mut decoder = Decoder::new(bytes);
        decoder.hides_unknown_fields = true;
        decoder.decode()
    };
    decode(bytes).or_else(|error| decode(&flatten_options(bytes).ok_or(error)?))
}

/// A type must not see such a field: it could refuse it, or collect it in a flattened map.
#[inline]
fn drop_unknown_unused_fields<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<Cow<'_, [u8]>> {
    if let [UNUSED, marked @ ..] = bytes { drop_from_marked::<T>(marked) } else { Ok(bytes.into()) }
}

#[cold]
fn drop_from_marked<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<Cow<'_, [u8]>> {
    let without = |fields: &[UnusedField<'_>]| replace(bytes, fields.iter().map(|field| field.range.clone()), &[]);
    let mut dropped = Outline::of(bytes)?.unused;
    // Begin with the fields that this release requires.
    let minimal: T = loop {
        match Decoder::new(&without(&dropped)).decode() {
            Ok(value) => break value,
            Err(ValueError::MissingField(name)) if dropped.iter().any(|field| field.has_name(name)) => {
                dropped.retain(|field| !field.has_name(name));
            }
            Err(_) => return Ok(bytes.into()),
        }
    };
    // Keep the fields that it has filled in, because its defaults may differ from the sender's.
    let mut encoded = Vec::new();
    catch_panic(|| encoder::append(&minimal, &mut encoded))?;
    let known = BTreeSet::from_iter(Outline::of(&encoded)?.places);
    dropped.retain(|field| !known.contains(&field.place));
    Ok(without(&dropped).into())
}

/// A leaf that the new encoding lacks may only have a new name or form. It is ignored if nonsense in its place changes nothing.
fn check_nothing_is_ignored<T: Serialize + DeserializeOwned>(value: &T, bytes: &[u8]) -> Result {
    let mut encoded = Vec::with_capacity(bytes.len() + 32);
    let types = encoder::append(value, &mut encoded)?;
    if encoded == bytes {
        return Ok(());
    }
    let original = Original { value, encoded: &encoded, types };
    let kept = Outline::of(&encoded)?.leaves;
    let mut trials = (TRIED_BYTES_MAX / bytes.len()).max(1);
    for (path, leaves) in Outline::of(bytes)?.leaves {
        let kept = kept.get(&path);
        let count_kept = |leaf| kept.and_then(|kept| kept.get(leaf)).map_or(0, Vec::len);
        let lost = leaves.iter().filter(|(leaf, ranges)| ranges.len() > count_kept(*leaf));
        let nonsense = if kept.is_some() { UNKNOWN_VARIANT } else { UNKNOWN_TYPE };
        for range in lost.flat_map(|(_, ranges)| ranges).take(trials.min(TRIALS_PER_PATH)) {
            trials -= 1;
            if original.check_copy(&replace(bytes, [range.clone()], nonsense)).is_ok() {
                return Err(ValueError::Ignored);
            }
        }
    }
    Ok(())
}

/// The parts of an encoded value.
#[derive(Default)]
struct Outline<'a> {
    bytes: &'a [u8],
    position: usize,
    /// The scalars and empty containers outside of unused fields, by their path and their bytes.
    leaves: BTreeMap<u64, Leaves<'a>>,
    /// The place of each element and entry.
    places: Vec<u64>,
    unused: Vec<UnusedField<'a>>,
}

type Leaves<'a> = BTreeMap<&'a [u8], Vec<Range<usize>>>;

struct UnusedField<'a> {
    key: &'a [u8],
    range: Range<usize>,
    place: u64,
}

#[derive(Clone, Copy)]
struct Location {
    /// A hash of the keys that lead to a value.
    path: u64,
    /// Like `path`, but with the indices in sequences.
    place: u64,
    is_unused: bool,
    /// The number of levels that may still be nested.
    levels: u8,
}

impl<'a> Outline<'a> {
    fn of(bytes: &'a [u8]) -> Result<Self> {
        let mut outline = Self { bytes, ..Self::default() };
        outline.read_value(Location { path: 0, place: 0, is_unused: false, levels: DEPTH_MAX })?;
        Ok(outline)
    }

    /// Returns the bytes of the value.
    fn read_value(&mut self, at: Location) -> Result<&'a [u8]> {
        let start = self.position;
        let inner = Location { levels: at.levels.checked_sub(1).ok_or(ValueError::TooDeep)?, ..at };
        let token = Token::read(self.bytes, &mut self.position)?;
        let mut children = 0;
        if token == Token::Some {
            self.read_value(inner)?;
        }
        while matches!(token, Token::Sequence | Token::Map) && !self.take(END) {
            self.read_child(inner, (token == Token::Sequence).then_some(children))?;
            children += 1;
        }
        let bytes = self.bytes.get(start..self.position).unwrap_or_default();
        if children == 0 && !at.is_unused {
            self.leaves.entry(at.path).or_default().entry(bytes).or_default().push(start..self.position);
        }
        Ok(bytes)
    }

    /// Reads the element of a sequence at `index`, or else an entry of a map.
    fn read_child(&mut self, parent: Location, index: Option<u64>) -> Result {
        let start = self.position;
        let is_marked = self.take(UNUSED);
        let is_unused = parent.is_unused || is_marked;
        // The name of a field is not a leaf, but a struct as a key has leaves.
        let is_struct = self.bytes.get(self.position) == Some(&MAP);
        let key = match index {
            Some(_) => &[],
            None => self.read_value(Location { is_unused: is_unused || !is_struct, ..parent })?,
        };
        let key_hash = reply_hash(key);
        let place = hash_pair(parent.place, index.unwrap_or(key_hash));
        self.read_value(Location { path: hash_pair(parent.path, key_hash), place, is_unused, ..parent })?;
        self.places.push(place);
        if is_marked {
            self.unused.push(UnusedField { key, range: start..self.position, place });
        }
        Ok(())
    }

    fn take(&mut self, tag: u8) -> bool {
        let is_next = self.bytes.get(self.position) == Some(&tag);
        self.position += usize::from(is_next);
        is_next
    }
}

impl UnusedField<'_> {
    fn has_name(&self, name: &str) -> bool {
        Token::read(self.key, &mut 0).is_ok_and(|key| key == Token::Text(name.as_bytes()))
    }
}

/// A text that only `#[serde(other)]` accepts as a variant.
const UNKNOWN_VARIANT: &[u8] = b"\x83\0?\0";

/// A value that no usual type accepts.
const UNKNOWN_TYPE: &[u8] = &[MAP, NULL, NULL, END];

/// A renamed field is lost in each element of a collection.
const TRIALS_PER_PATH: usize = 16;

/// Limits the work that one command can cause.
const TRIED_BYTES_MAX: usize = 8 << 20;
