//! The reader's moves in the lesson. Each move becomes commands of a script, and gets a sentence that explains it.
//!
//! A move is a short word, so that many fit into the address of the page:
//!
//! | word | move |
//! |---|---|
//! | `c1`, `r1` | server 1 crashes, or restarts |
//! | `e1` | its election timer expires; no other clock advances |
//! | `w1` | a client sends it a new command |
//! | `x1-2`, `f1-2` | a link is cut, or fixed |
//! | `d0`, `l0` | the oldest message is delivered, or lost |
//! | `t` | one tick: the messages in flight arrive, and then each clock advances |
//! | `s` | a step: ticks until something happens |

mod challenge;
mod explain;
mod picture;

use raft_core::status::RoleName;
use raft_core::{Action, Message};
use serde::Serialize;

use crate::Interpreter;
use crate::cluster::{Cluster, ELECTION_TIMEOUT};
use crate::notation::number;
use challenge::Challenge;
pub use challenge::{Goal, Verdict};
pub use explain::{Importance, Sentence};
use explain::{ServerState, Transition};
use picture::Client;
pub use picture::Picture;

/// A cluster in which the reader makes moves.
pub struct Play {
    interpreter: Interpreter,
    /// All commands so far, with their traces.
    script: String,
    client: Option<Client>,
    challenge: Option<Challenge>,
    writes: u32,
    /// The number of commands, and of the steps that they have caused.
    cost: usize,
}

/// The effects of a move.
#[derive(Serialize)]
pub struct Explanation {
    /// The most important event; the last one if several are equally important.
    pub summary: Sentence,
    /// All events in their order. Only a move in which time passes can have several.
    pub events: Vec<Sentence>,
}

impl Play {
    /// Begins after these commands, one per line.
    pub fn new(commands: &str, goal: Option<Goal>) -> Result<Self, String> {
        let interpreter = Interpreter::new(true);
        let challenge = goal.map(Challenge::new);
        let mut play = Self { interpreter, script: String::new(), client: None, challenge, writes: 0, cost: 0 };
        commands.lines().try_for_each(|command| play.execute(command))?;
        Ok(play)
    }

    /// Makes a move. The word is input: if it is no possible move, nothing changes. Panics if a safety check fails.
    pub fn make(&mut self, word: &str) -> Result<Explanation, String> {
        if self.cost >= COST_MAX {
            return Err("this play has reached its maximum length".into());
        }
        let start = self.script.len();
        let events = match word {
            "t" => self.pass_time(1)?,
            // No election timer is longer than this.
            "s" => self.pass_time(2 * ELECTION_TIMEOUT)?,
            _ => vec![self.act(word)?],
        };
        let summary = events.iter().max_by_key(|event| event.importance).cloned().unwrap_or_else(explain::silence);
        self.script.insert_str(start, &format!("\n# {word}: {}\n", summary.text));
        Ok(Explanation { summary, events })
    }

    pub fn picture(&self) -> Picture {
        let verdict = self.challenge.as_ref().map(|challenge| challenge.verdict.clone());
        Picture::new(self.cluster(), self.client.clone(), verdict)
    }

    /// The play as a scenario script. A comment above each move has its word and its sentence.
    pub fn script(&self) -> &str {
        &self.script
    }

    pub fn cluster(&self) -> &Cluster {
        &self.interpreter.cluster
    }

    /// Makes a move that concerns one server, link or message.
    fn act(&mut self, word: &str) -> Result<Sentence, String> {
        match word.split_at_checked(1).unwrap_or_default() {
            ("c", id) => {
                let id = self.running_server(id)?;
                self.execute(&format!("crash {id}"))?;
                Ok(explain::crash(id))
            }
            ("r", id) => {
                let id = self.interpreter.node(id)?;
                if !self.cluster().down.contains(&id) {
                    return Err(format!("server {id} is running"));
                }
                Ok(self.observe(id, &format!("restart {id}"))?.restart())
            }
            ("e", id) => self.expire_timer(self.running_server(id)?),
            ("w", id) => self.write(self.running_server(id)?),
            ("x", link) => self.set_link(link, true),
            ("f", link) => self.set_link(link, false),
            ("d", position) => self.deliver(number(position)?),
            ("l", position) => {
                let position = number(position)?;
                let message = self.message(position)?;
                self.execute(&format!("drop #{position}"))?;
                Ok(explain::loss(&message, "you have dropped it"))
            }
            _ => Err("there is no such move".into()),
        }
    }

