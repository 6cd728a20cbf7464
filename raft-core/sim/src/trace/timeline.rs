//! Renders the trace of a run as text, with one line per event and one column per server.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};

use raft_core::status::RoleName;
use raft_core::{NodeId, Term};

use super::messages::{MessageTrace, message_traces};
use super::words::{is_routine, kind};
use super::{TraceEntry, TraceEvent};
use crate::report::Report;
use crate::time::Time;

/// A run as text. Created by [`timeline`].
#[derive(Clone, Debug)]
pub struct Timeline<'a> {
    report: &'a Report,
    from: Time,
    until: Time,
    messages: bool,
    clients: bool,
}

/// Prints the trace of a run, one event per line.
///
/// ```text
///    seconds  s1      s2      s3
///   2.000000  F1:189  F1:189 >L1:189~ s3 is paused
///   2.181314 >C2:189  F1:189  L1:189~ s1 becomes candidate in term 2
///   2.185480 >L2:189  F2:189  L1:189~ s1 becomes leader in term 2
///   2.661102  L2:193  F2:193  L1:189~ ... 36 Heartbeat, 20 HeartbeatResponse, 8 commits
/// ```
///
/// How to read it: each server has a column with its role, its term and, after the colon, its commit index. `>` marks
/// the server that acts. Lines with `...` count the frequent events since the last line. Begin at the end: the last
/// line names the broken rule. Then follow the columns upwards to the line where they first look wrong.
#[must_use]
pub const fn timeline(report: &Report) -> Timeline<'_> {
    Timeline { report, from: Time::ZERO, until: Time(u64::MAX), messages: false, clients: false }
}

impl Timeline<'_> {
    /// Omits earlier events.
    #[must_use]
    pub const fn from(self, from: Time) -> Self {
        Self { from, ..self }
    }

    /// Omits later events.
    #[must_use]
    pub const fn until(self, until: Time) -> Self {
        Self { until, ..self }
    }

    /// Prints a line for each message that is sent, arrives or is lost, and for each commit.
    #[must_use]
    pub const fn messages(self, each: bool) -> Self {
        Self { messages: each, ..self }
    }

    /// Prints a line for each event of a client.
    #[must_use]
    pub const fn clients(self, each: bool) -> Self {
        Self { clients: each, ..self }
    }
}

impl fmt::Display for Timeline<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut writer = TimelineWriter::new(self, f);
        for entry in &self.report.trace {
            writer.add(entry)?;
        }
        writer.flush()?;
        let has_violation = writer.has_violation;
        match &self.report.failure {
            Some(_) if has_violation => Ok(()),
            Some(failure) => writeln!(f, "FAILED at {failure}"),
            None => writeln!(f, "no failure in {} s", self.report.simulated),
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct ServerColumn {
    state: ProcessState,
    role: RoleName,
    term: Term,
    commit: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProcessState {
    NotStarted,
    Running,
    Paused,
    Down,
    Halted,
}

impl ServerColumn {
    const NEW: Self = Self { state: ProcessState::NotStarted, role: RoleName::Follower, term: Term(0), commit: 0 };

    fn cell(&self) -> String {
        let role = match self.role {
            RoleName::Follower => 'F',
            RoleName::PreCandidate => 'P',
            RoleName::Candidate => 'C',
            RoleName::Leader => 'L',
        };
        let Self { term, commit, .. } = self;
        match self.state {
            ProcessState::NotStarted => ".".into(),
            ProcessState::Down => "down".into(),
            ProcessState::Halted => "halt".into(),
            ProcessState::Running => format!("{role}{term}:{commit}"),
            ProcessState::Paused => format!("{role}{term}:{commit}~"),
        }
    }
}

#[derive(Debug, Default)]
struct RoutineCounts<'a> {
    began: Option<Time>,
    last: Time,
    kinds: BTreeMap<&'a str, u64>,
    lost: u64,
    commits: u64,
    client_steps: u64,
}

#[derive(Debug)]
struct Broadcast<'a> {
    at: Time,
    from: NodeId,
    words: &'a str,
    copies: Vec<u64>,
}

struct TimelineWriter<'a, 'f, 'g> {
    timeline: &'a Timeline<'a>,
    out: &'f mut fmt::Formatter<'g>,
    messages: BTreeMap<u64, MessageTrace<'a>>,
    columns: BTreeMap<NodeId, ServerColumn>,
    width: usize,
    lines: usize,
    counts: RoutineCounts<'a>,
    broadcast: Option<Broadcast<'a>>,
    has_violation: bool,
}

