//! The bytes of the requests of a call.
//!
//! The windows of HTTP/2 are large, for distant clients (fault N16). The budget does not count the bytes that `h2` holds, so no call may
//! leave them there: it reads them, lets a task read them, or discards them.

use bytes::Bytes;
use h2::RecvStream;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::spawn_local;
use tonic::Status;

use crate::etcd::connection::Reservation;
use crate::etcd::error;

pub(super) enum Source {
    Stream(RecvStream),
    ReadAhead(UnboundedReceiver<Result<(Bytes, Reservation), Status>>),
    Discarded,
}

impl Source {
    /// Returns `None` at the end. Dropping the future loses nothing.
    pub(super) async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        match self {
            Self::Stream(stream) => {
                let received = stream.data().await?;
                let released =
                    received.and_then(|data| stream.flow_control().release_capacity(data.len()).map(|()| data));
                Some(released.map_err(|_| error::cancelled()))
            }
            Self::ReadAhead(queue) => Some(queue.recv().await?.map(|(data, _)| data)),
            Self::Discarded => None,
        }
    }

    /// Starts a task that reads while the call is busy. It counts the bytes for the connection of `call`.
    pub(super) fn read_ahead(&mut self, call: &Reservation) {
        let (sender, queue) = unbounded_channel();
        let mut stream = std::mem::replace(self, Self::ReadAhead(queue));
        let connection = call.connection.clone();
        // The copy frees the larger buffer that the frame is a part of.
        let counted = move |data: Bytes| {
            let memory = connection.reservation();
            memory
                .grow(data.len() + size_of::<(Bytes, Reservation)>())
                .map(|()| (Bytes::copy_from_slice(&data), memory))
        };
        spawn_local(async move {
            let forward = async {
                while let Some(data) = stream.next().await {
                    drop(sender.send(Ok(counted(data?)?)));
                }
                Ok(())
            };
            tokio::select! {
                result = forward => result.unwrap_or_else(|error| drop(sender.send(Err(error)))),
                () = sender.closed() => {}
            }
        });
    }
}