    fn expire_timer(&mut self, id: u32) -> Result<Sentence, String> {
        let status = self.cluster().node(id).status();
        if status.role == RoleName::Leader || !status.configuration.is_voter(status.id) {
            return Err(format!("server {id} cannot begin an election"));
        }
        if self.cluster().network.len() >= MESSAGES_MAX {
            return Err("too many messages are in flight, so let some arrive first".into());
        }
        let (elapsed, timeout) = self.cluster().node(id).election_timer();
        let ticks = timeout.saturating_sub(elapsed).max(1);
        Ok(self.observe(id, &format!("tick {id} {ticks}"))?.tick().expect("an expired timer begins an election"))
    }

    fn write(&mut self, id: u32) -> Result<Sentence, String> {
        if self.writes >= WRITES_MAX {
            return Err(format!("a play has at most {WRITES_MAX} writes"));
        }
        self.writes += 1;
        // The scenes write to x, so each command is unique.
        let command = format!("y={}", self.writes);
        Ok(self.observe(id, &format!("propose {id} {command}"))?.write(&command))
    }

    fn set_link(&mut self, link: &str, is_cut: bool) -> Result<Sentence, String> {
        let (a, b) = link.split_once('-').ok_or("there is no such link")?;
        let a = self.interpreter.node(a)?;
        let b = self.interpreter.node(b)?;
        if a == b || self.cluster().cut.contains(&(a, b)) == is_cut {
            return Err("this changes no link".into());
        }
        self.execute(&format!("{} {a} {b}", if is_cut { "cut" } else { "heal" }))?;
        Ok(explain::link(a, b, is_cut))
    }

    fn deliver(&mut self, position: usize) -> Result<Sentence, String> {
        let message = self.message(position)?;
        let to = message.to.0;
        let transition = self.observe(to, &format!("deliver #{position}"))?;
        Ok(if self.cluster().cut.contains(&(message.from.0, to)) {
            explain::loss(&message, "their link is cut")
        } else if self.cluster().down.contains(&to) {
            explain::loss(&message, "the receiver has crashed")
        } else {
            transition.receive(&message)
        })
    }

    /// Lets time pass up to the first tick with an event.
    fn pass_time(&mut self, ticks_max: u32) -> Result<Vec<Sentence>, String> {
        let mut events = Vec::new();
        for _ in 0..self.cluster().network.len() {
            events.push(self.deliver(0)?);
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

    fn running_server(&self, word: &str) -> Result<u32, String> {
        let id = self.interpreter.node(word)?;
        if self.cluster().down.contains(&id) { Err(format!("server {id} has crashed")) } else { Ok(id) }
    }

    fn message(&self, position: usize) -> Result<Message, String> {
        self.cluster().network.get(position).cloned().ok_or_else(|| "there is no such message".into())
    }

    /// Executes a command, and returns its effect on the one server that it concerns.
    fn observe(&mut self, id: u32, command: &str) -> Result<Transition, String> {
        let before = ServerState::of(self.cluster(), id);
        self.execute(command)?;
        let actions = self.interpreter.last_steps.iter().flat_map(|step| &step.actions);
        let sent = actions.filter_map(|action| if let Action::Send(sent) = action { Some(sent.clone()) } else { None });
        Ok(Transition { id, before, after: ServerState::of(self.cluster(), id), sent: sent.collect() })
    }

    fn execute(&mut self, command: &str) -> Result<(), String> {
        let trace = self.interpreter.execute(command)?;
        self.script += &format!("{command}\n");
        self.script.extend(trace.iter().map(|line| format!("  {line}\n")));
        self.cost += 1 + self.interpreter.last_steps.len();
        let cluster = &self.interpreter.cluster;
        self.client = Client::after(command, self.client.take(), cluster);
        if let Some(challenge) = &mut self.challenge {
            challenge.observe(cluster);
        }
        Ok(())
    }
}

/// Bounds the work that an address can cause. It leaves room for one more move below the 20,000 steps after which a
/// cluster fails its test.
const COST_MAX: usize = 18_000;

/// The safety checks read all logs after each change, so the logs must stay short.
const WRITES_MAX: u32 = 50;

/// Each of seven servers can ask the six others twice.
const MESSAGES_MAX: usize = 84;