impl<'a, 'f, 'g> TimelineWriter<'a, 'f, 'g> {
    fn new(timeline: &'a Timeline<'a>, out: &'f mut fmt::Formatter<'g>) -> Self {
        let report = timeline.report;
        Self {
            timeline,
            out,
            messages: message_traces(&report.trace),
            columns: report.plan.shape.servers().map(|id| (id, ServerColumn::NEW)).collect(),
            width: width(&report.trace),
            lines: 0,
            counts: RoutineCounts::default(),
            broadcast: None,
            has_violation: false,
        }
    }

    fn add(&mut self, TraceEntry { at, event }: &'a TraceEntry) -> fmt::Result {
        let ends_block = self.counts.began.is_some_and(|began| *at > began + BLOCK);
        if ends_block {
            self.flush()?;
        }
        let is_news = self.has_own_line(event);
        let is_inside = *at >= self.timeline.from && *at <= self.timeline.until;
        if is_inside && is_news && !self.joins_broadcast(*at, event) {
            self.flush()?;
        }
        if !matches!(event, TraceEvent::Sent { .. } | TraceEvent::Delivered { .. } | TraceEvent::Lost { .. }) {
            // A line must show the columns as they were at its time.
            self.write_broadcast()?;
        }
        self.update_columns(event);
        if !is_inside {
            return Ok(());
        }
        if is_news { self.add_line(*at, event) } else { self.count(*at, event) }
    }

    fn has_own_line(&self, event: &TraceEvent) -> bool {
        match event {
            TraceEvent::Sent { words, .. } => self.timeline.messages || !is_routine(kind(words)),
            TraceEvent::Delivered { .. } | TraceEvent::Lost { .. } | TraceEvent::Committed { .. } => {
                self.timeline.messages
            }
            TraceEvent::Client { .. } => self.timeline.clients,
            TraceEvent::Role { server, role: RoleName::Follower, .. } => {
                self.timeline.messages || self.columns.get(server).is_none_or(|lane| lane.role != RoleName::Follower)
            }
            _ => true,
        }
    }

    fn joins_broadcast(&self, at: Time, event: &TraceEvent) -> bool {
        let (Some(held), TraceEvent::Sent { from, words, .. }) = (&self.broadcast, event) else { return false };
        held.at == at && held.from == *from && held.words == words
    }

    fn update_columns(&mut self, event: &TraceEvent) {
        let Some(server) = event.server() else { return };
        let lane = self.columns.entry(server).or_insert(ServerColumn::NEW);
        match event {
            TraceEvent::Started { .. } => {
                *lane = ServerColumn { state: ProcessState::Running, term: lane.term, ..ServerColumn::NEW }
            }
            TraceEvent::Crashed { .. } => lane.state = ProcessState::Down,
            TraceEvent::Halted { .. } => lane.state = ProcessState::Halted,
            TraceEvent::Paused { .. } => lane.state = ProcessState::Paused,
            TraceEvent::Resumed { .. } => lane.state = ProcessState::Running,
            TraceEvent::Role { role, term, .. } => {
                lane.role = *role;
                lane.term = *term;
            }
            TraceEvent::Committed { index, .. } => lane.commit = *index,
            _ => {}
        }
    }

    fn count(&mut self, at: Time, event: &'a TraceEvent) -> fmt::Result {
        let counts = &mut self.counts;
        match event {
            TraceEvent::Sent { message, words, .. } => {
                *counts.kinds.entry(kind(words)).or_default() += 1;
                counts.lost += u64::from(self.messages.get(message).is_some_and(MessageTrace::is_lost));
            }
            TraceEvent::Committed { .. } => counts.commits += 1,
            TraceEvent::Client { .. } => counts.client_steps += 1,
            _ => return Ok(()),
        }
        counts.began.get_or_insert(at);
        counts.last = at;
        // Earlier events must be printed first.
        self.write_broadcast()
    }

    fn add_line(&mut self, at: Time, event: &'a TraceEvent) -> fmt::Result {
        self.has_violation |= matches!(event, TraceEvent::Violation { .. });
        let text = match event {
            TraceEvent::Started { server, boot_id: 1 } => format!("s{server} starts"),
            TraceEvent::Started { server, boot_id } => format!("s{server} restarts (run {boot_id})"),
            TraceEvent::Crashed { server } => format!("s{server} CRASHES"),
            TraceEvent::Halted { server, why } => format!("s{server} HALTS: {why}"),
            TraceEvent::Paused { server } => format!("s{server} is paused"),
            TraceEvent::Resumed { server } => format!("s{server} continues"),
            TraceEvent::Role { server, role, term } => format!("s{server} becomes {role} in term {term}"),
            TraceEvent::Committed { server, index } => format!("s{server} has committed {index}"),
            TraceEvent::Server { server, words } => format!("s{server}: {words}"),
            TraceEvent::Delivered { message } => return self.arrival(at, *message, "arrives"),
            TraceEvent::Lost { message } => return self.arrival(at, *message, "is lost"),
            TraceEvent::Fault { words } => format!("! {words}"),
            TraceEvent::Client { client, words } => format!("client {client}: {words}"),
            TraceEvent::Healed => "all faults end".into(),
            TraceEvent::Violation { words } => format!("VIOLATION: {words}"),
            TraceEvent::Sent { message, from, words, .. } => {
                let new = || Broadcast { at, from: *from, words, copies: Vec::new() };
                self.broadcast.get_or_insert_with(new).copies.push(*message);
                return Ok(());
            }
        };
        self.line(at, event.server(), &text)
    }

