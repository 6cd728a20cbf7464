//! The notation of messages, entries and actions. Scripts and traces use the same.

use std::fmt::Debug;
use std::str::FromStr;
use std::sync::Arc;

use bytes::Bytes;
use raft_core::internals::{StateDigest, StateReport, StateSource};
use raft_core::message::AppendEntriesResponse::{Accepted, Diverged, EntriesLost, Rejected, SnapshotRejected};
use raft_core::message::{
    AppendEntries, Body, Heartbeat, HeartbeatResponse, InstallSnapshotResponse, PreVote, PreVoteResponse, ReadIndex,
    ReadIndexResponse, ReadToken, RequestVote, RequestVoteResponse,
};
use raft_core::status::{Notice, Progress, ProgressState};
use raft_core::storage::{Incarnation, SnapshotChunk, SnapshotMeta};
use raft_core::{Action, Config, Configuration, Digest, Entry, LogIndex, Message, NodeId, Payload, Term};

use crate::cluster::state_digest;

/// `1->2 t3 Heartbeat commit=1 round=0`.
pub fn message(message: &Message) -> String {
    format!("{}->{} t{} {}", message.from, message.to, message.term, body_and_disk(message))
}

pub fn parse_message(text: &str) -> Result<Message, String> {
    let usage = || format!("invalid message \"{text}\": expected for example 1->2 t3 Heartbeat commit=1 round=0");
    let (link, rest) = text.split_once(' ').ok_or_else(usage)?;
    let (term, rest) = rest.split_once(' ').ok_or_else(usage)?;
    let (from, to) = parse_link(link)?;
    let term = Term(number(term.strip_prefix('t').ok_or_else(usage)?)?);
    let from_incarnation = Fields(rest).disk("disk")?;
    let to_incarnation = Fields(rest).disk("voter-disk")?;
    Ok(Message { from_incarnation, to_incarnation, ..Message::new(NodeId(from), NodeId(to), term, parse_body(rest)?) })
}

/// `1->2`.
pub fn parse_link(text: &str) -> Result<(u64, u64), String> {
    let (from, to) =
        text.split_once("->").ok_or_else(|| format!("invalid link \"{text}\": expected for example 1->2"))?;
    Ok((number(from)?, number(to)?))
}

/// Returns the first word of the notation of a body.
pub fn kind(body: &Body) -> String {
    let text = content(body);
    text.split(' ').next().unwrap_or_default().to_owned()
}

/// A response ends with its sender's disk: `disk=30`. A request for a vote ends with the disk that it is meant for: `voter-disk=30`. All
/// messages carry both, but only these decide anything.
pub fn body_and_disk(message: &Message) -> String {
    let (name, disk) = match message.body {
        Body::PreVote(_) | Body::RequestVote(_) => ("voter-disk", message.to_incarnation),
        Body::PreVoteResponse(_)
        | Body::RequestVoteResponse(_)
        | Body::AppendEntriesResponse(_)
        | Body::HeartbeatResponse(_)
        | Body::InstallSnapshotResponse(_) => ("disk", message.from_incarnation),
        _ => ("", Incarnation::UNKNOWN),
    };
    let content = content(&message.body);
    if disk.is_known() { format!("{content} {name}={}", disk.0) } else { content }
}

