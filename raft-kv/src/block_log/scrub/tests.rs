//! Damages the files of a running server in one place at a time.

use raft_core::{LogIndex, Storage};

use super::*;
use crate::block_log::frame::{encode_append, encode_block, encode_frame};
use crate::block_log::tests::fixture::*;
use crate::log::FileDisk;
use crate::system::tests::{drop_privileges, set_mode};

fn append(log: &mut Log<FileDisk>, count: usize) {
    let block = |index| append_entry(command(index, 1, format!("what block {index} says ").repeat(3)));
    persist(log, (log.last_index().0 + 1..).take(count).map(block));
}

#[test]
fn d2_damage_is_found_while_the_server_writes() {
    let dir = TestDir::new(segments_of(900));
    let mut log = dir.open().unwrap();
    persist(&mut log, [vote(1, 0)]);
    append(&mut log, 11);
    let mut reported = 0;
    let intact = scrub(dir.path(), &Default::default(), |bytes| {
        reported += bytes;
        true
    });
    assert!(
        matches!(intact, Ok(ScrubOutcome::Intact(read)) if read < log.segments.end() && read > 1_200),
        "{intact:?}"
    );
    assert_eq!(reported, log.segment_count() as u64 * (256 << 10), "a short file counts as 256 KiB");
    assert_eq!(scrub(dir.path(), &Default::default(), |_| false), Ok(ScrubOutcome::Stopped));
    // There is no evidence that the last frame was durable.
    let last = *log.segments.last();
    let end = end(&log);
    let mut found = 0;
    for number in 1..=last.number {
        let name = segment_name(number);
        for at in (0..used_len(&dir.read(&name))).step_by(13) {
            dir.flip(&name, at, 2);
            let is_last_frame = number == last.number && at + 300 > end;
            match scrub(dir.path(), &Default::default(), |_| true).unwrap() {
                ScrubOutcome::Damaged { file, .. } => {
                    assert!(file.ends_with(&segment_name(number)), "byte {at} of {number}: {file}");
                    found += 1;
                }
                other => {
                    assert!(is_last_frame || number == last.number && at < 250, "byte {at} of {number}: {other:?}")
                }
            }
            dir.flip(&name, at, 2);
        }
    }
    assert!(found > 60, "{found}");
    append(&mut log, 8);
    assert_eq!(log.last_index(), LogIndex(19));
    assert!(matches!(scrub(dir.path(), &Default::default(), |_| true), Ok(ScrubOutcome::Intact(_))));
}

#[test]
fn s13_a_wrong_hash_before_the_newest_segments_is_left_to_the_scrub() {
    let dir = TestDir::new(segments_of(900));
    let mut log = dir.open().unwrap();
    append(&mut log, 11);
    let (first, last) = (*log.segments.first(), log.segments.last_name());
    close(log);
    // Block 1 gets another payload of the same length, with valid checksums.
    let mut bytes = dir.read(&first.name());
    let mut frame = Vec::new();
    let hash = link(&genesis().block().hash, &command(1, 1, "what block 1 says ".repeat(3)));
    encode_frame(first.checkpoint_end, 0, &mut frame, |out| {
        encode_append(out);
        encode_block(&command(1, 1, "what nobody wrote ".repeat(3)), &hash, out);
    });
    bytes[first.offset(first.checkpoint_end) as usize..][..frame.len()].copy_from_slice(&frame);
    dir.write(&first.name(), &bytes);
    assert!(is_damaged(&dir.open()), "all hashes of a small log are verified");

    std::fs::File::options().write(true).open(dir.join(&last)).unwrap().set_len(64 << 20).unwrap();
    assert_eq!(dir.open().unwrap().last_index(), LogIndex(11));
    let outcome = scrub(dir.path(), &Default::default(), |_| true).unwrap();
    assert!(matches!(&outcome, ScrubOutcome::Damaged { what, .. } if what.contains("does not link")), "{outcome:?}");
}

/// The scrub runs in a separate process. That writes no log, because a writer thread may free its descriptors late.
#[test]
#[cfg_attr(windows, ignore = "needs a limit of open files")]
fn d2_a_lack_of_file_descriptors_is_not_damage() {
    const NAME: &str = "block_log::scrub::tests::d2_a_lack_of_file_descriptors_is_not_damage";
    const DIRECTORY: &str = "RAFT_KV_TEST_SCRUBBED_DIRECTORY";
    let Some(dir) = std::env::var_os(DIRECTORY).map(std::path::PathBuf::from) else {
        let dir = TestDir::new(segments_of(900));
        append(&mut dir.open().unwrap(), 12);
        let mut short = std::process::Command::new("sh");
        let short = short.args(["-c", "ulimit -n 40 && exec \"$0\" --exact \"$1\""]);
        let short = short.arg(std::env::current_exe().unwrap()).arg(NAME).env(DIRECTORY, dir.path());
        let output = short.output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
        return;
    };
    let mut open: Vec<_> = std::iter::from_fn(|| std::fs::File::open("/dev/null").ok()).collect();
    open.pop();
    let scrubbed = scrub(&dir, &Default::default(), |_| true);
    drop(open);
    let is_short = matches!(&scrubbed, Ok(ScrubOutcome::Unread { error: DiskError::Exhausted { .. }, .. }));
    assert!(is_short, "{scrubbed:?}");
    assert!(matches!(scrub(&dir, &Default::default(), |_| true), Ok(ScrubOutcome::Intact(_))));
}

#[test]
#[cfg_attr(windows, ignore = "needs file modes")]
fn d9_an_unreadable_file_is_reported_but_not_as_damaged() {
    let dir = TestDir::new(segments_of(900));
    append(&mut dir.open().unwrap(), 12);
    let bad = dir.path().join(segment_name(1));
    set_mode(&bad, 0o000);
    set_mode(dir.path(), 0o777);
    let scrubbed = std::thread::scope(|scope| {
        let scrub = || {
            drop_privileges();
            scrub(dir.path(), &Default::default(), |_| true)
        };
        scope.spawn(scrub).join().unwrap()
    });
    assert!(
        matches!(&scrubbed, Ok(ScrubOutcome::Unread { file, error: DiskError::Io { what } })
            if file.ends_with(&segment_name(1)) && what.contains("denied")),
        "{scrubbed:?}"
    );
}

/// The scrub reads zeros at the end of the log. Then two frames are written there, and the second is evidence for the
/// first.
#[test]
fn d2_data_written_during_the_scrub_is_not_damage() {
    let dir = TestDir::new(LONG);
    let mut log = dir.open().unwrap();
    // The scrub must need several reads for the file.
    log.disk_mut().reserve(FIRST, 1 << 20);
    append(&mut log, 5);
    let mut id = 6;
    let found = scrub(dir.path(), &Default::default(), |_| {
        if id < 40 {
            append(&mut log, 2);
            id += 2;
        }
        true
    });
    assert!(matches!(found, Ok(ScrubOutcome::Intact(_))) && id > 20, "{found:?}, {id}");
}
