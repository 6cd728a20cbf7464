//! Target: the bytes that a server receives from a gRPC client, in which it overwrites the header `:authority`. The
//! result must not depend on how the bytes are split into reads, and a second repair must change nothing.

use raft_net_kv::internals::etcd::repair_authorities;

use crate::input::FuzzInput;

/// Input: bytes per read, and the frames.
pub fn run(input: &[u8]) {
    let mut input = FuzzInput(input);
    let read_bytes = 1 + input.number(1) as usize;
    let stream = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", input.0].concat();
    let repaired = repair_authorities(&stream, stream.len());
    assert!(repaired.len() <= stream.len());
    assert_eq!(repair_authorities(&stream, read_bytes), repaired);
    assert_eq!(repair_authorities(&repaired, read_bytes), repaired);
}

pub fn seeds() -> Vec<Vec<u8>> {
    let frame = |kind, flags, payload: &[u8]| [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, 1], payload].concat();
    let plain = frame(1, 0x04, b"\x83\x40\x0a:authority\x07a:1,b:2");
    let data = frame(0, 0, b"data");
    // Padding, a priority, a name from the table, and `http://` in the Huffman code, which ends in the next frame.
    let split = frame(1, 0x28, b"\x01\0\0\0\0\0\x7e\x86\x9d\x29\0");
    let continuation = frame(9, 0x04, b"\xae\xe3\x0c\x7f");
    vec![[vec![3], plain, data, split, continuation].concat()]
}
