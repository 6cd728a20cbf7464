//! Finds the *lists* in a state: the collections whose order is part of their value, and is therefore compared.
//!
//! Serde writes a `HashSet` like a `Vec`, so only the Rust type can tell them apart. The encoder sees the *declared
//! type* of each field and element, and a collection is a list if that type is one of [`LISTS`].
//!
//! A type may also write a *copy* of itself, for example through `into` or `serialize_with`. A `Vec` in that copy may
//! have been collected from a `HashSet`, and comparing its order would stop a healthy cluster. So a list only counts if
//! it's *owned*, which means that it's part of the state itself. The state is owned, and so are these parts of an owned
//! value:
//!
//! * A field that lies within the value's memory, where no copy can be. Names don't matter here, so this sees through
//!   `rename`, `transparent`, `flatten`, `tag` and `untagged`.
//! * The elements of a list, and the elements that any other collection passes by reference when it writes itself.
//! * The fields of a value behind a pointer, if it writes a struct or enum with its declared name, or is a tuple. The
//!   encoder can't see where the pointer leads, and serde passes each element of a collection by reference. A copy may
//!   have the same name, so this excludes the local variables of the `serialize` methods, and borrowed slices.
//!
//! These rules are part of the digests in the log, and must not change between releases.

use std::any::type_name;
use std::hint::black_box;
use std::ptr;

/// Whether the hash of a state covers the order of its lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    Ignored,
    Compared,
}

/// Follows the encoder through a value, and decides which of its containers are lists.
pub(super) struct ListFinder {
    /// The owned parts of the innermost open container.
    owned: Owned,
    /// The name of the next value's declared type.
    declared: &'static str,
    /// The place of the next value.
    memory: Memory,
    /// An address in the stack frame from which the encoder was called.
    stack_base: usize,
}

/// The parts of a container that belong to the state itself.
#[derive(Clone, Copy)]
enum Owned {
    All,
    /// The elements that are passed by reference. An iterator has just created the others.
    References,
    /// The fields that aren't [temporary](ListFinder::is_temporary).
    Fields,
    Within(Memory),
    Nothing,
}

/// The addresses that a value occupies.
#[derive(Clone, Copy)]
struct Memory {
    start: usize,
    end: usize,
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
    /// The owned parts of the container around this one.
    outer: Owned,
}

/// The name of a type, without the references and [`WRAPPERS`] around it.
struct TypeName<'a> {
    whole: &'a str,
    /// The first and the last segment of its path, such as `("alloc", "Vec")`. The modules between them change with the
    /// version of the compiler or the crate.
    id: (&'a str, &'a str),
    /// Whether a reference, or a wrapper that keeps its value elsewhere, is around the type.
    is_behind_pointer: bool,
}

impl ListFinder {
    /// Finds no lists.
    pub(super) const DISABLED: Self =
        Self { owned: Owned::Nothing, declared: "", memory: Memory { start: 0, end: 0 }, stack_base: 0 };

    /// Calls `encode` with a finder for a whole state. This has a stack frame of its own, which separates the caller's
    /// variables from those of `encode`.
    #[inline(never)]
    pub(super) fn run<R>(order: Order, encode: &mut dyn FnMut(Self) -> R) -> R {
        let owned = match order {
            Order::Ignored => Owned::Nothing,
            Order::Compared => Owned::All,
        };
        let finder = Self { owned, stack_base: ptr::from_ref(&owned).addr(), ..Self::DISABLED };
        // The compiler must not inline `encode` into this frame.
        black_box(encode)(finder)
    }

    /// Notes the type and the place of the next value.
    #[inline]
    pub(super) fn declare<T: ?Sized>(&mut self, value: &T) {
        if !matches!(self.owned, Owned::Nothing) {
            let start = ptr::from_ref(value).addr();
            self.declared = type_name::<T>();
            self.memory = Memory { start, end: start + size_of_val(value) };
        }
    }

