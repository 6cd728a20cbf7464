//! The facts that `expect` checks. A fact is a name, usually a node, and the expected value.

use raft_core::status::{Notice, RoleName};
use raft_core::{Action, Message};

use crate::cluster::{Cluster, all_entries, newest_leader};
use crate::interpreter::Interpreter;
use crate::notation::{self, number, parse_link};
use crate::trace;

/// Returns an error if a fact is false, or if it is true and `not` is set.
pub fn check(interpreter: &mut Interpreter, not: bool, fact: &str) -> Result<(), String> {
    let (name, rest) = fact.split_once(' ').unwrap_or((fact, ""));
    let (holds, found) = match name {
        "nothing" if rest == "sent" => {
            let sent: Vec<String> = messages(interpreter).map(notation::message).collect();
            (sent.is_empty(), sent.join("\n    "))
        }
        "sent" => sent(interpreter, rest)?,
        "action" => action(interpreter, rest)?,
        "progress" => progress(interpreter, rest)?,
        "recovery" => return check_recovery(&mut interpreter.cluster),
        _ => {
            let (found, expected) = value(interpreter, name, rest)?;
            (matches(&found, &expected)?, found)
        }
    };
    if holds == not {
        Err(format!("expected {}{fact}, found:\n    {found}", if not { "not " } else { "" }))
    } else {
        Ok(())
    }
}

/// Returns the present and the expected value of a fact about the cluster or about a node.
fn value(interpreter: &Interpreter, name: &str, rest: &str) -> Result<(String, String), String> {
    let cluster = &interpreter.cluster;
    let of_cluster = match name {
        "leader" => Some(trace::or_none(cluster.leaders())),
        "pending-reads" => Some(cluster.observer.unanswered_reads().to_string()),
        "elections-won" => Some(cluster.observer.terms_led().len().to_string()),
        "undelivered" => Some(cluster.network.len().to_string()),
        _ => None,
    };
    if let Some(found) = of_cluster {
        return Ok((found, rest.to_owned()));
    }
    let (node, expected) = rest.split_once(' ').unwrap_or((rest, ""));
    let id = interpreter.node(node)?;
    let node = cluster.node(id);
    let status = node.status();
    let found = match name {
        "role" => status.role.to_string(),
        "term" => status.term.to_string(),
        "vote" => trace::or_none(node.voted_for()),
        "follows" => trace::or_none(status.leader),
        "last" => status.last_index.to_string(),
        "commit" => status.commit_index.to_string(),
        "applied" => status.last_applied.to_string(),
        "durable" => status.persisted_index.to_string(),
        "pending-writes" => node.storage().pending().to_string(),
        "log" => trace::terms(&status, &all_entries(node)),
        "entries" => notation::entries(&all_entries(node)),
        "same-log" => {
            let other = cluster.node(interpreter.node(expected)?);
            return Ok((notation::entries(&all_entries(node)), notation::entries(&all_entries(other))));
        }
        "commands" => trace::or_none(cluster.applied[id as usize - 1].iter().map(notation::payload)),
        "members" => format!("{{{}}}", status.configuration),
        "snapshot" => status.snapshot_index.to_string(),
        "first" => status.first_index.to_string(),
        "receiving" => trace::or_none(status.receiving.map(|(index, bytes)| format!("{index}+{bytes}"))),
        "lease" => trace::or_none(status.lease),
        "uncommitted" => status.uncommitted_bytes.to_string(),
        "transfer" => trace::or_none(status.transfer),
        "promotion" => trace::promotion(&status),
        "halted" => status.fault.as_ref().map_or_else(|| "no".to_owned(), notation::terse),
        _ => return Err(format!("unknown fact \"{name}\" (see tests/scripts/README.md)")),
    };
    Ok((found, expected.to_owned()))
}

/// Compares a value with the expected value, which may be a bound: `>4`, `>=4`, `<4` or `<=4`.
fn matches(found: &str, expected: &str) -> Result<bool, String> {
    let bound = expected.trim_start_matches(['<', '>', '=']);
    match &expected[..expected.len() - bound.len()] {
        ">" => Ok(number::<u64>(found)? > number(bound)?),
        ">=" => Ok(number::<u64>(found)? >= number(bound)?),
        "<" => Ok(number::<u64>(found)? < number(bound)?),
        "<=" => Ok(number::<u64>(found)? <= number(bound)?),
        _ if expected.is_empty() => Err("the expected value is missing".to_owned()),
        _ => Ok(found == expected),
    }
}

/// The messages that the last command caused.
fn messages(interpreter: &Interpreter) -> impl Iterator<Item = &Message> {
    interpreter.last_steps.iter().flat_map(|step| &step.actions).filter_map(|action| match action {
        Action::Send(message) => Some(message),
        _ => None,
    })
}

