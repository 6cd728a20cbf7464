//! A workaround that accepts a call whose header `:authority` is a URL instead of a host.
//!
//! The Go client of etcd 3.4 sends that for `etcdctl --endpoints http://HOST:PORT endpoint status`, on a connection of
//! its own. The HTTP/2 library `h2` would reset the call. So the socket (`connection.rs`) passes its input through this
//! file, which renames the header to `user-agent` in the first call of a connection, before `h2` reads it.

/// Skips frames of HTTP/2 until the first one with headers, and repairs that. It gives up if that frame, or the head of
/// an earlier one, is split between two reads.
pub(super) struct AuthorityRepair {
    /// The offset of the next frame from the start of the next input; `None` once the work is done or given up.
    next_frame: Option<usize>,
}

impl AuthorityRepair {
    /// Returns a repair for a new connection. It does nothing unless the connection uses gRPC.
    pub(super) fn new(is_grpc: bool) -> Self {
        Self { next_frame: if is_grpc { Some(PREFACE_BYTES) } else { None } }
    }

    /// Repairs the header in place if these bytes contain it. Call this with all received bytes, in order.
    pub(super) fn apply(&mut self, received: &mut [u8]) {
        while let Some(start) = self.next_frame.take() {
            // The frame begins in a later read.
            if start >= received.len() {
                self.next_frame = Some(start - received.len());
                return;
            }

            // The head of a frame has 3 bytes for the length, 1 for the kind, 1 for flags and 4 for the stream.
            let Some([high, middle, low, kind, _, _, _, _, _, rest @ ..]) = received.get_mut(start..) else { return };
            let length = u32::from_be_bytes([0, *high, *middle, *low]) as usize;
            if *kind == HEADERS {
                if let Some(headers) = rest.get_mut(..length) {
                    rename_url(headers);
                }
                return;
            }
            self.next_frame = Some(start + FRAME_HEAD_BYTES + length);
        }
    }
}

/// Renames the first `:authority` whose value begins with `http://`.
///
/// The encoding of a header is HPACK (RFC 7541): the index of the name, the length of the value, and the value in a
/// Huffman code.
fn rename_url(headers: &mut [u8]) {
    let position = headers.windows(6).position(|bytes| matches!(bytes, [AUTHORITY, _, value @ ..] if value == HTTP));
    if let Some(name) = position.and_then(|position| headers.get_mut(position)) {
        *name = USER_AGENT;
    }
}

/// The fixed text that a client sends before its first frame (RFC 9113, section 3.4).
const PREFACE_BYTES: usize = 24;
const FRAME_HEAD_BYTES: usize = 9;

/// The kind of a frame with headers.
const HEADERS: u8 = 1;

/// The first bytes of the headers `:authority` and `user-agent` in HPACK. Both names have the same length, so the
/// compression tables of client and server keep the same size.
const AUTHORITY: u8 = 0x41;
const USER_AGENT: u8 = 0x7a;

/// The beginning of `http://` in the Huffman code.
const HTTP: [u8; 4] = [0x9d, 0x29, 0xae, 0xe3];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_headers_are_changed() {
        let frame = |kind, name| [&[0, 0, 6, kind, 0, 0, 0, 0, 1, name, 0x90][..], &HTTP].concat();
        let stream =
            |name| [vec![0; 24], frame(4, AUTHORITY), frame(HEADERS, name), frame(HEADERS, AUTHORITY)].concat();
        for split in [0, 18, 24, 35, 39, 54] {
            let mut repair = AuthorityRepair::new(true);
            let mut bytes = stream(AUTHORITY);
            let (first, second) = bytes.split_at_mut(split);
            [first, second].into_iter().for_each(|part| repair.apply(part));
            assert_eq!(bytes, stream(USER_AGENT), "{split}");
        }
    }
}
