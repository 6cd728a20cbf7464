//! Names the options that would solve a problem, in hints about the status and in error messages.

use std::net::IpAddr;

use raft_core::NodeId;
use raft_core::config::SharedSettings;
use raft_core::error::{Mismatch, StartError};
use raft_core::status::{Readiness, Status};
use raft_kv::log::OpenError;
use raft_net_tcp::{Options, ServerError, TcpError};

use super::{ServerArgs, ports};
use crate::common::options::SharedArgs;
use crate::common::system;

pub(super) fn option_hints(args: &ServerArgs, status: &Status) -> Vec<String> {
    let mut hints = Vec::new();
    for (_, mismatch) in &status.refused {
        let Mismatch::Setting { name, .. } = mismatch else { continue };
        let options = match name.as_str() {
            SharedSettings::INITIAL_MEMBERS => "--servers or --peers",
            name if name.contains(SharedSettings::LEASES) => "--lease-drift-ms, --election-timeout-ms and --delay-ms",
            _ => continue,
        };
        hints.push(format!("the setting \"{name}\" depends on {options}"));
    }
    // A server that catches up passes through old configurations, whose members may be gone.
    if matches!(status.read_readiness, Readiness::Ready | Readiness::NoLeader) {
        hints.extend(short_list_hint(&args.shared, status));
    }
    hints
}

/// Reports that the list of servers lacks an initial member. Only an `add` stores an address, so that member has none.
fn short_list_hint(shared: &SharedArgs, status: &Status) -> Option<String> {
    let listed = shared.members();
    let is_missing =
        |id: &NodeId| *id != status.id && !listed.contains(id) && status.configuration.address(*id).is_none();
    let missing = status.configuration.members().into_iter().find(is_missing)?;
    Some(if shared.peers().is_empty() {
        format!("the cluster was created with more than {} servers: correct --servers", shared.servers)
    } else {
        format!("server {missing} is a member, but is not listed: correct --peers")
    })
}

/// Reports that the list of servers has one that is not a member. The servers compare their lists only until the
/// cluster exists, so a server that starts later is not refused for that.
pub(super) fn long_list_hint(shared: &SharedArgs, status: &Status) -> Option<String> {
    // A number of servers cannot leave out a removed one, unless that is the last.
    let (option, listed) = if shared.peers().is_empty() {
        ("--servers", vec![NodeId(shared.servers.into())])
    } else {
        ("--peers", shared.members())
    };
    let surplus = listed.into_iter().find(|id| !status.configuration.is_member(*id))?;
    Some(format!("server {surplus} is listed, but is not a member: `add` it, or correct {option}"))
}

/// Reports that other machines can reach the etcd port, but that the list of members sends them to their own loopback
/// address. That is no error, because it is right for a port that a container publishes on its host.
pub(super) fn loopback_url_hint(args: &ServerArgs, options: &Options) -> Option<String> {
    let port = args.etcd_port?;
    let ports = &args.client_ports;
    let is_open = !ports.client_listen.or(options.tcp.listen.map(|address| address.ip()))?.is_loopback();
    let has_own_url = !ports.etcd_advertise.is_empty() || ports.client_listen.is_some_and(|ip| !ip.is_unspecified());
    let (host, _) = options.raft.own_address()?.rsplit_once(':')?;
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
    let is_local = host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback() || ip.is_unspecified());
    if !is_open || has_own_url || !is_local {
        return None;
    }
    let scheme = if options.tcp.ports_use_tls() { "https" } else { "http" };
    Some(format!(
        "the list of members sends etcd clients to {host}:{port}, which fails in other containers and on other machines: \
         for those, add --etcd-advertise {scheme}://HOST:{port}"
    ))
}

/// Adds the names of the options that help.
pub(super) fn explain(args: &ServerArgs, error: &ServerError) -> String {
    match error {
        ServerError::Transport(cause) => {
            cause.downcast_ref().map_or_else(|| cause.to_string(), |error| explain_tcp(args, error))
        }
        ServerError::Start(StartError::NoMember { .. }) => no_member(args),
        ServerError::Storage(cause) if matches!(cause.downcast_ref(), Some(StartError::NoMember { .. })) => {
            no_member(args)
        }
        ServerError::Storage(cause) if matches!(cause.downcast_ref(), Some(OpenError::OtherGenesis { .. })) => format!(
            "{} has the files of a cluster with another name than {:?}: use the --cluster of its first start, or another \
             --data-dir for an empty cluster",
            args.data_dir.display(),
            args.shared.cluster
        ),
        ServerError::ZeroId if args.shared.peers().is_empty() => no_member(args),
        _ => error.to_string(),
    }
}

pub(super) fn explain_tcp(args: &ServerArgs, error: &TcpError) -> String {
    match error {
        TcpError::OtherServerMayRun { id, .. } | TcpError::OtherServerUnlisted { id } => {
            format!("{error}: add {id} to --assume-stopped ID,ID")
        }
        TcpError::Exposed { address, .. } => {
            format!("{}: {error} (use --tls, or add --insecure)", ports::option_of(args, *address))
        }
        TcpError::AddressInUse { address, .. } | TcpError::Listen { address, .. } => {
            format!("{}: {error}", ports::option_of(args, *address))
        }
        TcpError::SharedAuthority => format!("--client-tls-ca: {error}"),
        TcpError::OtherCertificate { .. } => format!("--tls: {error}"),
        _ => error.to_string(),
    }
}

/// Adds the cure to an error about permissions. In a container, the server has another user than the owner of a volume.
/// The directory, the certificates and a backup have different errors, which only share the text of the system.
pub(super) fn with_user(error: String) -> String {
    match system::user_id() {
        // The system has the same text for a port below 1024.
        Some(user) if error.contains("Permission denied") && !error.contains("listen") => {
            format!(
                "{error}. The server runs as user {user}: give it this path, for example with `chown -R {user} PATH`"
            )
        }
        _ => error,
    }
}

pub(super) fn no_member(ServerArgs { id, shared, .. }: &ServerArgs) -> String {
    let servers = shared.servers;
    if shared.peers().is_empty() {
        format!(
            "invalid id: the ids are 1 to {servers}. For a cluster of another size, use --servers; to add a server to a \
             cluster that is running, use a higher id and --join"
        )
    } else {
        format!("--peers has no server {id}: use --join if the cluster exists. For a new one, add it on all machines")
    }
}
