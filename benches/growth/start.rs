//! Time in seconds to open a log without a snapshot, compared with the time to read its files and hash them once with
//! SHA-256.
//!
//! Opening the log checks every checksum and hash. All files are in the page cache.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::Result;
use raft_benches::figures::{bar, median};
use raft_benches::material::block;
use raft_benches::served::{append, create_log, open_log};
use raft_core::{LogIndex, Storage as _};
use serde_json::json;
use sha2::{Digest as _, Sha256};

use crate::{GrowthArgs, log_directory};

/// Maximum size on disk.
const BYTES_PER_BLOCK: u64 = 340;

const COMMAND_BYTES: usize = 256;

pub(crate) fn run(args: &GrowthArgs) -> Result<serde_json::Value> {
    let blocks = args.blocks;
    let dir = log_directory(args, blocks * BYTES_PER_BLOCK)?;
    fill(blocks, dir.path())?;
    let files = files(dir.path())?;
    let (mut opened_s, mut hashed_s) = (Vec::new(), Vec::new());
    for _ in bar("opening the log", args.opens.into()).wrap_iter(0..args.opens) {
        let began = Instant::now();
        let log = open_log(dir.path())?;
        opened_s.push(began.elapsed().as_secs_f64());
        assert_eq!(log.last_index(), LogIndex(blocks));
        drop(log);
        let began = Instant::now();
        files.iter().try_for_each(|(file, bytes)| hash(file, *bytes))?;
        hashed_s.push(began.elapsed().as_secs_f64());
    }
    let bytes: u64 = files.iter().map(|(_, bytes)| bytes).sum();
    let (opened, hashed) = (median(&opened_s), median(&hashed_s));
    let (mib, ratio) = (bytes as f64 / f64::from(1 << 20), hashed / opened);
    println!(
        "A log of {blocks} blocks of {COMMAND_BYTES} B ({mib:.0} MiB): opened in {opened:.2} s, read and hashed with \
         SHA-256 in {hashed:.2} s; so opening has {ratio:.2}x the speed of hashing (medians; the goal is at least 0.5x)"
    );
    Ok(json!({"blocks": blocks, "bytes": bytes, "opened_s": opened_s, "hashed_s": hashed_s, "ratio": ratio}))
}

fn fill(blocks: u64, dir: &Path) -> Result<()> {
    const BATCH: u64 = 1024;
    let (mut log, payload, bar) = (create_log(dir)?, block(1, COMMAND_BYTES), bar("writing the log", blocks));
    for written in (0..blocks).step_by(BATCH as usize) {
        append(&mut log, BATCH.min(blocks - written), &payload)?;
        bar.inc(BATCH);
    }
    Ok(())
}

/// The segments, with the size of their content.
fn files(dir: &Path) -> Result<Vec<(PathBuf, u64)>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("segment-") {
            let bytes = std::fs::read(entry.path())?;
            let written = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1);
            files.push((entry.path(), written as u64));
        }
    }
    files.sort();
    Ok(files)
}

fn hash(file: &Path, bytes: u64) -> std::io::Result<()> {
    let mut file = File::open(file)?.take(bytes);
    let (mut hasher, mut buffer) = (Sha256::new(), vec![0; 1 << 20]);
    loop {
        let read = file.read(&mut buffer)?;
        if read == 0 {
            std::hint::black_box(hasher.finalize());
            return Ok(());
        }
        hasher.update(&buffer[..read]);
    }
}
