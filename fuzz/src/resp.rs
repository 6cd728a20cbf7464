//! Target: the bytes that a server receives from a Redis client. The commands must not depend on how the bytes are
//! split into reads, and must be the same when they are encoded as arrays.

use bytes::Bytes;
use raft_net_kv::internals::read_resp;

use crate::input::FuzzInput;

/// Input: bytes per read, and the stream.
pub fn run(input: &[u8]) {
    let mut input = FuzzInput(input);
    let read_bytes = 1 + input.number(1) as usize;
    let stream = input.0;
    let (commands, error) = read_resp([stream]);
    assert_eq!(read_resp(stream.chunks(read_bytes)), (commands.clone(), error));
    let encoded: Vec<u8> = commands.iter().flat_map(|words| encode(words)).collect();
    assert_eq!(read_resp(encoded.chunks(read_bytes)), (commands, None));
}

fn encode(words: &[Bytes]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        bytes.extend(format!("${}\r\n", word.len()).into_bytes());
        bytes.extend_from_slice(word);
        bytes.extend_from_slice(b"\r\n");
    }
    bytes
}

pub fn seeds() -> Vec<Vec<u8>> {
    let mut seed = vec![3];
    seed.extend(encode(&["SET", "k", "v"].map(Bytes::from)));
    seed.extend_from_slice(b"*0\r\nget \"k\\x00\" 'l\\''\r\n\nPING\n*1\r\n$-1\r\n");
    vec![seed]
}
