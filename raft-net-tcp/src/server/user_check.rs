//! Keeps the other users of this machine away from a server without TLS.
//!
//! Such a server only listens on a loopback address, but every local user can reach that, and could read and erase the
//! data that the permissions of the files protect. The check also covers the connections that this server dials,
//! because any user can listen on the port of a member that is down, and would then be sent the log.

use std::any::Any;
use std::io;

use tokio::net::TcpStream;

use super::Endpoint;
use crate::system;
use crate::tls::Socket;

impl Endpoint {
    /// Returns whether a connection must be refused because its other side belongs to another user. Call it after that
    /// side's hello has arrived, because a socket has no owner until a process has accepted it. The lookup runs on the
    /// client thread with this number.
    ///
    /// # Errors
    /// The other side has closed the connection, so its user is no longer known.
    pub(super) async fn is_from_other_user(&self, socket: &Socket, thread: usize) -> io::Result<bool> {
        // TLS and a service's streams have other types, and authenticate the other side in their own ways.
        let Some(stream) = (&**socket as &dyn Any).downcast_ref::<TcpStream>() else { return Ok(false) };
        if self.tcp.options.insecure {
            return Ok(false);
        }
        let here = stream.local_addr()?;
        let there = stream.peer_addr()?;
        let lookup = self.host.run_on(thread, async move || system::is_socket_of_other_user(there, here));
        // The channel only fails while this server stops.
        let is_other = lookup.await.map_err(|_| io::ErrorKind::ConnectionAborted)??;
        // A reset leaves no socket to look up, but the bytes before it can still be read. This call fails after one.
        stream.peer_addr()?;
        Ok(is_other)
    }
}
