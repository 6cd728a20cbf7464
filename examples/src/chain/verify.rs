//! `chain verify`: reports all damage in a directory, and compares its chain with a noted block.

use std::collections::BTreeSet;
use std::path::Path;

use raft_core::LogIndex;
use raft_kv::internals::inspect::{Counts, Finding, FindingSeverity, Inspection};
use serde_json::json;

use super::{ChainError, ChainOutputFormat, NotedBlock, inspect};
use crate::common::terminal::print_line;

/// The first and the last block that the noted hash shows to be unchanged; `None` if no hash was compared.
type Comparison = Result<Option<(LogIndex, LogIndex)>, String>;

pub(super) fn run(dir: &Path, noted: Option<NotedBlock>, output: ChainOutputFormat) -> Result<(), ChainError> {
    let inspection = inspect(dir)?;
    let comparison = match noted {
        Some(noted) if inspection.is_intact() => noted.check(&inspection).map(|first| Some((first, noted.height))),
        _ => Ok(None),
    };
    let text = match output {
        ChainOutputFormat::Text => text(dir, &inspection, &comparison),
        ChainOutputFormat::Json => json(&inspection, &comparison),
    };
    // The exit code must report damage also if nobody reads the output (fault C7).
    print_line(&text);
    comparison.map_err(ChainError::Invalid)?;
    if inspection.is_intact() {
        return Ok(());
    }
    let count = inspection.findings().iter().filter(|finding| finding.severity == FindingSeverity::Damage).count();
    Err(ChainError::Invalid(format!("{} is damaged in {count} place{}", dir.display(), plural(count as u64))))
}

fn text(dir: &Path, inspection: &Inspection, comparison: &Comparison) -> String {
    let genesis = inspection.genesis().map_or_else(|| "the genesis block is unreadable".into(), ToString::to_string);
    let mut lines = vec![format!("{}: {genesis}", dir.display()), contents(inspection)];
    lines.extend(inspection.findings().iter().map(Finding::to_string));
    let advice: BTreeSet<&str> = inspection.findings().iter().filter_map(Finding::advice).collect();
    lines.extend(advice.into_iter().map(|advice| format!("what to do: {advice}")));
    if inspection.is_intact() && comparison.is_ok() {
        lines.push("no damage: all checksums, hashes and checkpoints are correct".into());
    }
    if let Ok(Some((first, last))) = comparison {
        lines.push(format!(
            "not rewritten: blocks {first} to {last} match the noted hash, and the chain continues them"
        ));
    }
    lines.join("\n")
}

/// For example `blocks 1 to 70 in 2 segments and 3 in the archive, 189 bytes, with a snapshot of block 60`.
fn contents(inspection: &Inspection) -> String {
    let range = |(first, last): (LogIndex, LogIndex)| format!("{first} to {last}");
    let ranges: Vec<String> = inspection.ranges().map(range).collect();
    let blocks = if ranges.is_empty() { String::from("no blocks") } else { format!("blocks {}", ranges.join(", ")) };
    let Counts { segments, archived, bytes, .. } = inspection.counts();
    let archive = if archived > 0 { format!(" and {archived} in the archive") } else { String::new() };
    let snapshot = inspection.snapshot().map(|meta| format!(", with a snapshot of block {}", meta.last_included_index));
    format!(
        "{blocks} in {segments} segment{}{archive}, {bytes} bytes{}",
        plural(segments),
        snapshot.unwrap_or_default()
    )
}

fn json(inspection: &Inspection, comparison: &Comparison) -> String {
    let object = |finding: &Finding| {
        json!({
            "severity": finding.severity.to_string(), "file": finding.file, "byte": finding.byte,
            "what": finding.what, "advice": finding.advice(),
        })
    };
    let Counts { segments, archived, snapshots, bytes } = inspection.counts();
    let ranges: Vec<[u64; 2]> = inspection.ranges().map(|(first, last)| [first.0, last.0]).collect();
    let is_sound = inspection.is_intact() && comparison.is_ok();
    let unchanged = if let Ok(Some((first, last))) = comparison { Some([first.0, last.0]) } else { None };
    let result = json!({
        "sound": is_sound, "blocks": ranges, "segments": segments, "archived": archived,
        "snapshots": snapshots, "bytes": bytes, "unchanged": unchanged,
        "snapshot": inspection.snapshot().map(|meta| meta.last_included_index.0),
    });
    let lines = inspection.findings().iter().map(object).chain([result]);
    lines.map(|line| line.to_string()).collect::<Vec<_>>().join("\n")
}

const fn plural(count: u64) -> &'static str {
    if count == 1 { "" } else { "s" }
}
