//! The behaviour that gRPC clients expect of a server.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use super::*;

/// A connection that sends and receives single frames of HTTP/2.
pub(super) struct Frames(TcpStream);

pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
pub(super) const PING: u8 = 6;
pub(super) const GOAWAY: u8 = 7;
pub(super) const WINDOW_UPDATE: u8 = 8;

/// The header that marks a gRPC call, in HPACK.
const CONTENT_TYPE: &[u8] = b"\x0f\x10\x10application/grpc";

impl Frames {
    /// Also returns the settings of the server.
    pub(super) fn connect(port: u16) -> (Self, Vec<u8>) {
        let mut frames = Self(TcpStream::connect(("127.0.0.1", port)).unwrap());
        frames.0.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        frames.send([b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".into(), frame(SETTINGS, 0, 0, &[])]);
        let settings = frames.next(SETTINGS);
        frames.send([frame(SETTINGS, 1, 0, &[])]);
        (frames, settings)
    }

    pub(super) fn send(&mut self, frames: impl IntoIterator<Item = Vec<u8>>) {
        self.0.write_all(&Vec::from_iter(frames).concat()).unwrap();
    }

    /// Skips the frames of other kinds.
    pub(super) fn next(&mut self, kind: u8) -> Vec<u8> {
        loop {
            let mut head = [0; 9];
            self.0.read_exact(&mut head).unwrap();
            let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
            self.0.read_exact(&mut payload).unwrap();
            if head[3] == kind {
                return payload;
            }
            assert_ne!(head[3], GOAWAY, "{}", payload.escape_ascii());
        }
    }
}

pub(super) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// In HPACK: POST, http, the path, and the content type.
pub(super) fn call(stream: u32, method: &str) -> Vec<u8> {
    frame(HEADERS, 4, stream, &[&[0x83, 0x86, 4, method.len() as u8], method.as_bytes(), CONTENT_TYPE].concat())
}

#[test]
fn n16_a_connection_has_large_windows_and_survives_bursts() {
    let cluster = EtcdCluster::start(1, &[]);
    let (mut frames, settings) = Frames::connect(cluster.port(1));
    let size = |bytes: &[u8]| u32::from_be_bytes(*bytes.last_chunk().unwrap());
    assert!(size(settings.chunks(6).find(|setting| setting[1] == 4).unwrap()) > 8 << 20);
    assert!(size(&frames.next(WINDOW_UPDATE)) > 8 << 20);

    frames.send((1..10_000).step_by(2).flat_map(|id| [call(id, RANGE), frame(RESET, 0, id, &[0, 0, 0, 8])]));
    // The client grants no window for the responses, so most of these renewals wait.
    frames.send([call(10_001, KEEP_ALIVE), frame(DATA, 0, 10_001, &[0; 5]).repeat(80_000)]);
    frames.send([frame(PING, 0, 0, &[7; 8])]);
    assert_eq!(frames.next(PING), [7; 8]);
}

#[test]
fn n16_each_call_may_have_any_authority() {
    let cluster = EtcdCluster::start(1, &[]);
    let (mut frames, _) = Frames::connect(cluster.port(1));
    for (stream, authority) in [(1, "localhost"), (3, "a:2379,b:2379"), (5, "#initially=[http://a:2379]")] {
        // In HPACK: the authority, POST, http, the path `/`, and the content type.
        let headers =
            [&[0x41, authority.len() as u8], authority.as_bytes(), &[0x83, 0x86, 0x84], CONTENT_TYPE].concat();
        frames.send([frame(HEADERS, 4, stream, &headers)]);
        // A call that is reset gets no headers.
        frames.next(HEADERS);
    }
}

#[tokio::test]
async fn n16_a_call_ends_at_its_deadline() {
    let cluster = EtcdCluster::start(1, &[]);
    let mut etcd = cluster.connect(1).await;
    etcd.0.metadata.insert("grpc-timeout", "20m".parse().unwrap());
    let mut watch = etcd.0.open(WATCH).await.unwrap();
    assert_eq!(failure(in_time(watch.next::<()>()).await), "DeadlineExceeded: context deadline exceeded");
}

#[tokio::test]
async fn n16_a_write_returns_large_results_and_a_watch_splits_them() {
    let cluster = EtcdCluster::start(1, &[]);
    let etcd = cluster.connect(1).await;
    for key in ["k1", "k2", "k3"] {
        etcd.put(key, &"v".repeat(1_000_000)).await;
    }
    let read = RequestOp { request_range: Some(prefix("k")), ..Default::default() };
    let write = RequestOp { request_put: Some(put("k4", "")), ..Default::default() };
    let txn = TxnRequest { success: vec![read.clone(), write, read], ..Default::default() };
    let responses = etcd.0.call::<TxnResponse>(TXN, &txn).await.unwrap().responses;
    let ranges = responses.into_iter().filter_map(|response| response.response_range);
    assert_eq!(Vec::from_iter(ranges.map(|it| (it.kvs.len(), it.header.unwrap().revision))), [(3, 4), (4, 5)]);

    let mut watch = etcd.0.open(WATCH).await.unwrap();
    create_watch(&mut watch, WatchCreateRequest { fragment: true, ..watch_of("k", 0) }).await;
    let before = etcd.range(prefix("k")).await.kvs;
    let delete = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: true };
    assert!(etcd.0.call::<DeleteRangeResponse>(DELETE, &delete).await.unwrap().prev_kvs == before);
    for expected in [(1, true), (1, true), (2, false)] {
        let response = next_response(&mut watch).await;
        assert_eq!((response.events.len(), response.fragment), expected);
    }
}
