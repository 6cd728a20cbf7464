//! Tests of the protocol with nodes and replicas in memory.
#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    unreachable_pub,
    reason = "a test fails by panicking"
)]

mod layers;
mod node;
mod paper;
mod replica;
mod script;
mod suite;
mod support;
