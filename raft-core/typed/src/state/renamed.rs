//! Searches the state of a newer release for a renamed field, whose data a rollback would lose.
//!
//! A rollback must drop the fields that only the newer release has. But if that release has renamed a field, the old
//! type drops it too, and then fills the field with its default. So a state is refused if one of its structs has both:
//!
//! * an *unknown* field, which the old type ignores, and
//! * a *missing* field, which the old type's own encoding has with a value other than `None`, but the stored one lacks.
//!
//! The decoder can't see the fields of a struct that serde has buffered, or the default of a field. So this module
//! encodes the decoded state again, and compares the two encodings struct by struct.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::value::decoder::Decoder;
use crate::value::hash::reply_hash;
use crate::value::part::{Content, Entry, Part, find_pairs};
use crate::value::send::Original;
use crate::value::{Result, ValueError, encoder};

/// Fails if a struct in `stored`, which was decoded to `state`, has both an unknown and a missing field.
pub(super) fn check_nothing_is_renamed<T: Serialize + DeserializeOwned>(state: &T, stored: &[u8]) -> Result {
    let mut encoded = Vec::with_capacity(stored.len());
    let types = encoder::append(state, &mut encoded)?;
    let original = Original { value: state, encoded: &encoded, types };

    let is_ignored = |value: Part<'_>| {
        let changed = value.replaced_by_nonsense(stored);
        let mut decoder = Decoder::new(&changed);
        decoder.hides_unknown_fields = true;
        // An error or another state shows that the type reads this value.
        decoder.decode().and_then(|copy| original.check_equal(&copy)).is_ok()
    };
    Search { is_ignored: &is_ignored, tested: BTreeMap::new() }.compare(Part::whole(stored), Part::whole(&encoded))
}

/// Compares the stored encoding of a state with the old type's own one.
struct Search<'a> {
    /// Tests whether the type ignores a part of the stored encoding. This decodes the whole state.
    is_ignored: &'a dyn Fn(Part<'_>) -> bool,
    /// The results of these tests, by the shape of the struct and the name of the field.
    tested: BTreeMap<(Shape, &'a [u8]), bool>,
}

/// A hash of the names of the fields in a struct's own encoding. It stands for the struct's type, which isn't encoded.
type Shape = u64;

impl<'a> Search<'a> {
    fn compare(&mut self, stored: Part<'a>, own: Part<'a>) -> Result {
        if stored.bytes == own.bytes {
            return Ok(());
        }
        match (stored.content()?, own.content()?) {
            (Content::Sequence(mut stored), Content::Sequence(mut own)) => {
                stored.retain(|element| element.is_container());
                own.retain(|element| element.is_container());
                let pairs = find_pairs(&stored, &own, |element| element)?;
                pairs.into_iter().try_for_each(|(stored, own)| self.compare(stored, own))
            }
            (Content::Map(stored), Content::Map(own)) => self.compare_entries(stored, own),
            _ => Ok(()),
        }
    }

    fn compare_entries(&mut self, stored: Vec<Entry<'a>>, own: Vec<Entry<'a>>) -> Result {
        let shape = own.iter().map(|entry| reply_hash(entry.key.bytes)).fold(0, Shape::wrapping_add);
        let mut only_own = BTreeMap::from_iter(own.into_iter().map(|entry| (entry.key.bytes, entry)));
        let mut only_stored = Vec::new();
        for entry in stored {
            match only_own.remove(entry.key.bytes) {
                Some(own) => self.compare(entry.value, own.value)?,
                None => only_stored.push(entry),
            }
        }

        // The key of a map may be a struct itself, and then has other bytes in each release.
        let has_name = |entry: &Entry<'_>| entry.key.text().is_some();
        let (stored_fields, stored_entries): (Vec<_>, Vec<_>) = only_stored.into_iter().partition(has_name);
        let (own_fields, own_entries): (Vec<_>, Vec<_>) = only_own.into_values().partition(has_name);
        for (stored, own) in find_pairs(&stored_entries, &own_entries, |entry| entry.key)? {
            self.compare(stored.key, own.key)?;
            self.compare(stored.value, own.value)?;
        }
        self.compare_fields(shape, stored_fields, own_fields)
    }

    /// Applies the rule to one struct, given the fields whose names only one of the two encodings has.
    fn compare_fields(&mut self, shape: Shape, stored: Vec<Entry<'a>>, mut missing: Vec<Entry<'a>>) -> Result {
        missing.retain(|field| !field.value.is_none());
        if missing.is_empty() {
            return Ok(());
        }

        // If the old type has an `alias` for the new name, it has read the field, so the field isn't missing.
        let (unknown, mut aliased): (Vec<_>, Vec<_>) =
            stored.into_iter().partition(|field| self.is_unknown(shape, *field));
        aliased.retain(|field| !field.value.is_none());
        let mut found = BTreeSet::new();
        for (stored, own) in find_pairs(&aliased, &missing, |field| field.value)? {
            found.insert(own.key.bytes);
            self.compare(stored.value, own.value)?;
        }
        missing.retain(|field| !found.contains(field.key.bytes));

        if unknown.is_empty() || missing.is_empty() {
            return Ok(());
        }
        Err(ValueError::Other(format!(
            "a struct lacks {} but has the unknown {}, so a rollback would lose the data of a renamed field (to roll \
             back, give the field in this release a `#[serde(alias)]` with its new name)",
            names(&missing),
            names(&unknown)
        )))
    }

    /// Whether the type ignores this stored field. A million records of one type need only one test.
    fn is_unknown(&mut self, shape: Shape, field: Entry<'a>) -> bool {
        let may_test = self.tested.len() < TESTS_MAX;
        *self.tested.entry((shape, field.key.bytes)).or_insert_with(|| may_test && (self.is_ignored)(field.value))
    }
}

fn names(fields: &[Entry<'_>]) -> String {
    Vec::from_iter(fields.iter().filter_map(|field| field.key.text()).map(|name| format!("`{name}`"))).join(", ")
}

/// Bounds the time for a map whose keys all change while they're decoded, because each of them looks like a renamed
/// field. It's far above the number of fields that one release renames. A field that isn't tested counts as known.
const TESTS_MAX: usize = 256;
