//! Finds the *lists* in a state: the collections whose order is part of their value, and is therefore compared.
//!
//! Serde writes a `HashSet` like a `Vec`, so only the Rust type can tell them apart. The encoder sees the *declared
//! type* of each field and element, and a collection is a list if that type is one of [`LISTS`].
//!
//! A type may also write a *copy* of itself, for example through `into` or `serialize_with`. A `Vec` in that copy may
//! have been collected from a `HashSet`, and comparing its order would stop a healthy cluster. So if a value writes
//! something other than its declared type, no order is compared within it. That includes `transparent` types and the
//! unnamed fields of `untagged` enums, which look the same to a serializer.
//!
//! These rules are part of the digests in the log, and must not change between releases.

use std::any::type_name;

/// Whether the hash of a state covers the order of its lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    Ignored,
    Compared,
}

/// Follows the encoder through a value, and decides which of its containers are lists.
pub(super) struct ListFinder {
    /// Applies to the next value. It is `Ignored` within a copy.
    order: Order,
    /// The name of the next value's declared type.
    declared: &'static str,
}

/// The container that a value writes.
#[derive(Clone, Copy)]
pub(super) enum Shape<'a> {
    /// A struct or an enum with this name.
    Named(&'a str),
    /// A tuple or an array.
    Tuple,
    /// A sequence or a map from a collection with this type name.
    Collection(&'a str),
    /// A sequence or a map that the value writes element by element.
    Elements,
}

/// An open container.
#[derive(Clone, Copy)]
pub(super) struct Scope {
    pub(super) is_list: bool,
    /// The order that applies around the container.
    outer: Order,
}

/// The name of a type, without the references and [`WRAPPERS`] around it.
struct TypeName<'a> {
    whole: &'a str,
    /// The first and the last segment of its path, such as `("alloc", "Vec")`. The modules between them change with the
    /// version of the compiler or the crate.
    id: (&'a str, &'a str),
}

impl ListFinder {
    #[inline]
    pub(super) const fn new(order: Order) -> Self {
        Self { order, declared: "" }
    }

    /// Notes that the next value has the type `T`.
    #[inline]
    pub(super) fn declare<T: ?Sized>(&mut self) {
        self.declared = type_name::<T>();
    }

    /// Begins the container of the declared value. Pass the result to [`leave`](Self::leave) at its end.
    #[inline]
    pub(super) fn enter(&mut self, shape: Shape<'_>) -> Scope {
        let outer = self.order;
        Scope { is_list: outer == Order::Compared && self.classify(shape), outer }
    }

    /// Returns to the order that applies around a container.
    #[inline]
    pub(super) const fn leave(&mut self, scope: Scope) {
        self.order = scope.outer;
    }

    /// Notes that the struct of `scope` has a field of the type `T`.
    ///
    /// An enum with `tag` writes the struct in a newtype variant under that struct's name, although it is no copy. The
    /// tag reveals this case, because no real field is a bare `str`.
    #[inline]
    pub(super) fn note_field<T: ?Sized>(&mut self, scope: Scope) {
        if type_name::<T>() == type_name::<str>() {
            self.order = scope.outer;
        }
    }

    /// Returns whether the declared value is a list. If it writes a copy, the order is ignored from here on.
    #[inline(never)]
    fn classify(&mut self, shape: Shape<'_>) -> bool {
        let TypeName { whole, id } = TypeName::of(self.declared);
        let is_list =
            matches!(shape, Shape::Collection(_) | Shape::Elements) && (LISTS.contains(&id) || whole.starts_with('['));
        let is_copy = match shape {
            // A state owns its data, so a list of references was collected for the serializer.
            _ if is_list => whole.contains('&'),
            // Derived code wraps a field that has `serialize_with`, and the content of some variants, in these types.
            _ if id.1 == "__SerializeWith" => true,
            _ if matches!(id.1, "__AdjacentlyTagged" | "__EnumFlatten") => false,
            Shape::Named(name) => name != id.1,
            Shape::Tuple => !whole.starts_with(['(', '[']),
            Shape::Collection(collection) => TypeName::of(collection).whole != whole,
            Shape::Elements => false,
        };
        if is_copy {
            self.order = Order::Ignored;
        }
        is_list && !is_copy
    }
}

impl<'a> TypeName<'a> {
    fn of(name: &'a str) -> Self {
        let whole = name.trim_start_matches('&');
        let (path, arguments) = split_arguments(whole).unwrap_or((whole, ""));
        let id = (path.split(':').next().unwrap_or(path), path.rsplit(':').next().unwrap_or(path));
        // Some compilers print the lifetime of a `Cow`.
        if WRAPPERS.contains(&id) { Self::of(arguments.trim_start_matches("'_, ")) } else { Self { whole, id } }
    }
}

/// Splits `path<arguments>`. It searches from the end, because the path of a type that is defined in a method has angle
/// brackets too.
fn split_arguments(name: &str) -> Option<(&str, &str)> {
    let name = name.strip_suffix('>')?;
    let mut depth = 1;
    for (position, byte) in name.bytes().enumerate().rev() {
        match byte {
            b'>' => depth += 1,
            b'<' if depth == 1 => return name.get(..position).zip(name.get(position + 1..)),
            b'<' => depth -= 1,
            _ => {}
        }
    }
    None
}

/// The crates and names of the lists, other than slices. Arrays and tuples always keep their order in the hash, and the
/// order of a sorted set or map follows from its content.
const LISTS: &[(&str, &str)] = &[
    ("alloc", "Vec"),
    ("alloc", "VecDeque"),
    ("alloc", "LinkedList"),
    ("arrayvec", "ArrayVec"),
    ("im", "Vector"),
    ("imbl", "GenericVector"),
    ("imbl", "Vector"),
    ("indexmap", "IndexMap"),
    ("indexmap", "IndexSet"),
    ("serde_json", "Value"),
    ("smallvec", "SmallVec"),
    ("tinyvec", "ArrayVec"),
    ("tinyvec", "TinyVec"),
];

/// The types that write only the value inside them.
const WRAPPERS: &[(&str, &str)] = &[
    ("alloc", "Arc"),
    ("alloc", "Box"),
    ("alloc", "Cow"),
    ("core", "RefCell"),
    ("core", "Reverse"),
    ("std", "Mutex"),
    ("std", "RwLock"),
];
