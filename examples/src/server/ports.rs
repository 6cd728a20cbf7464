//! Relates the ports of a server to the options that set them.

use std::net::SocketAddr;

use super::ServerArgs;

/// Returns the option that has set the address of the server's own port.
pub(super) fn own_option(args: &ServerArgs) -> &'static str {
    match (args.listen, &args.advertise) {
        (Some(_), _) => "--listen",
        (None, Some(_)) => "--advertise",
        (None, None) if args.shared.peers().is_empty() => "--base-port",
        (None, None) => "--peers",
    }
}

/// Returns the option that has set one of the server's addresses.
pub(super) fn option_of(args: &ServerArgs, address: SocketAddr) -> &'static str {
    let mut others = other_ports(args, Some(address));
    others.find(|(_, other)| *other == address).map_or_else(|| own_option(args), |(option, _)| option)
}

/// Fails if the server would need a port twice. `own` is the address of its own port.
pub(super) fn check_distinct(args: &ServerArgs, own: Option<SocketAddr>) -> Result<(), String> {
    let all: Vec<_> = own.map(|own| (own_option(args), own)).into_iter().chain(other_ports(args, own)).collect();
    for (count, (second, address)) in all.iter().enumerate() {
        if let Some((first, _)) = all.iter().take(count).find(|(_, earlier)| overlap(*earlier, *address)) {
            return Err(format!("{first} and {second} both need port {}: change one of them", address.port()));
        }
    }
    Ok(())
}

/// Returns the further ports. By default, those for Redis and etcd clients have the IP address of `own`.
fn other_ports(args: &ServerArgs, own: Option<SocketAddr>) -> impl Iterator<Item = (&'static str, SocketAddr)> {
    let ip = args.client_ports.client_listen.or(own.map(|own| own.ip()));
    let at = |port: Option<u16>| Some(SocketAddr::new(ip?, port?));
    let ports = [("--http", args.http), ("--resp-port", at(args.resp_port)), ("--etcd-port", at(args.etcd_port))];
    ports.into_iter().filter_map(|(option, address)| Some((option, address?)))
}

/// For port 0, the system chooses a free one.
fn overlap(one: SocketAddr, other: SocketAddr) -> bool {
    let has_wildcard = one.is_ipv4() == other.is_ipv4() && (one.ip().is_unspecified() || other.ip().is_unspecified());
    one.port() == other.port() && one.port() != 0 && (one.ip() == other.ip() || has_wildcard)
}
