//! Executes the commands of a script on a cluster in memory and records the trace. `tests/scripts/README.md` explains
//! each command.

use raft_core::error::StorageError;
use raft_core::message::ReadId;
use raft_core::status::{Notice, Status};
use raft_core::storage::WriteId;
use raft_core::{Action, Event, LogIndex, Message, NodeId, Storage};

use crate::cluster::{Cluster, Step, all_entries, change};
use crate::notation::{number, numbers, parse_link, parse_message, parse_payload};
use crate::setup::Setup;
use crate::trace::{self, Detail};
use crate::{expect, notation};

pub struct Interpreter {
    pub setup: Setup,
    /// Empty until the first command that is not part of the setup.
    pub cluster: Cluster,
    is_tracing: bool,
    /// The status of each node after its last step.
    last_status: Vec<Status>,
    /// The steps that the last command caused. Expectations do not change them.
    pub last_steps: Vec<Step>,
    /// The trace of the current command.
    trace: Vec<String>,
}

impl Interpreter {
    pub fn new(is_tracing: bool) -> Self {
        let setup = Setup::new(0, 0);
        let cluster = Cluster::empty();
        Self { setup, cluster, is_tracing, last_status: Vec::new(), last_steps: Vec::new(), trace: Vec::new() }
    }

    /// Executes one command and returns its trace.
    pub fn execute(&mut self, command: &str) -> Result<Vec<String>, String> {
        let words: Vec<&str> = command.split_whitespace().collect();
        if let ["nodes", ..] = words[..] {
            *self = Self::new(self.is_tracing);
        }
        let has_started = !self.cluster.nodes.is_empty();
        if self.setup.apply(&words)? {
            return if has_started {
                Err("the cluster has started: nodes 3 begins a new one".into())
            } else {
                Ok(vec![])
            };
        }
        if !has_started {
            self.cluster = self.setup.build()?;
            self.cluster.steps = self.is_tracing.then(Vec::new);
            self.last_status = self.cluster.statuses();
        }
        match &words[..] {
            ["expect", "not", fact @ ..] => expect::check(self, true, &fact.join(" "))?,
            ["expect", fact @ ..] => expect::check(self, false, &fact.join(" "))?,
            words => self.change_cluster(words)?,
        }
        Ok(std::mem::take(&mut self.trace))
    }

    /// Executes commands, one per line. Panics if one fails.
    pub fn execute_all(&mut self, commands: &str) {
        for command in commands.lines() {
            self.execute(command).unwrap_or_else(|error| panic!("{command}: {error}"));
        }
    }

    /// Parses the id of an existing node.
    pub fn node(&self, word: &str) -> Result<u64, String> {
        let node: u64 = number(word)?;
        self.cluster.ids().find(|id| *id == node).ok_or_else(|| format!("there is no node {node}"))
    }

    fn change_cluster(&mut self, words: &[&str]) -> Result<(), String> {
        self.last_steps.clear();
        match words {
            ["run", times] => {
                for tick in 1..=number::<u32>(times)? {
                    self.cluster.run(1);
                    self.record(Some(&format!("tick {tick}")), Detail::Changes);
                }
            }
            ["timeout", nodes @ ..] if !nodes.is_empty() => {
                let nodes: Vec<u64> = nodes.iter().map(|node| self.node(node)).collect::<Result<_, _>>()?;
                self.expire_timers(&nodes);
            }
            ["forge", message @ ..] => {
                let message = parse_message(&message.join(" "))?;
                self.cluster.step(self.node(&message.to.to_string())?, message);
            }
            ["sync", "on"] => {
                self.cluster.sync = true;
                self.cluster.hanging.clear();
                self.persist_all();
            }
            ["sync", "off"] => self.cluster.sync = false,
            ["sync", "off", nodes @ ..] => self.cluster.hanging.extend(numbers(&nodes.join(","))?),
            ["apply", "on"] => self.cluster.apply = true,
            ["apply", "off"] => self.cluster.apply = false,
            ["deliver"] => self.deliver_all()?,
            ["deliver", selector @ ..] => {
                // New messages are added at the end, and each removal moves the rest by one position.
                for (position, removed) in self.select(selector)?.into_iter().zip(0..) {
                    self.deliver(position - removed);
                }
            }
            ["drop", selector @ ..] => {
                for position in self.select(selector)?.into_iter().rev() {
                    self.cluster.network.remove(position);
                }
            }
            ["duplicate", selector @ ..] => {
                for position in self.select(selector)? {
                    self.cluster.network.push(self.cluster.network[position].clone());
                }
            }
            ["settle"] => self.settle()?,
            ["cut", link] => self.cluster.cut.push(parse_link(link)?),
            ["cut", a, b] => self.cluster.cut.extend([(number(a)?, number(b)?), (number(b)?, number(a)?)]),
            ["heal"] => self.cluster.reconnect(),
            ["heal", a, b] => {
                let directions = [(number(a)?, number(b)?), (number(b)?, number(a)?)];
                self.cluster.cut.retain(|link| !directions.contains(link));
            }
            [name, node, arguments @ ..] => self.change_node(name, self.node(node)?, arguments)?,
            _ => return Err(unknown(&words.join(" "))),
        }
        self.record(None, Detail::Everything);
        Ok(())
    }