    /// Begins the container of the declared value. Pass the result to [`leave`](Self::leave) at its end.
    #[inline]
    pub(super) fn enter(&mut self, shape: Shape<'_>) -> Scope {
        let outer = self.owned;
        let is_owned = match outer {
            Owned::All | Owned::References | Owned::Fields => true,
            // Derived code wraps the fields of some variants in a temporary value. That isn't owned, but this rule stays
            // in force and recognizes the fields.
            Owned::Within(Memory { start, end }) => start <= self.memory.start && self.memory.end <= end,
            Owned::Nothing => false,
        };
        Scope { is_list: is_owned && self.classify(shape), outer }
    }

    /// Returns to the container around `scope`.
    #[inline]
    pub(super) const fn leave(&mut self, scope: Scope) {
        self.owned = scope.outer;
    }

    /// Decides which parts of the declared value are owned, and returns whether it's a list.
    #[inline(never)]
    fn classify(&mut self, shape: Shape<'_>) -> bool {
        let TypeName { whole, id, is_behind_pointer } = TypeName::of(self.declared);
        let is_copy = match self.owned {
            Owned::References => !self.declared.starts_with('&'),
            Owned::Fields => self.is_temporary(shape),
            Owned::All | Owned::Within(_) | Owned::Nothing => false,
        };
        if is_copy {
            self.owned = Owned::Nothing;
            return false;
        }

        let is_list =
            matches!(shape, Shape::Collection(_) | Shape::Elements) && (LISTS.contains(&id) || whole.starts_with('['));
        self.owned = match shape {
            // A state owns its data, so a list of references was collected for the serializer.
            _ if is_list && whole.contains('&') => Owned::Within(self.memory),
            _ if is_list => Owned::All,
            Shape::Named(name) if is_behind_pointer && name == id.1 => Owned::Fields,
            Shape::Tuple if is_behind_pointer && whole.starts_with(['(', '[']) => Owned::All,
            Shape::Collection(collection) if TypeName::of(collection).whole == whole => Owned::References,
            // This shape has no name, and `flatten` uses it too. Only the crates of the lists are known to write no
            // copies.
            Shape::Elements if LISTS.iter().any(|list| list.0 == id.0) => Owned::All,
            _ => Owned::Within(self.memory),
        };
        is_list && matches!(self.owned, Owned::All)
    }

    /// Whether the declared field is a local variable of a running `serialize` method, or a slice that may be borrowed
    /// from one. The frames of those methods lie between the stack base and the frame of this call.
    #[inline(never)]
    fn is_temporary(&self, shape: Shape<'_>) -> bool {
        let is_slice = self.declared.starts_with('[') && !matches!(shape, Shape::Tuple);
        let stack_top = ptr::from_ref(black_box(&is_slice)).addr();
        let frames = stack_top.min(self.stack_base)..stack_top.max(self.stack_base);
        is_slice || frames.contains(&self.memory.start)
    }
}

impl<'a> TypeName<'a> {
    fn of(name: &'a str) -> Self {
        let whole = name.trim_start_matches('&');
        let (path, arguments) = split_arguments(whole).unwrap_or((whole, ""));
        let id = (path.split(':').next().unwrap_or(path), path.rsplit(':').next().unwrap_or(path));
        let is_reference = name.starts_with('&');
        if !WRAPPERS.contains(&id) {
            return Self { whole, id, is_behind_pointer: is_reference };
        }
        // Some compilers print the lifetime of a `Cow`.
        let inner = Self::of(arguments.trim_start_matches("'_, "));
        Self { is_behind_pointer: inner.is_behind_pointer || is_reference || id.0 == "alloc", ..inner }
    }
}

/// Splits `path<arguments>`. It searches from the end, because the path of a type that is defined in a method has angle
/// brackets too.
fn split_arguments(name: &str) -> Option<(&str, &str)> {
    let name = name.strip_suffix('>')?;
    let mut depth = 1;
    for (position, byte) in name.bytes().enumerate().rev() {
        match byte {
            // The arrow of a function type closes nothing.
            b'>' if name.get(..position)?.ends_with('-') => {}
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

/// The types that write only the value inside them. Those of `alloc` are pointers.
const WRAPPERS: &[(&str, &str)] = &[
    ("alloc", "Arc"),
    ("alloc", "Box"),
    ("alloc", "Cow"),
    ("core", "RefCell"),
    ("core", "Reverse"),
    ("std", "Mutex"),
    ("std", "RwLock"),
];
