//! Tests of the handle, with real threads and a real clock.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "tests fail by panicking")]

mod backups;
mod blocking;
mod databases;
mod effects;
mod errors;
mod groups;
mod handle;
mod hosts;
mod support;
mod versions;
mod writes;
