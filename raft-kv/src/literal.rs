//! Python literals: the values that `ast.literal_eval` accepts, printed as `repr` prints them. The reference is CPython
//! 3.11.
//!
//! Literals are the usual keys and values of the store. A [`Literal`] has three external forms:
//!
//! * Text, for people: [`Literal::parse`] reads it, and `Display` prints it.
//! * An exact encoding, for storing it: [`Literal::encode`] and [`Literal::decode`].
//! * Canonical bytes, for comparing it: [`Literal::key`]. They are the same for values that are equal in Python, so the
//!   store can find and sort keys by their bytes alone.
//!
//! # Differences from CPython 3.11
//!
//! Python accepts these, but this module refuses them:
//! * lone surrogates (`'\ud800'`), which a Rust string cannot contain;
//! * `'\N{...}'`, which needs a large table of names;
//! * more than [`MAX_NESTING`] levels of brackets (CPython's limit is 200);
//! * `0x` integers of more than 4300 decimal digits, which Python cannot print;
//! * the name `set` in brackets or in full-width letters: `(set)()`.
//!
//! Python refuses these, but this module accepts them: spaces before a literal that is not on the first line, and after
//! the end of the last line.
//!
//! Sets are printed in sorted order, and characters that Unicode assigned after version 14.0 are not escaped.
//!
//! As in Python, the text of `...`, infinities, NaNs and some complex numbers does not parse as the same value.

mod codec;
mod cursor;
mod error;
mod key;
mod number;
mod parse;
mod repr;
mod string;

#[cfg(test)]
mod arbitrary;

use std::collections::BTreeMap;

use num_bigint::BigInt;

pub use codec::LiteralDecodeError;
pub use error::{LiteralError, LiteralErrorKind, Unhashable};

/// The maximum number of nested brackets in a literal: `[[1]]` has two levels. It limits the depth of recursion, so
/// that the deepest literal needs less than half of a thread's default stack. Literals that are created without parsing
/// must respect it too.
pub const MAX_NESTING: usize = 100;

/// A Python value that can be written as a literal.
///
/// `==` compares the structure: `Int(1)` differs from `Float(1.0)`. To compare like Python, compare the
/// [`key`](Literal::key)s.
///
/// Invariants: the elements of a set and the keys of a dict are hashable, and no two of them are equal in Python. The
/// elements of a set are in the order of their [`key`](Literal::key)s.
#[derive(Clone, Debug, PartialEq)]
pub enum Literal {
    /// `None`
    None,
    /// `...`
    Ellipsis,
    /// `True`, `False`
    Bool(bool),
    /// `12`, `-0x1f`, of any size
    Int(BigInt),
    /// `1.5`, `1e400` (infinite)
    Float(f64),
    /// `2j`, `1+2j`
    Complex {
        /// The real part.
        re: f64,
        /// The imaginary part.
        im: f64,
    },
    /// `'text'`
    Str(String),
    /// `b'\x00\xff'`
    Bytes(Vec<u8>),
    /// `()`, `(1,)`, `(1, 2)`
    Tuple(Vec<Literal>),
    /// `[1, 2]`
    List(Vec<Literal>),
    /// `set()`, `{1, 2}`; create it with [`Literal::set`]
    Set(Vec<Literal>),
    /// `{'key': 1}`, in the order of insertion; create it with [`Literal::dict`]
    Dict(Vec<(Literal, Literal)>),
}

impl Literal {
    /// Parses all of `text` as one literal, like `ast.literal_eval`.
    pub fn parse(text: &str) -> Result<Literal, LiteralError> {
        parse::whole(text)
    }

