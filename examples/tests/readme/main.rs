//! The README is true: its transcripts run with real processes, and the tests that the documents cite exist.
#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    unreachable_pub,
    reason = "a test fails by panicking"
)]

mod references;
#[allow(dead_code, unused_imports, reason = "the end-to-end tests use the rest")]
#[path = "../support/mod.rs"]
mod support;
mod transcripts;

#[test]
#[cfg(not(feature = "etcd"))]
fn a_build_without_the_etcd_port_says_how_to_get_it() {
    use support::{program, run_program};

    for command in [&mut program("demo"), program("server").arg("1")] {
        run_program(command.arg("--etcd-port=2379"), "").code(2).logs("Add --features etcd");
    }
}
