//! The reader's moves in the playground. Each move becomes commands of a script, and gets sentences that explain it.
//!
//! A move is a short word, so that many fit into the address of the page:
//!
//! | word | move |
//! |---|---|
//! | `c1`, `r1` | server 1 crashes, or restarts |
//! | `e1` | its election timer expires; the clocks of followers that have lost their leader advance too |
//! | `w1` | a client sends it a new command |
//! | `g1` | a client asks it for the key of the latest write |
//! | `x1-2`, `f1-2` | a link is cut, or fixed |
//! | `d0`, `l0` | the oldest message is delivered, or lost |
//! | `t` | one tick: the messages in flight arrive, and then each clock advances |
//! | `s` | a step: ticks until something happens |

mod challenge;
mod client;
mod explain;
mod picture;
mod timeout;

use raft_core::{Action, Message};
use serde::Serialize;

use crate::Interpreter;
use crate::cluster::{Cluster, ELECTION_TIMEOUT};
use crate::notation::number;
use challenge::Challenge;
pub use challenge::{Goal, Verdict};
use client::Clients;
pub use explain::{Importance, Sentence};
use explain::{ServerState, Transition};
pub use picture::Picture;

/// A cluster in which the reader makes moves.
pub struct Play {
    interpreter: Interpreter,
    /// All commands so far, with their traces.
    script: String,
    clients: Clients,
    challenge: Option<Challenge>,
    writes: u32,
    /// The number of commands, and of the steps that they have caused.
    cost: usize,
}

/// The effects of a move.
#[derive(Serialize)]
pub struct Explanation {
    /// The main event.
    pub summary: Sentence,
    /// All events in their order.
    pub events: Vec<Sentence>,
}

impl Play {
    /// Begins after these commands, one per line.
    pub fn new(commands: &str, goal: Option<Goal>) -> Result<Self, String> {
        let interpreter = Interpreter::new(true);
        let challenge = goal.map(Challenge::new);
        let clients = Clients::default();
        let mut play = Self { interpreter, script: String::new(), clients, challenge, writes: 0, cost: 0 };
        commands.lines().try_for_each(|command| play.execute(command))?;
        Ok(play)
    }

    /// Makes a move. The word is input: if it is no possible move, nothing changes. Panics if a safety check fails.
    pub fn make(&mut self, word: &str) -> Result<Explanation, String> {
        if self.cost >= COST_MAX {
            return Err("this play has reached its maximum length".into());
        }
        let start = self.script.len();
        let explanation = self.make_and_explain(word)?;
        self.script.insert_str(start, &format!("\n# {word}: {}\n", explanation.summary.text));
        Ok(explanation)
    }

    pub fn picture(&self) -> Picture {
        let verdict = self.challenge.as_ref().map(|challenge| challenge.verdict.clone());
        Picture::new(self.cluster(), self.clients.latest.clone(), verdict)
    }

    /// The play as a scenario script. A comment above each move has its word and its sentence.
    pub fn script(&self) -> &str {
        &self.script
    }

    pub fn cluster(&self) -> &Cluster {
        &self.interpreter.cluster
    }

    fn make_and_explain(&mut self, word: &str) -> Result<Explanation, String> {
        let events = match word.split_at_checked(1).unwrap_or_default() {
            ("t", "") => self.pass_time(1)?,
            // No election timer is longer than this.
            ("s", "") => self.pass_time(2 * ELECTION_TIMEOUT)?,
            ("e", id) => return self.expire_timer(self.running_server(id)?),
            _ => self.act(word)?,
        };
        // Server 1 is a member in each scene.
        let voters = self.cluster().node(1).configuration().voters().len();
        let summary = explain::main_event(&events, voters).cloned().unwrap_or_else(explain::silence);
        Ok(Explanation { summary, events })
    }

    /// Makes a move that concerns one server, link or message.
    fn act(&mut self, word: &str) -> Result<Vec<Sentence>, String> {
        match word.split_at_checked(1).unwrap_or_default() {
            ("c", id) => {
                let id = self.running_server(id)?;
                self.execute(&format!("crash {id}"))?;
                Ok(vec![explain::crash(id)])
            }
            ("r", id) => {
                let id = self.interpreter.node(id)?;
                if !self.cluster().down.contains(&id) {
                    return Err(format!("server {id} is running"));
                }
                Ok(vec![self.observe(id, &format!("restart {id}"))?.restart()])
            }
            ("w", id) => self.write(self.running_server(id)?),
            ("g", id) => self.get(self.running_server(id)?),
            ("x", link) => self.set_link(link, true),
            ("f", link) => self.set_link(link, false),
            ("d", position) => self.deliver(number(position)?),
            ("l", position) => {
                let position = number(position)?;
                let message = self.message(position)?;
                self.execute(&format!("drop #{position}"))?;
                Ok(vec![explain::loss(&message, "you have dropped it")])
            }
            _ => Err("there is no such move".into()),
        }
    }

