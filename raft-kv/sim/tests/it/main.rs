//! Tests of the simulator, and scenarios for known faults.
#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    unreachable_pub,
    reason = "a test fails by panicking"
)]

mod disk;
mod linearizability;
mod regressions;
mod scenarios;

/// With `UPDATE=1` the file is written instead.
fn golden(file: &std::path::Path, found: &str) {
    if std::env::var_os("UPDATE").is_some() {
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, found).unwrap();
    }
    let expected = std::fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
    let name = file.display();
    assert_eq!(found, expected, "{name} differs. If the change is intended, run the test again with UPDATE=1");
}
