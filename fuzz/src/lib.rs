//! Fuzz targets for all code that parses bytes from files, peers and clients.
//!
//! For any input, the code must not panic, must stay within the memory limits of `run-smoke`, and must parse the same
//! bytes the same way each time. Random bytes rarely have valid checksums, so some targets first [correct](checksums)
//! them to reach the code behind the checks.

use std::path::Path;

pub mod authority;
pub mod checksums;
pub mod directory;
pub mod frames;
pub mod handshake;
pub mod import;
mod input;
pub mod journal;
pub mod literals;
pub mod log;
pub mod mutated;
pub mod requests;
pub mod resp;
pub mod snapshot;

/// Writes the seeds of a target to its corpus, before the fuzzer reads it.
pub fn write_seeds(target: &str, seeds: Vec<Vec<u8>>) {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target);
    std::fs::create_dir_all(&corpus).expect("create the corpus directory");
    for (seed, number) in seeds.into_iter().zip(1..) {
        std::fs::write(corpus.join(format!("seed-{number}")), seed).expect("write a seed");
    }
}
