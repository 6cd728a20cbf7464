//! Messages, requests and responses in the frames of `raft-net-tcp`, for the benchmarks of the codec.

use raft_benches::group::NodeGroup;
use raft_benches::material;
use raft_core::message::Body;
use raft_core::{Digest, GroupId, LogIndex, Message, Term};
use raft_kv::internals::KvReply;
use raft_kv::store::OperationOutcome;
use raft_net_tcp::internals::frame::{self, FrameKind, FrameReader};
use raft_net_tcp::internals::protocol::{ClientRequest, RequestBody, Response, ResponseBody};
use raft_net_tcp::internals::{self, read_body};
use std::hint::black_box;
use std::sync::Arc;

/// A message between servers, or between a client and a server.
pub(crate) enum WireMessage {
    Append(Message),
    Request(Vec<u8>),
    Response(Response),
}

impl WireMessage {
    pub(crate) fn append(blocks: usize, bytes: usize) -> Self {
        let mut message = NodeGroup::new(3).append(blocks, bytes);
        if let Body::AppendEntries(append) = &mut message.body {
            append.prev_log_hash = Some(Arc::new(Digest([7; 32])));
        }
        Self::Append(message)
    }

    pub(crate) fn put(bytes: usize) -> Self {
        Self::Request(material::put(1, 1, material::key(1), bytes))
    }

    pub(crate) fn put_response() -> Self {
        let hash = Some(Digest([7; 32]));
        let reply = KvReply::Done { outcome: OperationOutcome::Applied { revision: 2 }.into(), height: 1, hash }
            .encode()
            .into();
        let body = ResponseBody::Applied { index: LogIndex(1), term: Term(1), hash, reply };
        Self::Response(Response { number: 1, body })
    }

    /// Each call of the result encodes this message.
    pub(crate) fn encoder(self) -> Box<dyn FnMut()> {
        let mut out = Vec::new();
        Box::new(move || {
            out.clear();
            self.encode(&mut out);
            black_box(&out);
        })
    }

    /// Each call of the result decodes this message.
    pub(crate) fn decoder(&self) -> Box<dyn FnMut()> {
        let bytes = self.bytes();
        let mut frames = FrameReader::new(frame::PEER_FRAME_BYTES_MAX);
        Box::new(move || {
            frames.read_buffer().extend_from_slice(&bytes);
            let body = read_body(frames.next_frame().unwrap().unwrap()).unwrap();
            assert!(!matches!(black_box(&body), internals::WireBody::Other));
        })
    }

    fn bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.encode(&mut bytes);
        bytes
    }

    fn encode(&self, out: &mut Vec<u8>) {
        let is_encoded = match self {
            Self::Append(message) => frame::encode_message_into(GroupId(0), message, frame::PEER_FRAME_BYTES_MAX, out),
            Self::Request(command) => {
                let request = ClientRequest { number: 1, body: RequestBody::Submit(command) };
                frame::encode_into(FrameKind::Request, &request, frame::CLIENT_FRAME_BYTES_MAX, out)
            }
            Self::Response(response) => {
                frame::encode_into(FrameKind::Response, response, frame::CLIENT_FRAME_BYTES_MAX, out)
            }
        };
        assert!(is_encoded);
    }
}
