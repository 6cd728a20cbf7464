//! Executes the commands that a server reads from its standard input.

use std::error::Error;
use std::io::{ErrorKind, IsTerminal as _, stdin};

use raft_core::status::MemberStatus;
use raft_core::{NodeId, Payload};
use raft_net_tcp::Link;
use raft_net_tcp::internals::{ServerView, port_of};
use tracing::warn;

use super::{Server, ServerArgs};
use crate::client::command::unknown_command;
use crate::client::execute::{member_address, status_text};
use crate::common::block_text::{self, request};
use crate::common::lines::{self, Line, Lines};
use crate::common::options::CLIENT_MAX;
use crate::common::system;
use crate::common::terminal::{is_in_background, print_line, wait_for_foreground};

mod blockchain;

/// Every valid command fails while the server repairs its files.
type Output = Result<String, Box<dyn Error>>;

const HELP: &str = "\
get <key>                print a key's value (type this in a client)
put <key> <value>        set a key's value (type this in a client)
failProcess              kill this server (SIGKILL)
failLink <port>          cut the link to the server or client on this port
fixLink <port>           restore a link that this server has cut
print blockchain | bc    show each block's height, term, requests and hashes
print kvstore | kv       show all keys and values
print depth              show the height of the last block
print requestQueue | rq  show the requests that haven't been applied yet
print brokenLinks | bl   show the links that this server has cut
print serverList | sl    show the members and their addresses
status                   show this server's role, term, log and followers
help                     show this help
exit                     hand over the leadership and stop this server";

const PRINT_USAGE: &str =
    "usage: print blockchain|bc, kvstore|kv, depth, requestQueue|rq, brokenLinks|bl, serverList|sl";

/// Executes the commands of a user. The server continues after the end of standard input.
pub(super) fn read(args: &ServerArgs, server: &Server) {
    let Ok(runtime) = crate::runtime() else { return };
    let had_terminal = stdin().is_terminal();
    // Ctrl-Z and `bg` can move the server to the background during a read.
    system::fail_background_reads();
    let mut lines = Lines::new(stdin().lock());
    loop {
        // A server in the background outlives its terminal.
        if !wait_for_foreground() {
            return;
        }
        let line = match lines.next() {
            Some(Ok(line)) if had_terminal => Line { number: None, ..line },
            Some(Ok(line)) => line,
            Some(Err(error)) if error.kind() == ErrorKind::InvalidData => {
                warn!("no longer reading commands from standard input, because {error}");
                break;
            }
            Some(Err(_)) if is_in_background() => continue,
            Some(Err(_)) | None => break,
        };
        runtime.block_on(execute(args, server, &line));
    }
    // The terminal was closed. Its SIGHUP only reloads the certificate.
    if had_terminal && !stdin().is_terminal() {
        drop(runtime.block_on(server.raft.shutdown()));
    }
}

/// Executes the commands of the demo. Each waits until the server has started, and an empty line ends its output.
pub(super) fn read_from_demo(args: &ServerArgs, server: &Server) {
    let (sender, lines) = std::sync::mpsc::channel();
    // The input ends with the demo. A thread of its own notices that even while a command waits.
    std::thread::spawn(move || {
        let _ = Lines::new(stdin().lock()).map_while(Result::ok).try_for_each(|line| sender.send(line));
        system::kill_this_process();
    });
    let Ok(runtime) = crate::runtime() else { return };
    for line in lines {
        // `exit` must also end a start that waits for a repair.
        if line.bytes != b"exit" {
            // The command reports an error of the start.
            let _ = runtime.block_on(server.raft.started());
        }
        // The demo has its own line numbers.
        runtime.block_on(execute(args, server, &Line { number: None, ..line }));
        print_line("");
    }
}

/// Executes one command, and prints its output or its error.
async fn execute(args: &ServerArgs, server: &Server, line: &Line) {
    let output = run_line(args, server, line).await;
    let output = output.unwrap_or_else(|error| line.locate(&error.to_string()));
    if !output.is_empty() {
        print_line(&output);
    }
}

