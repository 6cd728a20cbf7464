//! Sends repaired input to `h2`, which must accept it.

use futures_util::FutureExt as _;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use tokio::io::{AsyncWriteExt as _, duplex};

use super::*;

/// A call, with the choices that a client has when it encodes the headers.
#[derive(Clone, Debug)]
struct TestCall {
    authority: String,
    /// The bytes before the value of `:authority`.
    name: Vec<u8>,
    is_huffman: bool,
    padding_bytes: Option<u8>,
    has_priority: bool,
    /// The ends of all frames but the last.
    cuts: Vec<Index>,
}

proptest! {
    #[test]
    fn h2_accepts_any_authority_in_any_encoding(calls in vec(test_call(), 1..20), read_bytes in 1..400_usize) {
        // A new table size, and an entry from which the next call can take the name.
        let first = [&[0x3f, 0xe1, 0x1f, 0x41, 1, b'/'], &other_headers("/")[..]].concat();
        let mut input = [preface(), frame(HEADERS, END_HEADERS, 1, &first)].concat();
        let mut expected = vec!["/"];
        let mut authority_index = 63;
        for (call, stream) in calls.iter().zip((3..).step_by(2)) {
            input.extend(call.encode(stream, authority_index));
            expected.push(&call.authority);
            let enters_table = call.name[0] & 0x40 != 0;
            authority_index = if enters_table { 63 } else { authority_index + 1 };
        }

        let output = repair_authorities(&input, read_bytes);
        prop_assert_eq!(output.len(), input.len());
        let (mut client, socket) = duplex(1 << 20);
        client.write_all(&output).now_or_never().unwrap().unwrap();
        let mut server = h2::server::handshake(socket).now_or_never().unwrap().unwrap();
        let accepted = Vec::from_iter(iter::from_fn(|| server.accept().now_or_never()??.ok()));
        prop_assert_eq!(accepted.len(), expected.len());
        for ((request, _), authority) in accepted.iter().zip(expected) {
            prop_assert_eq!(request.uri().authority().unwrap().as_str().len(), authority.len());
            prop_assert_eq!(request.headers()["copy"].as_bytes(), authority.as_bytes());
        }
    }
}

#[test]
fn other_frames_and_invalid_blocks_pass_unchanged() {
    let authority = [0x41, 1, b'/'];
    let unfinished = frame(HEADERS, 0, 1, &authority);
    let data = frame(DATA, END_HEADERS, 1, &frame(HEADERS, END_HEADERS, 1, &authority));
    let interrupted = [unfinished.clone(), data.clone()].concat();
    let too_many_frames = [unfinished, frame(CONTINUATION, 0, 1, &[]).repeat(BLOCK_FRAMES_MAX)].concat();
    let too_long = frame(HEADERS, 0, 1, &vec![0; BLOCK_BYTES_MAX]);
    for frames in [data, interrupted, too_many_frames, too_long] {
        let input = [preface(), frames].concat();
        assert!(repair_authorities(&input, 7) == input);
    }
}

impl TestCall {
    /// Returns the frames. `authority_index` is the index of the newest `:authority` in the dynamic table.
    fn encode(&self, stream: u32, authority_index: u8) -> Vec<u8> {
        let mut block = self.name.clone();
        if block == [DYNAMIC_NAME] {
            block.push(authority_index - 0x3f);
        }
        block.extend(string(&self.authority, self.is_huffman));
        block.extend(other_headers(&self.authority));

        let mut fragments = Vec::from_iter(self.cuts.iter().map(|cut| block.split_off(cut.index(block.len() + 1))));
        let mut flags = 0;
        if self.has_priority {
            flags |= PRIORITY;
            block = [vec![0; PRIORITY_BYTES], block].concat();
        }
        if let Some(bytes) = self.padding_bytes {
            flags |= PADDED;
            block = [vec![bytes], block, vec![0; bytes.into()]].concat();
        }

        let end_flag = |rest: &[Vec<u8>]| if rest.is_empty() { END_HEADERS } else { 0 };
        let mut frames = frame(HEADERS, flags | end_flag(&fragments), stream, &block);
        while let Some(fragment) = fragments.pop() {
            frames.extend(frame(CONTINUATION, end_flag(&fragments), stream, &fragment));
        }
        frames
    }
}

fn test_call() -> impl Strategy<Value = TestCall> {
    let mut names = vec![vec![DYNAMIC_NAME]];
    // A header enters the table, does not, or must never do so.
    for kind in [0x40, 0x00, 0x10] {
        names.push(vec![kind | 1]);
        names.extend([false, true].map(|is_huffman| [vec![kind], string(":authority", is_huffman)].concat()));
    }
    let authority = r"[a/%:,?+#\[]{1,140}|a[{]|aa\\";
    (
        authority,
        prop::sample::select(names),
        any::<(bool, Option<u8>, bool)>(),
        vec(any::<Index>(), 0..BLOCK_FRAMES_MAX),
    )
        .prop_map(|(authority, name, (is_huffman, padding_bytes, has_priority), cuts)| TestCall {
            authority,
            name,
            is_huffman,
            padding_bytes,
            has_priority,
            cuts,
        })
}

/// Encodes POST, http, the path `/`, and a header `copy` that enters the table.
fn other_headers(copy: &str) -> Vec<u8> {
    [vec![0x83, 0x86, 0x84, 0x40], string("copy", false), string(copy, true)].concat()
}

/// Encodes a string of fewer than 255 bytes.
fn string(text: &str, is_huffman: bool) -> Vec<u8> {
    let (flag, bytes) = if is_huffman { (0x80, huffman(text)) } else { (0, text.into()) };
    let length = u8::try_from(bytes.len()).unwrap();
    let head = if length < 0x7f { vec![flag | length] } else { vec![flag | 0x7f, length - 0x7f] };
    [head, bytes].concat()
}

fn huffman(text: &str) -> Vec<u8> {
    let code = |character| CODES.split(' ').find_map(|entry| entry.strip_prefix(character)).unwrap();
    let bits = String::from_iter(text.chars().map(code)) + "1111111";
    (0..bits.len() / 8).map(|index| u8::from_str_radix(&bits[8 * index..][..8], 2).unwrap()).collect()
}

fn preface() -> Vec<u8> {
    [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".into(), frame(SETTINGS, 0, 0, &[])].concat()
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

const DATA: u8 = 0;
const SETTINGS: u8 = 4;

/// The first byte of a header that enters the table, and whose name has an index of 63 or more.
const DYNAMIC_NAME: u8 = 0x7f;

/// Some characters, each with its Huffman code (RFC 7541, appendix B).
const CODES: &str = "a00011 i00110 o00111 t01001 h100111 r101100 u101101 /011000 %010101 :1011100 y1111010 ,11111010 \
    ?1111111100 +11111111011 #111111111010 [1111111111011 {111111111111110 \\1111111111111110000";
