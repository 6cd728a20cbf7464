//! Frames for the messages of the other libraries. Like those of `raft-net-tcp`, they begin with the length and the
//! CRC-32C of their content, which the sender computes and the receiver verifies.

use std::iter;

use bytes::{Buf as _, Bytes, BytesMut};
use crc_fast::crc32_iscsi as crc32c;

/// Appends a frame whose content `encode` writes.
pub(crate) fn write(stream: &mut Vec<u8>, encode: impl FnOnce(&mut Vec<u8>)) {
    let start = stream.len();
    stream.extend_from_slice(&[0; PREFIX_BYTES]);
    encode(stream);
    let (prefix, content) = stream[start..].split_at_mut(PREFIX_BYTES);
    prefix[..4].copy_from_slice(&(content.len() as u32).to_le_bytes());
    prefix[4..].copy_from_slice(&crc32c(content).to_le_bytes());
}

/// The receive buffer of one replica.
pub(crate) struct ReceiveBuffer(BytesMut);

impl Default for ReceiveBuffer {
    fn default() -> Self {
        Self(BytesMut::with_capacity(ALLOCATION_BYTES_MIN))
    }
}

impl ReceiveBuffer {
    /// Copies a stream of complete frames once, as a socket does, and returns their contents.
    pub(crate) fn receive(&mut self, stream: &[u8]) -> impl Iterator<Item = Bytes> {
        self.0.extend_from_slice(stream);
        let mut received = self.0.split().freeze();
        iter::from_fn(move || {
            if received.is_empty() {
                return None;
            }
            let length = received.get_u32_le();
            let checksum = received.get_u32_le();
            let content = received.split_to(length as usize);
            assert_eq!(crc32c(&content), checksum, "a frame has a wrong checksum");
            Some(content)
        })
    }
}

const PREFIX_BYTES: usize = 8;

/// Small messages share an allocation of this size, as they do in `raft-net-tcp`.
const ALLOCATION_BYTES_MIN: usize = 16 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "wrong checksum")]
    fn a_damaged_frame_is_noticed() {
        let mut stream = Vec::new();
        write(&mut stream, |content| content.extend(b"message"));
        *stream.last_mut().unwrap() ^= 1;
        ReceiveBuffer::default().receive(&stream).for_each(drop);
    }
}
