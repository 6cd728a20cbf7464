//! The encoding of an application's values: commands, replies, queries and states.
//!
//! The application chooses its own serde types, and changes them between releases. The encoding must therefore return
//! each value unchanged (fault A4), and let one release read the values of another (fault A3). The format of `codec.rs`
//! has no names of fields, so it cannot do that.
//!
//! A type sees what JSON would show it: names of fields and variants, and the human-readable form of an address or a
//! date. Serde requires that form in *buffered* types, those with `tag`, `untagged` or `flatten`, whose content it
//! reads into a generic tree first. Unlike JSON, MessagePack and CBOR, this format also distinguishes `Some(None)` from
//! `None`.
//!
//! * `token` defines the bytes.
//! * `encoder` and `decoder` connect them to serde.
//! * `hash` compares values, regardless of the order of a `HashMap`. `order` finds the lists, whose order counts.
//! * `send` and `receive` check that a command arrives unchanged, also at another release.
//! * `leaves` lists the scalars of an encoded value, for the search for data that a type has dropped.
//! * `part` takes an encoded value apart, for the search for renamed fields.

use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind};

pub(crate) mod decoder;
pub(crate) mod encoder;
pub(crate) mod hash;
pub(crate) mod leaves;
pub(crate) mod order;
pub(crate) mod part;
pub(crate) mod receive;
pub(crate) mod send;
#[cfg(test)]
mod tests;
pub(crate) mod token;

/// The reason why a value cannot be encoded or decoded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ValueError {
    #[error("its bytes are incomplete, or have another format")]
    Malformed,
    #[error("the value is nested too deeply")]
    TooDeep,
    #[error("it has a field or variant that this program does not have")]
    Ignored,
    #[error("it would be decoded to another value: check the serde attributes of its types")]
    Changed,
    #[error("the application has panicked while decoding or checking it")]
    Panicked,
    #[error("{0}")]
    Other(String),
}

pub(crate) type Result<T = (), E = ValueError> = std::result::Result<T, E>;

impl serde::ser::Error for ValueError {
    fn custom<T: Display>(message: T) -> Self {
        Self::Other(message.to_string())
    }
}

impl serde::de::Error for ValueError {
    fn custom<T: Display>(message: T) -> Self {
        Self::Other(message.to_string())
    }
}

impl From<std::io::Error> for ValueError {
    fn from(error: std::io::Error) -> Self {
        Self::Other(error.to_string())
    }
}

impl From<ValueError> for raft_core::error::DecodeError {
    fn from(error: ValueError) -> Self {
        Self::new(error)
    }
}

/// Runs `decode`, and turns a panic into an error. The bytes come from clients, so a type that panics on them must not
/// stop the server.
pub(crate) fn catch_panic<T>(decode: impl FnOnce() -> Result<T>) -> Result<T> {
    catch_unwind(AssertUnwindSafe(decode)).unwrap_or(Err(ValueError::Panicked))
}

/// The deepest nesting that is decoded. Decoding is recursive, so without a limit a client could overflow the stack of
/// 2 MiB that a thread has. This leaves 8 KiB per level.
const DEPTH_MAX: u8 = u8::MAX;
