//! `raftkv demo`: starts all servers, with a prompt to use them and to make them fail.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use raft_core::NodeId;
use raft_core::status::RoleName;
use raft_net_kv::KvClient;
use raft_net_tcp::ClientOptions;

use crate::client::ClientOutputFormat;
use crate::client::command::{self, ClientCommand};
use crate::client::execute::{CommandOutput, Console, Exit, execute_in, status_text, unreachable};
use crate::common::lines::{self, Line};
use crate::common::options::{CLIENT_MAX, SharedArgs, etcd_port};
use crate::common::signals::interruptible;
use crate::common::terminal::{CommandInput, print_error, print_line};
use crate::common::values;
use processes::ServerProcesses;
use web::SharedProcesses;

pub mod processes;
pub mod web;

/// Start a local cluster, with a prompt for running commands and making servers fail
#[derive(Clone, Debug, clap::Parser)]
#[command(name = "demo", version, args_override_self = true)]
#[command(mut_arg("peers", |arg| arg.hide(true)))]
pub struct DemoArgs {
    #[command(flatten)]
    shared: SharedArgs,
    /// Directory for the servers' files and logs
    #[arg(long, value_name = "DIR", default_value = "./data")]
    data_dir: PathBuf,
    /// Accept Redis clients, with server N listening on PORT + N
    #[arg(long, value_name = "PORT")]
    resp_base_port: Option<u16>,
    /// Accept etcd clients on consecutive ports, with server 1 on PORT
    ///
    /// Requires a build with --features etcd.
    #[arg(long, value_name = "PORT", value_parser = etcd_port)]
    etcd_port: Option<u16>,
    /// Port for the live web page [default: 9000 if stdin is a terminal]
    #[arg(long, value_name = "PORT")]
    http: Option<u16>,
    /// Time limit for each command at the prompt, such as 10s or 500ms
    ///
    /// A number without a unit means seconds. By default, a request times out after 5s, while `watch` and `lock` wait
    /// indefinitely.
    #[arg(long, value_name = "TIME", value_parser = values::time, hide_short_help = true)]
    timeout: Option<Duration>,
}

const FAULT_HELP: &str = "\
failProcess <id>            kill a server: failProcess 1
failLink <id> <id>          cut the link between two servers: failLink 1 2
fixLink <id> <id>           restore that link
start <id>                  bring a stopped server back up
pause <id>, resume <id>     suspend or resume a server
print blockchain [id]       show a server's blocks (default: the leader)
print kvstore [id]          show its keys and values";

const HELP: &str = "
Inject faults and inspect the servers:
failProcess <id>            kill a server's process (SIGKILL); also: kill
start <id>                  start a server that isn't running
pause <id>                  suspend a server's process (SIGSTOP)
resume <id>                 resume a paused server
failLink <id> <id>          cut the link between two servers; also: cut
fixLink <id> <id>           restore a link that was cut; also: restore
print blockchain [id]       show a server's blocks (default: the leader)
                            also: kvstore, depth, requestQueue, brokenLinks, serverList
servers                     show each server's role, term and log
You can also refer to a server by its port.";

const COMMANDS: [&str; 11] =
    ["failProcess", "kill", "start", "pause", "resume", "failLink", "cut", "fixLink", "restore", "print", "servers"];

/// Long enough for an election, and short enough to try a write without a majority.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);

/// A commit takes two message delays. A client that retried sooner would put each write into two blocks.
const ATTEMPT_MAX: Duration = Duration::from_millis(3 * crate::server::DELAY_MS_MAX);

/// Long enough for a busy machine. A server that fails to start ends the wait at once.
const ELECTION_DEADLINE: Duration = Duration::from_secs(60);

