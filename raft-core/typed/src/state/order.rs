//! Decides whether the order of a sequence belongs to the state.
//!
//! Serde writes a `HashSet` like a `Vec`, and a type may collect a set into a `Vec` while it is serialized. So the order counts
//! only if both conditions hold:
//!
//! * The *declared type* of the field or element is a known list. With `serialize_with`, `into`, `transparent` or `untagged`,
//!   it is another type.
//! * The list is not within a *temporary*: a value in a stack frame of the serialization, or an element of an unknown collection.
//!
//! Compilers may print the name of a type differently, so only its crate and the last segment of its path are used.

use std::hint::black_box;
use std::ptr;

/// The data of one pass over a state.
pub(super) struct Pass {
    /// An address between the stack frames of the caller and those of the serialization.
    stack_start: usize,
    /// By the declared type. A state has few types, but many values.
    collections: Vec<(&'static str, Collection)>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Collection {
    List,
    Unordered,
    /// Its elements may be temporaries.
    Unknown,
}

impl Pass {
    #[inline(never)]
    pub(super) fn run(serialize: &dyn Fn(&mut Self) -> u64) -> u64 {
        let mut pass = Self { stack_start: 0, collections: Vec::new() };
        pass.stack_start = address(&pass);
        in_new_frame(serialize, &mut pass)
    }

    #[inline]
    pub(super) fn is_temporary<T: ?Sized>(&self, value: &T) -> bool {
        (address(value) < self.stack_start) != (address(value) < stack_end())
    }

    pub(super) fn collection(&mut self, declared_type: &'static str) -> Collection {
        if let Some((_, known)) = self.collections.iter().find(|(name, _)| ptr::eq(*name, declared_type)) {
            return *known;
        }
        // A state has a slice only behind a pointer. A bare one may belong to a temporary `Vec`.
        let collection = if declared_type.starts_with('[') { Collection::Unknown } else { classify(declared_type) };
        self.collections.push((declared_type, collection));
        collection
    }
}

fn classify(name: &str) -> Collection {
    let name = name.trim_start_matches(['&', '\'', '_', ',', ' ']);
    if name.starts_with('[') {
        return Collection::List;
    }
    let (path, arguments) = name.split_once(['<', '>', ',']).unwrap_or((name, ""));
    if !path.split_once("::").is_some_and(|(source, _)| KNOWN_CRATES.contains(&source)) {
        return Collection::Unknown;
    }
    match path.rsplit("::").next().unwrap_or_default().trim_start_matches("Generic") {
        "Box" | "Arc" | "Rc" | "Cow" | "Mutex" | "RwLock" | "RefCell" | "Reverse" => classify(arguments),
        "Vec" | "VecDeque" | "LinkedList" | "Vector" | "SmallVec" | "Value" => Collection::List,
        "BinaryHeap" => Collection::Unordered,
        name if name.ends_with("Map") || name.ends_with("Set") => Collection::Unordered,
        _ => Collection::Unknown,
    }
}

#[inline(never)]
fn in_new_frame(serialize: &dyn Fn(&mut Pass) -> u64, pass: &mut Pass) -> u64 {
    black_box(serialize)(pass)
}

/// An address beyond the stack frame of the caller.
#[inline(never)]
fn stack_end() -> usize {
    let local = 0_u8;
    address(black_box(&local))
}

fn address<T: ?Sized>(value: &T) -> usize {
    ptr::from_ref(value).addr()
}

/// Their collections serialize their elements in place.
const KNOWN_CRATES: [&str; 9] =
    ["std", "alloc", "core", "hashbrown", "im", "imbl", "indexmap", "serde_json", "smallvec"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a2_only_the_crate_and_the_last_segment_of_a_name_matter() {
        for (name, expected) in [
            ("std::moved::Vec<u8, alloc::alloc::Global>", Collection::List),
            ("&alloc::borrow::Cow<'_, [u8]>", Collection::List),
            ("imbl::vector::GenericVector<u8, archery::ArcK>", Collection::List),
            ("imbl::hash::set::GenericHashSet<alloc::vec::Vec<u8>>", Collection::Unordered),
            ("&alloc::sync::Arc<hashbrown::set::HashSet<u8>>", Collection::Unordered),
            ("alloc::boxed::Box<shop::Vec>", Collection::Unknown),
            ("<alloc::vec::Vec<u8> as shop::Trait>::Set", Collection::Unknown),
        ] {
            assert_eq!(classify(name), expected, "{name}");
        }
    }
}
