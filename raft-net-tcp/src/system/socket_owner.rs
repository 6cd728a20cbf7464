//! Asks Linux which user owns a TCP socket of this machine, with a `sock_diag` request for that one socket.

use std::io;
use std::net::{IpAddr, SocketAddr};

use netlink_bindings::builtin::Nlmsghdr;
use netlink_bindings::consts::NLM_F_REQUEST;
use netlink_bindings::inet_diag::{Msg, ReqV2, Sockid, TcpState};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, netlink, socket_with};

/// Returns whether the socket with these addresses belongs to neither root nor this process's user. Returns `false` if
/// the system can't tell, for example because the socket is on another machine.
///
/// # Errors
/// The socket has been closed, or this process has no file descriptor left for the request.
pub fn is_socket_of_other_user(address: SocketAddr, connected_to: SocketAddr) -> io::Result<bool> {
    match look_up(address, connected_to) {
        // A socket outlives its file, but Linux may then report root as its owner.
        Ok(Some(socket)) if socket.inode == 0 => Err(io::ErrorKind::NotConnected.into()),
        Ok(Some(socket)) => Ok(socket.uid != 0 && socket.uid != rustix::process::geteuid().as_raw()),
        // Other users can cause this error by opening many files or connections.
        Err(error @ (Errno::MFILE | Errno::NFILE)) => Err(error.into()),
        // A sandbox may forbid the request, and a kernel may lack support for it.
        Ok(None) | Err(_) => Ok(false),
    }
}

/// Returns the kernel's description of a connected socket, if it finds one.
fn look_up(address: SocketAddr, connected_to: SocketAddr) -> Result<Option<Msg>, Errno> {
    // The kernel responds while it handles the write, so the read never has to wait.
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let kernel = socket_with(AddressFamily::NETLINK, SocketType::DGRAM, flags, Some(netlink::SOCK_DIAG))?;
    rustix::io::write(&kernel, &request(address, connected_to))?;
    let mut buffer = [0; Nlmsghdr::len() + Msg::len()];
    rustix::io::read(&kernel, &mut buffer)?;

    let (header, body) = buffer.split_at(Nlmsghdr::len());
    let socket = Msg::new_from_zeroed(body);
    let is_found = Nlmsghdr::new_from_zeroed(header).r#type == SOCK_DIAG_BY_FAMILY;
    // If no connection matches, the kernel falls back to a listener on the same port.
    Ok(if is_found && socket.state != TcpState::Listen as u8 { Some(socket) } else { None })
}

fn request(address: SocketAddr, connected_to: SocketAddr) -> Vec<u8> {
    // Mapped addresses let one family cover both: the kernel then searches the IPv4 connections.
    let octets = |address: SocketAddr| match address.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    };
    let mut sockid = Sockid {
        src: octets(address),
        dst: octets(connected_to),
        r#if: LOOPBACK_INTERFACE,
        cookie: ANY_COOKIE,
        ..Sockid::default()
    };
    sockid.set_sport(address.port());
    sockid.set_dport(connected_to.port());
    let body = ReqV2 { family: AddressFamily::INET6.as_raw() as u8, protocol: IPPROTO_TCP, sockid, ..ReqV2::default() };
    let len = (Nlmsghdr::len() + ReqV2::len()) as u32;
    let header = Nlmsghdr { len, r#type: SOCK_DIAG_BY_FAMILY, flags: NLM_F_REQUEST as u16, ..Nlmsghdr::default() };
    [header.as_slice(), body.as_slice()].concat()
}

/// The message type of the request, and of a successful response.
const SOCK_DIAG_BY_FAMILY: u16 = 20;

const IPPROTO_TCP: u8 = 6;

/// The index of `lo` in every network namespace. A request with it also finds a socket that is bound to that device.
const LOOPBACK_INTERFACE: u32 = 1;

const ANY_COOKIE: [u8; 8] = [0xff; 8];

#[cfg(test)]
mod tests {
    use std::net::{Shutdown, TcpListener, TcpStream};
    use std::os::unix::fs::fchown;

    use super::*;

    const NOBODY: u32 = 65534;

    fn is_of_other_user(accepted: &TcpStream) -> io::Result<bool> {
        is_socket_of_other_user(accepted.peer_addr().unwrap(), accepted.local_addr().unwrap())
    }

    #[test]
    fn the_owner_is_found_in_both_address_families() {
        const MAPPED: &str = "::ffff:127.0.0.1";
        for (listen, dial) in [("127.0.0.1", "127.0.0.1"), ("127.0.0.1", MAPPED), (MAPPED, "127.0.0.1"), ("::1", "::1")]
        {
            let needs_ipv6 = listen.contains(':') || dial.contains(':');
            if needs_ipv6 && TcpListener::bind("[::1]:0").is_err() {
                continue;
            }
            let listener = TcpListener::bind((listen, 0)).unwrap();
            let client = TcpStream::connect((dial, listener.local_addr().unwrap().port())).unwrap();
            let (accepted, _) = listener.accept().unwrap();
            let found = look_up(accepted.peer_addr().unwrap(), accepted.local_addr().unwrap()).unwrap().unwrap();
            assert_eq!(found.uid, rustix::process::geteuid().as_raw());
            assert!(!is_of_other_user(&accepted).unwrap());

            // Only root can give a socket away.
            if rustix::process::geteuid().is_root() {
                fchown(&client, Some(NOBODY), None).unwrap();
                assert!(is_of_other_user(&accepted).unwrap(), "{dial} to {listen}");
                client.shutdown(Shutdown::Write).unwrap();
                assert!(is_of_other_user(&accepted).unwrap(), "{dial} to {listen}, half closed");
            }
        }
    }

    #[test]
    fn a_socket_that_is_bound_to_the_loopback_device_is_found() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        client.bind_device(Some(b"lo")).unwrap();
        client.connect(&listener.local_addr().unwrap().into()).unwrap();
        let (accepted, from) = listener.accept().unwrap();
        assert!(look_up(from, accepted.local_addr().unwrap()).unwrap().is_some());
    }

    #[test]
    fn a_closed_socket_does_not_count_as_that_of_root() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        drop(TcpStream::connect(listener.local_addr().unwrap()).unwrap());
        let (accepted, _) = listener.accept().unwrap();
        assert_eq!(is_of_other_user(&accepted).unwrap_err().kind(), io::ErrorKind::NotConnected);
    }

    #[test]
    fn a_connection_that_does_not_exist_has_no_owner() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        assert_eq!(look_up(address, address), Ok(None));
        drop(listener);
        assert!(!is_socket_of_other_user(address, address).unwrap());
    }
}
