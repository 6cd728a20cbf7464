//! Target: a valid directory in which bytes are changed, inserted or cut off, or files are missing. The damage must be
//! reported when the log is opened or read, unless the result is an earlier valid state of the log.

use std::sync::LazyLock;

use raft_kv::log::OpenError;

use crate::input::FuzzInput;
use crate::log::{self, Files, LogContents};

/// The directory, and the contents of its log after each write.
static VALID: LazyLock<(Files, Vec<LogContents>)> = LazyLock::new(|| {
    let stages = log::valid();
    let contents = |files: &Files| log::read(&log::open(files.clone()).expect("a valid log")).expect("a readable log");
    let states = stages.iter().map(contents).collect();
    (stages.last().expect("a stage").clone(), states)
});

/// Input: for each change the file, the kind of change, the offset, and a byte.
pub fn run(input: &[u8]) {
    let mut input = FuzzInput(input);
    let (whole, states) = &*VALID;
    let mut files = whole.clone();
    let names: Vec<String> = files.keys().cloned().collect();
    // If the end of a file or a whole file is missing, the log may be a valid one with fewer entries.
    let mut is_shortened = false;
    while !input.is_empty() {
        let name = &names[input.number(1) as usize % names.len()];
        let kind = input.number(1);
        let at = input.number(2) as usize;
        let byte = input.number(1) as u8;
        let Some(bytes) = files.get_mut(name).filter(|bytes| !bytes.is_empty()) else { continue };
        let at = at % bytes.len();
        match kind % 16 {
            0..=10 => bytes[at] ^= byte,
            11..=13 => bytes.insert(at, byte),
            14 => {
                is_shortened = true;
                bytes.truncate(at);
            }
            _ => {
                is_shortened = true;
                files.remove(name);
            }
        }
    }
    let opened = match log::open(files) {
        Ok(log) => log,
        Err(OpenError::Disk(error)) => panic!("an in-memory disk does not fail: {error}"),
        Err(_) => return,
    };
    let Ok(found) = log::read(&opened) else { return };
    let is_known = |entry| states.iter().any(|state| state.entries.contains(entry));
    assert!(states.contains(&found) || is_shortened && found.entries.iter().all(is_known), "{found:?}");
    log::check_append(opened, &found);
}

pub fn seeds() -> Vec<Vec<u8>> {
    let change = |file: u8, kind: u8, at: u16, byte: u8| [&[file, kind][..], &at.to_le_bytes(), &[byte]].concat();
    vec![
        change(1, 0, 40, 1),
        change(2, 11, 300, 9),
        change(0, 15, 0, 0),
        [change(3, 0, 9, 4), change(3, 14, 100, 0)].concat(),
        [change(4, 0, 70, 255), change(5, 0, 22, 3)].concat(),
    ]
}
