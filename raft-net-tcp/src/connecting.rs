//! Accepts and dials connections, and reads from them.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use raft_core::{NodeId, StateMachine, Storage};
use tokio::io::{AsyncRead, AsyncReadExt, ReadHalf, split};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, LocalSet, spawn_local, yield_now};
use tokio::time::{sleep, timeout};

use crate::connection::ConnectionId;
use crate::frame::{CLIENT_FRAME_BYTES_MAX, FrameKind, FrameReader, HANDSHAKE_FRAME_BYTES_MAX, PEER_FRAME_BYTES_MAX};
use crate::handshake::{self, HandshakeError, HandshakeRefusal, Hello, PROTOCOL_VERSION, PeerIdentity, Role};
use crate::hub::Hub;
use crate::notice::Notice;
use crate::peers::Backoff;
use crate::protocol::CloseReason;
use crate::tls::{self, Socket};

/// A task must not hold a borrow across an `await`.
pub(crate) type SharedHub<S, M> = Rc<RefCell<Hub<S, M>>>;

/// Accepts connections. If too many handshakes are pending, the oldest one is aborted, so that a flood of connections cannot
/// lock out others (fault N7).
pub(crate) async fn accept<S: Storage, M: StateMachine, H: Future<Output = ()> + 'static>(
    hub: SharedHub<S, M>,
    listener: TcpListener,
    handshakes_max: usize,
    mut handshake: impl FnMut(TcpStream, SocketAddr) -> H,
) {
    let mut handshakes: VecDeque<JoinHandle<()>> = VecDeque::new();
    loop {
        match listener.accept().await {
            Ok((socket, from)) => {
                handshakes.retain(|handshake| !handshake.is_finished());
                if handshakes.len() >= handshakes_max
                    && let Some(oldest) = handshakes.pop_front()
                {
                    oldest.abort();
                }
                handshakes.push_back(spawn_local(handshake(socket, from)));
                if handshakes.len() > handshakes_max / 2 {
                    // Lets the pending handshakes finish, before new ones displace them.
                    yield_now().await;
                }
            }
            Err(error) => {
                // Usually the process has too many open files. Pause instead of using a whole CPU.
                hub.borrow_mut().notice(Notice::AcceptFailed(error.to_string()));
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

pub(crate) async fn accept_peer<S: Storage + 'static, M: StateMachine + 'static>(
    hub: SharedHub<S, M>,
    client_tasks: Rc<LocalSet>,
    socket: TcpStream,
    from: SocketAddr,
) {
    let deadline = hub.borrow().config.connections.handshake_deadline;
    let mut frames = FrameReader::new(HANDSHAKE_FRAME_BYTES_MAX);
    let identified = timeout(deadline, accept_handshake(&hub, socket, &mut frames)).await;
    match identified.unwrap_or(Err(HandshakeError::Deadline)) {
        Ok((peer, socket)) => {
            let _entered = matches!(peer, PeerIdentity::Client { .. }).then(|| client_tasks.enter());
            start_reading(&hub, peer, socket, frames);
        }
        Err(error) => hub.borrow_mut().notice(Notice::Refused { from, reason: error.to_string() }),
    }
}

async fn accept_handshake<S: Storage, M: StateMachine>(
    hub: &SharedHub<S, M>,
    socket: TcpStream,
    frames: &mut FrameReader,
) -> Result<(PeerIdentity, Socket), HandshakeError> {
    let tls = hub.borrow().config.tls.clone();
    let (mut socket, owner) = tls::accept(tls.as_ref(), socket).await?;
    let hello = handshake::receive_hello(&mut socket, frames).await?;
    let response = hello.response(hub.borrow().id(), hub.borrow().final_history());
    let admitted = hub.borrow_mut().admit(&hello, owner);
    match admitted {
        Ok(peer) => {
            handshake::send(&mut socket, FrameKind::Hello, &response).await?;
            Ok((peer, socket))
        }
        Err(refusal) => handshake::refuse(&mut socket, refusal).await,
    }
}

pub(crate) async fn dial_members<S: Storage + 'static, M: StateMachine + 'static>(hub: SharedHub<S, M>) {
    let mut dialing: BTreeMap<NodeId, (String, JoinHandle<()>)> = BTreeMap::new();
    loop {
        let (wanted, changed) = hub.borrow().addresses();
        for (_, (_, task)) in dialing.extract_if(.., |peer, (address, _)| wanted.get(peer) != Some(address)) {
            task.abort();
        }
        for (peer, address) in wanted {
            dialing.entry(peer).or_insert_with(|| (address.clone(), spawn_local(dial(hub.clone(), peer, address))));
        }
        changed.notified().await;
    }
}

async fn dial<S: Storage + 'static, M: StateMachine + 'static>(hub: SharedHub<S, M>, peer: NodeId, address: String) {
    let (this, limits) = (hub.borrow().id(), hub.borrow().config.connections);
    let mut backoff = Backoff::new(limits.redial_min, limits.redial_max);
    let mut reported = None;
    loop {
        if !hub.borrow_mut().is_connected(peer) && peer > this {
            sleep(limits.redial_max.saturating_mul(2)).await;
        }
        if hub.borrow_mut().is_connected(peer) {
            sleep(limits.redial_max).await;
            continue;
        }
        let connected = timeout(limits.handshake_deadline, connect(&hub, peer, &address)).await;
        match connected.unwrap_or(Err(HandshakeError::Deadline)) {
            Ok((socket, frames)) => {
                reported = None;
                backoff.reset();
                drop(start_reading(&hub, PeerIdentity::Server(peer), socket, frames).await);
            }
            Err(error) => {
                let reason = error.to_string();
                if reported.as_ref() != Some(&reason) {
                    hub.borrow_mut().notice(Notice::PeerUnreachable { peer, reason: reason.clone() });
                    reported = Some(reason);
                }
                match error {
                    HandshakeError::Refused(HandshakeRefusal::UnknownServer { .. }) => sleep(NON_MEMBER_PAUSE).await,
                    HandshakeError::Refused(HandshakeRefusal::Repairing | HandshakeRefusal::WrongVersion { .. }) => {
                        hub.borrow_mut().replica.peer_cannot_greet();
                    }
                    _ => {}
                }
            }
        }
        sleep(backoff.pause()).await;
    }
}

async fn connect<S: Storage, M: StateMachine>(
    hub: &SharedHub<S, M>,
    peer: NodeId,
    address: &str,
) -> Result<(Socket, FrameReader), HandshakeError> {
    let hello = Hello {
        version: PROTOCOL_VERSION,
        cluster: hub.borrow().config.cluster,
        sender: u64::from(hub.borrow().id().0),
        receiver: Some(u64::from(peer.0)),
        role: Role::Server,
        history: hub.borrow().final_history(),
    };
    let tls = hub.borrow().config.tls.clone();
    let connection = handshake::connect(address, Some(peer), tls.as_ref(), hello).await?;
    Ok((connection.socket, connection.frames))
}

fn start_reading<S: Storage + 'static, M: StateMachine + 'static>(
    hub: &SharedHub<S, M>,
    peer: PeerIdentity,
    socket: Socket,
    mut frames: FrameReader,
) -> JoinHandle<()> {
    frames.set_cap(match peer {
        PeerIdentity::Server(_) => PEER_FRAME_BYTES_MAX,
        PeerIdentity::Client { .. } | PeerIdentity::Admin(_) => CLIENT_FRAME_BYTES_MAX,
    });
    let (reading, writing) = split(socket);
    let id = hub.borrow_mut().connect(peer, writing);
    let alarm = hub.borrow().alarm.clone();
    let reader = alarm.spawn(read(hub.clone(), peer, id, reading, frames));
    if let Some(connection) = hub.borrow_mut().connection_mut(peer, id) {
        connection.set_reader(reader.abort_handle());
    } else {
        reader.abort();
    }
    reader
}

async fn read<S: Storage, M: StateMachine>(
    hub: SharedHub<S, M>,
    peer: PeerIdentity,
    id: ConnectionId,
    mut socket: ReadHalf<Socket>,
    mut frames: FrameReader,
) {
    let mut share = (!matches!(peer, PeerIdentity::Server(_))).then(|| hub.borrow().buffers.share());
    let what = loop {
        // Handle frames before the first read: the handshake may have read more than the hello.
        let handled = hub.borrow_mut().on_bytes(peer, id, &mut frames);
        let buffer = frames.read_buffer();
        let is_too_large = share.as_mut().is_some_and(|share| !share.resize(buffer.len()));
        let no_memory =
            || CloseReason::Closed { what: "the server has no memory for this request: retry later".into() };
        if let Some(reason) = handled.err().or_else(|| is_too_large.then(no_memory)) {
            drop((frames, share));
            hub.borrow_mut().close(peer, id, &reason);
            drop(timeout(LINGER, discard(socket)).await);
            return;
        }
        match socket.read_buf(buffer).await {
            Ok(0) => break "by the other side".into(),
            Ok(_) => {}
            // The other side has closed a TLS connection without `close_notify`.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => break "by the other side".into(),
            Err(error) => break error.to_string(),
        }
    };
    hub.borrow_mut().disconnect(peer, id, CloseReason::Closed { what });
}

/// If a socket is closed with unread input, the operating system resets the connection, and the other side may not
/// receive our last message.
pub(crate) async fn discard(mut socket: impl AsyncRead + Unpin) {
    let mut scratch = [0; 4096];
    while socket.read(&mut scratch).await.is_ok_and(|count| count > 0) {}
}

/// Extra pause before dialing a server that refuses this one as a non-member.
const NON_MEMBER_PAUSE: Duration = Duration::from_secs(1);

pub(crate) const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

pub(crate) const LINGER: Duration = Duration::from_secs(1);
