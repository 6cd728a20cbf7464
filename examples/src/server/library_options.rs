//! Translates the options of `raftkv server` into those of the library.

use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::time::Duration;

use raft_core::NodeId;
use raft_net_tcp::Options;
use raft_net_tcp::internals::port_of;

use super::advice::no_member;
use super::{ServerArgs, memory, ports};
use crate::common::system;

pub(super) fn options(args: &ServerArgs) -> Result<Options, String> {
    let ServerArgs { id, shared, .. } = args;
    shared.check_ids()?;
    let mut options = Options::new(NodeId(*id), shared.addresses()?, args.data_dir.join(format!("server-{id}")));
    let own_address = args.advertise.clone().map_or_else(|| shared.address(options.raft.id), Ok);
    let own_address = own_address.map_err(|error| if args.join { error } else { no_member(args) })?;
    let delay = Duration::from_millis(args.delay_ms);

    let Options { raft, files, tcp, .. } = &mut options;
    raft.join = args.join;
    raft.address = Some(own_address.clone());
    // Numbered servers usually share a directory, in which a majority can check that the others have no data.
    raft.waits_for_all_members = !shared.peers().is_empty();
    raft.assume_stopped = args.assume_stopped.iter().flatten().copied().map(NodeId).collect();
    raft.cluster.clone_from(&shared.cluster);
    raft.election_timeout = Duration::from_millis(args.election_timeout_ms) + delay * DELAYS_PER_ELECTION;
    raft.lease_drift = args.lease_drift_ms.map(|drift| Duration::from_millis(drift.into()));
    raft.preferred_leader = args.prefer_leader.map(NodeId);
    raft.client_threads = NonZeroUsize::new(args.client_threads.into()).unwrap_or(NonZeroUsize::MIN);
    raft.limits.snapshot_every_bytes = usize::try_from(u64::from(args.snapshot_mib) << 20).ok();
    raft.limits.max_command_bytes = COMMAND_BYTES_MAX;
    raft.limits.max_state_bytes = memory::quota(args.quota_mib)?;

    files.log.archive = args.archive;
    files.scrub_mib_per_second = args.scrub_mib_s;

    tcp.tls = args.tls.load()?;
    tcp.insecure = args.insecure;
    tcp.port_security = args.client_ports.security()?;
    tcp.listen = Some(listen_address(args, &own_address)?);
    tcp.delay = delay;
    tcp.connections.client_buffers_bytes_max = memory::client_bytes_max(raft.limits.max_state_bytes);
    system::raise_open_files_max();
    tcp.connections.port_clients_max = PORT_CLIENTS_MAX;
    Ok(options)
}

fn listen_address(args: &ServerArgs, own: &str) -> Result<SocketAddr, String> {
    let listen = args.listen.or_else(|| own.parse().ok());
    listen.ok_or_else(|| {
        let (option, port) = (ports::own_option(args), port_of(own).unwrap_or_default());
        format!("{option}: {own} has a host name: also give --listen 0.0.0.0:{port}")
    })
}

const PORT_CLIENTS_MAX: usize = 10_000;

/// The election timeout grows by this many delays. An election needs four messages in sequence: pre-vote, vote, and
/// their responses.
const DELAYS_PER_ELECTION: u32 = 6;

/// The store's own limits on values and transactions leave no use for the library's higher default.
const COMMAND_BYTES_MAX: usize = 3 << 20;
