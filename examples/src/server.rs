//! `server <id>`: runs one server of a cluster. Commands on its standard input show its state and make it fail.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use raft_core::{Configuration, Lease, NodeId};
use raft_kv::KvMachine;
use raft_net_tcp::{BackupError, BindError, Engine, EngineError, Password, RaftOptions, ServerAddress};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::{SignalKind, signal};
use tracing::{Event, Subscriber, error, info, info_span, warn};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, FormattedFields};
use tracing_subscriber::registry::{LookupSpan, Scope};

use crate::monitoring;
use crate::options::{SharedArgs, TlsArgs};
use crate::terminal::print_line;

mod commands;

/// Run one server of a cluster. It reads commands from standard input: type help.
#[derive(Clone, Debug, clap::Parser)]
#[command(name = "server", version, args_override_self = true)]
pub struct ServerArgs {
    /// Id of this server, 1 to N. A server that is added later has a higher id and needs --join
    pub(crate) id: u16,
    /// Read options from this TOML file, for example: data-dir = "/var/lib/raft". The command line and the environment take
    /// precedence
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Print all options and where their values come from, and exit
    #[arg(long)]
    pub(crate) print_config: bool,
    #[command(flatten)]
    pub(crate) shared: SharedArgs,
    /// Listen on this address, for example 0.0.0.0:8001 [default: the address of this server, which must be an IP address]
    #[arg(long, value_name = "IP:PORT")]
    pub(crate) listen: Option<SocketAddr>,
    /// The other servers and the clients reach this server at this address [default: the one in --peers]
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) advertise: Option<ServerAddress>,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
    /// Allow connections from other machines without --tls. They are neither encrypted nor authenticated: everybody who reaches the port
    /// can read and erase all data
    #[arg(long)]
    pub(crate) insecure: bool,
    /// Join an existing cluster instead of creating a new one: the server waits until a client adds it (add ID
    /// 127.0.0.1:PORT). Needed at every start of a server that was added later, or that has lost its files
    #[arg(long)]
    pub(crate) join: bool,
    /// Make this server the only member, after a majority of the servers is lost for good, and exit. Writes that it has not
    /// received are lost. The other servers can only join it with empty directories
    #[arg(long)]
    pub(crate) force_new_cluster: bool,
    /// Create the files of this server from FILE, which `client backup` has written, and exit. The server is then the only
    /// member of a new cluster: start it again without this option, and add the others. Only for the lowest id
    #[arg(long, value_name = "FILE")]
    pub(crate) restore: Option<PathBuf>,
    /// For --force-new-cluster and --restore: these servers cannot be reached, and you have made sure that they do not run
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    pub(crate) assume_stopped: Vec<u32>,
    /// Store the files in DIR/server-ID
    #[arg(long, value_name = "DIR", default_value = "./data")]
    pub(crate) data_dir: PathBuf,
    /// The commands failLink and fixLink refer to client N by this port plus N
    #[arg(long, value_name = "PORT", default_value_t = 7000)]
    pub(crate) client_base_port: u16,
    /// Accept Redis clients on this port. Their keys and values are bytes: SET k v is the same as put b'k' b'v'
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) resp_port: Option<u16>,
    /// Redis clients must send this password with AUTH. Set it in the environment or in the file of --config: other users of
    /// this machine can read the command line
    #[arg(long, value_name = "PASSWORD")]
    pub(crate) resp_password: Option<String>,
    /// Serve /livez, /readyz, /status and /metrics (for Prometheus) on this address, for example 127.0.0.1:9001
    #[arg(long, value_name = "IP:PORT")]
    pub(crate) http: Option<SocketAddr>,
    /// Style of the log on standard error: only the texts, with time and level, or one JSON object per line
    #[arg(long, value_name = "STYLE", value_enum, default_value_t = LogStyle::Short)]
    pub(crate) log: LogStyle,
    /// Delay every message by 0 to 500 ms, to make the protocol slow enough to watch. Use the same delay on all servers
    #[arg(long, value_name = "MS", default_value_t = 0, value_parser = clap::value_parser!(u64).range(0..=DELAY_MS_MAX))]
    pub(crate) delay_ms: u64,
    /// Elect another leader if the present one has sent nothing for this time. Use the same time on all servers. If a
    /// disk is slower, the server waits longer by itself
    #[arg(long, value_name = "MS", default_value_t = 300, value_parser = clap::value_parser!(u64).range(30..=60_000))]
    pub(crate) election_timeout_ms: u64,
    /// Answer reads without a round of messages, while no other leader can be elected. The clocks of two servers must not
    /// drift apart by more than this time within an election timeout. Use the same time on all servers; OPERATIONS.md says
    /// how to change it [default: off]
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) lease_drift_ms: Option<u32>,
    /// Take a snapshot each time the log has grown by this size, or by that of the last snapshot if it is larger, and
    /// delete the log before the previous snapshot
    #[arg(long, value_name = "MIB", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) snapshot_mib: u32,
    /// Move log files to the subdirectory archive instead of deleting them
    #[arg(long)]
    pub(crate) archive: bool,
    /// Check the files for damage in the background, reading this many MiB per second, and repair them. 0 disables this
    #[arg(long, value_name = "MIB", default_value_t = 4)]
    pub(crate) scrub_mib_s: u32,
    /// The demo sends the commands on standard input, and reads their output.
    #[arg(skip)]
    pub(crate) is_in_demo: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum LogStyle {
    Short,
    Full,
    Json,
}

