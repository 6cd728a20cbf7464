//! The frames of HTTP/2 (RFC 9113, §4.1 and §6).

pub(crate) struct Frame<'a> {
    pub(crate) kind: u8,
    pub(crate) flags: u8,
    pub(crate) stream: u32,
    pub(crate) payload: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Returns the first frame and the bytes after it, or `None` if the frame is incomplete.
    pub(crate) fn decode(input: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let (&[high, middle, low, kind, flags, stream @ ..], rest) = input.split_first_chunk::<9>()?;
        let (payload, rest) = rest.split_at_checked(u32::from_be_bytes([0, high, middle, low]) as usize)?;
        Some((Self { kind, flags, stream: u32::from_be_bytes(stream), payload }, rest))
    }

    pub(crate) fn encode(&self, output: &mut Vec<u8>) {
        let [_, high, middle, low] = (self.payload.len() as u32).to_be_bytes();
        output.extend([high, middle, low, self.kind, self.flags]);
        output.extend(self.stream.to_be_bytes());
        output.extend(self.payload);
    }
}

// Kinds.
pub(crate) const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
pub(crate) const RST_STREAM: u8 = 3;
pub(crate) const SETTINGS: u8 = 4;
pub(crate) const PING: u8 = 6;
pub(crate) const GOAWAY: u8 = 7;
pub(crate) const WINDOW_UPDATE: u8 = 8;

// Flags.
pub(crate) const ACK: u8 = 1;
pub(crate) const END_STREAM: u8 = 1;
pub(crate) const END_HEADERS: u8 = 4;

/// The stream id of frames that apply to the whole connection.
pub(crate) const CONNECTION: u32 = 0;