fn content(body: &Body) -> String {
    let granted = |granted: bool| if granted { "granted" } else { "refused" };
    match body {
        Body::Cluster(_) => body.to_string(),
        Body::PreVote(request) => {
            let PreVote { next_term, last_log_index, last_log_term } = request;
            format!("PreVote next={next_term} last={last_log_index}@{last_log_term}")
        }
        Body::PreVoteResponse(response) => {
            format!("PreVoteResponse next={} {}", response.next_term, granted(response.vote_granted))
        }
        Body::RequestVote(request) => {
            let transfer = if request.leadership_transfer { " transfer" } else { "" };
            let RequestVote { last_log_index, last_log_term, .. } = request;
            format!("RequestVote last={last_log_index}@{last_log_term}{transfer}")
        }
        Body::RequestVoteResponse(response) => format!("RequestVoteResponse {}", granted(response.vote_granted)),
        Body::AppendEntries(request) => {
            let (index, term) = (request.prev_log_index, request.prev_log_term);
            let entries = self::entries(&request.entries);
            format!("AppendEntries prev={index}@{term} commit={} {entries}", request.leader_commit)
        }
        Body::AppendEntriesResponse(response) => match response {
            Accepted { match_index } => format!("Accepted {match_index}"),
            Rejected { prev_log_index, hint_index, hint_term } => {
                format!("Rejected prev={prev_log_index} hint={hint_index}@{hint_term}")
            }
            Diverged { prev_log_index } => format!("Diverged {prev_log_index}"),
            EntriesLost { last_log_index } => format!("EntriesLost {last_log_index}"),
            SnapshotRejected { last_included_index } => format!("SnapshotRejected {last_included_index}"),
        },
        Body::Heartbeat(request) => format!("Heartbeat commit={} round={}", request.leader_commit, request.round),
        Body::HeartbeatResponse(response) => format!("HeartbeatResponse round={}", response.round),
        Body::TimeoutNow => "TimeoutNow".to_owned(),
        Body::ReadIndex(ReadIndex { token }) => format!("ReadIndex {}", self::token(*token)),
        Body::ReadIndexResponse(ReadIndexResponse { token, index, lease }) => {
            let index = index.map_or_else(|| "none".to_owned(), |index| index.to_string());
            let lease = if *lease { " lease" } else { "" };
            format!("ReadIndexResponse {} index={index}{lease}", self::token(*token))
        }
        Body::StateDigest(report) => {
            let of = if report.source == StateSource::Restored { " restored" } else { "" };
            format!("StateDigest {}{of}", digest(&report.digest))
        }
        Body::Recovery(message) => format!("Recovery {message}"),
        Body::Forward(_) | Body::ForwardResponse(_) | Body::Receiving => body.to_string(),
        Body::Greeting(_) | Body::OpeningGreeting(_) => {
            format!("Greeting{}", if body.asks_for_greeting() { "" } else { " response" })
        }
        Body::InstallSnapshot(chunk) => format!("InstallSnapshot {}", self::chunk(chunk)),
        Body::InstallSnapshotResponse(InstallSnapshotResponse { last_included_index, offset, next_offset }) => {
            format!("InstallSnapshotResponse {last_included_index} offset={offset} next={next_offset}")
        }
    }
}

pub fn parse_body(text: &str) -> Result<Body, String> {
    let (kind, rest) = text.split_once(' ').unwrap_or((text, ""));
    let fields = Fields(rest);
    let append_response = |response| Body::AppendEntriesResponse(response);
    Ok(match kind {
        "PreVote" => {
            let (last_log_index, last_log_term) = fields.position("last")?;
            let next_term = Term(fields.number("next")?);
            Body::PreVote(PreVote { next_term, last_log_index, last_log_term })
        }
        "PreVoteResponse" => {
            let next_term = Term(fields.number("next")?);
            Body::PreVoteResponse(PreVoteResponse { next_term, vote_granted: fields.granted()? })
        }
        "RequestVote" => {
            let (last_log_index, last_log_term) = fields.position("last")?;
            let leadership_transfer = fields.has("transfer");
            Body::RequestVote(RequestVote { last_log_index, last_log_term, leadership_transfer })
        }
        "RequestVoteResponse" => Body::RequestVoteResponse(RequestVoteResponse { vote_granted: fields.granted()? }),
        "AppendEntries" => {
            let (prev_log_index, prev_log_term) = fields.position("prev")?;
            Body::AppendEntries(AppendEntries {
                prev_log_index,
                prev_log_term,
                // `hash=other` stands for a digest that no log has.
                prev_log_hash: fields.has("hash=other").then(|| Arc::new(Digest([7; 32]))),
                leader_commit: LogIndex(fields.number("commit")?),
                entries: parse_entries(rest)?.into(),
            })
        }
        "Accepted" => append_response(Accepted { match_index: fields.index()? }),
        "Rejected" => {
            let (hint_index, hint_term) = fields.position("hint")?;
            append_response(Rejected { prev_log_index: LogIndex(fields.number("prev")?), hint_index, hint_term })
        }
        "Diverged" => append_response(Diverged { prev_log_index: fields.index()? }),
        "EntriesLost" => append_response(EntriesLost { last_log_index: fields.index()? }),
        "SnapshotRejected" => append_response(SnapshotRejected { last_included_index: fields.index()? }),
        "Heartbeat" => {
            let leader_commit = LogIndex(fields.number("commit")?);
            Body::Heartbeat(Heartbeat { leader_commit, round: fields.number("round")? })
        }
        "HeartbeatResponse" => {
            Body::HeartbeatResponse(HeartbeatResponse { round: fields.number("round")?, is_watched: true })
        }
        "TimeoutNow" => Body::TimeoutNow,
        "ReadIndex" => Body::ReadIndex(ReadIndex { token: fields.token()? }),
        "ReadIndexResponse" => Body::ReadIndexResponse(parse_read_response(&fields)?),
        "StateDigest" => Body::StateDigest(parse_report(rest)?.into()),
        "InstallSnapshot" => Body::InstallSnapshot(parse_chunk(rest)?.into()),
        "InstallSnapshotResponse" => {
            let last_included_index = fields.index()?;
            let offset = fields.number("offset")?;
            let next_offset = fields.number("next")?;
            let response = InstallSnapshotResponse { last_included_index, offset, next_offset };
            Body::InstallSnapshotResponse(response)
        }
        _ => return Err(format!("\"{kind}\" is no message")),
    })
}