const ADD_OTHERS: &str = "Then start the other servers with --join and empty directories, and add them in a client";

/// With a longer delay, clients would time out.
pub(crate) const DELAY_MS_MAX: u64 = 500;

/// Increase of the tick for each unit of `--delay-ms`. An election needs four messages in sequence (pre-vote, vote, and
/// their responses), and with this factor the election timeout of 15 ticks grows by six delays.
const TICK_PER_DELAY: f32 = 0.4;

/// Runs a server until it receives SIGINT or SIGTERM, or fails.
#[must_use]
pub fn main(args: &ServerArgs) -> ExitCode {
    // A thread of its own writes the log, so that a suspended terminal (Ctrl-S) or a full pipe cannot block the server.
    let (writer, _flush_at_the_end) = tracing_appender::non_blocking(std::io::stderr());
    let log = tracing_subscriber::fmt().with_writer(writer);
    match args.log {
        LogStyle::Short => log.event_format(ShortFormat).init(),
        LogStyle::Full => log.with_ansi(false).init(),
        LogStyle::Json => log.json().init(),
    }
    match run(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            info_span!("server", message = args.id).in_scope(|| error!("{error}"));
            ExitCode::FAILURE
        }
    }
}

fn run(args: &ServerArgs) -> Result<(), String> {
    if args.lease_drift_ms.is_some_and(|drift| u64::from(drift) > args.election_timeout_ms) {
        return Err("--lease-drift-ms must not exceed --election-timeout-ms".into());
    }
    let options = options(args)?;
    options.check().map_err(|error| explain(args, &error))?;
    if let Some(address) = args.http {
        options.server.check_exposure(address).map_err(|error| explain(args, &error.into()))?;
    }
    if args.force_new_cluster {
        let message = match options.force_new_cluster().map_err(|error| explain(args, &error))? {
            Some(last) => format!("is now the only member. Writes that were acknowledged after block {last} are lost"),
            None => "was already the only member".into(),
        };
        print_line(&format!("server {} {message}. Start it again without --force-new-cluster. {ADD_OTHERS}", args.id));
        return Ok(());
    }
    if let Some(path) = &args.restore {
        let restored = options.restore(path, KvMachine::default());
        let last = restored.map_err(|error| match error {
            BackupError::Request(ref cause) if let Some(error) = cause.downcast_ref() => {
                format!("--restore: {}", explain(args, error))
            }
            error => format!("--restore {}: {error}", path.display()),
        })?;
        print_line(&format!(
            "server {} has all data up to block {last}. Start it again without --restore. {ADD_OTHERS}",
            args.id
        ));
        return Ok(());
    }
    let (engine, handle) = Engine::new(options, KvMachine::default);
    let resp_port = args.resp_port;
    let engine = engine.with_server(move |server| {
        let server = server.with_proofs(|log| log);
        let Some(port) = resp_port else { return Ok(server) };
        let address = SocketAddr::new(server.address().ip(), port);
        info!("listens on {address} for Redis clients");
        server.with_redis(address)
    });
    if let Some(address) = args.http {
        monitoring::start(address, handle.clone())?;
        info!("monitoring on http://{address}/metrics");
    }
    let (id, args, console, stopped) = (args.id, args.clone(), handle.clone(), handle);
    std::thread::spawn(move || commands::read(&args, &console));
    std::thread::spawn(move || {
        if let Ok(runtime) = crate::runtime() {
            runtime.block_on(stop_signal());
        }
        stopped.stop();
    });
    match engine.run() {
        // A service manager should not start it again.
        Err(error @ EngineError::Removed) => {
            info_span!("server", message = id).in_scope(|| warn!("{error}"));
            Ok(())
        }
        result => result.map_err(|error| error.to_string()),
    }
}

