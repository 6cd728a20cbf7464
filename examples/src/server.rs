//! `raftkv server <id>`: runs one server of a cluster. Commands on its standard input show its state and make it fail.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use raft_core::NodeId;
use raft_core::config::SharedSettings;
use raft_core::error::{Fault, Mismatch, StartError, StorageError};
use raft_core::status::{Readiness, Status};
use raft_kv::KvMachine;
use raft_kv::log::OpenError;
use raft_net_kv::FrontEnds;
use raft_net_tcp::internals::port_of;
use raft_net_tcp::port::PortSecurity;
use raft_net_tcp::{ClientOptions, Options, Raft, Raw, ServerError, ServerStatus, Tcp, TcpError, TcpOptions, Tls};
use raft_typed::session::Sessions;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::{Instrument as _, error, info, info_span, warn};

use crate::cli::environment::ignored_variables;
use crate::common::options::{SharedArgs, TlsArgs, etcd_port, host_and_port};
use crate::common::system;
use crate::common::terminal::print_line;
use crate::common::values::{List, list};

pub mod certs;
mod client_ports;
mod commands;
mod etcd_volume;
mod logging;
mod memory;
pub mod monitoring;
mod restore;

use logging::LogStyle;

/// Run one server in a cluster. It reads commands from standard input (type `help` for a list)
#[derive(Clone, Debug, clap::Parser)]
#[command(name = "server", version, args_override_self = true)]
#[command(args_conflicts_with_subcommands = true, disable_help_subcommand = true)]
#[command(
    after_help = "Use --help to see the security, Redis and etcd, monitoring, timing, storage and recovery options."
)]
#[command(after_long_help = "Every option has an environment variable. For example, RAFT_DATA_DIR sets --data-dir.")]
pub struct ServerArgs {
    /// This server's id, from 1 to N. A server that you add later needs a higher id and --join
    pub(crate) id: u16,
    /// Read options from a TOML file
    ///
    /// For example, the line data-dir = "/var/lib/raft" sets --data-dir. Command-line options and environment variables
    /// override the file.
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Print each option's value and where it came from, then exit
    #[arg(long, hide_short_help = true)]
    pub(crate) print_config: bool,
    /// Store this server's files in DIR/server-ID
    #[arg(long, value_name = "DIR", default_value = "./data")]
    pub(crate) data_dir: PathBuf,
    #[command(flatten)]
    pub(crate) shared: SharedArgs,
    /// Address to listen on, such as 0.0.0.0:8001
    ///
    /// By default, the server listens on its own address in the cluster, which must then be an IP address.
    #[arg(long, value_name = "IP:PORT", help_heading = "Cluster", hide_short_help = true)]
    pub(crate) listen: Option<SocketAddr>,
    /// Address that clients and other servers use to reach this server [default: its address in --peers]
    #[arg(long, value_name = "HOST:PORT", value_parser = host_and_port)]
    #[arg(help_heading = "Cluster", hide_short_help = true)]
    pub(crate) advertise: Option<String>,
    /// Join an existing cluster instead of creating a new one
    ///
    /// Without this option, the listed servers create a cluster if all of them are empty. With it, a server that has no
    /// data waits, and you can leave it set permanently. Run `raftkv client init` to create a new cluster, or `raftkv
    /// client add ID HOST:PORT` to add a new server to an existing one.
    #[arg(long, help_heading = "Cluster")]
    pub(crate) join: bool,
    /// Prefer the server with this id as the leader [default: none]
    ///
    /// The preferred server takes over once it has been ready for 5 seconds. Use the same id on all servers.
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u32).range(1..))]
    #[arg(help_heading = "Cluster", hide_short_help = true)]
    pub(crate) prefer_leader: Option<u32>,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
    /// Allow unsecured connections from other machines
    ///
    /// Other machines can then connect without TLS. While authentication is disabled, they can also use the Redis and
    /// etcd ports without a certificate. Anyone who can reach an unsecured port can read and erase all of your data.
    #[arg(long, help_heading = "Security", hide_short_help = true)]
    pub(crate) insecure: bool,
    /// Accept Redis clients on this port
    ///
    /// Redis keys and values are stored as bytes, so `SET k v` is equivalent to `put b'k' b'v'`.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    #[arg(help_heading = "Redis and etcd", hide_short_help = true)]
    pub(crate) resp_port: Option<u16>,
    /// Accept etcd clients (gRPC and JSON) on this port
    ///
    /// Their keys and values are stored as bytes. Requires a build with --features etcd.
    #[arg(long, value_name = "PORT", value_parser = etcd_port)]
    #[arg(help_heading = "Redis and etcd", hide_short_help = true)]
    pub(crate) etcd_port: Option<u16>,
    #[command(flatten)]
    pub(crate) client_ports: client_ports::ClientPortArgs,
    /// Serve HTTP monitoring endpoints on this address, such as 127.0.0.1:9001
    ///
    /// The server provides a read-only web page that shows the cluster, along with /livez, /readyz, /health,
    /// /stoppable, /status and /metrics (for Prometheus).
    #[arg(long, value_name = "IP:PORT", help_heading = "Monitoring", hide_short_help = true)]
    pub(crate) http: Option<SocketAddr>,
    /// Format of the log on standard error [default: short on a terminal, otherwise full]
    ///
    /// `short` prints only the messages, `full` adds the time and level, and `json` prints one JSON object per line.
    #[arg(long, value_name = "STYLE", value_enum)]
    #[arg(help_heading = "Monitoring", hide_short_help = true)]
    pub(crate) log: Option<LogStyle>,
    /// Elect a new leader if the current one has been silent for this long
    ///
    /// Use the same value on all servers. If a disk is too slow for this timeout, the server automatically waits
    /// longer.
    #[arg(long, value_name = "MS", default_value_t = 300, value_parser = clap::value_parser!(u64).range(30..=60_000))]
    #[arg(help_heading = "Timing", hide_short_help = true)]
    pub(crate) election_timeout_ms: u64,
    /// Enable lease reads, allowing for this much clock drift [default: off]
    ///
    /// For as long as no other leader can be elected, the leader answers reads without a round trip to the other
    /// servers. This is only safe if no two servers' clocks drift apart by more than this amount during one election
    /// timeout, so don't use it in a virtual machine whose clocks stop while it's paused.
    ///
    /// The value can't exceed --election-timeout-ms and must be the same on all servers. See OPERATIONS.md for how to
    /// change it.
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(u32).range(1..))]
    #[arg(help_heading = "Timing", hide_short_help = true)]
    pub(crate) lease_drift_ms: Option<u32>,
    /// Number of threads that serve clients, up to 32 [default: half the available cores, at least 1 and at most 8]
    ///
    /// All ports share these threads, and each connection stays on one thread.
    #[arg(long, value_name = "N", default_value_t = default_client_threads(), hide_default_value = true)]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=32), help_heading = "Timing", hide_short_help = true)]
    pub(crate) client_threads: u8,
    /// Take a snapshot whenever the log has grown by this much
    ///
    /// If the last snapshot is larger than this, the server waits until the log has grown by that snapshot's size
    /// instead. After taking a snapshot, it deletes the part of the log that precedes the previous snapshot.
    #[arg(long, value_name = "MIB", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..))]
    #[arg(help_heading = "Storage", hide_short_help = true)]
    pub(crate) snapshot_mib: u32,
    /// Limit the memory used by keys and values [default: 40% of the machine's or container's memory]
    ///
    /// Once the quota is reached, writes that add data are refused, but deletes still work. The cluster uses the lowest
    /// quota of any running server.
    #[arg(long, value_name = "MIB", value_parser = clap::value_parser!(u64).range(1..))]
    #[arg(help_heading = "Storage", hide_short_help = true)]
    pub(crate) quota_mib: Option<u64>,
    /// Keep each change in the history for this long, space permitting [default: 600 with --etcd-port, otherwise only
    /// the size limit applies]
    ///
    /// The cluster uses the highest value of any member.
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..))]
    #[arg(help_heading = "Storage", hide_short_help = true)]
    pub(crate) history_seconds: Option<u64>,
    /// Maximum size of the history [default: a quarter of the quota with --etcd-port or --history-seconds, otherwise 4]
    ///
    /// The cluster uses the highest value of any member, but never more than a quarter of the quota.
    #[arg(long, value_name = "MIB", value_parser = clap::value_parser!(u32).range(1..))]
    #[arg(help_heading = "Storage", hide_short_help = true)]
    pub(crate) history_mib: Option<u32>,
    /// Move log files to the `archive` subdirectory instead of deleting them
    #[arg(long, help_heading = "Storage", hide_short_help = true)]
    pub(crate) archive: bool,
    /// Read rate for the background scrub, in MiB per second (0 disables it)
    ///
    /// A scrub checks the server's files for damage and repairs them. It runs after startup, every six hours, and
    /// whenever you run `raftkv client scrub`.
    #[arg(long, value_name = "MIB", default_value_t = 4, help_heading = "Storage", hide_short_help = true)]
    pub(crate) scrub_mib_s: u32,
    /// Make this server the cluster's only member, then exit
    ///
    /// Use this when a majority of the servers are permanently lost. Any writes that this server hasn't received are
    /// lost, and the other servers can only join it with empty data directories.
    #[arg(long, help_heading = "Recovery", hide_short_help = true)]
    pub(crate) force_new_cluster: bool,
    /// Create this server's files from a backup, then exit
    ///
    /// FILE can come from `raftkv client backup` or `etcdctl snapshot save`. You can only restore the server with the
    /// lowest id. It becomes the only member of a new cluster, so start it again without this option and then add the
    /// other servers.
    #[arg(long, value_name = "FILE", help_heading = "Recovery", hide_short_help = true)]
    pub(crate) restore: Option<PathBuf>,
    /// Confirm that these unreachable servers are stopped
    ///
    /// Use this with --force-new-cluster or --restore, and only after you've made sure that the servers aren't running.
    #[arg(long, value_name = "ID", value_parser = list(str::parse::<u32>))]
    #[arg(help_heading = "Recovery", hide_short_help = true)]
    pub(crate) assume_stopped: Vec<List<u32>>,
    /// Base port for naming clients in `failLink` and `fixLink`: client N is PORT + N
    #[arg(long, value_name = "PORT", default_value_t = 7000, help_heading = "Experiments", hide_short_help = true)]
    pub(crate) client_base_port: u16,
    /// Delay every message between servers by this long, up to 500 ms
    ///
    /// This slows the protocol down enough for you to watch it. Messages to and from clients aren't delayed. Use the
    /// same delay on all servers.
    #[arg(long, value_name = "MS", default_value_t = 0, value_parser = clap::value_parser!(u64).range(0..=DELAY_MS_MAX))]
    #[arg(help_heading = "Experiments", hide_short_help = true)]
    pub(crate) delay_ms: u64,
    /// The demo sends the commands on standard input, and reads their output.
    #[arg(skip)]
    pub(crate) is_in_demo: bool,
}

