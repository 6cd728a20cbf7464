//! Everything in this crate that differs between operating systems.

use std::time::Duration;

use tokio::net::TcpStream;

cfg_select! {
    target_os = "linux" => {
        mod socket_owner;
        pub use socket_owner::is_socket_of_other_user;
    }
    _ => {
        /// Only Linux reports the owner of a TCP socket.
        pub fn is_socket_of_other_user(
            _address: std::net::SocketAddr,
            _connected_to: std::net::SocketAddr,
        ) -> std::io::Result<bool> {
            Ok(false)
        }
    }
}

/// Whether a listener sets `SO_REUSEADDR`. A restarted server must get its port while the connections of its last run
/// are still in `TIME_WAIT`. Windows allows that anyway, and the option would let it take the port of a running server.
pub(crate) const REUSE_ADDRESS: bool = cfg!(unix);

/// How long the system repeats a refused connection before it reports the refusal.
pub(crate) const REFUSAL_DELAY: Duration = Duration::from_secs(if cfg!(windows) { 2 } else { 0 });

/// Returns the number of files that this process may have open.
pub(crate) fn open_files_max() -> usize {
    let limit: Option<u64> = cfg_select! {
        unix => rustix::process::getrlimit(rustix::process::Resource::Nofile).current,
        windows => None,
    };
    limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX)
}

/// Returns a second descriptor of a connection, which is registered with the runtime of this thread. `None` if the
/// process has no file descriptor left.
pub(crate) fn duplicate(stream: &TcpStream) -> Option<TcpStream> {
    // There, the duplicates of a socket share their notifications, so closing one could lose an event of the other.
    if cfg!(windows) {
        return None;
    }
    TcpStream::from_std(socket2::SockRef::from(stream).try_clone().ok()?.into()).ok()
}
