//! Target: the batches in the journal of a host. The target `directory` reads the log that contains them.

use raft_kv::internals::JournalContents;

use crate::input::{FuzzInput, sized};

/// Input: the length and the bytes of each batch.
pub fn run(input: &[u8]) {
    let mut input = FuzzInput(input);
    let mut contents = JournalContents::default();
    let mut joined = Vec::new();
    while !input.is_empty() {
        let batch = input.sized();
        if contents.apply(batch).is_none() {
            return;
        }
        joined.extend_from_slice(batch);
    }

    // The result must not depend on how the records were divided into batches.
    let mut from_one_batch = JournalContents::default();
    assert_eq!((from_one_batch.apply(&joined), from_one_batch), (Some(()), contents));
}

pub fn seeds() -> Vec<Vec<u8>> {
    let write = |member: u64, file: u64, offset: u64, len: u32, chunks: &[u8]| {
        [&[1][..], &[member, file, offset].map(u64::to_le_bytes).concat(), &len.to_le_bytes(), chunks].concat()
    };
    let appends = [write(1, 7, 32, 2, b"\x01ab"), write(1, 7, 34, 1, b"\x01c")].concat();
    let seal = write(2, 0, 4096, 258, b"\x00\x01ab");
    let checkpoint = [&[2][..], &1_u64.to_le_bytes()].concat();

    let mut seed = Vec::new();
    for batch in [&appends, &seal, &checkpoint, &seal] {
        JournalContents::default().apply(batch).expect("a valid batch");
        sized(batch, &mut seed);
    }
    vec![seed]
}