const ADD_OTHERS: &str = "Then start the other servers with --join and empty directories, and add them in a client";

/// With a longer delay, clients would time out.
pub(crate) const DELAY_MS_MAX: u64 = 500;

/// The election timeout grows by this many delays. An election needs four messages in sequence: pre-vote, vote, and their
/// responses.
const DELAYS_PER_ELECTION: u32 = 6;

type KvStore = Raw<Sessions<KvMachine>>;

/// The running server.
#[derive(Clone, Debug)]
pub(crate) struct Server {
    pub(crate) raft: Raft<KvStore>,
    tcp: Tcp,
}

impl Server {
    pub(crate) async fn status(&self) -> Result<ServerStatus, raft_net_tcp::Error> {
        self.tcp.status(self.raft.inbox()).await
    }
}

/// Runs a server until it receives SIGINT, SIGTERM or the command `exit`, or fails.
#[must_use]
pub fn main(args: &ServerArgs) -> ExitCode {
    let _flush_at_the_end = logging::start(args.log);
    match run(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            info_span!("server", message = args.id).in_scope(|| error!("{}", with_user(error)));
            ExitCode::FAILURE
        }
    }
}

/// Adds the cure to an error about permissions. In a container, the server has another user than the owner of a volume.
/// The directory, the certificates and a backup have different errors, which only share the text of the system.
fn with_user(error: String) -> String {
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

fn run(args: &ServerArgs) -> Result<(), String> {
    if args.lease_drift_ms.is_some_and(|drift| u64::from(drift) > args.election_timeout_ms) {
        return Err("--lease-drift-ms must not exceed --election-timeout-ms".into());
    }
    let options = options(args)?;
    if args.restore.is_none() {
        etcd_volume::check(&args.data_dir, &options.files.dir)?;
    }
    options.tcp.listen_address(&options.raft).map_err(|error| explain_tcp(&error))?;
    if let Some(address) = args.http {
        options.tcp.check_exposure(address).map_err(|error| explain_tcp(&error))?;
    }
    crate::runtime()?.block_on(async {
        tokio::spawn(reload_on_hangup(options.tcp.clone()));
        let assume_stopped: Vec<NodeId> = args.assume_stopped.iter().flatten().copied().map(NodeId).collect();
        if args.force_new_cluster {
            force_new_cluster(args, options, &assume_stopped).await
        } else if let Some(path) = &args.restore {
            restore::run(args, options, path, &assume_stopped).await
        } else {
            serve(args, options).await
        }
    })
}

async fn force_new_cluster(args: &ServerArgs, options: Options, assume_stopped: &[NodeId]) -> Result<(), String> {
    let message = match options.force_new_cluster(assume_stopped).await.map_err(|error| explain(args, &error))? {
        Some(last) => format!("is now the only member. Writes that were acknowledged after block {last} are lost"),
        None => "was already the only member".into(),
    };
    print_line(&format!("server {} {message}. Start it again without --force-new-cluster. {ADD_OTHERS}", args.id));
    Ok(())
}

async fn serve(args: &ServerArgs, options: Options) -> Result<(), String> {
    // Registered first, so that a signal during the start stops the server cleanly.
    let stop = stop_signal();
    let span = info_span!("server", message = args.id);
    span.in_scope(|| info!("starting raftkv {}", env!("CARGO_PKG_VERSION")));
    let hints = loopback_url_hint(args, &options).into_iter().chain(args.quota_mib.and_then(memory::quota_hint));
    // The servers of a demo take no options from the environment.
    let variables = if args.is_in_demo { Vec::new() } else { ignored_variables() };
    span.in_scope(|| hints.chain(variables).for_each(|hint| warn!("{hint}")));
    let cluster = args.shared.cluster.clone();
    let tls = options.tcp.tls.clone();
    let recorded = (args.http.is_some() || args.etcd_port.is_some()).then(monitoring::record_metrics).transpose()?;
    // Records the expiry for the first scrape. An error is logged by the next check of the files.
    drop(tls.as_ref().map(Tls::reload));
    let mut front_ends = FrontEnds::default();
    front_ends.redis_port = args.resp_port;
    front_ends.etcd_port = args.etcd_port;
    front_ends.etcd_urls = args.client_ports.etcd_advertise.concat();
    front_ends.listen = args.client_ports.client_listen;
    front_ends.history_age = args.history_seconds.map(Duration::from_secs);
    front_ends.history_bytes = args.history_mib.map(|mib| u64::from(mib) << 20);
    front_ends.recorded_metrics = recorded.clone();
    let spawned = raft_net_kv::spawn(options, front_ends);
    let server = spawned.map(|(raft, tcp)| Server { raft, tcp }).map_err(|error| explain(args, &error))?;
    server.raft.inbox().spawn(memory::return_free_memory);
    if let Some(address) = args.http {
        // It creates a runtime of its own, which must not happen within this one.
        let monitored = server.clone();
        let mut client = ClientOptions::default();
        client.cluster = cluster;
        client.tls = tls.clone();
        spawn_blocking(move || monitoring::start(address, monitored, client, recorded))
            .await
            .map_err(|error| error.to_string())??;
        info!("monitoring on http://{address}/metrics, and for a browser on http://{address}");
    }
    let console_args = args.clone();
    let console = server.clone();
    let read_commands = if args.is_in_demo { commands::read_from_demo } else { commands::read };
    std::thread::spawn(move || read_commands(&console_args, &console));
    let result = tokio::select! {
        () = stop => server.raft.shutdown().await,
        error = server.raft.closed() => Err(error),
        // Only a new start finds out what has reached the disk (fault D3), and a supervisor restarts only a process
        // that exits. There is no shutdown, because it could wait for the failed disk.
        cause = watch_status(args, &server).instrument(span.clone()) => {
            return Err(format!("exiting after a failed write: {cause}. Check the disk, and start the server again"));
        }
    };
    match result {
        // A service manager should not start it again.
        Err(error @ (ServerError::Removed | ServerError::Replaced)) => {
            span.in_scope(|| warn!("{error}"));
            Ok(())
        }
        Err(ServerError::ShutDown) => Ok(()),
        result => result.map_err(|error| explain(args, &error)),
    }
}

/// Logs once which options are the likely cause of a problem in the status, and tells systemd when the server is first
/// ready. Returns only after a failed write or sync, with its cause. After any other halt, the server keeps running to
/// report its status.
async fn watch_status(args: &ServerArgs, server: &Server) -> String {
    let mut status = server.raft.status();
    let mut logged = BTreeSet::new();
    let mut was_ready = false;
    loop {
        if let Some(status) = status.borrow_and_update().as_ref() {
            if let Some(Fault::Storage(StorageError::Poisoned { what })) = &status.fault {
                return what.clone();
            }
            for hint in option_hints(args, status) {
                if logged.insert(hint.clone()) {
                    error!("{hint}");
                }
            }
            // The list is checked only once, because a later `remove` is not a mistake.
            if !was_ready && status.fault.is_none() && status.readiness == Readiness::Ready {
                was_ready = true;
                if let Err(error) = system::report_ready() {
                    warn!("cannot tell the service manager that the server is ready: {error}");
                }
                if let Some(hint) = long_list_hint(&args.shared, status) {
                    warn!("{hint}");
                }
            }
        }
        // The status of a busy server changes all the time.
        sleep(Duration::from_millis(200)).await;
        if status.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

fn option_hints(args: &ServerArgs, status: &Status) -> Vec<String> {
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

/// Reports that the list of servers has one that is not a member. The servers compare their lists only until the cluster
/// exists, so a server that starts later is not refused for that.
fn long_list_hint(shared: &SharedArgs, status: &Status) -> Option<String> {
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
fn loopback_url_hint(args: &ServerArgs, options: &Options) -> Option<String> {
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
fn explain(args: &ServerArgs, error: &ServerError) -> String {
    match error {
        // `run` has checked the other ports.
        ServerError::Transport(cause) if matches!(cause.downcast_ref(), Some(TcpError::Exposed { .. })) => {
            format!("{cause} (use --client-tls, or add --insecure)")
        }
        ServerError::Transport(cause) => cause.downcast_ref().map_or_else(|| cause.to_string(), explain_tcp),
        ServerError::Start(StartError::NoMember { .. }) => no_member(args),
        ServerError::Storage(cause) if matches!(cause.downcast_ref(), Some(StartError::NoMember { .. })) => {
            no_member(args)
        }
        ServerError::Storage(cause) if matches!(cause.downcast_ref(), Some(OpenError::OtherGenesis { .. })) => format!(
            "{} has the files of a cluster with another name: use the --cluster of its first start, or another --data-dir \
             for an empty cluster",
            args.data_dir.display()
        ),
        ServerError::ZeroId if args.shared.peers().is_empty() => no_member(args),
        _ => error.to_string(),
    }
}

fn explain_tcp(error: &TcpError) -> String {
    match error {
        TcpError::OtherServerMayRun { id, .. } | TcpError::OtherServerUnlisted { id } => {
            format!("{error}: add {id} to --assume-stopped ID,ID")
        }
        TcpError::Exposed { .. } => format!("{error} (use --tls, or add --insecure)"),
        TcpError::OtherCertificate { .. } => format!("--tls: {error}"),
        _ => error.to_string(),
    }
}

fn options(args: &ServerArgs) -> Result<Options, String> {
    let ServerArgs { id, shared, .. } = args;
    shared.check_ids()?;
    let mut options = Options::new(u32::from(*id), shared.addresses()?, args.data_dir.join(format!("server-{id}")));
    let own_address = args.advertise.clone().map_or_else(|| shared.address(options.raft.id), Ok);
    let own_address = own_address.map_err(|error| if args.join { error } else { no_member(args) })?;
    let delay = Duration::from_millis(args.delay_ms);

    let Options { raft, files, tcp, .. } = &mut options;
    raft.join = args.join;
    raft.address = Some(own_address.clone());
    // Numbered servers usually share a directory, in which a majority can check that the others have no data.
    raft.waits_for_all_members = !shared.peers().is_empty();
    raft.cluster.clone_from(&shared.cluster);
    raft.election_timeout = Duration::from_millis(args.election_timeout_ms) + delay * DELAYS_PER_ELECTION;
    raft.lease_drift = args.lease_drift_ms.map(|drift| Duration::from_millis(drift.into()));
    raft.preferred_leader = args.prefer_leader.map(Into::into);
    raft.client_threads = NonZeroUsize::new(args.client_threads.into()).unwrap_or(NonZeroUsize::MIN);
    raft.limits.snapshot_every_bytes = usize::try_from(u64::from(args.snapshot_mib) << 20).ok();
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

/// Leaves half of the cores to the event loop, the state machine, the disk and the kernel. With more than eight threads,
/// those would be the limit for writes.
fn default_client_threads() -> u8 {
    let cores = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    u8::try_from(cores / 2).unwrap_or(u8::MAX).clamp(1, 8)
}

fn listen_address(args: &ServerArgs, own: &str) -> Result<SocketAddr, String> {
    let listen = args.listen.or_else(|| own.parse().ok());
    listen.ok_or_else(|| {
        format!("{own} has a host name: also give --listen 0.0.0.0:{}", port_of(own).unwrap_or_default())
    })
}

const PORT_CLIENTS_MAX: usize = 10_000;

fn stop_signal() -> impl Future<Output = ()> {
    let signals = system::stop_signals();
    async {
        let Ok(mut next_signal) = signals else { return std::future::pending().await };
        next_signal().await;
    }
}

/// SIGHUP reloads the certificates, and never ends a server (fault N15).
fn reload_on_hangup(options: TcpOptions) -> impl Future<Output = ()> {
    system::on_hangup(move || {
        let separate = if let PortSecurity::Separate(tls) = &options.port_security { Some(tls.reload()) } else { None };
        for result in options.tls.iter().map(Tls::reload).chain(separate) {
            match result {
                Ok(()) => info!("SIGHUP: the current certificate files are in use"),
                Err(error) => warn!("SIGHUP: the previous certificate files stay in use: {error}"),
            }
        }
    })
}

fn no_member(ServerArgs { id, shared, .. }: &ServerArgs) -> String {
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
