//! Code that several benchmarks share.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "a benchmark fails by panicking")]

pub mod group;
pub mod material;