    /// Executes a command whose first argument is a node.
    fn change_node(&mut self, name: &str, node: u64, arguments: &[&str]) -> Result<(), String> {
        match (name, arguments) {
            ("elect", []) => {
                self.cluster.elect(node);
                self.record(None, Detail::Changes);
            }
            ("tick", [] | ["1"]) => self.cluster.tick(node, 1),
            ("tick", [times]) => {
                for tick in 1..=number::<u32>(times)? {
                    self.cluster.tick(node, 1);
                    self.record(Some(&format!("tick {tick}")), Detail::Everything);
                }
            }
            ("persist", writes) => self.cluster.persist(node, number_or(writes, usize::MAX)?),
            ("report", [write]) => {
                let durable = self.cluster.node_mut(node).storage_mut().persisted().unwrap();
                self.cluster.step(node, Event::Persisted(durable.min(WriteId(number(write)?))));
            }
            ("snapshot", []) => drop(self.cluster.create_snapshot(node)),
            ("restored", index) => report_restored(&mut self.cluster, node, LogIndex(number_or(index, 0)?)),
            ("crash", surviving) => {
                self.restart(node, number_or(surviving, 0)?);
                self.cluster.down.insert(node);
            }
            ("restart", surviving) => {
                let surviving = number_or(surviving, 0)?;
                if !self.cluster.down.remove(&node) {
                    self.restart(node, surviving);
                }
            }
            ("wipe", [incarnation]) => {
                self.cluster.wipe(node, number(incarnation)?);
                self.last_status[node as usize - 1] = self.cluster.node(node).status();
            }
            ("isolate", []) => self.cluster.isolate(node),
            _ => step(&mut self.cluster, node, parse_event(name, arguments)?),
        }
        Ok(())
    }

    /// Lets time pass until the election timers of these nodes have expired. The clocks of the others stop just before their own
    /// timers would expire, and those of leaders do not advance.
    fn expire_timers(&mut self, nodes: &[u64]) {
        let ticks_left = |cluster: &Cluster, id| {
            let (elapsed, timeout) = cluster.node(id).election_timer();
            timeout.saturating_sub(elapsed)
        };
        let duration = nodes.iter().map(|id| ticks_left(&self.cluster, *id)).max().unwrap_or(0);
        let leaders = self.cluster.leaders();
        for id in self.cluster.ids().filter(|id| !leaders.contains(id)) {
            let left = ticks_left(&self.cluster, id);
            self.cluster.tick(id, if nodes.contains(&id) { left } else { duration.min(left.saturating_sub(1)) });
        }
    }

    /// Adds the steps since the last call to the trace, below `header`.
    fn record(&mut self, header: Option<&str>, detail: Detail) {
        let Some(steps) = self.cluster.steps.as_mut().map(std::mem::take) else { return };
        let mut lines = Vec::new();
        for step in &steps {
            let last_status = &mut self.last_status[step.id as usize - 1];
            lines.extend(trace::lines(step, last_status, &self.setup.config, detail));
            last_status.clone_from(&step.after);
        }
        match header {
            // A tick without any effect is left out.
            Some(header) if !lines.is_empty() || !header.starts_with("tick") => {
                self.trace.push(header.to_owned());
                self.trace.extend(lines.into_iter().map(|line| format!("  {line}")));
            }
            _ => self.trace.extend(lines),
        }
        self.last_steps.extend(steps);
    }

    /// Delivers all messages, including those that are sent in response.
    fn deliver_all(&mut self) -> Result<(), String> {
        for _ in 0..10_000 {
            if self.cluster.network.is_empty() {
                return Ok(());
            }
            self.deliver(0);
        }
        Err("the nodes never stop sending messages".to_owned())
    }

    fn deliver(&mut self, position: usize) {
        let Cluster { network, cut, nodes, down, .. } = &self.cluster;
        let Message { from: NodeId(from), to: NodeId(to), ref body, .. } = network[position];
        let is_lost = cut.contains(&(from, to)) || to as usize > nodes.len() || down.contains(&to);
        let lost = if is_lost { " lost" } else { "" };
        let header = self.is_tracing.then(|| format!("{from}->{to} {}{lost}", notation::kind(body)));
        self.cluster.deliver(position);
        self.record(header.as_deref(), Detail::Everything);
    }