/// Adds the names of the options that help.
fn explain(args: &ServerArgs, error: &EngineError) -> String {
    match error {
        EngineError::OtherServerMayRun { id, .. } => format!("{error}: add {id} to --assume-stopped ID,ID"),
        EngineError::NoMember { .. } => no_member(args),
        EngineError::Bind(BindError::ZeroId) if args.shared.peers.is_empty() => no_member(args),
        EngineError::Bind(BindError::Exposed { .. }) => format!("{error} (use --tls, or add --insecure)"),
        EngineError::Bind(BindError::OtherCertificate { .. }) => format!("--tls: {error}"),
        _ => error.to_string(),
    }
}

fn options(args: &ServerArgs) -> Result<RaftOptions, String> {
    let ServerArgs { id, shared, .. } = args;
    let data_dir = args.data_dir.join(format!("server-{id}"));
    let mut options = RaftOptions::new(u32::from(*id), shared.addresses()?, data_dir).cluster(&shared.cluster);
    options.initial_members = Configuration::new(shared.members());
    options.join = args.join;
    options.assume_stopped = args.assume_stopped.iter().copied().map(NodeId).collect();
    options.log.archive = args.archive;
    options.scrub_mib_per_second = args.scrub_mib_s;

    let server = &mut options.server;
    server.tls = args.tls.load()?;
    server.insecure = args.insecure;
    server.redis_password = args.resp_password.as_deref().map(|password| Password(password.into()));
    raise_open_files_max();
    (server.connections.clients_max, server.connections.redis_clients_max) = (CLIENTS_MAX, CLIENTS_MAX);
    let own_address = args.advertise.clone().map_or_else(|| shared.address(server.raft.id), Ok);
    let own_address = own_address.map_err(|error| if args.join { error } else { no_member(args) })?;
    server.listen = listen_address(args, &own_address)?;
    server.advertise = Some(own_address);
    server.moved = shared.moved.iter().cloned().collect();
    server.delay = Duration::from_millis(args.delay_ms);
    server.tick = Duration::from_millis(args.election_timeout_ms) / server.raft.election_timeout_ticks;
    server.tick = server.tick.saturating_add(server.delay.mul_f32(TICK_PER_DELAY));
    server.raft.lease = args.lease_drift_ms.map(|drift| {
        // One more, because the ticks of two servers do not begin at the same time.
        let ticks =
            Duration::from_millis(drift.into()).as_nanos().div_ceil(server.tick.as_nanos().max(1)).saturating_add(1);
        Lease { drift_ticks: u32::try_from(ticks).unwrap_or(u32::MAX).min(server.raft.election_timeout_ticks) }
    });
    server.requests.snapshot_every_bytes = usize::try_from(u64::from(args.snapshot_mib) << 20).ok();
    Ok(options)
}

fn listen_address(args: &ServerArgs, own: &ServerAddress) -> Result<SocketAddr, String> {
    let listen = args.listen.or_else(|| own.as_str().parse().ok());
    listen.ok_or_else(|| format!("{own} has a host name: also give --listen 0.0.0.0:{}", own.port()))
}

/// Raises this process's limit of open files as far as the system allows.
fn raise_open_files_max() {
    let limit = getrlimit(Resource::Nofile);
    // If it cannot be raised, the server accepts fewer clients.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
}

const CLIENTS_MAX: usize = 10_000;

async fn stop_signal() {
    let (Ok(mut interrupt), Ok(mut terminate)) = (signal(SignalKind::interrupt()), signal(SignalKind::terminate()))
    else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
}

/// Prints an event as `server 1: leader of term 3`.
struct ShortFormat;

impl<S, N> FormatEvent<S, N> for ShortFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        for span in context.event_scope().into_iter().flat_map(Scope::from_root) {
            if let Some(fields) = span.extensions().get::<FormattedFields<N>>() {
                write!(writer, "{} {fields}: ", span.name())?;
            }
        }
        context.format_fields(writer.by_ref(), event)?;
        writeln!(writer)
    }
}

fn no_member(ServerArgs { id, shared, .. }: &ServerArgs) -> String {
    let SharedArgs { servers, peers, .. } = shared;
    if peers.is_empty() {
        format!(
            "invalid id: the ids are 1 to {servers}. For a cluster of another size, use --servers; to add a server to a \
             cluster that is running, use a higher id and --join"
        )
    } else {
        format!("--peers has no server {id}: use --join if the cluster exists. For a new one, add it on all machines")
    }
}
