//! The address and the certificates of the ports for Redis and etcd clients.

use std::net::IpAddr;
use std::path::PathBuf;

use raft_net_tcp::internals::port_of;
use raft_net_tcp::port::{PortSecurity, PortTls};

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ClientPortArgs {
    /// Open the Redis and etcd ports on this address, for example 0.0.0.0 [default: that of --listen]
    #[arg(long, value_name = "IP", help_heading = "Redis and etcd", hide_short_help = true)]
    pub(super) client_listen: Option<IpAddr>,
    /// A separate certificate for the Redis and etcd ports. It is read again when it changes [default: the certificate and the
    /// authority of --tls]
    #[arg(long, value_name = "FILE", help_heading = "Redis and etcd", hide_short_help = true)]
    client_tls: Option<PathBuf>,
    /// Its private key [default: the file of --client-tls, with the extension .key]
    #[arg(long, value_name = "FILE", help_heading = "Redis and etcd", hide_short_help = true)]
    client_tls_key: Option<PathBuf>,
    /// Redis and etcd clients need a certificate of this authority. With only --client-tls, they need a password instead, unless the
    /// ports have a loopback address
    #[arg(long, value_name = "FILE", help_heading = "Redis and etcd", hide_short_help = true)]
    client_tls_ca: Option<PathBuf>,
    /// Use no TLS on the Redis and etcd ports, in spite of --tls
    #[arg(long, help_heading = "Redis and etcd", hide_short_help = true)]
    client_plain: bool,
    /// etcd clients reach this server at these URLs, which `member list` shows [default: the host of --client-listen or of this
    /// server, and --etcd-port]
    #[arg(long, value_name = "URL", value_delimiter = ',', value_parser = url)]
    #[arg(help_heading = "Redis and etcd", hide_short_help = true)]
    pub(super) etcd_advertise: Vec<String>,
}

impl ClientPortArgs {
    /// Reads the certificate.
    pub(super) fn security(&self) -> Result<PortSecurity, String> {
        match (&self.client_tls, self.client_tls_key.as_deref(), self.client_tls_ca.as_deref()) {
            (None, None, None) if self.client_plain => Ok(PortSecurity::Plain),
            (None, None, None) => Ok(PortSecurity::Inherited),
            (None, ..) => Err("--client-tls-key and --client-tls-ca need the certificate: add --client-tls".into()),
            _ if self.client_plain => Err("--client-plain contradicts --client-tls: remove one of them".into()),
            (Some(path), key, authority) => PortTls::from_paths(path, key, authority)
                .map(PortSecurity::Separate)
                .map_err(|error| format!("--client-tls: {error}")),
        }
    }
}

fn url(text: &str) -> Result<String, &'static str> {
    match text.split_once("://") {
        Some(("http" | "https", address)) if port_of(address).is_ok() => Ok(text.into()),
        _ => Err("write it as https://db1.example:2379"),
    }
}
