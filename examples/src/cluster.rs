//! `cluster`, the demo: starts all servers, with a prompt to use them and to make them fail.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use raft_core::{NodeId, RoleName};
use raft_net_tcp::handshake::Role;
use raft_net_tcp::{ClientOptions, Identity, KvClient};
use tokio::runtime::Runtime;

use crate::client_command::{self, ClientCommand};
use crate::execute::{CommandOutput, execute, status_text, unreachable};
use crate::options::{CLIENT_MAX, SharedArgs};
use crate::processes::ServerProcesses;
use crate::terminal::{CommandInput, print_error, print_line};
use crate::web::{self, SharedProcesses};

/// Start a cluster on this machine, with a prompt to use it and to make its servers fail.
#[derive(Clone, Debug, clap::Parser)]
#[command(name = "cluster", version, args_override_self = true)]
pub struct ClusterArgs {
    #[command(flatten)]
    shared: SharedArgs,
    /// Directory for the files and logs of the servers
    #[arg(long, value_name = "DIR", default_value = "./data")]
    data_dir: PathBuf,
    /// Accept Redis clients: server N listens for them on this port plus N
    #[arg(long, value_name = "PORT")]
    resp_base_port: Option<u16>,
    /// Show the cluster in a browser, at http://127.0.0.1:PORT [default: 9000 if the input is a terminal]
    #[arg(long, value_name = "PORT")]
    http: Option<u16>,
}

/// A command of the demo that is not also a command of `client`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DemoCommand {
    Kill(u16),
    Start(u16),
    Pause(u16),
    Resume(u16),
    Cut(u16, u16),
    Restore(u16, u16),
    Servers,
}

const HELP: &str = "
Make servers fail:
kill <id>                   kill the process of a server (SIGKILL)
start <id>                  start a server that is not running
pause <id>                  suspend the process of a server (SIGSTOP)
resume <id>                 resume a paused server
cut <id> <id>               cut the link between two servers
restore <id> <id>           restore a link that was cut
servers                     show the role, term and log of each server";

const COMMANDS: [&str; 7] = ["kill", "start", "pause", "resume", "cut", "restore", "servers"];

const ELECTION_DEADLINE: Duration = Duration::from_secs(10);

/// Runs the demo until its input ends.
#[must_use]
pub fn main(args: &ClusterArgs) -> ExitCode {
    match run(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_error(&format!("cluster: {error}"));
            ExitCode::FAILURE
        }
    }
}

fn run(args: &ClusterArgs) -> Result<(), String> {
    if !args.shared.peers.is_empty() {
        return Err(
            "this program starts all servers on this machine: use --servers and --base-port, not --peers".into()
        );
    }
    let addresses = args.shared.addresses()?;
    let identity = Identity { cluster: args.shared.cluster_id().0, client: u64::from(CLIENT_MAX), role: Role::Client };
    let mut client = KvClient::new(addresses, identity, ClientOptions::default());
    let runtime = crate::runtime()?;
    let mut processes = ServerProcesses::start(&args.shared, &args.data_dir, args.resp_base_port)?;
    let last_port = args.shared.base_port.saturating_add(args.shared.servers);
    print_line(&format!(
        "{} servers on ports {} to {last_port}, files in {}",
        args.shared.servers,
        args.shared.base_port.saturating_add(1),
        args.data_dir.display()
    ));
    print_line(&wait_for_leader(&runtime, &mut client, &mut processes)?);
    let processes = SharedProcesses::new(processes);
    let commands = client_command::NAMES.into_iter().chain(COMMANDS).collect();
    let mut input = CommandInput::open("cluster> ", commands)?;
    if let Some(port) = args.http.or(input.is_terminal().then_some(9000)) {
        match web::start(port, &args.shared, &processes) {
            Ok(()) => drop(print_line(&format!("watch it at http://127.0.0.1:{port}"))),
            Err(error) => print_error(&format!("{error}. To choose another port, use --http")),
        }
    }
    if input.is_terminal() {
        print_line("Try: put 'greeting' 'hello', get 'greeting', kill 1, servers, help");
    }
    while let Some(line) = input.next_line()? {
        if !run_line(&String::from_utf8_lossy(&line), args.shared.servers, &runtime, &mut client, &processes) {
            break;
        }
    }
    processes.lock().stop_all();
    Ok(())
}

