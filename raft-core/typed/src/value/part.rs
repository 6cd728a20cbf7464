//! Takes an encoded value apart, and matches its parts with those of another release's encoding of the same value.
//! `state/renamed.rs` uses this to compare each struct in a state with its counterpart.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::iter::once;

use super::hash::{hash_pair, reply_hash};
use super::leaves::{UNKNOWN_TYPE, for_each_leaf};
use super::token::{END, MAP, NULL, SEQUENCE, Token, replace};
use super::{Result, ValueError};

/// A complete value within an encoding.
#[derive(Clone, Copy)]
pub(crate) struct Part<'a> {
    pub(crate) bytes: &'a [u8],
    /// The offset of `bytes` in the whole encoding.
    start: usize,
}

/// The parts that a value consists of.
pub(crate) enum Content<'a> {
    Scalar,
    Sequence(Vec<Part<'a>>),
    /// A map, a struct, or a variant with content. The encoding doesn't distinguish these.
    Map(Vec<Entry<'a>>),
}

/// An entry of a map, or a field of a struct.
#[derive(Clone, Copy)]
pub(crate) struct Entry<'a> {
    pub(crate) key: Part<'a>,
    pub(crate) value: Part<'a>,
}

impl<'a> Part<'a> {
    pub(crate) const fn whole(bytes: &'a [u8]) -> Self {
        Self { bytes, start: 0 }
    }

    pub(crate) const fn is_none(self) -> bool {
        matches!(self.bytes, [NULL])
    }

    pub(crate) const fn is_container(self) -> bool {
        matches!(self.bytes, [SEQUENCE | MAP, ..])
    }

    /// Returns the value if it's a text.
    pub(crate) fn text(self) -> Option<&'a str> {
        let Ok(Token::Text(text)) = Token::read(self.bytes, &mut 0) else { return None };
        str::from_utf8(text).ok()
    }

    pub(crate) fn content(self) -> Result<Content<'a>> {
        Ok(match self.bytes {
            [SEQUENCE, ..] => Content::Sequence(self.items()?),
            [MAP, ..] => {
                Content::Map(self.items()?.as_chunks().0.iter().map(|&[key, value]| Entry { key, value }).collect())
            }
            _ => Content::Scalar,
        })
    }

    /// Returns the `whole` encoding, in which this part is replaced by a value that no usual type accepts.
    pub(crate) fn replaced_by_nonsense(self, whole: &[u8]) -> Vec<u8> {
        replace(whole, once(self.start..self.start + self.bytes.len()), UNKNOWN_TYPE)
    }

    /// Returns the values in this container. In a map, keys and values alternate.
    fn items(self) -> Result<Vec<Self>> {
        let mut items = Vec::new();
        let mut position = 1;
        while self.bytes.get(position) != Some(&END) {
            let start = position;
            skip_value(self.bytes, &mut position)?;
            let bytes = self.bytes.get(start..position).ok_or(ValueError::Malformed)?;
            items.push(Self { bytes, start: self.start + start });
        }
        Ok(items)
    }
}

/// Pairs each of the `left` items with its counterpart among the `right` ones, by comparing their `part`s.
///
/// The two sides may have different fields, and a set may have another order on each side. So two items are a pair if
/// their leaves agree at all paths that both sides have. The remaining items are paired in their order.
pub(crate) fn find_pairs<'a, T: Copy>(left: &[T], right: &[T], part: fn(T) -> Part<'a>) -> Result<Vec<(T, T)>> {
    let shared_paths = &paths(left.iter().copied().map(part))? & &paths(right.iter().copied().map(part))?;
    let mut unpaired_right = BTreeMap::<u64, VecDeque<(usize, T)>>::new();
    for (position, &item) in right.iter().enumerate() {
        unpaired_right.entry(hash_at(part(item), &shared_paths)?).or_default().push_back((position, item));
    }

    let mut pairs = Vec::new();
    let mut unpaired_left = Vec::new();
    for &item in left {
        match unpaired_right.get_mut(&hash_at(part(item), &shared_paths)?).and_then(VecDeque::pop_front) {
            Some((_, counterpart)) => pairs.push((item, counterpart)),
            None => unpaired_left.push(item),
        }
    }
    let by_position = BTreeMap::from_iter(unpaired_right.into_values().flatten());
    pairs.extend(unpaired_left.into_iter().zip(by_position.into_values()));
    Ok(pairs)
}

/// Returns the paths at which any of these parts has a leaf.
fn paths<'a>(parts: impl Iterator<Item = Part<'a>>) -> Result<BTreeSet<u64>> {
    let mut paths = BTreeSet::new();
    for part in parts {
        for_each_leaf(part.bytes, &mut |leaf| _ = paths.insert(leaf.path))?;
    }
    Ok(paths)
}

/// Hashes the leaves that a part has at these paths, regardless of their order.
fn hash_at(part: Part<'_>, paths: &BTreeSet<u64>) -> Result<u64> {
    let mut sum = 0_u64;
    for_each_leaf(part.bytes, &mut |leaf| {
        if paths.contains(&leaf.path) {
            sum = sum.wrapping_add(hash_pair(leaf.path, reply_hash(leaf.value)));
        }
    })?;
    Ok(sum)
}

/// Advances `position` past the next value.
fn skip_value(bytes: &[u8], position: &mut usize) -> Result {
    let mut depth = 0_usize;
    loop {
        match Token::read(bytes, position)? {
            Token::Some => continue,
            Token::Sequence | Token::Map => depth += 1,
            Token::End => depth = depth.checked_sub(1).ok_or(ValueError::Malformed)?,
            _ => {}
        }
        if depth == 0 {
            return Ok(());
        }
    }
}
