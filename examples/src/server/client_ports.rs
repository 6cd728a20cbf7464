//! The address and the certificates of the ports for Redis and etcd clients.

use std::net::IpAddr;
use std::path::PathBuf;

use raft_net_tcp::internals::port_of;
use raft_net_tcp::port::{PortSecurity, PortTls};

use crate::common::values::{List, list};

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ClientPortArgs {
    /// IP address for the Redis and etcd ports to listen on, such as 0.0.0.0 [default: the same as for --listen]
    #[arg(long, value_name = "IP", help_heading = "Redis and etcd", hide_short_help = true)]
    pub(super) client_listen: Option<IpAddr>,
    /// Use a separate certificate for the Redis and etcd ports [default: the certificate and CA used for --tls]
    ///
    /// The certificate is reloaded when it changes.
    #[arg(long, value_name = "FILE", help_heading = "Redis and etcd", hide_short_help = true)]
    client_tls: Option<PathBuf>,
    /// Private key for --client-tls [default: the --client-tls path with the extension .key]
    #[arg(long, value_name = "FILE", help_heading = "Redis and etcd", hide_short_help = true)]
    client_tls_key: Option<PathBuf>,
    /// Require Redis and etcd clients to present a certificate from this CA
    ///
    /// This option requires --client-tls. If you use --client-tls on its own, clients need a password instead, unless
    /// the ports listen on a loopback address.
    #[arg(long, value_name = "FILE", help_heading = "Redis and etcd", hide_short_help = true)]
    client_tls_ca: Option<PathBuf>,
    /// Disable TLS on the Redis and etcd ports, even if --tls is set
    #[arg(long, help_heading = "Redis and etcd", hide_short_help = true)]
    client_plain: bool,
    /// URLs that etcd clients use to reach this server, as shown by `member list`
    ///
    /// By default, the URL combines the --client-listen address or this server's own host with --etcd-port.
    #[arg(long, value_name = "URL", value_parser = list(url))]
    #[arg(help_heading = "Redis and etcd", hide_short_help = true)]
    pub(super) etcd_advertise: Vec<List<String>>,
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
