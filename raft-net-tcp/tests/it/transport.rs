//! Runs the conformance suite of `raft-core` against the TCP transport between servers.
//!
//! The test runs server 1, and acts as its peers 2 and 3:
//!
//! * To make server 1 send a message, the test sends the request to which this message is the response.
//! * A response proves that its request has arrived. The peer that receives the response is the sender that server 1
//!   has seen.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use raft_core::message::{AppendEntries, AppendEntriesResponse, Body, Entries, Heartbeat, HeartbeatResponse};
use raft_core::storage::{Incarnation, LineageId};
use raft_core::{LogIndex, Message, NodeId, Term};
use raft_net_tcp::Options;
use raft_net_tcp::internals::frame::{self, FrameKind, FrameReader};
use raft_net_tcp::internals::handshake::Role;
use raft_suite::TransportHarness;

use crate::cluster::{Log, PATIENCE, Running};
use crate::disk::Disk;
use crate::fake_server::{framed, hello};

const SERVER: NodeId = NodeId(1);
const LEADER: NodeId = NodeId(2);
const OTHER: NodeId = NodeId(3);

/// The lineage of the fake peers, which server 1 adopts.
const LINEAGE: LineageId = LineageId(77);

/// The term in which server 2 leads.
const TERM: Term = Term(5);

/// The term of requests from server 3. Server 1 responds in [`TERM`].
const OLD_TERM: Term = Term(4);

struct FakePeer {
    id: NodeId,
    socket: TcpStream,
    frames: FrameReader,
    /// The digest of the server's settings.
    settings: u64,
}

impl FakePeer {
    fn connect(id: NodeId, server: std::net::SocketAddr) -> Self {
        let mut socket = TcpStream::connect(server).unwrap();
        socket.set_nodelay(true).unwrap();
        socket.write_all(&hello(id.0, SERVER.0, Role::Server)).unwrap();
        let mut peer = Self { id, socket, frames: FrameReader::new(frame::PEER_FRAME_BYTES_MAX), settings: 0 };
        let begun = Instant::now();
        while peer.frames.next_frame().unwrap().is_none_or(|frame| frame.kind != FrameKind::Hello) {
            assert!(begun.elapsed() < PATIENCE, "no hello from the server");
            peer.read();
        }
        peer
    }

    /// The server answers a message with other settings by an opening greeting, and that one by a complete greeting.
    fn ask_for_greeting(&mut self) -> Message {
        self.send(self.id, Body::TimeoutNow);
        let opening = self.wait_for(|body| matches!(body, Body::Greeting28(_)));
        self.settings = opening.settings;
        self.send(self.id, opening.body);
        self.wait_for(|body| matches!(body, Body::Greeting(_)))
    }

    fn wait_for(&mut self, is_wanted: fn(&Body) -> bool) -> Message {
        let begun = Instant::now();
        loop {
            if let Some(greeting) = self.receive_all().into_iter().find(|message| is_wanted(&message.body)) {
                return greeting;
            }
            assert!(begun.elapsed() < PATIENCE, "no greeting from the server");
        }
    }

    fn read(&mut self) {
        let mut bytes = [0; 1 << 16];
        self.socket.set_nonblocking(true).unwrap();
        let read = self.socket.read(&mut bytes);
        self.socket.set_nonblocking(false).unwrap();
        match read {
            Ok(0) => panic!("the server has closed the connection of {}", self.id),
            Ok(count) => self.frames.read_buffer().extend_from_slice(&bytes[..count]),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => panic!("{}: {error}", self.id),
        }
    }

    fn receive(&mut self) -> Vec<Message> {
        // The server also greets its peers by itself, and asks for their versions.
        let is_response = |message: &Message| !message.body.is_greeting() && !matches!(message.body, Body::Cluster(_));
        self.receive_all().into_iter().filter(is_response).collect()
    }

    fn receive_all(&mut self) -> Vec<Message> {
        self.read();
        let mut messages = Vec::new();
        while let Some(frame) = self.frames.next_frame().unwrap() {
            if frame.kind == FrameKind::Message {
                messages.push(raft_typed::codec::decode(frame.body).unwrap());
            }
        }
        messages
    }

    /// Sends a request that claims to come from `from`, and returns it.
    fn send(&mut self, from: NodeId, body: Body) -> Message {
        let term = if self.id == LEADER { TERM } else { OLD_TERM };
        let message = Message { settings: self.settings, lineage: LINEAGE, ..Message::new(from, SERVER, term, body) };
        self.socket.write_all(&framed(FrameKind::Message, &message)).unwrap();
        message
    }
}

struct TcpHarness {
    _server: Running,
    settings: u64,
    incarnation: Incarnation,
    peers: BTreeMap<NodeId, FakePeer>,
    begun: Instant,
    requests: Vec<Message>,
}

