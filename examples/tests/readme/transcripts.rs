//! Replays the transcripts in the README with real processes.

use std::collections::BTreeMap;

use crate::support::{Cluster, Process, run_program, wait_until};

/// A command may have to wait for an election, which outlasts the default timeouts on a busy machine.
const TIMEOUT: &str = "--timeout=60s";

/// A command, the terminal in which it is typed, and the lines after it.
struct Step {
    terminal: &'static str,
    command: &'static str,
    shown: Vec<&'static str>,
}

/// Returns the number after `--servers`, the lines before the first prompt, and the steps.
fn transcript(number: usize) -> (u16, Vec<&'static str>, Vec<Step>) {
    let block =
        include_str!("../../../README.md").split("```console\n").nth(number).unwrap().split("```").next().unwrap();
    let servers = block.split("--servers ").nth(1).unwrap().split_whitespace().next().unwrap().parse().unwrap();
    let mut start = Vec::new();
    let mut steps = Vec::<Step>::new();
    for line in block.lines().filter(|line| !line.starts_with("$ ")) {
        match line.split_once("> ") {
            Some((terminal, command)) => steps.push(Step { terminal, command, shown: Vec::new() }),
            None => steps.last_mut().map_or(&mut start, |step| &mut step.shown).push(line),
        }
    }
    (servers, start, steps)
}

/// A line `...` stands for any lines.
fn matches(shown: &[&str], printed: &[String]) -> bool {
    match (shown, printed) {
        (["...", rest @ ..], _) => (0..=printed.len()).any(|skip| matches(rest, &printed[skip..])),
        ([line, rest @ ..], [first, later @ ..]) => stable(line) == stable(first) && matches(rest, later),
        _ => shown.is_empty() && printed.is_empty(),
    }
}

/// Removes hashes, ports, terms, heights and the leader, which differ from run to run.
fn stable(line: &str) -> String {
    // A row of `print blockchain` has its content after these columns.
    let line = if line.starts_with("   ") { &line["block term  prev      hash    ".len()..] } else { line };
    let varies = ["block ", " leads ", " ports "].iter().any(|word| line.contains(word));
    line.replace(|c: char| varies && c.is_ascii_digit(), "")
}

#[test]
fn the_transcript_of_the_servers_and_clients_is_real() {
    let (servers, _, steps) = transcript(2);
    let mut cluster = Cluster::start(servers);
    let client = |id| (id, Process::start(cluster.client_command(id).args(["-o", "repr", TIMEOUT])));
    let clients = BTreeMap::from([1, 2].map(client));
    for Step { terminal, command, shown } in steps {
        let (program, id) = terminal.split_once(' ').unwrap();
        let id = id.parse().unwrap();
        if command.starts_with("print") {
            cluster.converged();
        }
        let process = if program == "client" { &clients[&id] } else { cluster.server(id) };
        let before = process.output().len();
        process.send(command.replace("8002", &(cluster.base_port + 2).to_string()));
        wait_until(&format!("{terminal} to print {shown:?}"), || matches(&shown, &process.output()[before..]));
        if command == "failProcess" {
            let killed = if cfg!(windows) { "exit code: 137" } else { "signal: 9 (SIGKILL)" };
            assert_eq!(cluster.wait_for_exit(id).to_string(), killed);
        }
    }
}

#[test]
fn the_transcript_of_the_demo_is_real() {
    let (servers, mut shown, steps) = transcript(1);
    // The address appears only at a terminal.
    shown.retain(|line| !line.starts_with("watch it "));
    shown.extend(steps.iter().flat_map(|step| &step.shown));
    let script: String = steps.iter().map(|step| format!("{}\n", step.command)).collect();
    let cluster = Cluster::new(servers);
    let ran = run_program(cluster.demo_command().arg(format!("--servers={servers}")).arg(TIMEOUT), script).code(0);
    let directory = cluster.data_dir().display().to_string();
    let printed: Vec<String> = ran.stdout.lines().map(|line| line.replace(&directory, "./data")).collect();
    assert!(matches(&shown, &printed), "{ran:?}");
}
