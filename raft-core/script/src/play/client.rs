//! The clients of a play: their writes and gets, and the results.

use std::collections::BTreeMap;

use raft_core::Action;
use raft_core::error::Refusal;
use raft_core::message::ReadId;
use raft_core::status::{ReadKind, RoleName};
use serde::Serialize;

use crate::cluster::Cluster;
use crate::{Interpreter, notation};

#[derive(Default)]
pub struct Clients {
    /// The sender of the latest `propose` or `read`, which the picture shows.
    pub latest: Option<Client>,
    last_written_key: Option<String>,
    /// The key of each get. A `read` of a script has none, because a node only decides when it may be served.
    keys: BTreeMap<ReadId, String>,
}

#[derive(Clone, Serialize)]
pub struct Client {
    server: u64,
    command: String,
    /// `None` while the client waits. A later crash does not take a reply back, but a reply replaces [`NO_RESULT`].
    outcome: Option<String>,
    /// Only a get has one.
    #[serde(skip)]
    read: Option<ReadId>,
}

/// The reply to a get.
pub struct Answer {
    read: ReadId,
    pub key: String,
    /// The value in words, and how the server has confirmed it.
    pub result: Result<(String, ReadKind), Refusal>,
}

impl Clients {
    /// The key of the next get. Before any write, it is the one that the reader will write.
    pub fn key(&self) -> &str {
        self.last_written_key.as_deref().unwrap_or("y")
    }

    pub fn gets(&self) -> usize {
        self.keys.len()
    }

    /// Updates the clients after the interpreter has executed a line of a script.
    pub fn observe(&mut self, line: &str, interpreter: &Interpreter) {
        let Some(mut client) = self.new_client(line, &interpreter.cluster).or(self.latest.take()) else { return };
        if matches!(client.outcome.as_deref(), None | Some(NO_RESULT)) {
            client.outcome = self.outcome(&client, interpreter).or(client.outcome);
        }
        self.latest = Some(client);
    }

    /// The replies to gets that the last command has caused.
    pub fn answers(&self, interpreter: &Interpreter) -> Vec<Answer> {
        let mut answers = Vec::new();
        for step in &interpreter.last_steps {
            for action in &step.actions {
                let (read, result) = match *action {
                    Action::ReadReady { read, kind, .. } => (read, Ok(kind)),
                    Action::ReadFailed { read, reason } => (read, Err(reason)),
                    _ => continue,
                };
                let Some(key) = self.keys.get(&read).cloned() else { continue };
                let result = result.map(|kind| (value(&interpreter.cluster, step.id, &key), kind));
                answers.push(Answer { read, key, result });
            }
        }
        answers
    }

    /// Records the request in a line, if it has one.
    fn new_client(&mut self, line: &str, cluster: &Cluster) -> Option<Client> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let server = words.get(1)?.parse().ok()?;
        match words[..] {
            ["propose", _, .., command] => {
                let mut outcome = None;
                if cluster.node(server).role() == RoleName::Leader {
                    self.last_written_key = command.split('=').next().map(String::from);
                } else if !cluster.down.contains(&server) {
                    outcome = Some(REFUSED.into());
                }
                Some(Client { server, command: command.into(), outcome, read: None })
            }
            ["read", _, read] => {
                let read = ReadId(read.trim_start_matches('r').parse().ok()?);
                self.keys.insert(read, self.key().into());
                Some(Client { server, command: format!("get {}", self.key()), outcome: None, read: Some(read) })
            }
            _ => None,
        }
    }

    fn outcome(&self, client: &Client, interpreter: &Interpreter) -> Option<String> {
        let cluster = &interpreter.cluster;
        if let Some(answer) = self.answers(interpreter).into_iter().find(|answer| client.read == Some(answer.read)) {
            return Some(answer.result.map_or(REFUSED.into(), |(value, _)| value));
        }
        if executed(cluster, client.server).contains(&client.command) {
            return Some("success".into());
        }
        // A follower can still answer a get.
        let is_abandoned = match client.read {
            Some(_) => cluster.down.contains(&client.server),
            None => cluster.node(client.server).role() != RoleName::Leader,
        };
        if is_abandoned { Some(NO_RESULT.into()) } else { None }
    }
}

/// The commands that the state machine of a server has executed.
pub fn executed(cluster: &Cluster, id: u64) -> Vec<String> {
    cluster.applied[id as usize - 1].iter().map(notation::payload).collect()
}

/// The last write to a key that a server has executed, such as `x=1`.
fn value(cluster: &Cluster, id: u64, key: &str) -> String {
    let prefix = format!("{key}=");
    executed(cluster, id).into_iter().rfind(|command| command.starts_with(&prefix)).unwrap_or("no value".into())
}

const REFUSED: &str = "refused";

/// The server has crashed or stepped down. A later leader may still commit the write.
const NO_RESULT: &str = "no result";