impl TcpHarness {
    fn new() -> Self {
        // Servers with higher ids dial server 1, so their addresses are not used.
        let mut options = Options::new(SERVER, [(1, "127.0.0.1:0"), (2, "127.0.0.1:1"), (3, "127.0.0.1:1")], "unused");
        options.raft.client_threads = 4.try_into().unwrap();
        // The clock practically stands still: server 1 only responds.
        options.raft.election_timeout = Duration::from_hours(15);
        // The fake peers send no pings.
        options.tcp.connections.peer_idle_max = Duration::MAX;
        let _server = Running::start(options, Disk::default(), &Log::default());
        let address = _server.tcp.local_address().unwrap();
        let mut peers: BTreeMap<_, _> = [LEADER, OTHER].map(|id| (id, FakePeer::connect(id, address))).into();
        let Message { settings, from_incarnation: incarnation, .. } =
            peers.get_mut(&LEADER).unwrap().ask_for_greeting();
        peers.values_mut().for_each(|peer| peer.settings = settings);
        let mut harness = Self { _server, peers, settings, incarnation, begun: Instant::now(), requests: Vec::new() };
        // Server 1 must follow server 2 first.
        harness.request(LEADER, LEADER, Body::Heartbeat(Heartbeat { leader_commit: LogIndex(0), round: 0 }));
        while harness.receive().is_empty() {
            assert!(harness.begun.elapsed() < PATIENCE, "no response from the server");
        }
        harness
    }

    /// Sends a request on the connection of `by` that claims to come from `from`.
    fn request(&mut self, by: NodeId, from: NodeId, body: Body) {
        self.requests.push(self.peers.get_mut(&by).unwrap().send(from, body));
    }

    fn finish_request(&mut self, receiver: NodeId, response: &Message) -> Option<Message> {
        let is_match = |request: &Message| response_to(&request.body).as_ref() == Some(&response.body);
        let position = self.requests.iter().position(is_match)?;
        Some(Message { from: receiver, ..self.requests.swap_remove(position) })
    }
}

fn response_to(body: &Body) -> Option<Body> {
    match body {
        Body::Heartbeat(request) => {
            Some(Body::HeartbeatResponse(HeartbeatResponse { round: request.round, is_watched: true }))
        }
        Body::AppendEntries(request) => Some(rejection(request.prev_log_index)),
        _ => None,
    }
}

fn rejection(prev_log_index: LogIndex) -> Body {
    let rejected = AppendEntriesResponse::Rejected { prev_log_index, hint_index: LogIndex(0), hint_term: Term(0) };
    Body::AppendEntriesResponse(rejected)
}

fn request_for(body: &Body) -> Body {
    match body {
        Body::HeartbeatResponse(HeartbeatResponse { round, .. }) => {
            Body::Heartbeat(Heartbeat { leader_commit: LogIndex(0), round: *round })
        }
        Body::AppendEntriesResponse(AppendEntriesResponse::Rejected { prev_log_index, .. }) => {
            let prev_log_index = *prev_log_index;
            let prev_log_term = TERM;
            let prev_log_hash = None;
            let leader_commit = LogIndex(0);
            let entries = Entries::default();
            let request = AppendEntries { prev_log_index, prev_log_term, prev_log_hash, leader_commit, entries };
            Body::AppendEntries(request)
        }
        other => other.clone(),
    }
}

impl TransportHarness for TcpHarness {
    fn routes(&self) -> Vec<(NodeId, NodeId)> {
        vec![(SERVER, LEADER), (SERVER, OTHER), (LEADER, SERVER), (OTHER, SERVER)]
    }

    fn message(&mut self, from: NodeId, to: NodeId, number: u64) -> Message {
        // The response to a heartbeat of an old term does not repeat its round.
        let response = if number.is_multiple_of(2) && ![from, to].contains(&OTHER) {
            Body::HeartbeatResponse(HeartbeatResponse { round: number, is_watched: true })
        } else {
            rejection(LogIndex(number))
        };
        if from == SERVER {
            let message = Message::new(from, to, TERM, response);
            return Message {
                settings: self.settings,
                lineage: LINEAGE,
                from_incarnation: self.incarnation,
                ..message
            };
        }
        let term = if from == LEADER { TERM } else { OLD_TERM };
        Message { settings: self.settings, lineage: LINEAGE, ..Message::new(from, to, term, request_for(&response)) }
    }

    fn send(&mut self, by: NodeId, message: Message) {
        if by == SERVER {
            self.peers.get_mut(&message.to).unwrap().send(message.to, request_for(&message.body));
        } else {
            self.request(by, message.from, message.body);
        }
    }

    fn receive(&mut self) -> Vec<(NodeId, Message)> {
        let mut arrived = Vec::new();
        for id in [LEADER, OTHER] {
            for message in self.peers.get_mut(&id).unwrap().receive() {
                match self.finish_request(id, &message) {
                    Some(request) => arrived.push((SERVER, request)),
                    None => arrived.push((id, message)),
                }
            }
        }
        if arrived.is_empty() {
            std::thread::sleep(Duration::from_micros(100));
        }
        arrived
    }

    fn clock(&self) -> Duration {
        self.begun.elapsed()
    }
}

#[test]
fn the_tcp_transport_fulfils_its_contract() {
    raft_suite::transport(TcpHarness::new());
}
