//! The codec for libraries whose messages support serde: bincode, with the same configuration as ours.

use std::cell::RefCell;

use bincode::config::{Configuration, Fixint, LittleEndian};
use bytes::Bytes;
use raft_typed::codec::encode_into;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};

use crate::frame::{self, ReceiveBuffer};
use crate::network::NetworkMessage;

const CONFIGURATION: Configuration<LittleEndian, Fixint> = bincode::config::legacy();

/// A message that is sent with this codec.
pub(crate) trait SerdeMessage: Serialize + DeserializeOwned {}

impl<M: SerdeMessage> NetworkMessage for M {
    type Reader = ReceiveBuffer;

    fn write(&self, stream: &mut Vec<u8>) {
        encode(self, stream);
    }

    fn read(buffer: &mut ReceiveBuffer, stream: &[u8], inbox: &mut Vec<Self>) {
        inbox.extend(buffer.receive(stream).map(decode));
    }
}

/// Encodes and decodes one message at a time, and reuses its buffers.
#[derive(Default)]
pub(crate) struct Loopback {
    stream: Vec<u8>,
    buffer: ReceiveBuffer,
}

impl Loopback {
    pub(crate) fn round_trip<T: Serialize + DeserializeOwned>(&mut self, message: &T) -> T {
        self.stream.clear();
        encode(message, &mut self.stream);
        decode(self.buffer.receive(&self.stream).next().unwrap())
    }
}

/// The payload of an entry. A decoded one shares the receive buffer, as it does with the codecs of raft-rs and ours. A
/// plain `Bytes` would cost another allocation and another copy.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct SharedPayload(pub(crate) Bytes);

impl<'de> Deserialize<'de> for SharedPayload {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let payload = <&[u8]>::deserialize(deserializer)?;
        Ok(Self(DECODED_FRAME.with_borrow(|content| content.slice_ref(payload))))
    }
}

thread_local! {
    /// The content of the frame that is being decoded, because serde can't pass it to `SharedPayload`.
    static DECODED_FRAME: RefCell<Bytes> = const { RefCell::new(Bytes::new()) };
}

fn encode(message: &impl Serialize, stream: &mut Vec<u8>) {
    frame::write(stream, |content| assert!(encode_into(message, content)));
}

fn decode<T: DeserializeOwned>(content: Bytes) -> T {
    DECODED_FRAME.set(content);
    let (message, _) =
        DECODED_FRAME.with_borrow(|content| bincode::serde::borrow_decode_from_slice(content, CONFIGURATION).unwrap());
    // Release the receive buffer, so that it can be reused.
    DECODED_FRAME.take();
    message
}