async fn run_line(args: &ServerArgs, server: &Server, line: &Line) -> Output {
    Ok(match lines::words(line.text()?)[..] {
        [] => String::new(),
        // As in a crash, the server cannot flush anything or transfer leadership.
        ["failProcess"] => system::kill_this_process(),
        [command @ ("failLink" | "fixLink"), port] => {
            let port = port.parse().map_err(|_| format!("{port} is not a port"))?;
            change_link(args, server, port, command == "failLink").await?
        }
        [command @ ("failLink" | "fixLink"), ..] => {
            return Err(format!("usage: {command} <port>; print serverList shows the ports").into());
        }
        ["print", "blockchain" | "bc"] => blockchain::print(server, args.is_in_demo).await?,
        ["print", "kvstore" | "kv"] => {
            let pairs: Vec<_> = server.raft.read_local(|store| store.machine().pairs().collect()).await?;
            lines_or(pairs.iter().map(block_text::pair), "the store is empty")
        }
        ["print", "depth"] => server.status().await?.last_index.to_string(),
        ["print", "requestQueue" | "rq"] => server.raft.inbox().inspect(|server| request_queue(server)).await?,
        ["print", "brokenLinks" | "bl"] => lines_or(server.status().await?.cut, "this server has cut no link"),
        ["print", "serverList" | "sl"] => lines_or(server.status().await?.members.iter().map(member_address), ""),
        ["print", ..] => return Err(PRINT_USAGE.into()),
        ["status"] => status_text(&server.status().await?),
        ["exit" | "quit"] => server.raft.shutdown().await.map(|()| String::new())?,
        ["help", ..] => HELP.into(),
        [command @ ("failProcess" | "status" | "exit" | "quit"), ..] => {
            return Err(format!("{command} takes no arguments here: it concerns this server").into());
        }
        [other, ..] => return Err(unknown_command(other).into()),
    })
}

async fn change_link(args: &ServerArgs, server: &Server, port: u16, cut: bool) -> Output {
    let Some(link) = link_of_port(args, &server.status().await?.members, port) else {
        let ports = |base: u16, count: u16| format!("{} to {}", base.saturating_add(1), base.saturating_add(count));
        let servers = ports(args.shared.base_port, args.shared.servers);
        let clients = ports(args.client_base_port, CLIENT_MAX);
        let id = args.id;
        let error =
            format!("no link for port {port}: this is server {id}; servers have ports {servers}, clients {clients}");
        return Err(error.into());
    };
    let state = match (cut, if cut { server.tcp.cut(link) } else { server.tcp.restore(link) }) {
        (true, true) => "cut",
        (true, false) => "already cut",
        (false, true) => "restored",
        (false, false) if matches!(link, Link::Server(_)) => {
            "not cut at this end. If that server has cut it, type fixLink in its terminal"
        }
        (false, false) => "not cut",
    };
    Ok(format!("the link to {link} is {state}"))
}

/// Several servers of `--peers` may have the same port, on different machines. No link is meant then.
fn link_of_port(args: &ServerArgs, members: &[MemberStatus], port: u16) -> Option<Link> {
    let others = args.shared.peers().into_iter().filter(|(id, _)| id.0 != args.id);
    let mut named = others.filter(|(_, address)| port_of(address).is_ok_and(|its| its == port));
    if let (Some((id, _)), None) = (named.next(), named.next()) {
        return Some(Link::Server(id));
    }
    let is_server = |id: u64| {
        let is_member = members.iter().any(|member| member.id.0 == id);
        is_member || args.shared.members().contains(&NodeId(id)) || id == args.id
    };
    match port.checked_sub(args.shared.base_port).map(u64::from).filter(|id| is_server(*id)) {
        Some(id) if id != args.id => Some(Link::Server(NodeId(id))),
        Some(_) => None,
        None => {
            let client = port.checked_sub(args.client_base_port).filter(|id| (1..=CLIENT_MAX).contains(id));
            client.map(|id| Link::Client(u64::from(id)))
        }
    }
}

fn lines_or(lines: impl IntoIterator<Item = impl ToString>, if_empty: &str) -> String {
    let lines: Vec<String> = lines.into_iter().map(|line| line.to_string()).collect();
    if lines.is_empty() { if_empty.into() } else { lines.join("\n") }
}

/// Requests in blocks that are not yet applied, followed by requests that are not yet in a block.
fn request_queue(server: &dyn ServerView) -> String {
    let status = server.status();
    let mut lines = Vec::new();
    let mut next = status.last_applied.next();
    while let Ok(entries) = server.entries(next, status.last_index) {
        let Some(last) = entries.last() else { break };
        for entry in entries.iter().filter(|entry| matches!(entry.payload, Payload::Command(_))) {
            let commands = raft_core::internals::Commands::of(entry.payload.bytes());
            lines.extend(commands.map(|command| format!("{} (block {})", request(command), entry.index)));
        }
        next = last.index.next();
    }
    lines.extend(
        server.queued_commands().into_iter().map(|command| format!("{} (not in a block yet)", request(command))),
    );
    lines_or(lines, "no requests are pending")
}