    fn arrival(&mut self, at: Time, message: u64, fate: &str) -> fmt::Result {
        let Some(MessageTrace { sent, from, to, words, .. }) = self.messages.get(&message) else {
            return self.line(at, None, &format!("message {message} {fate}"));
        };
        self.line(at, Some(*to), &format!("  s{from} -> s{to}  {fate}, sent at {sent}: {words}"))
    }

    fn flush(&mut self) -> fmt::Result {
        self.write_broadcast()?;
        let counts = std::mem::take(&mut self.counts);
        if counts.began.is_none() {
            return Ok(());
        }
        let mut parts: Vec<String> = counts.kinds.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
        parts.extend((counts.lost > 0).then(|| format!("{} of them lost", counts.lost)));
        parts.extend((counts.commits > 0).then(|| plural(counts.commits, "commit")));
        parts.extend((counts.client_steps > 0).then(|| plural(counts.client_steps, "client event")));
        self.line(counts.last, None, &format!("... {}", parts.join(", ")))
    }

    fn write_broadcast(&mut self) -> fmt::Result {
        let Some(Broadcast { at, from, words, copies }) = self.broadcast.take() else { return Ok(()) };
        let copies: Vec<_> = copies.iter().filter_map(|message| self.messages.get(message)).collect();
        let ids = |copies: Vec<&&MessageTrace<'_>>| {
            copies.iter().map(|fate| format!("s{}", fate.to)).collect::<Vec<_>>().join(",")
        };
        let mut text = format!("s{from} -> {}  {words}", ids(copies.iter().collect()));
        if let Some(MessageTrace { term, .. }) = copies.first() {
            let _ = write!(text, ", term {term}");
        }
        let lost: Vec<_> = copies.iter().filter(|fate| fate.is_lost()).collect();
        if !lost.is_empty() {
            let whom = if lost.len() == copies.len() { String::new() } else { format!(" to {}", ids(lost)) };
            let _ = write!(text, " (lost{whom})");
        }
        self.line(at, Some(from), &text)
    }

    fn line(&mut self, at: Time, who: Option<NodeId>, text: &str) -> fmt::Result {
        if self.lines.is_multiple_of(HEAD_EVERY) {
            self.head()?;
        }
        self.lines += 1;
        write!(self.out, "{:>TIME_WIDTH$} ", at.to_string())?;
        for (id, lane) in &self.columns {
            let mark = if who == Some(*id) { '>' } else { ' ' };
            write!(self.out, "{mark}{:<width$}", lane.cell(), width = self.width)?;
        }
        writeln!(self.out, " {text}")
    }

    fn head(&mut self) -> fmt::Result {
        if self.lines == 0 {
            writeln!(self.out, "{LEGEND}")?;
        }
        write!(self.out, "{:>TIME_WIDTH$} ", "seconds")?;
        for id in self.columns.keys() {
            write!(self.out, " {:<width$}", format!("s{id}"), width = self.width)?;
        }
        writeln!(self.out)
    }
}

fn width(trace: &[TraceEntry]) -> usize {
    let mut term = 0;
    let mut commit = 0;
    for TraceEntry { event, .. } in trace {
        match event {
            TraceEvent::Role { term: new, .. } => term = term.max(new.0),
            TraceEvent::Committed { index, .. } => commit = commit.max(*index),
            _ => {}
        }
    }
    // The role, the colon and the mark of a paused server.
    3 + term.to_string().len() + commit.to_string().len()
}

fn plural(count: u64, word: &str) -> String {
    let ending = if count == 1 { "" } else { "s" };
    format!("{count} {word}{ending}")
}

/// Frequent events are printed at least this often.
const BLOCK: Time = Time::millis(500);
const HEAD_EVERY: usize = 50;
const TIME_WIDTH: usize = 10;
const LEGEND: &str = "One column per server: role, term, and after the colon the commit index.\n\
    L leader, C candidate, P pre-candidate, F follower; ~ paused, . not started; > the server that acts.\n";
