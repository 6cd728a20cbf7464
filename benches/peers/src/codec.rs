//! The codec for libraries whose messages support serde: bincode, with the same configuration as ours.

use bincode::config::{Configuration, Fixint, LittleEndian};
use raft_typed::codec::encode_into;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::network::NetworkMessage;

const CONFIGURATION: Configuration<LittleEndian, Fixint> = bincode::config::legacy();

/// A message that is sent with this codec.
pub(crate) trait SerdeMessage: Serialize + DeserializeOwned {}

impl<M: SerdeMessage> NetworkMessage for M {
    type Reader = Vec<u8>;

    fn write(&self, stream: &mut Vec<u8>) {
        assert!(encode_into(self, stream));
    }

    fn read(received: &mut Vec<u8>, stream: &[u8], inbox: &mut Vec<Self>) {
        stream.clone_into(received);
        let mut left = received.as_slice();
        while !left.is_empty() {
            let (message, used) = bincode::serde::decode_from_slice(left, CONFIGURATION).unwrap();
            inbox.push(message);
            left = &left[used..];
        }
    }
}

pub(crate) fn round_trip<T: Serialize + DeserializeOwned>(value: &T) -> T {
    let mut stream = Vec::new();
    assert!(encode_into(value, &mut stream));
    let received = stream.clone();
    bincode::serde::decode_from_slice(&received, CONFIGURATION).unwrap().0
}
