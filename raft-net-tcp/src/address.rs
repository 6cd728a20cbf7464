//! Addresses of servers.

use std::net::SocketAddr;

use crate::error::TcpError;

mod lookup;
mod race;

pub(crate) use race::{ATTEMPT_DELAY, connect_tcp, connect_to_first, first_success};

/// Returns the port of an address `HOST:PORT`. The host is a name, an IPv4 address, or an IPv6 address in brackets. A name
/// is resolved again for each connection, so a server may move to another machine.
///
/// # Errors
/// The address has another form.
pub fn port_of(address: &str) -> Result<u16, TcpError> {
    let is_name =
        |host: &str| !host.is_empty() && host.bytes().all(|it| it.is_ascii_alphanumeric() || b".-_".contains(&it));
    let valid = address.rsplit_once(':').filter(|(host, _)| is_name(host) || address.parse::<SocketAddr>().is_ok());
    valid.and_then(|(_, port)| port.parse().ok()).ok_or_else(|| TcpError::Address { address: address.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_has_a_host_and_a_port() {
        for (text, port) in [("db1.example:8001", 8001), ("10.0.0.1:1", 1), ("[::1]:80", 80), ("localhost:0", 0)] {
            assert_eq!(port_of(text).unwrap(), port);
        }
        for text in ["", "db1", ":80", "db1:", "db1:x", "db1:65536", "::1:80", "http://db1:80", "a b:80"] {
            assert!(port_of(text).is_err(), "{text}");
        }
    }
}
