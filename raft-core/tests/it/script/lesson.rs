//! Generates `docs/lesson.html` from the scripts `lesson_*`.
//!
//! The scripts provide the sentences, and name the functions. The roles, logs and messages are those of the nodes. The page
//! contains its data, the drawing code of the live page and the quoted functions, so it needs no other file.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use raft_core::message::{AppendEntries, AppendEntriesResponse, Body};
use raft_core::{Configuration, Entry, LogIndex, Message, NodeId, Payload, Term};
use raft_script::{Interpreter, is_command, notation};
use serde_json::{Value, json};

use super::cases::LISTED;
use crate::support::cluster::{Cluster, all_entries};

#[test]
fn the_lesson_is_up_to_date() {
    const PAGE: &str = "docs/lesson.html";
    if std::env::var_os("UPDATE").is_some() {
        fs::write(in_repository(PAGE), page()).unwrap();
    }
    assert!(read(PAGE) == page(), "{PAGE} is out of date: UPDATE=1 cargo test -p raft-core-tests --test it script");
}

fn page() -> String {
    let scenes = LISTED.iter().filter(|name| name.starts_with("lesson_"));
    let steps: Vec<Value> = scenes.flat_map(|name| steps_of(name)).collect();
    let quoted: BTreeMap<&str, &str> =
        steps.iter().map(|step| (step["function"].as_str().unwrap(), step["file"].as_str().unwrap())).collect();
    let sources: Vec<Value> = quoted.iter().map(|(function, file)| json!([function, source(file, function)])).collect();
    let web = |file| read(&format!("examples/src/demo/web/{file}"));
    web("lesson.template.html")
        .replace("/* draw.css */", web("draw.css").trim_end())
        .replace("/* draw.js */", web("draw.js").trim_end())
        .replace("/* steps */", &array_items(&steps))
        .replace("/* sources */", &array_items(&sources))
}

/// Formats values for an array within a `script` element. One per line keeps the differences between versions small.
fn array_items(values: &[Value]) -> String {
    let lines: Vec<String> = values.iter().map(|value| value.to_string().replace("</", "<\\/")).collect();
    lines.join(",\n")
}

/// Runs a script, and returns the state of the cluster at each line with `@`.
fn steps_of(name: &str) -> Vec<Value> {
    let path = format!("raft-core/tests/scripts/{name}.script");
    let script = read(&path);
    let title = script.lines().next().and_then(|line| line.strip_prefix("# ")).expect("the first line is the title");
    let mut interpreter = Interpreter::new(true);
    let mut text = Vec::new();
    let mut steps = Vec::new();
    let mut client = None;
    for line in script.lines() {
        if is_command(line) {
            interpreter.execute_all(line);
            client = client_after(line, client, &interpreter.cluster);
        } else if let Some(words) = line.strip_prefix("> ") {
            text.push(words);
        } else if let Some(link) = line.strip_prefix("@ ") {
            let (file, function) = link.split_once(' ').expect("@ is followed by a file and a function");
            let cluster = &interpreter.cluster;
            steps.push(json!({
                "scene": title,
                "text": text.join(" "),
                "script": path,
                "file": format!("raft-core/src/node/{file}"),
                "function": function,
                "servers": cluster.ids().map(|id| server(cluster, id)).collect::<Value>(),
                "client": client.map(|Client { server, command, has_succeeded }| {
                    json!({ "server": server, "command": command, "has_succeeded": has_succeeded })
                }),
                "cut": cluster.cut,
                "messages": cluster.network.iter().map(message).collect::<Value>(),
            }));
            text.clear();
        }
    }
    assert!(text.is_empty(), "{path}: the last step has no line with @");
    steps
}

/// The sender of the latest `propose`.
#[derive(Clone, Copy)]
struct Client<'a> {
    server: u32,
    command: &'a str,
    /// Whether that server has executed the command. A later crash does not take the reply back.
    has_succeeded: bool,
}

/// Returns the client after the cluster has executed a line of the script.
fn client_after<'a>(line: &'a str, before: Option<Client<'a>>, cluster: &Cluster) -> Option<Client<'a>> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let mut client = match words[..] {
        ["nodes", ..] => return None,
        ["propose", server, .., command] => Client { server: server.parse().unwrap(), command, has_succeeded: false },
        _ => before?,
    };
    client.has_succeeded |= executed(cluster, client.server).iter().any(|command| command == client.command);
    Some(client)
}

/// The commands that the state machine of a server has executed.
fn executed(cluster: &Cluster, id: u32) -> Vec<String> {
    cluster.applied[id as usize - 1].iter().map(notation::payload).collect()
}