/// Runs the demo until its input ends. A script continues after a command that fails, because it may show a failure, but the
/// demo then ends with an error.
pub fn run(args: &DemoArgs) -> Result<(), String> {
    if !args.shared.peers().is_empty() {
        return Err("the demo starts all servers on this machine: use --servers and --base-port, not --peers".into());
    }
    let deadline = args.timeout.unwrap_or(TIMEOUT_DEFAULT);
    let mut options = ClientOptions::default();
    options.deadline = deadline;
    options.attempt_max = ATTEMPT_MAX;
    let mut client = KvClient::new(args.shared.client(CLIENT_MAX, options)?);
    let runtime = crate::runtime()?;
    let mut processes =
        ServerProcesses::start(&args.shared, &args.data_dir, args.resp_base_port, args.etcd_port, deadline)?;
    let leader = runtime.block_on(wait_for_leader(&mut client, &mut processes))?;
    let SharedArgs { servers, base_port, .. } = args.shared;
    let [first, last] = [1, servers].map(|id| base_port.saturating_add(id));
    print_line(&format!("{servers} servers on ports {first} to {last}, files in {}", args.data_dir.display()));
    if let Some(base) = args.resp_base_port {
        let [first, last] = [1, servers].map(|id| base.saturating_add(id));
        print_line(&format!("Redis clients on ports {first} to {last}"));
    }
    if let Some(first) = args.etcd_port {
        print_line(&format!("etcd clients on ports {first} to {}", first.saturating_add(servers - 1)));
    }
    print_line(&leader);
    let processes = SharedProcesses::new(processes);
    let commands = command::NAMES.into_iter().chain(COMMANDS).collect();
    let mut input = CommandInput::open("cluster> ", commands)?;
    if let Some(port) = args.http.or(input.is_terminal().then_some(9000)) {
        match web::start(port, &args.shared, &processes) {
            Ok(()) => drop(print_line(&format!("watch it at http://127.0.0.1:{port}"))),
            Err(error) => print_error(&format!("{error}. To choose another port, use --http")),
        }
    }
    if input.is_terminal() {
        print_line("Try: put 'greeting' 'hello', get 'greeting', failProcess 1, failLink 2 3, print blockchain, help");
    }
    crate::common::terminal::print_client_log();
    let console = Console {
        source: input.source(),
        format: ClientOutputFormat::Repr,
        timeout: args.timeout,
        covers_hosts: false,
    };
    let mut failures = 0_u32;
    while let Some(line) = input.next_line()? {
        match runtime.block_on(run_line(&line, console, &args.shared, &mut client, &processes)) {
            // The demo stops servers and cuts links on purpose.
            Some(Exit::Ok | Exit::Degraded) => {}
            Some(_) => failures = failures.saturating_add(1),
            None => break,
        }
    }
    processes.lock().stop_all();
    if failures == 0 || input.is_terminal() { Ok(()) } else { Err(format!("{failures} of the commands failed")) }
}

/// Returns `None` for the command `exit`. A script continues if nobody reads its output, because it may have writes.
async fn run_line(
    line: &Line,
    console: Console,
    shared: &SharedArgs,
    client: &mut KvClient,
    processes: &SharedProcesses,
) -> Option<Exit> {
    // The client's parser reports a line that isn't text.
    let text = line.text().unwrap_or_default();
    let result = match lines::words(text)[..] {
        [name @ ("failProcess" | "kill" | "start" | "pause" | "resume"), ref arguments @ ..] => {
            change_process(name, arguments, shared, &mut processes.lock())
        }
        [name @ ("failLink" | "cut" | "fixLink" | "restore"), ref arguments @ ..] => {
            let changed = interruptible(change_link(name, arguments, shared, processes)).await;
            changed.unwrap_or_else(|| Err(format!("{name}: interrupted. The link changes once its servers respond")))
        }
        ["print", ref arguments @ ..] => {
            let printed = interruptible(print(arguments, shared, client, processes)).await;
            printed.unwrap_or_else(|| Err("print: interrupted".into()))
        }
        ["servers"] => interruptible(server_list(client, processes)).await.ok_or_else(|| "servers: interrupted".into()),
        ["servers", ..] => Err("servers takes no arguments".into()),
        _ => return run_client_command(line, console, client).await,
    };
    match result {
        Ok(text) => {
            print_line(&text);
            Some(Exit::Ok)
        }
        Err(error) => {
            print_error(&line.locate(&error));
            Some(Exit::Failed)
        }
    }
}

fn change_process(
    name: &str,
    arguments: &[&str],
    shared: &SharedArgs,
    processes: &mut ServerProcesses,
) -> Result<String, String> {
    let [id] = arguments else { return Err(format!("usage: {name} <id>, for example: {name} 1")) };
    let id = server_id(id, shared)?;
    let done = match name {
        "failProcess" | "kill" => processes.kill(id).map(|()| "killed"),
        "start" => processes.start_one(id).map(|()| "started"),
        "pause" => processes.set_paused(id, true).map(|()| "paused"),
        _ => processes.set_paused(id, false).map(|()| "resumed"),
    }?;
    Ok(format!("server {id} is {done}"))
}

