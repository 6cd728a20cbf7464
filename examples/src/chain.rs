//! `raftkv chain`: verifies and prints the block chain in the directory of a stopped server, and the data in backups.

use std::collections::BTreeSet;
use std::io::{BufWriter, StdoutLock, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use raft_core::internals::SkipDecision;
use raft_core::replica::ApplyState;
use raft_core::storage::SnapshotMeta;
use raft_core::{Digest, Entry, LogIndex, Payload, StateMachine as _};
use raft_kv::KvMachine;
use raft_kv::internals::inspect::{FoundBlock, Inspection};
use raft_kv::store::KeyRange;
use raft_typed::session::Sessions;
use serde_json::json;

use crate::client::execute::merged;
use crate::common::block_text;
use crate::common::escape::without_controls;
use crate::common::terminal::{check_output, print_error, progress_bar};
use crate::common::values::check_not_pipe;
use noted_block::NotedBlock;

mod backup;
mod export;
mod noted_block;
mod text;
mod verify;

/// Inspect the block chain in a backup or a stopped server's directory (e.g. data/server-1)
///
/// These commands never modify the files they read. The exit code is 0 on success, 1 if damage was found or the block
/// given by --height and --hash isn't in the chain, and 2 for invalid usage or an unreadable file.
#[derive(Clone, Debug, clap::Parser)]
#[command(name = "chain", version)]
pub struct ChainArgs {
    #[command(subcommand)]
    command: ChainCommand,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum ChainCommand {
    /// Check a backup, or all of a server's log files and snapshots, for damage
    ///
    /// For a key-value store backup or an etcd snapshot, this also prints the revision, the number of keys and their
    /// hash, which you can compare with the output of `raftkv client hash`. Doing so takes as much memory as running a
    /// server.
    Verify {
        /// A backup, an etcd snapshot, or a stopped server's directory
        path: PathBuf,
        /// Height of a block that you noted earlier, to detect whether the chain has been rewritten
        #[arg(long, requires = "hash")]
        height: Option<u64>,
        /// That block's full 64-digit hash, from `raftkv client -o json put` or `raftkv chain show`
        #[arg(long, requires = "height", value_parser = noted_block::parse_hash)]
        hash: Option<Digest>,
        /// Output format. `json` prints one line per finding, followed by the result
        #[arg(short, long, value_name = "FORMAT", default_value = "text")]
        output: ChainOutputFormat,
    },
    /// Print blocks and the requests they contain
    Show {
        /// A stopped server's directory, or a copy of it
        dir: PathBuf,
        #[command(flatten)]
        range: HeightRange,
        /// Output format. `json` prints one line per block, like `export`
        #[arg(short, long, value_name = "FORMAT", default_value = "text")]
        output: ChainOutputFormat,
    },
    /// Export a directory's blocks or a backup's keys as JSON, one per line
    ///
    /// Each block has the fields `height`, `term`, `kind`, `hash`, `prev_hash` and `committed`, along with its
    /// transactions and their callers, or whatever else the block contains. `committed` is false if the cluster may
    /// have replaced the block. If old blocks have been deleted, the snapshot's keys and values are printed in their
    /// place, one pair per line, with the fields `snapshot`, `key` and `value`.
    ///
    /// Each key in a backup has the fields `key`, `value`, `created`, `modified` and `version`, and may also have
    /// `lease` or `expires`. Reading a backup takes as much memory as running a server.
    Export {
        /// A backup, an etcd snapshot, or a stopped server's directory
        path: PathBuf,
        #[command(flatten)]
        range: HeightRange,
        /// Export only the keys in a backup that start with this literal
        ///
        /// For example, use "'jobs/'" for string keys, or "b'jobs/'" for keys written by Redis and etcd clients.
        #[arg(long, value_parser = export::parse_prefix)]
        prefix: Option<KeyRange>,
        /// Print a `raftkv client` script that restores deleted keys from a backup
        ///
        /// The script only writes keys that are missing from the cluster. Keys with a lease or an expiry time are
        /// skipped, and the command reports how many there were.
        #[arg(long)]
        script: bool,
    },
}

#[derive(Clone, Copy, Debug, clap::Args)]
struct HeightRange {
    /// First block to print
    #[arg(long, value_name = "HEIGHT", default_value_t = 0)]
    from: u64,
    /// Last block to print [default: the last block in the chain]
    #[arg(long, value_name = "HEIGHT", default_value_t = u64::MAX, hide_default_value = true)]
    to: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum ChainOutputFormat {
    Text,
    Json,
}

#[derive(Debug)]
enum ChainError {
    /// Damage, a missing block, or a rewritten chain: exit code 1.
    Invalid(String),
    /// A file cannot be read: exit code 2.
    Unusable(String),
    /// Standard output accepts nothing more. This has been reported, unless it was closed.
    OutputEnded,
}

/// Runs the command.
pub fn main(args: &ChainArgs) -> ExitCode {
    let result = match &args.command {
        ChainCommand::Verify { path, .. } | ChainCommand::Export { path, .. }
            if let Err(error) = check_not_pipe(path) =>
        {
            Err(ChainError::Unusable(error))
        }
        ChainCommand::Verify { path, height: Some(_), .. } if path.is_file() => {
            Err(ChainError::Unusable("--height and --hash need the directory of a server".into()))
        }
        ChainCommand::Verify { path, output, .. } if path.is_file() => backup::verify(path, *output),
        ChainCommand::Verify { path, height, hash, output } => {
            let noted = height.zip(*hash).map(|(height, hash)| NotedBlock { height: LogIndex(height), hash });
            verify::run(path, noted, *output)
        }
        ChainCommand::Show { dir, range, output } => show(dir, *range, *output),
        ChainCommand::Export { path, range, prefix: None, script: false } if !path.is_file() => {
            show(path, *range, ChainOutputFormat::Json)
        }
        ChainCommand::Export { path, .. } if path.is_dir() => Err(ChainError::Unusable(
            "--prefix and --script need a file that `raftkv client backup` has written".into(),
        )),
        ChainCommand::Export { path, range: HeightRange { from: 0, to: u64::MAX }, prefix, script } => {
            export::run(path, prefix.clone().unwrap_or(KeyRange::ALL), *script)
        }
        ChainCommand::Export { .. } => {
            Err(ChainError::Unusable("--from and --to need the directory of a server".into()))
        }
    };
    let (message, code) = match result {
        Ok(()) | Err(ChainError::OutputEnded) => return ExitCode::SUCCESS,
        Err(ChainError::Invalid(message)) => (message, 1),
        Err(ChainError::Unusable(message)) => (message, 2),
    };
    print_note(&message);
    ExitCode::from(code)
}

fn inspect(dir: &Path) -> Result<Inspection, ChainError> {
    let bar = progress_bar("{wide_bar} {bytes}/{total_bytes}, {eta} left", 0);
    let inspection = Inspection::of(dir, |done, total| {
        bar.set_length(total);
        bar.set_position(done);
    });
    bar.finish_and_clear();
    inspection.map_err(|error| ChainError::Unusable(error.to_string()))
}

fn show(dir: &Path, range: HeightRange, output: ChainOutputFormat) -> Result<(), ChainError> {
    let inspection = inspect(dir)?;
    let printed = print_blocks(&inspection, range, output);
    match printed {
        // The exit code must report damage also if nobody reads the output (fault C7).
        Ok(()) | Err(ChainError::OutputEnded) if !inspection.is_intact() => Err(ChainError::Invalid(format!(
            "{} is damaged, and blocks may be missing. For details: raftkv chain verify",
            dir.display()
        ))),
        printed => printed,
    }
}

fn print_blocks(inspection: &Inspection, range: HeightRange, output: ChainOutputFormat) -> Result<(), ChainError> {
    let (from, to) = (LogIndex(range.from), LogIndex(range.to));
    let mut out = buffered_stdout();
    let mut print = |line: String| {
        if check_output(writeln!(out, "{}", without_controls(&line))) { Ok(()) } else { Err(ChainError::OutputEnded) }
    };
    let skipped = skipped_blocks(inspection.snapshot(), inspection.blocks(LogIndex(1), to).map_while(Result::ok));
    let mut next = from;
    let mut is_complete = true;
    for block in inspection.blocks(from, to) {
        let block = block.map_err(|error| ChainError::Invalid(error.to_string()))?;
        if next < block.height {
            is_complete &= print_gap(inspection, next, block.height.prev(), output, &mut print)?;
        }
        next = block.height.next();
        print(marked(&block, inspection.is_committed(block.height), skipped.contains(&block.height), output))?;
    }
    let snapshot = inspection.snapshot().map_or(LogIndex(0), |meta| meta.last_included_index);
    if next <= snapshot.min(to) {
        is_complete &= print_gap(inspection, next, snapshot, output, &mut print)?;
        next = snapshot.next();
    }
    if !check_output(out.flush()) && is_complete {
        return Err(ChainError::OutputEnded);
    }
    if next == from {
        print_note(&format!("there is no block from {from} on: the last block is {}", last_block(inspection)));
    } else {
        print_note(block_text::ONLY_REQUESTS);
    }
    // Damage explains the missing data, and the caller reports it.
    if is_complete || !inspection.is_intact() {
        return Ok(());
    }
    Err(ChainError::Invalid("the output does not have all data of this server".into()))
}

fn marked(block: &FoundBlock, is_committed: bool, is_skipped: bool, output: ChainOutputFormat) -> String {
    match output {
        ChainOutputFormat::Text => {
            let marks = [(!is_committed).then_some(UNCONFIRMED), is_skipped.then_some(SKIPPED)];
            marks.into_iter().flatten().fold(text::block(block), |text, mark| text + "\n  " + mark)
        }
        ChainOutputFormat::Json => {
            let json = merged(text::json(block), json!({ "committed": is_committed }));
            if is_skipped { merged(json, json!({ "skipped": true })) } else { json }.to_string()
        }
    }
}

/// The blocks whose commands no server applies. Between a gap and the snapshot this is unknown, and none is returned.
fn skipped_blocks(snapshot: Option<&SnapshotMeta>, blocks: impl Iterator<Item = FoundBlock>) -> BTreeSet<LogIndex> {
    let mut apply_state = ApplyState::new();
    let mut next = LogIndex(1);
    let mut skipped = BTreeSet::new();
    for FoundBlock { height: index, term, kind, payload, .. } in blocks {
        if let Some(snapshot) = snapshot.filter(|snapshot| snapshot.last_included_index.next() == index) {
            apply_state = snapshot.apply_state.clone();
            next = index;
        }
        if index == next {
            next = index.next();
            let has_commands = kind == 1 && SkipDecision::from_payload(&payload).is_none();
            if has_commands && !apply_state.admit(&Entry { index, term, payload: Payload::Command(payload) }) {
                skipped.insert(index);
            }
        }
    }
    skipped
}

/// Prints the snapshot in place of the blocks that it covers, so that the output has all data of the server. Returns
/// whether that was possible.
fn print_gap(
    inspection: &Inspection,
    first: LogIndex,
    last: LogIndex,
    output: ChainOutputFormat,
    print: &mut impl FnMut(String) -> Result<(), ChainError>,
) -> Result<bool, ChainError> {
    print_note(&missing_blocks(inspection, first, last));
    let Some(meta) = inspection.snapshot().filter(|meta| last <= meta.last_included_index) else { return Ok(false) };
    let index = meta.last_included_index;
    let mut machine = Sessions::<KvMachine>::default();
    let state = inspection.snapshot_state().map_err(|error| error.to_string());
    if let Err(error) =
        state.and_then(|state| machine.restore(&mut state.as_slice().into()).map_err(|error| error.to_string()))
    {
        print_note(&format!("the snapshot of block {index} cannot be read: {error}"));
        return Ok(false);
    }
    if meta.state != Some(machine.digest()) {
        print_note(&format!("the snapshot of block {index} does not have the state that its digest describes"));
        return Ok(false);
    }
    print_note(&format!("printing the keys and values after block {index} instead"));
    for pair in machine.machine().pairs() {
        print(match output {
            ChainOutputFormat::Text => format!("after block {index}  {}", block_text::pair(&pair)),
            ChainOutputFormat::Json => text::snapshot_pair(index, &pair).to_string(),
        })?;
    }
    Ok(true)
}

fn last_block(inspection: &Inspection) -> LogIndex {
    inspection.ranges().last().map_or(LogIndex(0), |(_, last)| last)
}

fn missing_blocks(inspection: &Inspection, first: LogIndex, last: LogIndex) -> String {
    let blocks = if first == last { format!("block {first} is") } else { format!("blocks {first} to {last} are") };
    if !inspection.is_intact() {
        return format!("{blocks} missing or damaged");
    }
    format!("{blocks} missing: a server deletes the blocks before a snapshot unless it runs with --archive")
}

/// The buffer has the size of a pipe on Linux. The default size would take eight times as many system calls.
fn buffered_stdout() -> BufWriter<StdoutLock<'static>> {
    BufWriter::with_capacity(64 << 10, std::io::stdout().lock())
}

fn print_note(text: &str) {
    print_error(&format!("chain: {text}"));
}

const UNCONFIRMED: &str = "not known to be committed: the cluster may have replaced this block";

const SKIPPED: &str = "skipped: these requests are a copy, or their server had abandoned them";

#[cfg(test)]
mod tests {
    use raft_core::{Configuration, Term};

    use super::*;

    #[test]
    fn a_copy_of_a_batch_is_skipped_also_after_a_snapshot() {
        // The first batch of server 1, as docs/internals/format.md describes it.
        let payload = [&1_u32.to_le_bytes()[..], &[7, 0, 1, 1].map(u64::to_le_bytes).concat(), &[0; 21]].concat();
        let copy = |height| FoundBlock {
            height: LogIndex(height),
            term: Term(1),
            kind: 1,
            prev_hash: None,
            hash: Digest([0; 32]),
            payload: payload.clone().into(),
        };
        assert_eq!(skipped_blocks(None, (1..=2).map(copy)), [LogIndex(2)].into());
        let mut snapshot = SnapshotMeta::genesis(Configuration::new([]));
        snapshot.last_included_index = LogIndex(5);
        snapshot.apply_state.admit(&Entry {
            index: LogIndex(1),
            term: Term(1),
            payload: Payload::Command(copy(1).payload),
        });
        assert_eq!(skipped_blocks(Some(&snapshot), (4..=6).map(copy)), [LogIndex(6)].into());
    }
}
