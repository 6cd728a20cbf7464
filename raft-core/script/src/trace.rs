//! The trace of a step: the actions of the node, and the changes of its status.

use raft_core::status::Status;
use raft_core::storage::{HardState, Write, WriteOp};
use raft_core::{Action, Config, Entry};

use crate::cluster::Step;
use crate::notation;

/// Selects the lines of a trace.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    Everything,
    /// No messages, writes, applied entries or progress of followers.
    Changes,
}

/// Returns the trace of a step. `before` is the status of the node before the step.
pub fn lines(step: &Step, before: &Status, config: &Config, detail: Detail) -> Vec<String> {
    let id = step.id;
    let mut lines: Vec<String> = step.actions.iter().filter_map(|action| action_line(id, action, detail)).collect();
    let after = &step.after;
    if after.commit_index != before.commit_index {
        lines.push(format!("{id}: commit {}", after.commit_index));
    }
    if after.transfer != before.transfer {
        lines.push(format!("{id}: transfer {}", or_none(after.transfer)));
    }
    if after.promotion != before.promotion {
        lines.push(format!("{id}: promotion {}", promotion(after)));
    }
    if detail == Detail::Everything {
        for (follower, progress) in &after.followers {
            let now = notation::progress(progress, config);
            let known = before.followers.iter().find(|(known, _)| known == follower);
            if known.is_none_or(|(_, before)| notation::progress(before, config) != now) {
                lines.push(format!("{id}: {follower} {now}"));
            }
        }
    }
    lines
}

fn action_line(id: u64, action: &Action, detail: Detail) -> Option<String> {
    match action {
        Action::Send(_) | Action::Persist(_) | Action::Apply { .. } if detail == Detail::Changes => None,
        Action::Send(message) => Some(notation::message(message)),
        Action::Persist(write) => Some(format!("{id}: {}", self::write(write))),
        action => Some(format!("{id}: {}", notation::action(action))),
    }
}

fn write(write: &Write) -> String {
    let what = match &write.op {
        WriteOp::HardState(HardState { current_term, voted_for, lineage, .. }) => {
            format!("t{current_term} vote {}{}", or_none(*voted_for), if lineage.is_known() { " lineage" } else { "" })
        }
        WriteOp::SnapshotChunk(chunk) => format!("chunk {}", notation::chunk(chunk)),
        WriteOp::DiscardSnapshot => "discard the snapshot".into(),
        WriteOp::InstallSnapshot { index, keep_from: None } => format!("install {index}"),
        WriteOp::InstallSnapshot { index, keep_from: Some(first) } => format!("install {index} keep {first}.."),
        WriteOp::Truncate(from) => format!("truncate {from}.."),
        WriteOp::Append { entries, .. } => format!("append {}", notation::entries(entries)),
    };
    format!("write {} {what}", write.id.0)
}

/// Formats a list or an optional value.
pub fn or_none(values: impl IntoIterator<Item: ToString>) -> String {
    let words: Vec<String> = values.into_iter().map(|value| value.to_string()).collect();
    if words.is_empty() { "none".to_owned() } else { words.join(" ") }
}

pub fn promotion(status: &Status) -> String {
    status.promotion.as_ref().map_or_else(|| "none".to_owned(), |change| format!("{{{}}}", change.configuration()))
}

/// Formats the terms of a log: `[1 1 2]`, or `[4.. 2]` if the first entry has index 4.
pub fn terms(status: &Status, entries: &[Entry]) -> String {
    let first = status.first_index;
    let compacted = (first.0 > 1).then(|| format!("{first}.."));
    let terms = compacted.into_iter().chain(entries.iter().map(|entry| entry.term.to_string()));
    format!("[{}]", terms.collect::<Vec<_>>().join(" "))
}
