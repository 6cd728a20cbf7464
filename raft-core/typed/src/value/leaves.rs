//! Lists the *leaves* of an encoded value, which are its scalars and empty containers, and tests whether a type reads
//! them. `receive.rs` uses them to search a command for dropped data, and `state/dropped.rs` does that for a state.

use std::ops::Range;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::hash::{hash_pair, reply_hash};
use super::send::Original;
use super::token::{END, MAP, NULL, Token, replace};
use super::{DEPTH_MAX, Result, ValueError};

/// One occurrence of a scalar or an empty container. A field that is `None` counts as absent.
pub(crate) struct Leaf<'a> {
    /// A hash of the keys that lead to the leaf. All elements of a sequence have the same path, because the order of a
    /// set may differ in another encoding.
    pub(crate) path: u64,
    /// A hash of the last of these keys, such as the name of the leaf's field.
    pub(crate) key: u64,
    /// Its encoding.
    pub(crate) value: &'a [u8],
    range: Range<usize>,
}

impl Leaf<'_> {
    /// Whether the type has ignored this leaf of `bytes`, which it has decoded to `original`. `has_path` tells whether
    /// the encoding of `original` has any leaf at this path.
    pub(crate) fn is_ignored<T>(&self, original: &Original<'_, T>, bytes: &[u8], has_path: bool) -> bool
    where
        T: Serialize + DeserializeOwned,
    {
        // If the type has this path, the leaf may be an unknown variant that `#[serde(other)]` has accepted. Only
        // another unknown variant then gives the same value. An empty map is replaced by a text too, because a struct
        // with `flatten` accepts any map.
        let nonsense = if has_path || self.value == EMPTY_MAP { UNKNOWN_VARIANT } else { UNKNOWN_TYPE };
        // An error or another value shows that the type reads this leaf.
        original.check_copy(&replace(bytes, [self.range.clone()], nonsense)).is_ok()
    }
}

/// Passes the leaves of an encoded value to `visit`, in the order of their bytes.
pub(crate) fn for_each_leaf<'a>(bytes: &'a [u8], visit: &mut dyn FnMut(Leaf<'a>)) -> Result {
    let outermost = Location { path: 0, key: 0, is_name: false, levels: DEPTH_MAX };
    LeafReader { bytes, position: 0, visit }.read_value(outermost).map(drop)
}

struct LeafReader<'a, 'v> {
    bytes: &'a [u8],
    /// The offset of the next token in `bytes`.
    position: usize,
    visit: &'v mut dyn FnMut(Leaf<'a>),
}

/// The place of a value within the outermost one.
#[derive(Clone, Copy)]
struct Location {
    /// See [`Leaf::path`].
    path: u64,
    /// See [`Leaf::key`].
    key: u64,
    /// Whether the value is the name of a field, or a similar key. It is then no leaf.
    is_name: bool,
    /// The number of levels that may still be nested.
    levels: u8,
}

impl<'a> LeafReader<'a, '_> {
    /// Reads the next value, visits its leaves, and returns its bytes.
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
            let value = if token == Token::Map { EMPTY_MAP } else { bytes };
            (self.visit)(Leaf { path: at.path, key: at.key, value, range: start..self.position });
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
                let key = reply_hash(key);
                self.read_value(Location { path: hash_pair(at.path, key), key, ..at })?;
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
pub(super) const UNKNOWN_TYPE: &[u8] = &[MAP, NULL, NULL, END];
