//! Addresses of servers, in the form `HOST:PORT`, and TCP connections to them.
//!
//! This file checks the form. `lookup.rs` resolves the name, and `race.rs` connects to the first of its IP addresses
//! that responds. Servers and clients use the same code.

use std::net::SocketAddr;

use crate::error::TcpError;

mod lookup;
mod race;

pub(crate) use lookup::{lookup, refresh};
pub(crate) use race::{ATTEMPT_DELAY, connect_tcp, first_success, probe_addresses};

/// Returns the port of an address `HOST:PORT`. The host is a name, an IPv4 address, or an IPv6 address in brackets. A
/// name is resolved again for each connection, so a server may move to another machine.
///
/// # Errors
/// The address has another form.
pub fn port_of(address: &str) -> Result<u16, TcpError> {
    let is_name =
        |host: &str| !host.is_empty() && host.bytes().all(|it| it.is_ascii_alphanumeric() || b".-_".contains(&it));
    let invalid = || TcpError::Address { address: address.into() };

    let (host, port) = address.rsplit_once(':').ok_or_else(invalid)?;
    // An IPv4 address passes as a name. Only an IPv6 address needs the parser of the standard library.
    let is_valid_host = is_name(host) || address.parse::<SocketAddr>().is_ok();
    if !is_valid_host {
        return Err(invalid());
    }
    port.parse().map_err(|_| invalid())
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
