//! Serves a connection that uses HTTP/2. `connection.rs` calls `serve`.
//!
//! The crate `h2` implements the protocol. Each call is one of its streams, and gets a task of its own. A proxy mixes
//! the requests of all its clients on one connection, so each stream goes to either `grpc.rs` or the gateway.

use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use h2::server::Builder;
use h2::{Reason, SendStream};
use raft_net_tcp::internals::StopGuard;
use tokio::task::coop::consume_budget;
use tokio::task::spawn_local;
use tokio::time::timeout;
use tonic::Status;

use super::call::reserve_call;
use super::connection::{Connection, HEAD_BYTES_MAX, Payload, SharedSocket};
use super::grpc::{self, GrpcOutput};
use super::{error, gateway};

mod buffered_socket;
mod source;

use buffered_socket::BufferedSocket;
pub(super) use source::Source;

/// A connection of HTTP/2, which yields the calls of the client.
type Calls = h2::server::Connection<BufferedSocket, Payload>;

/// Serves the calls of a connection until it ends. If the server stops, the accepted calls are completed first.
pub(super) async fn serve(connection: &Rc<Connection>, socket: SharedSocket, stop: &mut StopGuard) {
    let socket = BufferedSocket::new(socket, connection.reservation());
    let handshake = Builder::new()
        .max_concurrent_streams(CALLS_MAX)
        // By default, `h2` closes a connection after a burst of cancellations or of small frames. But an ordinary
        // client may cancel all its calls, or renew all its leases, at once (fault N16). The input per time slice
        // limits both instead.
        .max_pending_accept_reset_streams(usize::MAX)
        .data_frame_budget(WINDOW_BYTES as usize)
        .max_header_list_size(HEAD_BYTES_MAX as u32)
        .initial_connection_window_size(WINDOW_BYTES)
        .initial_window_size(WINDOW_BYTES)
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .handshake(socket.clone());
    connection.readable_bytes.set(INPUT_BYTES_PER_TIME_SLICE);
    let Ok(mut calls) = handshake.await else { return };

    tokio::select! {
        () = serve_until_closed(connection, &socket, &mut calls) => return,
        () = stop.requested() => {}
    }

    // The server stops. This sends GOAWAY, and accepts calls until the client has confirmed it, so that calls on their
    // way do not fail (fault K3).
    calls.graceful_shutdown();
    while timeout(ROUND_TRIP_MAX, accept_all(connection, &socket, &mut calls)).await.is_err() {
        // An idle client may not read its socket, and then never confirms. It has no call to lose.
        if !calls.has_streams() {
            calls.abrupt_shutdown(Reason::NO_ERROR);
            return accept_all(connection, &socket, &mut calls).await;
        }
    }

    // Input to a closed socket would reset the connection, and discard the last responses. So the client gets a moment
    // to close first.
    drop(timeout(ROUND_TRIP_MAX, connection.discard_input()).await);
}

/// Serves the calls of a connection until it ends, and sends GOAWAY if the client should try another server.
async fn serve_until_closed(connection: &Rc<Connection>, socket: &BufferedSocket, calls: &mut Calls) {
    tokio::select! {
        () = accept_all(connection, socket, calls) => return,
        () = connection.reconnect.due(&connection.server) => {}
    }

    // Unlike a stop, this has no deadline, so running calls such as a backup can take as long as they need.
    calls.graceful_shutdown();
    accept_all(connection, socket, calls).await;
    // The kernel may still hold megabytes for a slow client, and would discard them if input reached a closed socket.
    connection.discard_input().await;
}

/// Drives the connection, and starts a task for each new call. Returns when the connection has ended. Dropping the
/// future loses nothing.
async fn accept_all(connection: &Rc<Connection>, socket: &BufferedSocket, calls: &mut Calls) {
    // `h2` reads all available input before it returns a call, and the budget does not count its buffers. So the socket
    // pauses after a fixed amount of input, until the calls in it are accepted, and their tasks have run.
    let mut poll_accept = |context: &mut Context<'_>| {
        let accepted = calls.poll_accept(context);
        // Only a failed send ends the connection. A full socket wakes this task later, and calls are accepted
        // meanwhile.
        let sent = socket.poll_send(context);
        if let Poll::Ready(Err(_)) = sent {
            return Poll::Ready(None);
        }

        // All calls so far are accepted, so the next time slice of input may follow.
        if accepted.is_pending() {
            let was_paused = connection.readable_bytes.replace(INPUT_BYTES_PER_TIME_SLICE) == 0;
            // A paused socket has registered no waker, so this task must wake itself.
            if was_paused {
                context.waker().wake_by_ref();
            }
        }
        accepted
    };

    while let Some(Ok((request, respond))) = poll_fn(&mut poll_accept).await {
        // Without the boxes, Tokio would copy the state of a call several times.
        match (reserve_call(connection), grpc::is_call(&request)) {
            (Ok(memory), true) => drop(spawn_local(Box::pin(grpc::handle(request, GrpcOutput::new(respond), memory)))),
            (Ok(memory), false) => drop(spawn_local(Box::pin(gateway::http2::handle(request, respond, memory)))),
            (Err(error), true) => GrpcOutput::new(respond).finish(Err(error)),
            (Err(error), false) => gateway::http2::refuse(respond, &error),
        }
        consume_budget().await;
    }
}

/// Waits while the client does not read the earlier responses on this stream.
pub(super) async fn wait_for_room(stream: &mut SendStream<Payload>) -> Result<(), Status> {
    // `h2` would queue any amount. Room for one byte shows that it has sent most of the earlier responses.
    stream.reserve_capacity(1);
    while stream.capacity() == 0 {
        let Some(Ok(_)) = poll_fn(|context| stream.poll_capacity(context)).await else {
            return Err(error::cancelled());
        };
    }
    Ok(())
}

/// The most concurrent calls per connection. It is high, because a client waits without an error at this limit. The
/// memory budget should end first.
const CALLS_MAX: u32 = 1 << 17;

/// The input that a client may send per round trip. The window of etcd grows to the same size.
const WINDOW_BYTES: u32 = 16 << 20;

/// The input after which the socket pauses. `h2` holds about this much per connection, which the budget does not count.
const INPUT_BYTES_PER_TIME_SLICE: usize = 64 << 10;

/// How long a stopping server waits for a reaction of the client.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);

/// A stream takes no further response while this much of it is unsent.
const SEND_BUFFER_BYTES: usize = 64 << 10;