    /// Returns the positions of the selected messages in the network, in ascending order.
    fn select(&self, selector: &[&str]) -> Result<Vec<usize>, String> {
        let network = &self.cluster.network;
        match selector {
            [] | ["round"] => Ok((0..network.len()).collect()),
            [at] if at.starts_with('#') => Ok(Vec::from_iter(number::<usize>(&at[1..])?.checked_rem(network.len()))),
            // A link, a kind, or both.
            words => {
                let is_selected = |Message { from, to, body, .. }: &Message| {
                    words.iter().all(|word| *word == format!("{from}->{to}") || *word == notation::kind(body))
                };
                let found: Vec<usize> = (0..network.len()).filter(|at| is_selected(&network[*at])).collect();
                if found.is_empty() { Err("there is no such message to deliver".to_owned()) } else { Ok(found) }
            }
        }
    }

    /// Delivers messages and completes writes until none are left.
    fn settle(&mut self) -> Result<(), String> {
        for _ in 0..200 {
            self.persist_all();
            if self.cluster.network.is_empty() {
                return Ok(());
            }
            self.deliver_all()?;
        }
        Err("the nodes never stop sending messages".to_owned())
    }

    fn persist_all(&mut self) {
        self.cluster.ids().for_each(|id| self.cluster.persist(id, usize::MAX));
        self.record(None, Detail::Everything);
    }

    /// Restarts a node with its durable state and the oldest `surviving` pending writes.
    fn restart(&mut self, node: u64, surviving: usize) {
        self.cluster.crash(node, surviving);
        let restarted = self.cluster.node(node);
        let status = restarted.status();
        let vote = trace::or_none(restarted.voted_for());
        let log = trace::terms(&status, &all_entries(restarted));
        self.trace.push(format!("{node}: recovers t{} vote {vote} log {log}", status.term));
        self.last_status[node as usize - 1] = status;
    }
}

/// Parses a command that consists of a single event.
fn parse_event(name: &str, arguments: &[&str]) -> Result<Event, String> {
    let catch_up = arguments.ends_with(&["catch-up"]);
    Ok(match (name, arguments) {
        ("campaign", []) => Event::Campaign,
        ("propose", words) => Event::Propose(words.iter().copied().map(parse_payload).collect::<Result<_, _>>()?),
        ("read", [read]) => Event::Read(ReadId(number(read.trim_start_matches('r'))?)),
        ("change", _) => match arguments.strip_suffix(&["catch-up"]).unwrap_or(arguments) {
            ["voters", voters] => change(&numbers(voters)?, &[], catch_up),
            ["voters", voters, "learners", learners] => change(&numbers(voters)?, &numbers(learners)?, catch_up),
            _ => return Err(unknown(name)),
        },
        ("transfer", [to]) => Event::TransferLeadership(NodeId(number(to)?)),
        ("resign", []) => Event::ResignLeadership,
        ("stopped", [peer]) => Event::PeerStopped(NodeId(number(peer)?)),
        ("unreachable", [peer]) => Event::Unreachable(NodeId(number(peer)?)),
        ("fail", [_, ..]) => Event::WriteFailed(StorageError::Io { what: arguments.join(" ") }),
        ("applied", index) => Event::Applied(LogIndex(number_or(index, u64::MAX)?)),
        _ => return Err(unknown(name)),
    })
}

/// Parses an optional argument.
fn number_or<N: std::str::FromStr>(arguments: &[&str], default: N) -> Result<N, String> {
    if arguments.is_empty() { Ok(default) } else { number(&arguments.join(" ")) }
}

fn unknown(command: &str) -> String {
    format!("unknown command or wrong arguments: \"{command}\" (see tests/scripts/README.md)")
}

/// Completes the restoration of the snapshot at `index`, or of the current one if `index` is 0. Without such a request
/// from the node, only the event is sent.
fn report_restored(cluster: &mut Cluster, node: u64, index: LogIndex) {
    let receiving = cluster.node(node).status().receiving.map(|(index, _)| index);
    let index = if index == LogIndex(0) { receiving.unwrap_or(index) } else { index };
    let request = cluster.notices.iter().rev().find_map(|(id, notice)| match notice {
        Action::Restore(meta) if *id == node && meta.last_included_index == index => Some(meta.clone()),
        _ => None,
    });
    match request {
        Some(meta) => cluster.restore(node, &meta),
        None => drop(cluster.step(node, Event::Restored(index))),
    }
}

/// Gives an event to a node. Checks that proposals and membership changes get exactly one reply, in the same step.
fn step(cluster: &mut Cluster, node: u64, event: Event) {
    let is_reply: fn(&Action) -> bool = match &event {
        Event::Propose(_) => |action| matches!(action, Action::ProposalAppended { .. } | Action::ProposalRefused(_)),
        Event::ChangeMembership(_) => |action| {
            matches!(
                action,
                Action::Notice(Notice::MembershipAppended { .. }) | Action::Notice(Notice::MembershipRefused(_))
            )
        },
        _ => return drop(cluster.step(node, event)),
    };
    let is_down = cluster.down.contains(&node);
    let replies = cluster.step(node, event).iter().filter(|action| is_reply(action)).count();
    assert!(is_down || replies == 1, "{replies} replies");
}
