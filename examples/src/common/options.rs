//! Options that the servers and the clients of a cluster have in common.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::PathBuf;

use raft_core::NodeId;
use raft_net_tcp::internals::port_of;
use raft_net_tcp::{Client, ClientOptions, Tls};

use super::values::{List, list};
use raft_net_kv::KvClient;

/// Options that servers, clients and the demo share.
#[derive(Clone, Debug, clap::Args)]
pub struct SharedArgs {
    /// Addresses of servers on multiple machines: 1=db1:8001,2=db2:8001
    ///
    /// Use this instead of --servers and --base-port. Servers that start without any data create a cluster with these
    /// members. After that, the list is only used to look up addresses, so update it when a server moves.
    ///
    /// A client needs only one address, which can belong to any server or to a load balancer, and can leave out the id.
    /// --endpoints is an alias for this option.
    #[arg(long, alias = "endpoints", value_name = "ID=HOST:PORT", value_parser = list(peer))]
    #[arg(help_heading = "Cluster")]
    peers: Vec<List<(NodeId, String)>>,
    /// Initial number of servers in the cluster
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=99))]
    #[arg(help_heading = "Cluster")]
    pub servers: u16,
    /// Server N listens on 127.0.0.1, port PORT + N
    #[arg(long, value_name = "PORT", default_value_t = 8000, help_heading = "Cluster")]
    pub base_port: u16,
    /// Cluster name
    ///
    /// Servers refuse connections from servers and clients that belong to a different cluster.
    #[arg(long, value_name = "NAME", default_value = KvClient::DEFAULT_CLUSTER, help_heading = "Cluster", hide_short_help = true)]
    pub cluster: String,
}

/// The certificate of a program.
#[derive(Clone, Debug, clap::Args)]
pub struct TlsArgs {
    /// Encrypt and authenticate all connections with this certificate
    ///
    /// Run `raftkv server certs DIR` to create all the files you need. The files are reloaded when they change.
    /// A server's --http port never uses TLS.
    #[arg(long, value_name = "FILE", help_heading = "Security", hide_short_help = true)]
    pub tls: Option<PathBuf>,
    /// Private key for the certificate [default: the --tls path with the extension .key]
    #[arg(long, value_name = "FILE", help_heading = "Security", hide_short_help = true)]
    pub tls_key: Option<PathBuf>,
    /// File with one or more CA certificates [default: ca.pem in the same directory as the --tls file]
    #[arg(long, value_name = "FILE", help_heading = "Security", hide_short_help = true)]
    pub tls_ca: Option<PathBuf>,
}

impl TlsArgs {
    /// Reads the certificate.
    pub fn load(&self) -> Result<Option<Tls>, String> {
        match (&self.tls, self.tls_key.as_deref(), self.tls_ca.as_deref()) {
            (None, None, None) => Ok(None),
            (None, ..) => Err("--tls-key and --tls-ca need the certificate: add --tls".into()),
            (Some(path), key, authority) => {
                Tls::from_paths(path, key, authority).map(Some).map_err(|error| format!("--tls: {error}"))
            }
        }
    }
}

fn peer(text: &str) -> Result<(NodeId, String), String> {
    if text.contains('=') { address_of_server(text) } else { Ok((Client::ANY_SERVER, host_and_port(text)?)) }
}

fn address_of_server(text: &str) -> Result<(NodeId, String), String> {
    let (id, address) = text.split_once('=').ok_or("write it as 4=127.0.0.1:9004")?;
    let id = id.trim().parse().ok().filter(|id| *id > 0).ok_or_else(|| format!("{id} is not a valid server id"))?;
    Ok((NodeId(id), host_and_port(address)?))
}

pub(crate) fn host_and_port(text: &str) -> Result<String, String> {
    let text = text.trim();
    port_of(text).map(|_| text.into()).map_err(|error| error.to_string())
}

pub(crate) fn etcd_port(text: &str) -> Result<u16, String> {
    if !cfg!(feature = "etcd") {
        return Err("this program was built without the etcd port. Add --features etcd to the cargo command".into());
    }
    text.parse().ok().filter(|port| *port > 0).ok_or_else(|| "a port is a number from 1 to 65535".into())
}

/// The highest id of a client.
pub const CLIENT_MAX: u16 = 999;

impl SharedArgs {
    /// The servers in all occurrences of `--peers`.
    #[must_use]
    pub fn peers(&self) -> Vec<(NodeId, String)> {
        self.peers.concat()
    }

    /// The listed servers.
    #[must_use]
    pub fn members(&self) -> Vec<NodeId> {
        if self.peers.is_empty() {
            return (1..=u64::from(self.servers)).map(NodeId).collect();
        }
        self.peers().iter().map(|(id, _)| *id).collect()
    }

    /// Only a client can do without the ids of the servers.
    pub(crate) fn check_ids(&self) -> Result<(), String> {
        let without_id = self.peers().into_iter().find(|(id, _)| *id == Client::ANY_SERVER);
        without_id
            .map_or(Ok(()), |(_, address)| Err(format!("--peers needs the id of each server: write it as 1={address}")))
    }

    /// The addresses of the listed servers. Fails if a port would be above 65535.
    pub fn addresses(&self) -> Result<Vec<(NodeId, String)>, String> {
        let peers = self.peers();
        let mut seen = BTreeSet::new();
        if let Some((id, _)) = peers.iter().find(|(id, _)| *id != Client::ANY_SERVER && !seen.insert(id)) {
            return Err(format!("--peers has server {id} twice"));
        }
        let ids: BTreeSet<NodeId> = self.members().into_iter().filter(|id| *id != Client::ANY_SERVER).collect();
        let without_id = peers.iter().filter(|(id, _)| *id == Client::ANY_SERVER).cloned();
        without_id.map(Ok).chain(ids.into_iter().map(|id| Ok((id, self.address(id)?)))).collect()
    }

    /// The address of a server. Fails if the port would be above 65535.
    pub fn address(&self, id: NodeId) -> Result<String, String> {
        if let Some((_, address)) = self.peers().into_iter().find(|(known, _)| *known == id) {
            return Ok(address);
        }
        if !self.peers.is_empty() {
            return Err(format!("--peers has no server {id}: also give its address with --advertise HOST:PORT"));
        }
        let offset = u16::try_from(id.0).map_err(|_| {
            format!("server {id} has no default port, because its id is above 65535: list the servers with --peers")
        })?;
        let port = self.base_port.checked_add(offset).ok_or_else(|| {
            format!("--base-port {} is too high: the port of server {id} would be above 65535", self.base_port)
        })?;
        Ok(format!("127.0.0.1:{port}"))
    }

    /// Checks that the demo has a server with this id.
    pub(crate) fn server_id(&self, id: impl Display) -> Result<u16, String> {
        let known = id.to_string().parse().ok().filter(|id| (1..=self.servers).contains(id));
        known.ok_or_else(|| format!("no server {id}: the ids are 1 to {}", self.servers))
    }

    /// A client of this cluster with this id, or the [default](ClientOptions::id) one. Fails like [`addresses`](Self::addresses).
    pub fn client(&self, id: impl Into<Option<u16>>, mut options: ClientOptions) -> Result<Client, String> {
        options.cluster = self.cluster.clone();
        options.id = id.into().map(u64::from);
        Ok(Client::new(self.addresses()?, options))
    }
}
