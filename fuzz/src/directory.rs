//! Target: a server's directory with arbitrary files. If it opens as a log and can be read, a write to it must work.

use raft_core::Digest;

use crate::checksums;
use crate::input::{FuzzInput, sized};
use crate::log::{self, Files};

/// Names of files, in addition to the segments 1 to 20.
const NAMES: [&str; 6] = [
    "snapshot-0000000000000009",
    "snapshot-0000000000000012",
    "receiving-1",
    "spare",
    "seal",
    "segment-18446744073709551615",
];

fn name(number: u64) -> String {
    let number = number as usize % (NAMES.len() + 20);
    NAMES.get(number).map_or_else(|| format!("segment-{:016}", number - NAMES.len() + 1), |name| String::from(*name))
}

/// Input: whether to correct checksums; then for each file its name (an index), length and bytes.
pub fn run(input: &[u8]) {
    if let Ok(log) = log::open(files(input))
        && let Ok(contents) = log::read(&log)
    {
        log::check_append(log, &contents);
    }
}

fn files(input: &[u8]) -> Files {
    let mut input = FuzzInput(input);
    let correct_checksums = input.number(1) % 2 == 1;
    let mut files = Files::new();
    while !input.is_empty() {
        files.insert(name(input.number(1)), input.sized().to_vec());
    }
    if correct_checksums {
        let mut last = Digest([0; 32]);
        for (name, bytes) in files.iter_mut().filter(|(name, _)| *name != "seal") {
            if name.starts_with("snapshot") { checksums::snapshot(bytes) } else { checksums::segment(bytes, &mut last) }
        }
    }
    files
}

pub fn seeds() -> Vec<Vec<u8>> {
    let stages = log::valid();
    let [first, .., before, whole] = &stages[..] else { panic!("more stages") };
    let seeds = [(0, whole), (1, whole), (1, before), (1, first)].map(|(correct, files)| encode(correct, files));
    // Correcting valid checksums changes nothing.
    let read =
        seeds.each_ref().map(|seed| log::read(&log::open(files(seed)).expect("a valid log")).expect("a readable log"));
    assert!(read[0] == read[1] && read[1] != read[2] && read[0].entries.len() > 5);
    seeds.into()
}

/// Leaves out most of the zeros at the end of segment files.
fn encode(correct_checksums: u8, files: &Files) -> Vec<u8> {
    let mut seed = vec![correct_checksums];
    for (name, bytes) in files {
        seed.push((0..26).find(|number| self::name(*number) == *name).expect("a known name") as u8);
        let used = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |at| bytes.len().min(at + 32));
        let len = if name.starts_with("snapshot") { bytes.len() } else { used };
        sized(&bytes[..len], &mut seed);
    }
    seed
}