/// A server in the format of `draw.js`. Only the lesson reads `configuration`, `executed` and `followers`.
fn server(cluster: &Cluster, id: u32) -> Value {
    let node = cluster.node(id);
    let status = node.status();
    let entries = all_entries(node);
    let (elapsed, timeout) = node.election_timer();
    let followers = status.followers.iter().map(|(follower, progress)| {
        json!({ "id": follower.0, "next": progress.next_index().0, "match": progress.match_index().0 })
    });
    json!({
        "id": id,
        "trouble": cluster.down.contains(&id).then_some("crashed"),
        "role": status.role.to_string(),
        "term": status.term.0,
        "votes": node.votes(),
        "voted_for": node.voted_for().map(|candidate| candidate.0),
        "timer": [elapsed, timeout],
        "member": status.configuration.is_member(status.id),
        "voter": status.configuration.is_voter(status.id),
        "configuration": configuration(&status.configuration),
        "first": status.first_index.0,
        "last": status.last_index.0,
        "commit": status.commit_index.0,
        "terms": entries.iter().map(|entry| entry.term.0).collect::<Value>(),
        "contents": entries.iter().map(content).collect::<Value>(),
        "executed": executed(cluster, id),
        "followers": followers.collect::<Value>(),
    })
}

fn configuration(configuration: &Configuration) -> String {
    let list = |ids: &[NodeId]| ids.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" ");
    let voters = list(configuration.voters());
    match (configuration.voters_outgoing(), configuration.learners()) {
        ([], []) => format!("voters {voters}"),
        ([], learners) => format!("voters {voters}, learners {}", list(learners)),
        (old, _) => format!("joint: old voters {}, new voters {voters}", list(old)),
    }
}

/// A word that fits into the picture of an entry.
fn content(entry: &Entry) -> String {
    match &entry.payload {
        Payload::Noop => "no-op".into(),
        // `log` names its commands by their index alone. Entries that conflict would seem to have the same command.
        Payload::Command(command) if *command == format!("c{}", entry.index) => String::new(),
        Payload::Command(command) => notation::payload(command),
        Payload::Configuration(bytes) if Configuration::from_bytes(bytes).unwrap().is_joint() => "joint".into(),
        Payload::Configuration(_) => "config".into(),
        Payload::StateDigest(_) => "digest".into(),
    }
}

fn message(Message { from, to, term, body, .. }: &Message) -> Value {
    let details = match body {
        Body::PreVote(request) => {
            format!("for term {}; {}", request.next_term, log_end(request.last_log_index, request.last_log_term))
        }
        Body::PreVoteResponse(response) => format!("for term {}", response.next_term),
        Body::RequestVote(request) => {
            format!("in term {term}; {}", log_end(request.last_log_index, request.last_log_term))
        }
        Body::AppendEntries(request) => {
            format!("in term {term}; {}; commit index {}", append(request), request.leader_commit)
        }
        Body::AppendEntriesResponse(AppendEntriesResponse::Accepted { match_index }) => {
            format!("in term {term}; the logs are equal up to entry {match_index}")
        }
        Body::AppendEntriesResponse(AppendEntriesResponse::Rejected { hint_index, hint_term, .. }) => {
            format!("in term {term}; hint: it has entry {hint_index} of term {hint_term}")
        }
        Body::Heartbeat(request) => format!("in term {term}; commit index {}", request.leader_commit),
        _ => format!("in term {term}"),
    };
    json!({ "from": from.0, "to": to.0, "kind": body.kind().name(), "details": details })
}

fn log_end(index: LogIndex, term: Term) -> String {
    if index == LogIndex(0) {
        "its log is empty".into()
    } else {
        format!("its log ends with entry {index} of term {term}")
    }
}

fn append(AppendEntries { entries, prev_log_index, prev_log_term, .. }: &AppendEntries) -> String {
    let entries = match &entries[..] {
        [] => "no entries".into(),
        [only] => format!("entry {}", only.index),
        [first, .., last] => format!("entries {} to {}", first.index, last.index),
    };
    if *prev_log_index == LogIndex(0) {
        entries
    } else {
        format!("{entries}, after entry {prev_log_index} of term {prev_log_term}")
    }
}

/// Returns the text of a method with its doc comment. This relies on the indentation that `rustfmt` produces.
fn source(file: &str, function: &str) -> String {
    let text = read(file);
    let lines: Vec<&str> = text.lines().collect();
    let signature = lines.iter().position(|line| line.contains(&format!("fn {function}(")));
    let signature = signature.unwrap_or_else(|| panic!("{file} has no function {function}"));
    let comment_lines = lines[..signature].iter().rev().take_while(|line| line.starts_with("    ///")).count();
    let end = signature + lines[signature..].iter().position(|line| *line == "    }").unwrap();
    let method = lines[signature - comment_lines..=end].iter().map(|line| line.strip_prefix("    ").unwrap_or(line));
    method.collect::<Vec<_>>().join("\n")
}

fn read(file: &str) -> String {
    fs::read_to_string(in_repository(file)).unwrap_or_else(|error| panic!("{file}: {error}"))
}

fn in_repository(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(file)
}