/// `boot=1 request=2`.
fn token(token: ReadToken) -> String {
    format!("boot={} request={}", token.boot_id, token.sequence)
}

fn parse_read_response(fields: &Fields<'_>) -> Result<ReadIndexResponse, String> {
    let index = match fields.value("index")? {
        "none" => None,
        text => Some(LogIndex(number(text)?)),
    };
    Ok(ReadIndexResponse { token: fields.token()?, index, lease: fields.has("lease") })
}

/// `9@2 {1,2,3} offset=4 data=c,d done`.
pub fn chunk(chunk: &SnapshotChunk) -> String {
    let SnapshotMeta { last_included_index: index, last_included_term: term, configuration, .. } = &chunk.meta;
    let done = if chunk.done { " done" } else { "" };
    format!("{index}@{term} {{{configuration}}} offset={} data={}{done}", chunk.offset, payload(&chunk.data))
}

/// `of=a,b,c,d` is the state of the whole snapshot, if `data` is only a part of it.
fn parse_chunk(text: &str) -> Result<SnapshotChunk, String> {
    let fields = Fields(text);
    let (last_included_index, last_included_term) = parse_position(text.split(' ').next().unwrap_or_default())?;
    let members = text.split_once('{').and_then(|(_, rest)| rest.split_once('}'));
    let (members, _) = members.ok_or_else(|| format!("no members in \"{text}\": expected for example {{1,2,3}}"))?;
    let data = parse_payload(fields.value("data")?)?;
    let state = fields.value("of").map_or(Ok(data.clone()), parse_payload)?;
    let meta = SnapshotMeta {
        last_included_index,
        last_included_term,
        digest: Some(Digest([7; 32])),
        configuration: parse_configuration(members)?,
        state: Some(state_digest(&state)),
        apply_state: raft_core::replica::ApplyState::new(),
    };
    Ok(SnapshotChunk { meta, offset: fields.number("offset")?, data, done: fields.has("done") })
}

/// The fields of a message: `name=value` or single words.
struct Fields<'a>(&'a str);