/// Returns `false` if the demo is to end.
fn run_line(line: &str, servers: u16, runtime: &Runtime, client: &mut KvClient, processes: &SharedProcesses) -> bool {
    match DemoCommand::parse(line, servers) {
        Ok(None) => run_client_command(line, runtime, client),
        Ok(Some(DemoCommand::Servers)) => print_line(&server_list(runtime, client, processes)),
        Ok(Some(command)) => {
            if let Err(error) = command.run(&mut processes.lock()) {
                print_error(&error);
            }
            true
        }
        Err(error) => {
            print_error(&error);
            true
        }
    }
}

/// The output also names the server that replied, and the block.
fn run_client_command(line: &str, runtime: &Runtime, client: &mut KvClient) -> bool {
    let output = match ClientCommand::parse(line) {
        Ok(None) => return true,
        Ok(Some(ClientCommand::Exit)) => return false,
        Ok(Some(ClientCommand::Help)) => return print_line(&format!("{}\n{HELP}", client_command::HELP)),
        Ok(Some(command)) => runtime.block_on(execute(client, &command)),
        Err(error) => CommandOutput::usage_error(line, &error),
    };
    let origin = output.origin.map_or_else(String::new, |(server, height)| {
        // After several lines of output, the origin gets a line of its own.
        let separator = if output.text.contains('\n') { "\n" } else { "  " };
        format!("{separator}(server {server}, block {height})")
    });
    match &output.note {
        Some(note) if output.text.is_empty() => print_error(&format!("{note}{origin}")),
        Some(note) => print_error(note),
        None => {}
    }
    output.text.is_empty() || print_line(&format!("{}{origin}", output.text))
}

impl DemoCommand {
    /// Returns `None` if the line is not a command of the demo.
    fn parse(line: &str, servers: u16) -> Result<Option<Self>, String> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let id = |word: &str| {
            let known = word.parse().ok().filter(|id| (1..=servers).contains(id));
            known.ok_or_else(|| format!("no server {word}: the ids are 1 to {servers}"))
        };
        Ok(Some(match words[..] {
            ["kill", a] => Self::Kill(id(a)?),
            ["start", a] => Self::Start(id(a)?),
            ["pause", a] => Self::Pause(id(a)?),
            ["resume", a] => Self::Resume(id(a)?),
            ["cut", a, b] => Self::Cut(id(a)?, id(b)?),
            ["restore", a, b] => Self::Restore(id(a)?, id(b)?),
            ["servers"] => Self::Servers,
            [name @ ("kill" | "start" | "pause" | "resume"), ..] => return Err(format!("usage: {name} <id>")),
            [name @ ("cut" | "restore"), ..] => return Err(format!("usage: {name} <id> <id>")),
            _ => return Ok(None),
        }))
    }

    fn run(self, processes: &mut ServerProcesses) -> Result<(), String> {
        match self {
            Self::Kill(id) => processes.kill(id),
            Self::Start(id) => processes.start_one(id),
            Self::Pause(id) => processes.pause(id),
            Self::Resume(id) => processes.resume(id),
            Self::Cut(a, b) => processes.cut(a, b),
            Self::Restore(a, b) => processes.restore(a, b),
            Self::Servers => Ok(()),
        }
    }
}

fn server_list(runtime: &Runtime, client: &mut KvClient, processes: &SharedProcesses) -> String {
    let statuses = runtime.block_on(client.status());
    let mut processes = processes.lock();
    let line = |(id, status): &(NodeId, Result<_, _>)| match (processes.state(*id), status) {
        (Some(state), _) => format!("server {id}: {state}"),
        (None, Ok(status)) => status_text(status),
        (None, Err(error)) => format!("server {id}: {}", unreachable(error)),
    };
    statuses.iter().map(line).collect::<Vec<_>>().join("\n")
}

fn wait_for_leader(
    runtime: &Runtime,
    client: &mut KvClient,
    processes: &mut ServerProcesses,
) -> Result<String, String> {
    let start = Instant::now();
    loop {
        processes.check()?;
        for (_, status) in runtime.block_on(client.status()) {
            if let Ok(status) = status
                && status.role == RoleName::Leader
            {
                return Ok(format!("server {} leads in term {}", status.id, status.term));
            }
        }
        if start.elapsed() > ELECTION_DEADLINE {
            return Err(format!(
                "no leader was elected within {ELECTION_DEADLINE:?}: see server-*.log in the data directory"
            ));
        }
        runtime.block_on(async { tokio::time::sleep(Duration::from_millis(20)).await });
    }
}
