//! The checks before a server starts. They open no port, take no lock and change no file, so `--check-config` can make
//! them beside the running server.

use std::net::SocketAddr;

use raft_net_tcp::Options;
use raft_net_tcp::internals::check_start;

use super::advice::{explain, explain_tcp, loopback_url_hint};
use super::library_options::options;
use super::{ServerArgs, etcd_volume, memory, ports};
use crate::cli::environment::ignored_variables;
use crate::common::cluster_name;

/// Returns the library's options, unless the server can't start with them.
pub(super) fn checked_options(args: &ServerArgs) -> Result<Options, String> {
    if args.lease_drift_ms.is_some_and(|drift| u64::from(drift) > args.election_timeout_ms) {
        return Err("--lease-drift-ms must not exceed --election-timeout-ms".into());
    }
    let is_recovery = args.restore.is_some() || args.force_new_cluster;
    if args.check_config && is_recovery {
        return Err("--check-config only checks a normal start: leave out --restore and --force-new-cluster".into());
    }
    if let Some(file) = args.data_dir.ancestors().find(|path| path.is_file()) {
        return Err(format!("--data-dir: {} is a file, not a directory", file.display()));
    }
    let options = options(args)?;
    if args.restore.is_none() {
        etcd_volume::check(&args.data_dir, &options.files.dir)?;
    }
    let listen = options.tcp.listen_address(&options.raft).map_err(|error| explain_tcp(args, &error))?;
    if let Some(address) = args.http {
        options.tcp.check_exposure(address).map_err(|error| explain_tcp(args, &error))?;
    }
    // A recovery opens no port, and has its own rules for the directory.
    if is_recovery {
        return Ok(options);
    }
    ports::check_distinct(args, listen)?;
    check_client_ports(args, &options, listen)?;
    check_start(&options).map_err(|error| explain(args, &error))?;
    // A server with --join only creates a cluster after `client init`, which checks the name then.
    if !args.join && etcd_volume::is_new(&options.files.dir) {
        cluster_name::check_new(&args.shared.cluster)
            .map_err(|error| format!("{error}. If a cluster with this name already exists, add --join"))?;
    }
    Ok(options)
}

/// Returns the likely mistakes that don't prevent a start.
pub(super) fn warnings(args: &ServerArgs, options: &Options) -> impl Iterator<Item = String> {
    let hints = loopback_url_hint(args, options).into_iter().chain(args.quota_mib.and_then(memory::quota_hint));
    // The servers of a demo take no options from the environment.
    let variables = if args.is_in_demo { Vec::new() } else { ignored_variables() };
    hints.chain(variables)
}

/// Fails if other machines could use the Redis or the etcd port without TLS.
fn check_client_ports(args: &ServerArgs, options: &Options, listen: Option<SocketAddr>) -> Result<(), String> {
    let (option, ip) = match (args.client_ports.client_listen, listen) {
        (Some(ip), _) => ("--client-listen", ip),
        (None, Some(address)) => ("--listen", address.ip()),
        (None, None) => return Ok(()),
    };
    for port in args.resp_port.into_iter().chain(args.etcd_port) {
        let checked = options.tcp.port_needs_password(SocketAddr::new(ip, port));
        checked.map_err(|error| format!("{option}: {error} (use --client-tls, or add --insecure)"))?;
    }
    Ok(())
}
