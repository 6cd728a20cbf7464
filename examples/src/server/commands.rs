//! Executes the commands that a server reads from its standard input.

use std::io::BufRead as _;

use raft_core::{LogIndex, NodeId};
use raft_kv::KvMachine;
use raft_net_tcp::protocol::MemberStatus;
use raft_net_tcp::{Control, EngineHandle, EngineLog, Link, ServerHandle, ServerStopped};
use rustix::process::{Signal, getpid, kill_process};

use super::ServerArgs;
use crate::execute::status_text;
use crate::options::CLIENT_MAX;
use crate::server_console::{self, ConsoleCommand, PrintSubject};
use crate::terminal::print_line;

type KvServerHandle = ServerHandle<EngineLog, KvMachine>;

/// The server continues after the end of standard input.
pub(super) fn read(args: &ServerArgs, engine: &EngineHandle<KvMachine>) {
    for line in std::io::stdin().lock().split(b'\n') {
        let Ok(line) = line else { return };
        let output = match ConsoleCommand::parse(&String::from_utf8_lossy(&line)) {
            Ok(None) => continue,
            Ok(Some(command)) => {
                let output = engine.server().and_then(|server| Ok(run_command(args, &server, command)?));
                output.unwrap_or_else(|error| error.to_string())
            }
            Err(error) => error,
        };
        if !output.is_empty() {
            print_line(&output);
        }
    }
}

fn run_command(args: &ServerArgs, handle: &KvServerHandle, command: ConsoleCommand) -> Result<String, ServerStopped> {
    Ok(match command {
        ConsoleCommand::FailProcess => {
            // SIGKILL, so that the server cannot flush anything or transfer leadership.
            let _ = kill_process(getpid(), Signal::KILL);
            String::new()
        }
        ConsoleCommand::FailLink(port) => change_link(args, handle, port, true)?,
        ConsoleCommand::FixLink(port) => change_link(args, handle, port, false)?,
        ConsoleCommand::Print(subject) => print(handle, subject)?,
        ConsoleCommand::Status => handle.with_blocking(|control| status_text(&control.status()))?,
        ConsoleCommand::Help => server_console::HELP.into(),
    })
}

fn change_link(args: &ServerArgs, handle: &KvServerHandle, port: u16, cut: bool) -> Result<String, ServerStopped> {
    let members = members(handle)?;
    let Some(link) = link_of_port(args, &members, port) else {
        let ports = |base: u16, count: u16| format!("{} to {}", base.saturating_add(1), base.saturating_add(count));
        let servers = ports(args.shared.base_port, args.shared.servers);
        let clients = ports(args.client_base_port, CLIENT_MAX);
        return Ok(format!("no link for port {port}: other servers have ports {servers}, clients {clients}"));
    };
    handle.with_blocking(move |control| {
        let changed = if cut { control.links().cut(link) } else { control.links().restore(link) };
        match changed {
            Ok(()) if cut => format!("the link to {link} is cut"),
            Ok(()) => format!("the link to {link} is restored"),
            Err(error) => error.to_string(),
        }
    })
}

/// Several servers of `--peers` may have the same port, on different machines. No link is meant then.
fn link_of_port(args: &ServerArgs, members: &[MemberStatus], port: u16) -> Option<Link> {
    let others = args.shared.peers.iter().filter(|(id, _)| id.0 != u32::from(args.id));
    let mut named = others.filter(|(_, address)| address.port() == port);
    if let (Some((id, _)), None) = (named.next(), named.next()) {
        return Some(Link::Server(*id));
    }
    let is_server = |id: u16| {
        let is_member = members.iter().any(|member| member.id.0 == u32::from(id));
        is_member || args.shared.members().contains(&NodeId(u32::from(id))) || id == args.id
    };
    match port.checked_sub(args.shared.base_port).filter(|id| is_server(*id)) {
        Some(id) if id != args.id => Some(Link::Server(NodeId(u32::from(id)))),
        Some(_) => None,
        None => {
            let client = port.checked_sub(args.client_base_port).filter(|id| (1..=CLIENT_MAX).contains(id));
            client.map(|id| Link::Client(u64::from(id)))
        }
    }
}

