//! `chain prove` and `chain check`.

use std::path::{Path, PathBuf};

use raft_core::{Digest, LogIndex};
use raft_kv::log::inspect::{FoundBlock, Inspection};
use raft_kv::proof::{BlockProof, ChainHead, PrefixProof, Proof, ProofError, Tree};

use super::{ChainError, inspect, last_block, missing_blocks, print_note, text};
use crate::common::terminal::{print_line, progress_bar};

/// Arguments of `chain prove`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct ProveArgs {
    /// Directory of a stopped server, or a copy of it
    dir: PathBuf,
    /// Height of the block to prove
    #[arg(required_unless_present = "since")]
    height: Option<u64>,
    /// Prove for the chain that ends with this block [default: the last committed block]
    #[arg(long, value_name = "HEIGHT")]
    at: Option<u64>,
    /// Prove that the chain continues an older one: a file with the head of that chain, or with a proof for it
    #[arg(long, value_name = "FILE", conflicts_with = "height")]
    since: Option<PathBuf>,
    /// Write the proof to FILE [default: standard output]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

/// Arguments of `chain check`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct CheckArgs {
    /// File with the proof
    proof: PathBuf,
    /// The head that you trust: its id, or a file with the head or a proof for it. For a proof made with --since, the
    /// head of the older chain
    #[arg(long, value_name = "ID-OR-FILE")]
    head: Option<String>,
}

pub(super) fn prove(args: &ProveArgs) -> Result<(), ChainError> {
    let since = args.since.as_deref().map(read_head).transpose()?;
    let inspection = inspect(&args.dir)?;
    let tree = tree(args, &inspection)?;
    let head = tree.head().ok_or_else(|| damaged("the genesis block"))?;
    let proof = match (since, args.height) {
        (Some(older), _) => Proof::Prefix(tree.prove_prefix(&older, &head).map_err(not_provable)?),
        (None, height) => {
            let block = block(&inspection, LogIndex(height.unwrap_or_default()))?;
            let block = block.whole().ok_or_else(|| damaged("the previous block"))?;
            Proof::Block(tree.prove_block(&block, &head).map_err(not_provable)?)
        }
    };
    let json = serde_json::to_string_pretty(&proof).map_err(|error| ChainError::Invalid(error.to_string()))?;
    let Some(out) = &args.out else { return print(&json) };
    let written = std::fs::write(out, format!("{json}\n"));
    written.map_err(|error| ChainError::Unusable(format!("cannot write {}: {error}", out.display())))?;
    print_note(&format!("{} proves: {}", out.display(), statement(&proof)));
    Ok(())
}

pub(super) fn check(args: &CheckArgs) -> Result<(), ChainError> {
    let bytes = read(&args.proof)?;
    let invalid = |reason: String| ChainError::Invalid(format!("{}: {reason}", args.proof.display()));
    let proof: Proof =
        serde_json::from_slice(&bytes).map_err(|error| invalid(format!("not a proof, or a modified one: {error}")))?;
    let trusted = args.head.as_deref().map(trusted_head).transpose()?;
    let (head, verified) = match (&proof, trusted) {
        (Proof::Block(proof), Some(id)) => (proof.head, proof.verify_for(&id)),
        (Proof::Block(proof), None) => (proof.head, proof.verify()),
        (Proof::Prefix(proof), Some(id)) => (proof.older, proof.verify_for(&id)),
        (Proof::Prefix(proof), None) => (proof.older, proof.verify()),
    };
    verified.map_err(|error| invalid(error.to_string()))?;
    let mut lines = vec![statement(&proof)];
    if let Proof::Block(BlockProof { block, .. }) = &proof {
        lines.push(text::block(&FoundBlock::from(block.clone())));
    }
    print(&lines.join("\n"))?;
    if trusted.is_none() {
        print_note(&format!(
            "the proof is valid for head {}. To check that this is the right head, give the one that you trust with --head",
            head.id()
        ));
    }
    Ok(())
}

fn print(text: &str) -> Result<(), ChainError> {
    if print_line(text) { Ok(()) } else { Err(ChainError::OutputEnded) }
}