impl Fields<'_> {
    fn value(&self, name: &str) -> Result<&str, String> {
        let value = self.0.split(' ').find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
        value.ok_or_else(|| format!("missing {name}= in \"{}\"", self.0))
    }

    fn number(&self, name: &str) -> Result<u64, String> {
        number(self.value(name)?)
    }

    fn position(&self, name: &str) -> Result<(LogIndex, Term), String> {
        parse_position(self.value(name)?)
    }

    fn token(&self) -> Result<ReadToken, String> {
        Ok(ReadToken { boot_id: self.number("boot")?, sequence: self.number("request")? })
    }

    /// The index at the beginning.
    fn index(&self) -> Result<LogIndex, String> {
        number(self.0.split(' ').next().unwrap_or_default()).map(LogIndex)
    }

    fn has(&self, word: &str) -> bool {
        self.0.split(' ').any(|found| found == word)
    }

    fn disk(&self, name: &str) -> Result<Incarnation, String> {
        self.value(name).map_or(Ok(Incarnation::UNKNOWN), |value| number(value).map(Incarnation))
    }

    fn granted(&self) -> Result<bool, String> {
        match (self.has("granted"), self.has("refused")) {
            (true, false) => Ok(true),
            (false, true) => Ok(false),
            _ => Err("expected granted or refused".to_owned()),
        }
    }
}

/// `7@3`: index 7, term 3.
fn parse_position(text: &str) -> Result<(LogIndex, Term), String> {
    let (index, term) =
        text.split_once('@').ok_or_else(|| format!("invalid position \"{text}\": expected for example 7@3"))?;
    Ok((LogIndex(number(index)?), Term(number(term)?)))
}

/// `8=7`: the state after entry 8 has a digest of 32 bytes with value 7.
fn digest(digest: &StateDigest) -> String {
    format!("{}={}", digest.index, digest.state.0[0])
}

/// A digest, followed by ` restored` if the state comes from the snapshot of a peer.
fn parse_report(text: &str) -> Result<StateReport, String> {
    let (digest, source) =
        text.strip_suffix(" restored").map_or((text, StateSource::Live), |digest| (digest, StateSource::Restored));
    Ok(StateReport { digest: parse_digest(digest)?, source, is_disputed: false })
}

fn parse_digest(text: &str) -> Result<StateDigest, String> {
    let (index, byte) =
        text.split_once('=').ok_or_else(|| format!("invalid state digest \"{text}\": expected for example 8=7"))?;
    Ok(StateDigest { index: LogIndex(number(index)?), state: Digest([number(byte)?; 32]) })
}

/// `[1@1 -; 2@1 x; 3@1 {1,2,3}; 4@1 #3=7]`: a no-op, a command, a configuration, a state digest.
pub fn entries(entries: &[Entry]) -> String {
    let all: Vec<String> = entries.iter().map(entry).collect();
    format!("[{}]", all.join("; "))
}

fn entry(entry: &Entry) -> String {
    let payload = match &entry.payload {
        Payload::Noop => "-".to_owned(),
        Payload::Command(bytes) => payload(bytes),
        Payload::Configuration(bytes) => {
            Configuration::from_bytes(bytes).map_or_else(|| "{?}".to_owned(), |held| format!("{{{held}}}"))
        }
        Payload::StateDigest(bytes) => {
            StateDigest::from_bytes(bytes).map_or_else(|| "#?".to_owned(), |held| format!("#{}", digest(&held)))
        }
    };
    format!("{}@{} {payload}", entry.index, entry.term)
}

/// Parses the entries between the brackets of a text.
fn parse_entries(text: &str) -> Result<Vec<Entry>, String> {
    let inner = text.split_once('[').and_then(|(_, rest)| rest.strip_suffix(']'));
    let inner =
        inner.ok_or_else(|| format!("no entries at the end of \"{text}\": expected for example [1@1 -; 2@1 x]"))?;
    inner.split(';').map(str::trim).filter(|text| !text.is_empty()).map(parse_entry).collect()
}

fn parse_entry(text: &str) -> Result<Entry, String> {
    let (position, rest) =
        text.split_once(' ').ok_or_else(|| format!("invalid entry \"{text}\": expected for example 2@1 x"))?;
    let (index, term) = parse_position(position)?;
    let payload = match rest.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')) {
        _ if rest == "-" => Payload::Noop,
        // Invalid bytes instead of a digest.
        _ if rest == "#?" => Payload::StateDigest(Bytes::new()),
        _ if rest.starts_with('#') => Payload::StateDigest(parse_digest(&rest[1..])?.to_bytes()),
        // Invalid bytes instead of a configuration.
        Some("?") => Payload::Configuration(Bytes::from_static(&[0xff; 12])),
        Some(members) => Payload::Configuration(parse_configuration(members)?.to_bytes().into()),
        None => Payload::Command(parse_payload(rest)?),
    };
    Ok(Entry { index, term, payload })
}