    /// Parses one literal at the front of `text`. Returns it with the text after it.
    ///
    /// This is for command lines with several literals. Outside brackets, a literal therefore ends as early as
    /// possible: `'a' 'b'` are two strings, `1 -2j` are two numbers (but `1-2j` is one), and `1, 2` is not a tuple.
    /// To limit its memory, it stops at a literal with more items than fit into a value of the store.
    ///
    /// ```
    /// use raft_kv::literal::Literal;
    ///
    /// let (key, rest) = Literal::parse_prefix("{'key1': 'val1'} [1, (2, 3), None]")?;
    /// let (value, rest) = Literal::parse_prefix(rest)?;
    /// assert_eq!(key.to_string(), "{'key1': 'val1'}");
    /// assert_eq!(value.to_string(), "[1, (2, 3), None]");
    /// assert_eq!(rest, "");
    /// # Ok::<(), raft_kv::literal::LiteralError>(())
    /// ```
    pub fn parse_prefix(text: &str) -> Result<(Literal, &str), LiteralError> {
        parse::prefix(text)
    }

    /// Creates a set. Of several items that are equal in Python, it contains the first.
    pub fn set(items: Vec<Literal>) -> Result<Literal, Unhashable> {
        let mut by_key = BTreeMap::new();
        for item in items {
            item.check_hashable()?;
            by_key.entry(item.key()).or_insert(item);
        }
        Ok(Literal::Set(by_key.into_values().collect()))
    }

    /// Creates a dict. Of several keys that are equal in Python, it contains the first one with the last value.
    pub fn dict(pairs: Vec<(Literal, Literal)>) -> Result<Literal, Unhashable> {
        let mut entries: Vec<(Literal, Literal)> = Vec::new();
        // The index in `entries` for the canonical bytes of each key.
        let mut positions = BTreeMap::new();
        for (key, value) in pairs {
            key.check_hashable()?;
            // A new key gets the index after the last entry, so `get_mut` finds only repeated keys.
            let position = *positions.entry(key.key()).or_insert(entries.len());
            match entries.get_mut(position) {
                Some((_, earlier)) => *earlier = value,
                None => entries.push((key, value)),
            }
        }
        Ok(Literal::Dict(entries))
    }

    /// Checks that Python allows this value as the key of a dict or the element of a set: it contains nothing mutable.
    fn check_hashable(&self) -> Result<(), Unhashable> {
        match self {
            Literal::List(_) => Err(Unhashable { type_name: "list" }),
            Literal::Set(_) => Err(Unhashable { type_name: "set" }),
            Literal::Dict(_) => Err(Unhashable { type_name: "dict" }),
            Literal::Tuple(items) => items.iter().try_for_each(Literal::check_hashable),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn int(value: i32) -> Literal {
        Literal::Int(value.into())
    }

    #[test]
    fn a_set_contains_the_first_of_equal_items_in_the_order_of_their_keys() {
        let items = vec![int(2), Literal::Bool(true), int(1), Literal::Float(2.0), int(0)];
        let set = Literal::set(items);
        assert_eq!(set, Ok(Literal::Set(vec![int(0), Literal::Bool(true), int(2)])));
    }

    #[test]
    fn a_dict_contains_the_first_of_equal_keys_with_the_last_value() {
        let pairs = vec![(int(1), int(10)), (int(2), int(20)), (Literal::Float(1.0), int(30))];
        let dict = Literal::dict(pairs);
        assert_eq!(dict, Ok(Literal::Dict(vec![(int(1), int(30)), (int(2), int(20))])));
    }

    #[test]
    fn unhashable_values_cannot_be_elements_or_keys() {
        let list = Literal::List(vec![]);
        let inside_a_tuple = Literal::Tuple(vec![int(1), list.clone()]);
        assert_eq!(Literal::set(vec![list.clone()]), Err(Unhashable { type_name: "list" }));
        assert_eq!(Literal::dict(vec![(inside_a_tuple, int(1))]), Err(Unhashable { type_name: "list" }));
        let set = Literal::set(vec![]).unwrap();
        assert_eq!(Literal::set(vec![set]), Err(Unhashable { type_name: "set" }));
        assert!(Literal::set(vec![Literal::Tuple(vec![int(1)])]).is_ok());
        assert!(Literal::dict(vec![(int(1), list)]).is_ok());
    }
}