fn statement(proof: &Proof) -> String {
    match proof {
        Proof::Block(BlockProof { head, block, .. }) => {
            format!("block {} is in the chain up to block {}, head {}", block.height, head.height, head.id())
        }
        Proof::Prefix(PrefixProof { older, newer, .. }) => format!(
            "the chain up to block {}, head {}, continues the chain up to block {}, head {}",
            newer.height,
            newer.id(),
            older.height,
            older.id()
        ),
    }
}

fn tree(args: &ProveArgs, inspection: &Inspection) -> Result<Tree, ChainError> {
    if !inspection.is_intact() {
        return Err(ChainError::Invalid(format!(
            "{} is damaged (for details: raftkv chain verify). Use the directory of another server",
            args.dir.display()
        )));
    }
    let last = last_block(inspection);
    let end = args.at.map_or(inspection.last_committed().max(LogIndex(args.height.unwrap_or(0))), LogIndex);
    if end > last {
        return Err(no_block(end, last));
    }
    let first_missing = match inspection.ranges().next() {
        Some((first, _)) if first > LogIndex(1) => Some((LogIndex(1), first.prev())),
        Some((_, last)) if last < end => Some((last.next(), last.next())),
        _ => None,
    };
    if let Some((first, last)) = first_missing {
        return Err(ChainError::Invalid(format!(
            "a proof needs every block from 0, but {}. Use the directory of a server that was always started with --archive",
            missing_blocks(inspection, first, last)
        )));
    }
    if !inspection.is_committed(end) {
        return Err(ChainError::Invalid(format!(
            "block {end} is not known to be committed. Let this server catch up, or use the directory of another one"
        )));
    }
    let bar = progress_bar("{wide_bar} {pos}/{len} blocks, {eta} left", 0);
    bar.set_length(end.0);
    let mut tree = Tree::keeping_nodes();
    for block in inspection.blocks(LogIndex(0), end) {
        let block = block.map_err(|error| ChainError::Invalid(error.to_string()))?;
        tree.push(&block.hash);
        if block.height.0.is_multiple_of(PROGRESS_BLOCKS) {
            bar.set_position(block.height.0);
        }
    }
    bar.finish_and_clear();
    Ok(tree)
}

fn block(inspection: &Inspection, height: LogIndex) -> Result<FoundBlock, ChainError> {
    let block = inspection.block(height).map_err(|error| ChainError::Invalid(error.to_string()))?;
    block.ok_or_else(|| no_block(height, last_block(inspection)))
}

fn no_block(height: LogIndex, last: LogIndex) -> ChainError {
    ChainError::Invalid(format!("there is no block {height}: the last block is {last}"))
}

fn damaged(what: &str) -> ChainError {
    ChainError::Invalid(format!("{what} is damaged. For details: raftkv chain verify"))
}

fn not_provable(error: ProofError) -> ChainError {
    ChainError::Invalid(error.to_string())
}

/// `text` is the id of a head, or a file with a head or a proof.
fn trusted_head(text: &str) -> Result<Digest, ChainError> {
    let path = Path::new(text);
    match from_hex(text) {
        Some(id) => Ok(id),
        None if path.exists() => read_head(path).map(|head| head.id()),
        None => Err(ChainError::Unusable(format!("--head {text}: expected a file, or an id of 64 hexadecimal digits"))),
    }
}

/// The file contains a head, or a proof; then its newest head is returned.
fn read_head(path: &Path) -> Result<ChainHead, ChainError> {
    let bytes = read(path)?;
    let unusable = |error: &dyn std::fmt::Display| ChainError::Unusable(format!("{}: {error}", path.display()));
    if let Ok(head) = serde_json::from_slice(&bytes) {
        return Ok(head);
    }
    let proof = serde_json::from_slice(&bytes)
        .map_err(|error| unusable(&format!("neither a head nor a proof, or a modified one: {error}")))?;
    let (head, verified) = match &proof {
        Proof::Block(proof) => (proof.head, proof.verify()),
        Proof::Prefix(proof) => (proof.newer, proof.verify()),
    };
    verified.map(|()| head).map_err(|error| unusable(&error))
}

fn read(path: &Path) -> Result<Vec<u8>, ChainError> {
    std::fs::read(path).map_err(|error| ChainError::Unusable(format!("cannot read {}: {error}", path.display())))
}

fn from_hex(text: &str) -> Option<Digest> {
    base16ct::mixed::decode_vec(text).ok()?.try_into().ok().map(Digest)
}

const PROGRESS_BLOCKS: u64 = 1024;
