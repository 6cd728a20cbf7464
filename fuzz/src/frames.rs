//! Target: the bytes that a server receives on a connection. The frames must not depend on how the bytes are split into
//! reads. Each parsed value must survive encoding and decoding, and a node must accept each Raft message without
//! panicking.

use bytes::BytesMut;
use raft_core::storage::Incarnation;
use raft_core::{Action, Config, Digest, Event, GroupId, LogIndex, MemStorage, Message, Node, NodeId, Storage};
use raft_net_tcp::internals::frame::{
    BufferUse, CLIENT_FRAME_BYTES_MAX, FrameError, FrameKind, FrameReader, WireFrame, encode_into,
};
use raft_net_tcp::internals::protocol::{ClientRequest, RequestBody, Response, ResponseBody};
use raft_net_tcp::internals::{WireBody, read_body};
use raft_typed::codec;

use crate::input::FuzzInput;
use crate::log::members;

/// Input: whether to correct checksums, bytes per read, the stream.
pub fn run(input: &[u8]) {
    let mut input = FuzzInput(input);
    let correct_checksums = input.number(1) % 2 == 1;
    let read_bytes = 1 + input.number(1) as usize;
    let mut stream = input.0.to_vec();
    if correct_checksums {
        correct(&mut stream);
    }
    let whole = frames(&stream, stream.len().max(1));
    assert_eq!(frames(&stream, read_bytes), whole);
    let mut node = node(1);
    for (kind, body) in &whole.0 {
        check(*kind, body, &mut node);
    }
}

/// Also returns the error at the end of the stream.
fn frames(stream: &[u8], read_bytes: usize) -> (Vec<(FrameKind, Vec<u8>)>, Option<FrameError>) {
    let mut reader = FrameReader::new(CLIENT_FRAME_BYTES_MAX);
    let mut frames = Vec::new();
    for read in stream.chunks(read_bytes) {
        reader.read_buffer().extend_from_slice(read);
        loop {
            match reader.next_frame() {
                Ok(Some(frame)) => frames.push((frame.kind, frame.body.to_vec())),
                Ok(None) => break,
                Err(error) => return (frames, Some(error)),
            }
        }
    }
    (frames, None)
}

fn check(kind: FrameKind, body: &[u8], node: &mut Node<MemStorage>) {
    match read_body(WireFrame { group: GroupId(0), kind, body, memory: BufferUse::Pool(&mut BytesMut::new()) }) {
        Ok(WireBody::Message(message)) => {
            assert_eq!(codec::decode::<Message>(&codec::encode(&message)).as_ref(), Ok(&message));
            // The server replaces the sender by the peer that was authenticated in the handshake.
            step_all(node, Message { from: NodeId(2), ..message }.into());
        }
        Ok(WireBody::Request(request)) => {
            assert_eq!(codec::decode::<ClientRequest<'_>>(&codec::encode(&request)), Ok(request))
        }
        Ok(WireBody::Response(response)) => {
            let again = codec::decode::<Response>(&codec::encode(&response));
            assert_eq!(again.as_ref(), Ok(&*response));
        }
        Ok(WireBody::Goodbye(_) | WireBody::Other) | Err(_) => {}
    }
}

/// Also performs the writes of the node. Returns the messages that it sends.
pub(crate) fn step_all(node: &mut Node<impl Storage>, event: Event) -> Vec<Message> {
    let mut events = vec![event];
    let mut sent = Vec::new();
    while let Some(event) = events.pop() {
        for action in node.step(event) {
            match action {
                Action::Send(message) => sent.push(message),
                Action::Persist(write) => {
                    events.push(Event::Persisted(write.id));
                    node.storage_mut().write(write).expect("a valid write");
                }
                _ => {}
            }
        }
    }
    sent
}

fn node(id: u64) -> Node<MemStorage> {
    Node::new(Config::new(NodeId(id)), MemStorage::new(members(), Incarnation::UNKNOWN)).expect("a new node")
}

/// Corrects the checksum of each frame, up to the first invalid length.
fn correct(mut stream: &mut [u8]) {
    while let Some((prefix, rest)) = stream.split_at_mut_checked(8) {
        let len = u32::from_le_bytes([prefix[0], prefix[1], prefix[2], prefix[3]]) as usize;
        let Some((checked, rest)) = rest.split_at_mut_checked(len) else { return };
        prefix[4..].copy_from_slice(&crc32c::crc32c(checked).to_le_bytes());
        stream = rest;
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let mut stream = vec![1, 200];
    assert!(encode_into(FrameKind::Ping, &(), 1 << 20, &mut stream));
    let requests = [
        RequestBody::Status,
        RequestBody::Submit(b"a command"),
        RequestBody::Query(b"a query"),
        RequestBody::Extension(b"a request"),
        RequestBody::Blocks { first: LogIndex(1), last: LogIndex(2) },
    ];
    for (body, number) in requests.into_iter().zip(1..) {
        assert!(encode_into(FrameKind::Request, &ClientRequest { number, body }, 1 << 20, &mut stream));
    }
    let answered = ResponseBody::Answered { index: LogIndex(1), hash: Some(Digest([1; 32])), reply: "a reply".into() };
    let responses = [answered, ResponseBody::Extension("a response".into()), ResponseBody::Compacted(LogIndex(2))];
    for (body, number) in responses.into_iter().zip(4..) {
        assert!(encode_into(FrameKind::Response, &Response { number, body }, 1 << 20, &mut stream));
    }
    for message in messages() {
        assert!(encode_into(FrameKind::Message, &message, 1 << 20, &mut stream));
    }
    let mut plain = stream.clone();
    plain[..2].copy_from_slice(&[0, 0]);
    vec![stream, plain]
}

fn messages() -> Vec<Message> {
    let mut nodes = [1, 2, 3].map(node);
    let mut sent = Vec::new();
    let mut waiting = step_all(&mut nodes[0], Event::Campaign);
    while sent.len() < 40
        && let Some(message) = waiting.pop()
    {
        sent.push(message.clone());
        waiting.extend(step_all(&mut nodes[message.to.0 as usize - 1], message.into()));
    }
    assert!(sent.len() > 5, "{sent:?}");
    sent
}
