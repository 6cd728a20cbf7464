#![no_main]

use libfuzzer_sys::fuzz_target;
use raft_fuzz::{authority as target, write_seeds};

fuzz_target!(init: write_seeds("authority", target::seeds()), |input: &[u8]| target::run(input));
