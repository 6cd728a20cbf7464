//! Converts text, bytes and literals to keys and values, so that each of them works wherever one is needed.
//!
//! There is no conversion from [`Bytes`](bytes::Bytes). That is the type of the encoded forms, which would be encoded a
//! second time.

use super::{CanonicalKey, Key, Value};
use crate::literal::Literal;

impl From<&Literal> for CanonicalKey {
    fn from(literal: &Literal) -> Self {
        literal.key()
    }
}

impl From<&Literal> for Key {
    fn from(literal: &Literal) -> Self {
        let is_text = matches!(literal, Literal::Str(_) | Literal::Bytes(_));
        Self { canonical: literal.key(), literal: if is_text { None } else { Some(literal.encode().into()) } }
    }
}

impl From<&Literal> for Value {
    fn from(literal: &Literal) -> Self {
        Self(literal.encode().into())
    }
}

impl From<&Self> for Key {
    fn from(key: &Self) -> Self {
        key.clone()
    }
}

impl From<&Self> for Value {
    fn from(value: &Self) -> Self {
        value.clone()
    }
}

/// Implements the conversions from an owned literal, and from text and bytes with the function `$of_bytes`.
macro_rules! conversions {
    ($target:ty, $of_bytes:path) => {
        impl From<Literal> for $target {
            fn from(literal: Literal) -> Self {
                Self::from(&literal)
            }
        }

        impl<const N: usize> From<&[u8; N]> for $target {
            fn from(bytes: &[u8; N]) -> Self {
                $of_bytes(bytes)
            }
        }

        conversions!($target, $of_bytes, &str, String, &String, &[u8], Vec<u8>, &Vec<u8>);
    };
    ($target:ty, $of_bytes:path, $($source:ty),+) => {
        $(impl From<$source> for $target {
            fn from(bytes: $source) -> Self {
                $of_bytes(bytes.as_ref())
            }
        })+
    };
}

conversions!(CanonicalKey, Literal::key_of_bytes);
conversions!(Key, Key::of_bytes);
conversions!(Value, Value::of_bytes);
