//! `cluster`, the demo: starts all servers, with a prompt to use them and to make them fail.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use raft_core::{NodeId, RoleName};
use raft_net_tcp::{ClientOptions, KvClient};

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
pub fn run(args: &ClusterArgs) -> Result<(), String> {
    if !args.shared.peers.is_empty() {
        return Err(
            "this program starts all servers on this machine: use --servers and --base-port, not --peers".into()
        );
    }
    let mut client =
        KvClient::new(args.shared.addresses()?, args.shared.identity(CLIENT_MAX), ClientOptions::default());
    let runtime = crate::runtime()?;
    let mut processes = ServerProcesses::start(&args.shared, &args.data_dir, args.resp_base_port)?;
    let SharedArgs { servers, base_port, .. } = args.shared;
    let [first, last] = [1, servers].map(|id| base_port.saturating_add(id));
    print_line(&format!("{servers} servers on ports {first} to {last}, files in {}", args.data_dir.display()));
    print_line(&runtime.block_on(wait_for_leader(&mut client, &mut processes))?);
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
        if !runtime.block_on(run_line(&String::from_utf8_lossy(&line), &args.shared, &mut client, &processes)) {
            break;
        }
    }
    processes.lock().stop_all();
    Ok(())
}

/// Returns `false` if the demo is to end.
async fn run_line(line: &str, shared: &SharedArgs, client: &mut KvClient, processes: &SharedProcesses) -> bool {
    let id = |word| shared.server_id(word);
    let result = match line.split_whitespace().collect::<Vec<_>>()[..] {
        ["kill", a] => id(a).and_then(|a| processes.lock().kill(a)),
        ["start", a] => id(a).and_then(|a| processes.lock().start_one(a)),
        ["pause", a] => id(a).and_then(|a| processes.lock().set_paused(a, true)),
        ["resume", a] => id(a).and_then(|a| processes.lock().set_paused(a, false)),
        ["cut", a, b] => id(a).and_then(|a| processes.lock().cut(a, id(b)?)),
        ["restore", a, b] => id(a).and_then(|a| processes.lock().restore(a, id(b)?)),
        [name @ ("kill" | "start" | "pause" | "resume"), ..] => Err(format!("usage: {name} <id>")),
        [name @ ("cut" | "restore"), ..] => Err(format!("usage: {name} <id> <id>")),
        ["servers"] => return print_line(&server_list(client, processes).await),
        _ => return run_client_command(line, client).await,
    };
    result.unwrap_or_else(|error| print_error(&error));
    true
}

/// The output also names the server that replied, and the block.
async fn run_client_command(line: &str, client: &mut KvClient) -> bool {
    let output = match ClientCommand::parse(line) {
        Ok(None) => return true,
        Ok(Some(ClientCommand::Exit)) => return false,
        Ok(Some(ClientCommand::Help)) => return print_line(&format!("{}\n{HELP}", client_command::HELP)),
        Ok(Some(command)) => execute(client, &command).await,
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

async fn server_list(client: &mut KvClient, processes: &SharedProcesses) -> String {
    let statuses = client.status().await;
    let mut processes = processes.lock();
    let line = |(id, status): &(NodeId, Result<_, _>)| match (processes.state(*id), status) {
        (Some(state), _) => format!("server {id}: {state}"),
        (None, Ok(status)) => status_text(status),
        (None, Err(error)) => format!("server {id}: {}", unreachable(error)),
    };
    statuses.iter().map(line).collect::<Vec<_>>().join("\n")
}

async fn wait_for_leader(client: &mut KvClient, processes: &mut ServerProcesses) -> Result<String, String> {
    let start = Instant::now();
    while start.elapsed() <= ELECTION_DEADLINE {
        processes.check()?;
        let mut statuses = client.status().await.into_iter().flat_map(|(_, status)| status);
        if let Some(leader) = statuses.find(|status| status.role == RoleName::Leader) {
            return Ok(format!("server {} leads in term {}", leader.id, leader.term));
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Err(format!("no leader was elected within {ELECTION_DEADLINE:?}: see server-*.log in the data directory"))
}
