//! Receives the bytes of one call's requests. `grpc.rs` or the gateway splits them into messages.
//!
//! HTTP/2 lets a client send one *window* of bytes before the server has read them. Our windows are large, so that
//! distant clients are fast (fault N16). But the memory budget does not count the bytes that the library `h2` holds. So
//! no call may leave them there: it reads them, lets a task read them, or discards them.

use bytes::Bytes;
use h2::RecvStream;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::spawn_local;
use tonic::Status;

use crate::etcd::connection::Reservation;
use crate::etcd::error;

/// The place from which a call gets its bytes.
pub(in crate::etcd) enum Source {
    /// The call reads from `h2` itself.
    Stream(RecvStream),
    /// A task reads from `h2`, and queues each piece with its reservation. The budget bounds the queue.
    ReadAhead(UnboundedReceiver<Result<(Bytes, Reservation), Status>>),
    /// The call needs no further input.
    Discarded,
}

impl Source {
    /// Returns the next piece of input, or `None` at the end. Dropping the future loses nothing.
    pub(in crate::etcd) async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        match self {
            Self::Stream(stream) => {
                let Ok(data) = stream.data().await? else { return Some(Err(error::cancelled())) };
                // This reopens the window, so that the client can send more.
                match stream.flow_control().release_capacity(data.len()) {
                    Ok(()) => Some(Ok(data)),
                    Err(_) => Some(Err(error::cancelled())),
                }
            }
            // The reservation of the piece ends here, because the caller counts the bytes from now on.
            Self::ReadAhead(queue) => Some(queue.recv().await?.map(|(data, _)| data)),
            Self::Discarded => None,
        }
    }

    /// Starts a task that reads while the call is busy. It counts the bytes for the connection of `call`.
    pub(in crate::etcd) fn read_ahead(&mut self, call: &Reservation) {
        let (sender, queue) = unbounded_channel();
        let mut stream = std::mem::replace(self, Self::ReadAhead(queue));
        let connection = call.connection.clone();
        spawn_local(async move {
            let forward = async {
                while let Some(received) = stream.next().await {
                    let data = received?;
                    let memory = connection.reservation();
                    memory.grow(data.len() + size_of::<(Bytes, Reservation)>())?;
                    // The copy frees the larger buffer that the frame is a part of.
                    drop(sender.send(Ok((Bytes::copy_from_slice(&data), memory))));
                }
                Ok::<(), Status>(())
            };
            tokio::select! {
                result = forward => {
                    if let Err(error) = result {
                        drop(sender.send(Err(error)));
                    }
                }
                // The call has ended.
                () = sender.closed() => {}
            }
        });
    }
}