    fn write(&mut self, id: u64) -> Result<Vec<Sentence>, String> {
        if self.writes >= WRITES_MAX {
            return Err(format!("a play has at most {WRITES_MAX} writes"));
        }
        self.writes += 1;
        // The scenes write to x, so each command is unique.
        let command = format!("y={}", self.writes);
        Ok(vec![self.observe(id, &format!("propose {id} {command}"))?.write(&command)])
    }

    fn get(&mut self, id: u64) -> Result<Vec<Sentence>, String> {
        let read = self.clients.gets() + 1;
        Ok(self.observe(id, &format!("read {id} r{read}"))?.get(self.clients.key()))
    }

    fn set_link(&mut self, link: &str, is_cut: bool) -> Result<Vec<Sentence>, String> {
        let (a, b) = link.split_once('-').ok_or("there is no such link")?;
        let a = self.interpreter.node(a)?;
        let b = self.interpreter.node(b)?;
        if a == b || self.cluster().cut.contains(&(a, b)) == is_cut {
            return Err("this changes no link".into());
        }
        self.execute(&format!("{} {a} {b}", if is_cut { "cut" } else { "heal" }))?;
        Ok(vec![explain::link(a, b, is_cut)])
    }

    fn deliver(&mut self, position: usize) -> Result<Vec<Sentence>, String> {
        let message = self.message(position)?;
        let to = message.to.0;
        let transition = self.observe(to, &format!("deliver #{position}"))?;
        Ok(if self.cluster().cut.contains(&(message.from.0, to)) {
            vec![explain::loss(&message, "their link is cut")]
        } else if self.cluster().down.contains(&to) {
            vec![explain::loss(&message, "the receiver has crashed")]
        } else {
            transition.receive(&message)
        })
    }

    /// Lets time pass up to the first tick with an event.
    fn pass_time(&mut self, ticks_max: u32) -> Result<Vec<Sentence>, String> {
        let mut events = Vec::new();
        for _ in 0..self.cluster().network.len() {
            events.extend(self.deliver(0)?);
        }
        for _ in 0..ticks_max {
            for id in self.cluster().ids() {
                events.extend(self.observe(id, &format!("tick {id}"))?.tick());
            }
            if !events.is_empty() {
                break;
            }
        }
        Ok(events)
    }

    fn running_server(&self, word: &str) -> Result<u64, String> {
        let id = self.interpreter.node(word)?;
        if self.cluster().down.contains(&id) { Err(format!("server {id} has crashed")) } else { Ok(id) }
    }

    fn message(&self, position: usize) -> Result<Message, String> {
        self.cluster().network.get(position).cloned().ok_or_else(|| "there is no such message".into())
    }

    /// Executes a command, and returns its effect on the one server that it concerns.
    fn observe(&mut self, id: u64, command: &str) -> Result<Transition, String> {
        let before = ServerState::of(self.cluster(), id);
        self.execute(command)?;
        let actions = self.interpreter.last_steps.iter().flat_map(|step| &step.actions);
        let sent = actions.filter_map(|action| if let Action::Send(sent) = action { Some(sent.clone()) } else { None });
        let answers = self.clients.answers(&self.interpreter);
        Ok(Transition { id, before, after: ServerState::of(self.cluster(), id), sent: sent.collect(), answers })
    }

    fn execute(&mut self, command: &str) -> Result<(), String> {
        let trace = self.interpreter.execute(command)?;
        self.script += &format!("{command}\n");
        self.script.extend(trace.iter().map(|line| format!("  {line}\n")));
        self.cost += 1 + self.interpreter.last_steps.len();
        self.clients.observe(command, &self.interpreter);
        if let Some(challenge) = &mut self.challenge {
            challenge.observe(&self.interpreter.cluster);
        }
        Ok(())
    }
}

/// Bounds the work that an address can cause. It leaves room for one more move below the 20,000 steps after which a
/// cluster fails its test.
const COST_MAX: usize = 18_000;

/// The safety checks read all logs after each change, so the logs must stay short.
const WRITES_MAX: u32 = 50;
