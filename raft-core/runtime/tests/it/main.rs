//! Tests of the handle, with real threads and a real clock.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "tests fail by panicking")]

mod backups;
mod support;
