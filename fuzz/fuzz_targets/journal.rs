#![no_main]

use libfuzzer_sys::fuzz_target;
use raft_fuzz::{journal as target, write_seeds};

fuzz_target!(init: write_seeds("journal", target::seeds()), |input: &[u8]| target::run(input));
