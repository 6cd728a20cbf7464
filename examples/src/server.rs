//! `raftkv server <id>`: runs one server of a cluster. Commands on its standard input show its state and make it fail.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use raft_core::NodeId;
use raft_core::error::{Fault, StorageError};
use raft_core::status::Readiness;
use raft_kv::KvMachine;
use raft_net_kv::FrontEnds;
use raft_net_tcp::port::PortSecurity;
use raft_net_tcp::{ClientOptions, Options, Raft, Raw, ServerError, ServerStatus, Tcp, TcpOptions, Tls};
use raft_typed::session::Sessions;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::{Instrument as _, error, info, info_span, warn};

use crate::cli::origins::Origins;
use crate::common::system;
use crate::common::terminal::print_line;

mod advice;
mod args;
pub mod certs;
mod checks;
mod client_ports;
mod commands;
mod etcd_volume;
mod library_options;
mod logging;
mod memory;
pub mod monitoring;
mod ports;
mod restore;

use advice::{explain, long_list_hint, option_hints, with_user};
pub(crate) use args::DELAY_MS_MAX;
pub use args::ServerArgs;

const ADD_OTHERS: &str = "Then start the other servers with --join and empty directories, and add them in a client";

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
pub(crate) fn main(args: &ServerArgs, origins: &Origins) -> ExitCode {
    let _flush_at_the_end = logging::start(args.log, args.log_level);
    match run(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            info_span!("server", message = args.id).in_scope(|| error!("{}", origins.annotate(&with_user(error))));
            ExitCode::FAILURE
        }
    }
}

fn run(args: &ServerArgs) -> Result<(), String> {
    let options = checks::checked_options(args)?;
    if args.check_config {
        checks::warnings(args, &options).for_each(|warning| warn!("{warning}"));
        print_line(&format!("the configuration of server {} is valid", args.id));
        return Ok(());
    }
    crate::runtime()?.block_on(async {
        tokio::spawn(reload_on_hangup(options.tcp.clone()));
        let assume_stopped = options.raft.assume_stopped.clone();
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
    let cluster = args.shared.cluster.clone();
    // Servers only exchange a hash of the name, so their logs are the place to compare it.
    span.in_scope(|| info!("starting raftkv {} for the cluster {cluster:?}", env!("CARGO_PKG_VERSION")));
    span.in_scope(|| checks::warnings(args, &options).for_each(|warning| warn!("{warning}")));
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
