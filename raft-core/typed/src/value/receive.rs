//! Decodes a command, query or reply, which another release may have encoded.
//!
//! Serde silently drops the fields that a type does not have. If an old server did that to a new command, it would
//! apply something else than the upgraded servers (fault A3). So a release may ignore an unknown field of a command or
//! query only while that is `None`. Replies change no state, so a client may ignore any field of them.
//!
//! The decoder counts the values that a plain struct drops. But it cannot see what happens after serde has buffered a
//! value, for example for `flatten`. So if something may have been dropped, this module also tests the type:
//!
//! 1. It encodes the decoded value again.
//! 2. It looks for *leaves*, scalars and empty containers, that the input has and the new encoding lacks.
//! 3. Such a leaf may only have a new name or form, as with `#[serde(alias)]`. So it replaces the leaf by nonsense, and
//!    decodes the input again. If the result is the same, the type has ignored the leaf.

use std::collections::BTreeMap;
use std::iter::repeat;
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
        catch_panic(|| check_nothing_is_ignored(&value, bytes, decoder.dropped))?;
    }
    Ok(value)
}

/// Checks a command with [`decode_checked`], and returns its needs according to the application's two functions.
///
/// A panic in these functions only refuses the command. If it stopped the server, the client would retry on the next
/// one, and stop them all (fault A5).
pub(crate) fn needs_of<C: Serialize + DeserializeOwned>(
    bytes: &[u8],
    version_of: impl FnOnce(&C) -> u32,
    may_grow: impl FnOnce(&C) -> bool,
) -> Result<CommandNeeds> {
    let command = decode_checked(bytes)?;
    catch_panic(|| {
        let mut needs = CommandNeeds::of_version(version_of(&command));
        needs.may_grow = may_grow(&command);
        Ok(needs)
    })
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
    // The server does not test which form of `Some(None)` the type of a reply reads, so try the flat one too.
    decode(bytes).or_else(|error| match flatten_options(bytes) {
        Some(flat) => decode(&flat),
        None => Err(error),
    })
}

/// Fails if the type has ignored a part of `bytes` while it decoded them to `value`. The decoder has seen it drop
/// `dropped` values. The module comment describes the search for others. The number of its attempts is limited, and a
/// leaf that is not tested passes.
fn check_nothing_is_ignored<T: Serialize + DeserializeOwned>(value: &T, bytes: &[u8], dropped: u64) -> Result {
    let mut encoded = Vec::with_capacity(bytes.len() + 32);
    let types = encoder::append(value, &mut encoded)?;
    // The value reproduces the whole input, so nothing was dropped.
    if encoded == bytes {
        return Ok(());
    }

    // Some types write fields that they never read, such as the `tag` of a struct. Only further values are lost data.
    let mut own = Decoder::new(&encoded);
    if dropped > 0 && own.decode::<T>().is_ok() && dropped > own.dropped {
        return Err(ValueError::Ignored);
    }

    let original = Original { value, encoded: &encoded, types };
    // A path stands for the keys that lead to a leaf, such as the names of the fields around it.
    let kept_by_path = Outline::of(&encoded)?.leaves;
    // An attempt tests one leaf, and decodes the whole input. Even the largest input gets one.
    let mut attempts_left = (TRIED_BYTES_MAX / bytes.len()).max(1);
    for (path, leaves) in Outline::of(bytes)?.leaves {
        // A leaf is lost if the input has it more often at this path than the new encoding. Any of its occurrences
        // may be the lost one.
        let kept = kept_by_path.get(&path);
        let count_kept = |leaf| kept.and_then(|kept| kept.get(leaf)).map_or(0, Vec::len);
        let lost = leaves.iter().filter(|(leaf, ranges)| ranges.len() > count_kept(*leaf));
        let mut lost: Vec<_> = lost.flat_map(|(leaf, ranges)| repeat(*leaf).zip(ranges).enumerate()).collect();
        // Each leaf is tested once before any is tested again. Otherwise the many occurrences of a renamed variant
        // would use up the attempts, and hide an unknown one.
        lost.sort_by_key(|(occurrence, _)| *occurrence);

        for (_, (leaf, range)) in lost.into_iter().take(attempts_left.min(ATTEMPTS_PER_PATH)) {
            // If the type has this path, the leaf may be an unknown variant that `#[serde(other)]` has accepted. Only
            // another unknown variant then gives the same value. An empty map is replaced by a text too, because a
            // struct with `flatten` accepts any map.
            let nonsense = if kept.is_some() || leaf == EMPTY_MAP { UNKNOWN_VARIANT } else { UNKNOWN_TYPE };
            attempts_left -= 1;
            // `check_copy` succeeds if the changed input still decodes to `value`. An error or another value shows that
            // the type reads this leaf.
            let is_ignored = original.check_copy(&replace(bytes, [range.clone()], nonsense)).is_ok();
            if is_ignored {
                return Err(ValueError::Ignored);
            }
        }
    }
    Ok(())
}

