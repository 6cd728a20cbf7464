//! Decodes a command, query or reply, which another release may have encoded (faults A3, V1).
//!
//! A release may ignore an unknown field of a command or query only while that is `None`.
//!
//! The attributes of a type are not visible. So this module encodes the decoded value again, to see which parts the type has.

use std::collections::BTreeMap;
use std::ops::Range;

use raft_core::machine::CommandNeeds;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::decoder::Decoder;
use super::hash::{hash_pair, reply_hash};
use super::send::Original;
use super::token::{END, MAP, NULL, Token, flatten_options, replace};
use super::{DEPTH_MAX, Result, ValueError, catch_panic, encoder};

/// Decodes a value, and checks that the type has ignored nothing but fields that are `None`.
pub(crate) fn decode_checked<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    let mut decoder = Decoder::new(bytes);
    let value = decoder.decode()?;
    if decoder.may_have_ignored {
        catch_panic(|| check_nothing_is_ignored(&value, bytes))?;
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
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    Decoder::new(bytes).decode()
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

/// A leaf that the new encoding lacks may only have a new name or form. It is ignored if nonsense in its place changes nothing.
fn check_nothing_is_ignored<T: Serialize + DeserializeOwned>(value: &T, bytes: &[u8]) -> Result {
    let mut encoded = Vec::with_capacity(bytes.len() + 32);
    let types = encoder::append(value, &mut encoded)?;
    if encoded == bytes {
        return Ok(());
    }
    let original = Original { value, encoded: &encoded, types };
    let kept = Outline::of(&encoded)?.leaves;
    let mut attempts = (TRIED_BYTES_MAX / bytes.len()).max(1);
    for (path, leaves) in Outline::of(bytes)?.leaves {
        let kept = kept.get(&path);
        let count_kept = |leaf| kept.and_then(|kept| kept.get(leaf)).map_or(0, Vec::len);
        let lost = leaves.iter().filter(|(leaf, ranges)| ranges.len() > count_kept(*leaf));
        let lost = lost.flat_map(|(leaf, ranges)| ranges.iter().map(move |range| (*leaf, range)));
        for (leaf, range) in lost.take(attempts.min(ATTEMPTS_PER_PATH)) {
            // A struct with `flatten` accepts any map, so another map is no nonsense in its place.
            let nonsense = if kept.is_some() || leaf == EMPTY_MAP { UNKNOWN_VARIANT } else { UNKNOWN_TYPE };
            attempts -= 1;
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
    /// The scalars and empty containers, by their path and their bytes. A field that is `None` counts as absent.
    leaves: BTreeMap<u64, Leaves<'a>>,
}

type Leaves<'a> = BTreeMap<&'a [u8], Vec<Range<usize>>>;

#[derive(Clone, Copy)]
struct Location {
    /// A hash of the keys that lead to a value.
    path: u64,
    /// Whether the value is the name of a field, or a similar key. It is then no leaf.
    is_name: bool,
    /// The number of levels that may still be nested.
    levels: u8,
}

impl<'a> Outline<'a> {
    fn of(bytes: &'a [u8]) -> Result<Self> {
        let mut outline = Self { bytes, ..Self::default() };
        outline.read_value(Location { path: 0, is_name: false, levels: DEPTH_MAX })?;
        Ok(outline)
    }

    /// Returns the bytes of the value.
    fn read_value(&mut self, at: Location) -> Result<&'a [u8]> {
        let start = self.position;
        let inner = Location { levels: at.levels.checked_sub(1).ok_or(ValueError::TooDeep)?, ..at };
        let token = Token::read(self.bytes, &mut self.position)?;
        if token == Token::Some {
            self.read_value(inner)?;
        }
        let mut is_leaf = true;
        while token == Token::Sequence && !self.take(END) {
            self.read_value(Location { path: hash_pair(at.path, 0), ..inner })?;
            is_leaf = false;
        }
        while token == Token::Map && !self.take(END) {
            // A struct as a key has leaves of its own.
            let is_struct = self.bytes.get(self.position) == Some(&MAP);
            let key = self.read_value(Location { is_name: at.is_name || !is_struct, ..inner })?;
            let is_none = self.take(NULL);
            if !is_none {
                self.read_value(Location { path: hash_pair(at.path, reply_hash(key)), ..inner })?;
                is_leaf = false;
            }
        }
        let bytes = self.bytes.get(start..self.position).unwrap_or_default();
        if is_leaf && !at.is_name {
            let leaf = if token == Token::Map { EMPTY_MAP } else { bytes };
            self.leaves.entry(at.path).or_default().entry(leaf).or_default().push(start..self.position);
        }
        Ok(bytes)
    }

    fn take(&mut self, tag: u8) -> bool {
        let is_next = self.bytes.get(self.position) == Some(&tag);
        self.position += usize::from(is_next);
        is_next
    }
}

/// Also stands for a struct whose fields are all `None`.
const EMPTY_MAP: &[u8] = &[MAP, END];

/// A text that only `#[serde(other)]` accepts as a variant.
const UNKNOWN_VARIANT: &[u8] = b"\x83\0?\0";

/// A value that no usual type accepts.
const UNKNOWN_TYPE: &[u8] = &[MAP, NULL, NULL, END];

/// A renamed field is lost in each element of a collection.
const ATTEMPTS_PER_PATH: usize = 16;

/// Limits the work that one command can cause.
const TRIED_BYTES_MAX: usize = 8 << 20;