/// `1->2 Heartbeat commit=1`, with or without the term: the last command caused a message that begins with these words.
fn sent(interpreter: &Interpreter, expected: &str) -> Result<(bool, String), String> {
    let (link, expected) = expected.split_once(' ').unwrap_or((expected, ""));
    let (from, to) = parse_link(link)?;
    let sent: Vec<(String, String)> = messages(interpreter)
        .filter(|message| (message.from.0, message.to.0) == (from, to))
        .map(|message| (format!("t{}", message.term), notation::body_and_disk(message)))
        .collect();
    let holds = sent.iter().any(|(term, body)| {
        begins_with_words(body, expected) || begins_with_words(&format!("{term} {body}"), expected)
    });
    let sent: Vec<String> = sent.iter().map(|(term, body)| format!("{term} {body}")).collect();
    Ok((holds, sent.join("\n    ")))
}

/// `1 ReadReady read=7`: the last command caused an action of node 1 that begins with these words. Messages and writes do
/// not count.
fn action(interpreter: &Interpreter, expected: &str) -> Result<(bool, String), String> {
    let (node, expected) = expected.split_once(' ').unwrap_or((expected, ""));
    let node: u64 = number(node)?;
    let steps = interpreter.last_steps.iter().filter(|step| step.id == node);
    let actions: Vec<String> = steps
        .flat_map(|step| &step.actions)
        .filter(|action| !matches!(action, Action::Send(_) | Action::Persist(_)))
        .map(notation::action)
        .collect();
    Ok((actions.iter().any(|text| begins_with_words(text, expected)), actions.join("\n    ")))
}

/// Returns whether a text begins with these words. The last one must not be the beginning of a longer word.
fn begins_with_words(text: &str, words: &str) -> bool {
    text.strip_prefix(words).is_some_and(|rest| words.is_empty() || !rest.starts_with(char::is_alphanumeric))
}

/// `1 2 match=4 probe`: the progress of node 2, as leader 1 records it, has all of these words.
fn progress(interpreter: &Interpreter, expected: &str) -> Result<(bool, String), String> {
    let words: Vec<&str> = expected.split(' ').collect();
    let [node, follower, words @ ..] = &words[..] else {
        return Err("expected a leader and a follower: progress 1 2 match=4".to_owned());
    };
    let follower = number::<u64>(follower)?;
    let config = &interpreter.setup.config;
    let status = interpreter.cluster.node(interpreter.node(node)?).status();
    let progress = status.followers.iter().find(|(id, _)| id.0 == follower);
    let found = progress.map_or_else(|| "unknown".to_owned(), |(_, progress)| notation::progress(progress, config));
    Ok((words.iter().all(|word| found.split(' ').any(|found| found == *word)), found))
}

/// Ends all faults and checks that the cluster recovers within ten election timeouts: a leader commits a new entry, all
/// members have applied the same commands, every read has a result, and no node reports an error of another.
fn check_recovery(cluster: &mut Cluster) -> Result<(), String> {
    cluster.reconnect();
    cluster.down.clear();
    cluster.hanging.clear();
    cluster.sync = true;
    cluster.settle_with_disks();
    for _ in 0..10 * 15 / 6 {
        let newest = newest_leader(cluster);
        if let Some(leader) = newest {
            cluster.propose(leader, "after");
        }
        cluster.run(6);
        // A removed server receives no more messages, so its reads fail only after an election timeout.
        let has_recovered = |leader| is_up_to_date(cluster, leader) && cluster.observer.unanswered_reads() == 0;
        if !newest.is_some_and(has_recovered) {
            continue;
        }
        let is_error = |notice: &Action| {
            matches!(
                notice,
                Action::Notice(Notice::PeerDiverged { .. }) | Action::Notice(Notice::MessageDropped { .. })
            )
        };
        return match cluster.notices.iter().find(|(_, notice)| is_error(notice)) {
            Some((id, notice)) => Err(format!("node {id} rejects a correct node: {}", notation::action(notice))),
            None => Ok(()),
        };
    }
    let states = cluster.statuses();
    let reads = cluster.observer.unanswered_reads();
    Err(format!("no recovery within ten election timeouts, {reads} reads without a result: {states:#?}"))
}

/// Returns whether all members have applied the same commands as the leader, including the last one.
fn is_up_to_date(cluster: &Cluster, leader: u64) -> bool {
    let status = cluster.node(leader).status();
    let commands = &cluster.applied[leader as usize - 1];
    let members = status.configuration.members();
    status.role == RoleName::Leader
        && !status.configuration.is_joint()
        && commands.last().is_some_and(|last| last == "after")
        && members.iter().all(|id| cluster.applied[id.0 as usize - 1] == *commands)
}
