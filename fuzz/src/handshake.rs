//! Target: the first bytes that a server receives from a client, and a client from a server.

use raft_core::{GroupId, NodeId};
use raft_net_tcp::internals::frame::{FrameKind, HANDSHAKE_FRAME_BYTES_MAX, encode_into};
use raft_net_tcp::internals::handshake::{HandshakeRefusal, Hello, OLDEST_PROTOCOL_VERSION, PROTOCOL_VERSION, Role};
use raft_net_tcp::internals::{admit, dial};

use crate::input::FuzzInput;

const CLUSTER: [u8; 16] = [7; 16];

const fn hello(sender: u64, receiver: Option<u64>, role: Role) -> Hello {
    Hello { version: PROTOCOL_VERSION, cluster: CLUSTER, sender, receiver, role, group: GroupId(0), process: 1 }
}

/// Input: whether to put the other bytes into a valid frame, and the bytes.
pub fn run(input: &[u8]) {
    let mut input = FuzzInput(input);
    let stream = if input.number(1) % 2 == 1 {
        let mut checked = vec![0, 0, 0, 0, 0, 0, 0, 0, FrameKind::Hello as u8];
        checked.extend(input.0);
        let length = (checked.len() as u32).to_le_bytes();
        [&length[..], &crc32c::crc32c(&checked).to_le_bytes()[..], &checked[..]].concat()
    } else {
        input.0.to_vec()
    };
    if let Ok(hello) = admit(&stream, CLUSTER, NodeId(1)) {
        assert!((OLDEST_PROTOCOL_VERSION..=PROTOCOL_VERSION).contains(&hello.version));
        assert_eq!(hello.cluster, CLUSTER);
        assert!(hello.receiver.is_none_or(|receiver| receiver == 1));
        assert!(hello.role != Role::Server || hello.sender != 1 && hello.receiver.is_some());
    }
    let answer = dial(&stream, &hello(9, Some(1), Role::Client));
    assert!(answer.is_err() || answer.is_ok_and(|server| server == 1));
}

pub fn seeds() -> Vec<Vec<u8>> {
    let frame = |kind, hello: &Hello| {
        let mut seed = vec![0];
        assert!(encode_into(kind, hello, HANDSHAKE_FRAME_BYTES_MAX, &mut seed));
        seed
    };
    let server = frame(FrameKind::Hello, &hello(2, Some(1), Role::Server));
    let body = [&[1][..], &server[18..]].concat();
    let answer = frame(FrameKind::Hello, &hello(1, Some(9), Role::Server));
    let mut refusal = vec![0];
    assert!(encode_into(FrameKind::Refusal, &HandshakeRefusal::WrongCluster, HANDSHAKE_FRAME_BYTES_MAX, &mut refusal));
    vec![server, body, answer, refusal, frame(FrameKind::Hello, &hello(2, None, Role::Client))]
}