async fn change_link(
    name: &str,
    arguments: &[&str],
    shared: &SharedArgs,
    processes: &SharedProcesses,
) -> Result<String, String> {
    let [a, b] = arguments else { return Err(format!("usage: {name} <id> <id>, for example: {name} 1 2")) };
    let a = server_id(a, shared)?;
    let b = server_id(b, shared)?;
    let done = match name {
        "failLink" | "cut" => in_background(processes, move |it| it.cut(a, b)).await.map(|()| "cut"),
        _ => in_background(processes, move |it| it.restore(a, b)).await.map(|()| "restored"),
    }?;
    Ok(format!("the link between servers {a} and {b} is {done}"))
}

/// Without a leader, the default is the server with the most committed blocks.
async fn print(
    arguments: &[&str],
    shared: &SharedArgs,
    client: &mut KvClient,
    processes: &SharedProcesses,
) -> Result<String, String> {
    let (what, id) = match arguments {
        [what, id] => (what, server_id(id, shared)?),
        [what] => {
            let statuses = client.cluster().statuses().await.into_iter().flat_map(|(_, status)| status);
            let newest = statuses.max_by_key(|status| (status.role == RoleName::Leader, status.commit_index));
            (what, shared.server_id(newest.ok_or("no server responds. Start or resume one, for example: start 1")?.id)?)
        }
        _ => return Err("usage: print blockchain [id]; type help all for more".into()),
    };
    let command = format!("print {what}");
    let output = in_background(processes, move |it| it.console(id, &command)).await?;
    if output.starts_with("usage: ") { Err(output) } else { Ok(format!("server {id}:\n{output}")) }
}

/// Waits for the console of a server on another thread, so that Ctrl-C can end the wait. `work` must not start a server,
/// which the end of that thread would resume from a pause.
async fn in_background<T: Send + 'static>(
    processes: &SharedProcesses,
    work: impl FnOnce(&mut ServerProcesses) -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    let processes = processes.clone();
    tokio::task::spawn_blocking(move || work(&mut processes.lock())).await.map_err(|error| error.to_string())?
}

/// `word` is an id, or a port as in the console of a server.
fn server_id(word: &str, shared: &SharedArgs) -> Result<u16, String> {
    let by_port = word.parse::<u16>().ok().and_then(|port| shared.server_id(port.checked_sub(shared.base_port)?).ok());
    shared.server_id(word).or_else(|error| by_port.ok_or(error))
}

/// The output also names the server that replied, and the block.
async fn run_client_command(line: &Line, console: Console, client: &mut KvClient) -> Option<Exit> {
    let usage_error = |error| CommandOutput::usage_error(&String::from_utf8_lossy(&line.bytes), &error);
    let output = match ClientCommand::parse_line(line) {
        Ok(None) => return Some(Exit::Ok),
        Ok(Some(ClientCommand::Exit)) => return None,
        Ok(Some(ClientCommand::Help(page))) => match page.text(FAULT_HELP, HELP) {
            Ok(text) => {
                print_line(&text);
                return Some(Exit::Ok);
            }
            Err(error) => usage_error(error),
        },
        Ok(Some(command)) => execute_in(console, client, &command).await,
        Err(error) => usage_error(error),
    };
    let mut output = output.located(line);
    if let Some(listing) = output.listing.take() {
        output.text = listing.into_text();
    }
    let answered_by = output.answered_by.map_or_else(String::new, |(server, height)| {
        // After several lines of output, the server and the block get a line of their own.
        let separator = if output.text.contains('\n') { "\n" } else { "  " };
        format!("{separator}(server {server}, block {height})")
    });
    match &output.note {
        Some(note) if output.text.is_empty() => print_error(&format!("{note}{answered_by}")),
        Some(note) => print_error(note),
        None => {}
    }
    if !output.text.is_empty() {
        print_line(&format!("{}{answered_by}", output.text));
    }
    Some(output.exit)
}

async fn server_list(client: &mut KvClient, processes: &SharedProcesses) -> String {
    let statuses = client.cluster().statuses().await;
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
        let mut statuses = client.cluster().statuses().await.into_iter().flat_map(|(_, status)| status);
        if let Some(leader) = statuses.find(|status| status.role == RoleName::Leader) {
            return Ok(format!("server {} leads in term {}", leader.id, leader.term));
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Err(format!("no leader was elected within {ELECTION_DEADLINE:?}: see server-*.log in the data directory"))
}