/// `1,2,3, outgoing 1,2, learners 4`.
fn parse_configuration(text: &str) -> Result<Configuration, String> {
    let mut voters = Vec::new();
    let mut outgoing = Vec::new();
    let mut learners = Vec::new();
    for part in text.split(", ") {
        let (list, ids) = match part.split_once(' ') {
            Some(("outgoing", ids)) => (&mut outgoing, ids),
            Some(("learners", ids)) => (&mut learners, ids),
            _ => (&mut voters, part),
        };
        *list = numbers(ids)?.into_iter().map(NodeId).collect();
    }
    Ok(Configuration::joint(voters, outgoing, learners))
}

/// A word, or `x*2000` for 2000 bytes.
pub fn parse_payload(word: &str) -> Result<Bytes, String> {
    match word.split_once('*') {
        Some((byte, times)) => Ok(byte.repeat(number(times)?).into()),
        None => Ok(Bytes::copy_from_slice(word.as_bytes())),
    }
}

pub fn payload(bytes: &Bytes) -> String {
    match bytes.first() {
        Some(first) if bytes.len() > 8 && bytes.iter().all(|byte| byte == first) => {
            format!("{}*{}", char::from(*first), bytes.len())
        }
        _ => String::from_utf8_lossy(bytes).into_owned(),
    }
}

pub fn progress(progress: &Progress, config: &Config) -> String {
    let state = match progress.state() {
        ProgressState::Snapshot { index } => format!("snapshot={index}"),
        state => format!("{state:?}").to_lowercase(),
    };
    let mut text = format!("match={} next={} {state}", progress.match_index(), progress.next_index());
    if progress.in_flight() > 0 {
        text += &format!(" inflight={}", progress.in_flight());
    }
    if progress.is_paused(config) {
        text += " paused";
    }
    text
}

/// An action that is neither a message nor a write.
pub fn action(action: &Action) -> String {
    match action {
        Action::Notice(Notice::MembershipChanged(configuration)) => format!("members {{{configuration}}}"),
        Action::Notice(Notice::RoleChanged { role, term, leader }) => match leader {
            Some(leader) if role.to_string() == "follower" => format!("{role} t{term} leader={leader}"),
            _ => format!("{role} t{term}"),
        },
        Action::Apply { first, last } => format!("apply {first}..{last}"),
        Action::Restore(meta) => format!("restore {}@{}", meta.last_included_index, meta.last_included_term),
        Action::Notice(notice) => terse(notice),
        other => terse(other),
    }
}

/// The `Debug` output without newtypes and braces: `TransferRefused target=9 reason=NotVoter id=9`.
pub fn terse(value: &impl Debug) -> String {
    let mut text = format!("{value:?}");
    for wrapper in ["NodeId(", "LogIndex(", "Term(", "ReadId(", "WriteId(", "Some("] {
        // The newtypes contain only numbers, and `Some` is removed after them.
        while let Some(at) = text.find(wrapper) {
            let inside = at + wrapper.len();
            let end = inside + text[inside..].find(')').expect("Debug closes what it opens");
            text = format!("{}{}{}", &text[..at], &text[inside..end], &text[end + 1..]);
        }
    }
    text.replace(" { ", " ").replace(" }", "").replace(": ", "=").replace(", ", " ").replace("=None", "=none")
}

/// `1,2,3` or `none`.
pub fn numbers(text: &str) -> Result<Vec<u64>, String> {
    if text == "none" { Ok(Vec::new()) } else { text.split(',').map(number).collect() }
}

pub fn number<N: FromStr>(text: &str) -> Result<N, String> {
    text.parse().map_err(|_| format!("invalid number \"{text}\""))
}