fn members(handle: &KvServerHandle) -> Result<Vec<MemberStatus>, ServerStopped> {
    handle.with_blocking(|control| control.status().members)
}

fn print(handle: &KvServerHandle, subject: PrintSubject) -> Result<String, ServerStopped> {
    match subject {
        PrintSubject::Blockchain => print_blocks(handle),
        PrintSubject::KvStore => handle.with_blocking(|control| {
            let pairs = control.replica().machine().pairs();
            lines_or(pairs.map(|pair| server_console::pair(&pair)), "the store is empty")
        }),
        PrintSubject::Depth => handle.with_blocking(|control| control.replica().status().last_index.to_string()),
        PrintSubject::RequestQueue => handle.with_blocking(request_queue),
        PrintSubject::BrokenLinks => handle
            .with_blocking(|control| lines_or(control.links().iter().map(|link| link.to_string()), "no link is cut")),
        PrintSubject::ServerList => {
            let line = |member: &MemberStatus| {
                let address = member.address.as_deref().unwrap_or("address unknown");
                format!("server {}: {address}", member.id)
            };
            Ok(members(handle)?.iter().map(line).collect::<Vec<_>>().join("\n"))
        }
    }
}

fn lines_or(lines: impl Iterator<Item = String>, if_empty: &str) -> String {
    let lines: Vec<String> = lines.collect();
    if lines.is_empty() { if_empty.into() } else { lines.join("\n") }
}

/// Prints in parts, so that the server's event loop is blocked only briefly. Returns the last part.
fn print_blocks(handle: &KvServerHandle) -> Result<String, ServerStopped> {
    const BLOCKS_PER_PART: u64 = 200;
    print_line(&handle.with_blocking(|control| {
        let genesis = control.storage().inner().genesis();
        format!("block 0 term 0 committed\n  {genesis}\n  hash {}", genesis.block().hash)
    })?);
    let mut next = LogIndex(1);
    loop {
        let (text, last) = handle.with_blocking(move |control| blocks(control, next, BLOCKS_PER_PART))?;
        let Some(last) = last else { return Ok(text) };
        print_line(&text);
        next = last.next();
    }
}

/// Returns at most `count` blocks, and the index of the last one. The index is `None` after the end of the log, or if a
/// block cannot be read; then the text is the error.
fn blocks(control: &Control<'_, EngineLog, KvMachine>, first: LogIndex, count: u64) -> (String, Option<LogIndex>) {
    let (node, status) = (control.replica().node(), control.replica().status());
    if first > status.last_index {
        return (String::new(), None);
    }
    let last = status.last_index.min(LogIndex(first.0.saturating_add(count.saturating_sub(1))));
    let entries = match node.entries(first, last) {
        Ok(entries) => entries,
        Err(error) => return (format!("block {first} cannot be read: {error}"), None),
    };
    let hash = |index| node.digest(index).ok().flatten();
    let text: Vec<String> = entries
        .iter()
        .map(|entry| server_console::block(entry, hash(entry.index.prev()), hash(entry.index), status.commit_index))
        .collect();
    (text.join("\n"), entries.last().map(|entry| entry.index))
}

/// Requests in blocks that are not yet applied, followed by requests that are not yet in a block.
fn request_queue(control: &mut Control<'_, EngineLog, KvMachine>) -> String {
    let replica = control.replica();
    let status = replica.status();
    let mut lines = Vec::new();
    let mut next = status.last_applied.next();
    while let Ok(entries) = replica.node().entries(next, status.last_index) {
        let Some(last) = entries.last() else { break };
        for entry in entries.iter() {
            let commands = raft_core::Commands::of(entry.payload.bytes());
            lines.extend(
                commands.map(|command| format!("{} (block {})", server_console::request(command), entry.index)),
            );
        }
        next = last.index.next();
    }
    lines.extend(
        replica.queued_commands().map(|command| format!("{} (not in a block yet)", server_console::request(command))),
    );
    lines_or(lines.into_iter(), "no requests are pending")
}
