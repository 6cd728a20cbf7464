//! The options of `raftkv server`. Their comments are the help text.

use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::PathBuf;

use super::client_ports;
use super::logging::{LogLevel, LogStyle};
use crate::common::options::{SharedArgs, TlsArgs, etcd_port, host_and_port};
use crate::common::values::{List, list};

/// Run one server in a cluster. It reads commands from standard input (type `help` for a list)
#[derive(Clone, Debug, clap::Parser)]
#[command(name = "server", version, args_override_self = true)]
#[command(args_conflicts_with_subcommands = true, disable_help_subcommand = true)]
#[command(
    after_help = "Use --help to see the security, Redis and etcd, monitoring, timing, storage and recovery options."
)]
#[command(after_long_help = "Every option has an environment variable. For example, RAFT_DATA_DIR sets --data-dir.")]
pub struct ServerArgs {
    /// This server's id: 1 to N, or any id in --peers. A later server needs a new id and --join
    pub(crate) id: u64,
    /// Read options from a TOML file
    ///
    /// For example, the line data-dir = "/var/lib/raft" sets --data-dir. Command-line options and environment variables
    /// override the file.
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Print each option's value and where it came from, then exit
    #[arg(long, hide_short_help = true)]
    pub(crate) print_config: bool,
    /// Check that the server can start with these options, then exit
    ///
    /// The check opens no port and changes no file, so you can run it while the server is running.
    #[arg(long, hide_short_help = true)]
    pub(crate) check_config: bool,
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
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    #[arg(help_heading = "Cluster", hide_short_help = true)]
    pub(crate) prefer_leader: Option<u64>,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
    /// Allow unsecured connections from other machines and other users
    ///
    /// Other machines, and other users of this machine, can then connect without TLS. While authentication is disabled,
    /// other machines can also use the Redis and etcd ports without a certificate. Anyone who can reach an unsecured
    /// port can read and erase all of your data.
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
    /// Only log messages of this level or a more severe one
    #[arg(long, value_name = "LEVEL", value_enum, ignore_case = true, default_value_t = LogLevel::Info)]
    #[arg(help_heading = "Monitoring", hide_short_help = true)]
    pub(crate) log_level: LogLevel,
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
    /// The value can't exceed --election-timeout-ms and must be the same on all servers. See docs/operations/tune.md
    /// for how to change it.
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
    /// instead. After taking a snapshot, it deletes the log that the snapshot covers, except for the newest entries,
    /// which can take up this much or 64 MiB, whichever is less.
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
    /// Use this with --force-new-cluster or --restore, or for a server whose files are a copy, which otherwise waits for
    /// all voters. Make sure first that the servers aren't running.
    #[arg(long, value_name = "ID", value_parser = list(str::parse::<u64>))]
    #[arg(help_heading = "Recovery", hide_short_help = true)]
    pub(crate) assume_stopped: Vec<List<u64>>,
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

/// Leaves half of the cores to the event loop, the state machine, the disk and the kernel. With more than eight threads,
/// those would be the limit for writes.
fn default_client_threads() -> u8 {
    let cores = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    u8::try_from(cores / 2).unwrap_or(u8::MAX).clamp(1, 8)
}

/// With a longer delay, clients would time out.
pub(crate) const DELAY_MS_MAX: u64 = 500;