/// Collects the leaves of an encoded value.
#[derive(Default)]
struct Outline<'a> {
    bytes: &'a [u8],
    /// The offset of the next token in `bytes`.
    position: usize,
    /// The leaves, by their [path](Location::path). A field that is `None` counts as absent.
    leaves: BTreeMap<u64, Leaves<'a>>,
}

/// The leaves at one path: for the bytes of each, the ranges at which it occurs in the value.
type Leaves<'a> = BTreeMap<&'a [u8], Vec<Range<usize>>>;

/// The place of a value within the outermost one.
#[derive(Clone, Copy)]
struct Location {
    /// A hash of the keys that lead to the value. All elements of a sequence have the same path, because the order of a
    /// set may differ in the new encoding.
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

    /// Reads the next value, records its leaves, and returns its bytes.
    fn read_value(&mut self, at: Location) -> Result<&'a [u8]> {
        let start = self.position;
        let inner = Location { levels: at.levels.checked_sub(1).ok_or(ValueError::TooDeep)?, ..at };
        let token = Token::read(self.bytes, &mut self.position)?;
        let is_leaf = match token {
            // `Some` only occurs around `None`, so the whole is still a scalar.
            Token::Some => {
                self.read_value(inner)?;
                true
            }
            Token::Sequence => self.read_elements(inner)? == 0,
            Token::Map => self.read_entries(inner)? == 0,
            _ => true,
        };
        let bytes = self.bytes.get(start..self.position).unwrap_or_default();
        if is_leaf && !at.is_name {
            let leaf = if token == Token::Map { EMPTY_MAP } else { bytes };
            self.leaves.entry(at.path).or_default().entry(leaf).or_default().push(start..self.position);
        }
        Ok(bytes)
    }

    /// Reads the rest of a sequence, and returns the number of its elements.
    fn read_elements(&mut self, at: Location) -> Result<usize> {
        let mut elements = 0;
        while !self.take(END) {
            self.read_value(Location { path: hash_pair(at.path, 0), ..at })?;
            elements += 1;
        }
        Ok(elements)
    }

    /// Reads the rest of a map, and returns the number of its entries whose value is not `None`.
    fn read_entries(&mut self, at: Location) -> Result<usize> {
        let mut entries = 0;
        while !self.take(END) {
            // A struct as a key has leaves of its own. Any other key is only a part of the path.
            let is_struct = self.bytes.get(self.position) == Some(&MAP);
            let key = self.read_value(Location { is_name: at.is_name || !is_struct, ..at })?;
            let is_none = self.take(NULL);
            if !is_none {
                self.read_value(Location { path: hash_pair(at.path, reply_hash(key)), ..at })?;
                entries += 1;
            }
        }
        Ok(entries)
    }

    /// Consumes the next token if it consists of this tag, and returns whether it did.
    fn take(&mut self, tag: u8) -> bool {
        let is_next = self.bytes.get(self.position) == Some(&tag);
        if is_next {
            self.position += 1;
        }
        is_next
    }
}

/// The leaf for an empty map, and for a struct whose fields are all `None`.
const EMPTY_MAP: &[u8] = &[MAP, END];

/// A text that only `#[serde(other)]` accepts as a variant.
const UNKNOWN_VARIANT: &[u8] = b"\x83\0?\0";

/// A map from `None` to `None`, which no usual type accepts.
const UNKNOWN_TYPE: &[u8] = &[MAP, NULL, NULL, END];

/// The most leaves that are tested at one path. A renamed field is lost in each element of a collection, and would
/// otherwise use up the attempts of the other paths.
const ATTEMPTS_PER_PATH: usize = 16;

/// The most bytes that the attempts for one value decode together. Each attempt decodes the whole value, so without a
/// limit the work would be quadratic. A command of 2 MiB gets four attempts.
const TRIED_BYTES_MAX: usize = 8 << 20;
