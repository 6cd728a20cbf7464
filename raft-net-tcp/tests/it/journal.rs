//! The journal that the groups of a host share: its loss, and the readers of writes that are only stored there.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use futures_util::future::join_all;
use raft_net_tcp::{Application, BlockFiles, Host, Options, Raft};
use tempfile::TempDir;
use tokio::time::timeout;

use crate::cluster::{PATIENCE, wait_for};
use crate::embedding::options;

/// The file that shows that the journal may have writes of a group.
const MARKER: &str = "segment-0000000000000000";

/// A part of the error of a group whose journal is lost.
const CAUSE: &str = "the journal of its host is damaged or missing";

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Lines(BTreeSet<String>);

impl Application for Lines {
    type Command = String;
    type Reply = ();

    fn apply(&mut self, line: String) {
        self.0.insert(line);
    }
}

/// Hosts that are voters in the groups 1 to `groups`. All writes go through host 1.
struct Hosts {
    running: BTreeMap<u32, Host<BlockFiles>>,
    options: Vec<Options>,
    groups: u64,
    next_line: Cell<u64>,
    acknowledged: RefCell<BTreeMap<u64, BTreeSet<String>>>,
    _dir: TempDir,
}

/// The contents of files, by their paths below a directory.
type Files = BTreeMap<PathBuf, Vec<u8>>;

#[derive(Clone, Copy)]
enum Loss {
    Deleted,
    /// The journal's end is zeroed, so only its seal shows that this is no torn write.
    SealedEnd,
}

impl Hosts {
    async fn create(test: u8, ids: &[u32], groups: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut options = options(test, ids, &dir);
        let mut running = BTreeMap::new();
        for (id, options) in ids.iter().zip(&mut options) {
            options.files.scrub_mib_per_second = 1024;
            let host = raft_net_tcp::host(options.clone()).await.unwrap();
            for group in 1..=groups {
                host.create(group, options.raft.members.clone(), Lines::default()).await.unwrap();
            }
            running.insert(*id, host);
        }
        Self { running, options, groups, next_line: Cell::new(0), acknowledged: RefCell::default(), _dir: dir }
    }

    async fn start_without_groups(&mut self, id: u32) {
        let host = raft_net_tcp::host(self.options[id as usize - 1].clone()).await.unwrap();
        self.running.insert(id, host);
    }

    async fn start(&mut self, id: u32) {
        self.start_without_groups(id).await;
        let host = &self.running[&id];
        let opening = join_all((1..=self.groups).map(|group| host.open(group, Lines::default())));
        for opened in timeout(PATIENCE, opening).await.unwrap() {
            opened.unwrap();
        }
    }

    async fn stop(&mut self, id: u32) {
        self.running.remove(&id).unwrap().shutdown().await.unwrap();
    }

    /// Stops a host, and leaves its directory as a crash would, except for the loss of the journal. Each of `groups`
    /// has a write that was only stored there. Returns the files of the intact journal.
    async fn crash(&mut self, id: u32, groups: &[u64], loss: Loss) -> Files {
        let mut last_line = String::new();
        for group in groups {
            last_line = self.write_to_journal(id, *group).await;
        }
        // The journal has the line already, so its next seal covers it.
        let journal_dir = self.dir(id).join("journal");
        let seal = || fs::read(journal_dir.join("seal")).unwrap();
        let old_seal = seal();
        let write_and_compare = async || {
            self.write(groups[0], 0).await;
            seal() != old_seal
        };
        wait_for("a new seal of the journal", write_and_compare, |is_new| *is_new).await;

        let image = crash_image(&self.dir(id)).await;
        self.stop(id).await;
        fs::remove_dir_all(self.dir(id)).unwrap();
        write_files(&self.dir(id), &image);

        let intact = read_files(&journal_dir);
        match loss {
            Loss::Deleted => fs::remove_dir_all(&journal_dir).unwrap(),
            Loss::SealedEnd => zero_from(&journal_dir, &last_line),
        }
        intact
    }

    /// Adds a new line to a group, and returns it without its padding.
    async fn write(&self, group: u64, padding_bytes: usize) -> String {
        let number = self.next_line.replace(self.next_line.get() + 1);
        let text = format!("this is line {number}.");
        let line = format!("{text}{}", "x".repeat(padding_bytes));
        let raft = self.raft(1, group);
        wait_for("a write", async || raft.write(line.clone()).await, Result::is_ok).await.unwrap();
        self.acknowledged.borrow_mut().entry(group).or_default().insert(line);
        text
    }

    /// Writes lines until a host stores one only in its journal, and returns that line.
    async fn write_to_journal(&self, id: u32, group: u64) -> String {
        let write = async || {
            let line = self.write(group, 0).await;
            // The quorum may not have included this host.
            wait_for("the host to store a line", async || has_text(&self.dir(id), &line), |has| *has).await;
            line
        };
        wait_for("a journaled line", write, |line| self.is_only_journaled(id, group, line)).await
    }

    fn is_only_journaled(&self, id: u32, group: u64, text: &str) -> bool {
        has_text(&self.dir(id).join("journal"), text) && !has_text(&self.group_dir(id, group), text)
    }

    /// Checks that this host's replicas have all acknowledged lines.
    async fn assert_stored(&self, id: u32) {
        let acknowledged = self.acknowledged.borrow().clone();
        for (group, expected) in acknowledged {
            let raft = self.raft(id, group);
            let count_lost = async || raft.read(|lines| expected.difference(&lines.0).count()).await;
            let lost = wait_for("a read", count_lost, Result::is_ok).await.unwrap();
            assert_eq!(lost, 0, "host {id} lacks lines of group {group}");
        }
    }

    fn raft(&self, id: u32, group: u64) -> Raft<Lines> {
        self.running[&id].get(group).unwrap()
    }

    fn dir(&self, id: u32) -> PathBuf {
        self.options[id as usize - 1].files.dir.clone()
    }

    fn group_dir(&self, id: u32, group: u64) -> PathBuf {
        self.dir(id).join(format!("groups/{group}"))
    }
}

/// Returns the files of a running host as they were at one moment, because two consecutive reads have agreed.
async fn crash_image(dir: &Path) -> Files {
    let mut image = Files::new();
    let read_again = async || {
        let previous = std::mem::replace(&mut image, read_files(dir));
        previous == image
    };
    wait_for("the files to stop changing", read_again, |is_unchanged| *is_unchanged).await;
    image
}

/// Reads all files below a directory, except for those that a running host deletes meanwhile. It also leaves out the
/// records of the seals' creation times, by which a host would recognize a copy.
fn read_files(dir: &Path) -> Files {
    let mut files = Files::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let name = PathBuf::from(entry.file_name());
        let is_skipped = name == Path::new("LOCK") || name.to_string_lossy().starts_with("seal-time-");
        if entry.path().is_dir() {
            files.extend(read_files(&entry.path()).into_iter().map(|(below, bytes)| (name.join(below), bytes)));
        } else if !is_skipped && let Ok(bytes) = fs::read(entry.path()) {
            files.insert(name, bytes);
        }
    }
    files
}

fn write_files(dir: &Path, files: &Files) {
    for (below, bytes) in files {
        let path = dir.join(below);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
}

fn has_text(dir: &Path, text: &str) -> bool {
    read_files(dir).values().any(|bytes| String::from_utf8_lossy(bytes).contains(text))
}

/// Zeroes the first file that contains the text, from there to its end.
fn zero_from(dir: &Path, text: &str) {
    for (name, mut bytes) in read_files(dir) {
        if let Some(start) = bytes.windows(text.len()).position(|window| window == text.as_bytes()) {
            bytes[start..].fill(0);
            return fs::write(dir.join(name), bytes).unwrap();
        }
    }
    panic!("no file in {} contains {text:?}", dir.display());
}

#[tokio::test]
async fn the_groups_of_a_deleted_journal_are_reset_and_rejoin() {
    reset_and_rejoin(140, Loss::Deleted).await;
}

#[tokio::test]
async fn the_groups_of_a_damaged_journal_are_reset_and_rejoin() {
    reset_and_rejoin(141, Loss::SealedEnd).await;
}

async fn reset_and_rejoin(test: u8, loss: Loss) {
    const CRASHED: u32 = 3;
    const MARKED: [u64; 3] = [1, 2, 3];
    const CLOSED: u64 = 4;
    let mut hosts = Hosts::create(test, &[1, 2, 3], 4).await;

    // A closed group no longer depends on the journal.
    hosts.write_to_journal(CRASHED, CLOSED).await;
    hosts.raft(CRASHED, CLOSED).shutdown().await.unwrap();
    hosts.crash(CRASHED, &MARKED, loss).await;
    let journal = read_files(&hosts.dir(CRASHED).join("journal"));
    let old_files = MARKED.map(|group| read_files(&hosts.group_dir(CRASHED, group)));

    // The host resets the marked groups, and keeps their files and the damaged journal.
    hosts.start(CRASHED).await;
    for (group, old_files) in MARKED.into_iter().zip(old_files) {
        let remarks = hosts.raft(CRASHED, group).inbox().remarks();
        assert!(remarks.iter().any(|remark| remark.starts_with("reset: ") && remark.contains(CAUSE)), "{remarks:?}");
        let kept = read_files(&hosts.group_dir(CRASHED, group).join("aside-1"));
        assert!(old_files.contains_key(Path::new(MARKER)) && !kept.contains_key(Path::new(MARKER)));
        for name in ["segment-0000000000000001", "seal"].map(Path::new) {
            assert!(kept[name] == old_files[name], "{} of group {group} has changed", name.display());
        }
    }
    assert!(!hosts.group_dir(CRASHED, CLOSED).join("aside-1").exists(), "the closed group was reset");
    assert!(read_files(&hosts.dir(CRASHED).join("damaged-journal-1")) == journal, "the journal was not kept");

    // After the rejoin, it can form a quorum with host 1.
    for group in 1..=hosts.groups {
        let names = async || Vec::from_iter(read_files(&hosts.group_dir(CRASHED, group)).into_keys());
        let is_rejoining = |name: &PathBuf| name.to_string_lossy().starts_with("rejoining-");
        wait_for("the rejoin", names, |names| !names.iter().any(is_rejoining)).await;
        let raft = hosts.raft(2, group);
        wait_for("a quorum without host 2", async || raft.check_stoppable().await, Result::is_ok).await.unwrap();
    }
    hosts.stop(2).await;
    for group in 1..=hosts.groups {
        hosts.write(group, 0).await;
    }
    hosts.assert_stored(CRASHED).await;
}

#[tokio::test]
async fn a_sole_voter_without_its_journal_refuses_to_start_and_changes_no_file() {
    for (test, loss) in [(142, Loss::Deleted), (143, Loss::SealedEnd)] {
        let mut hosts = Hosts::create(test, &[1], 3).await;
        let intact_journal = hosts.crash(1, &[1, 2, 3], loss).await;
        let groups_dir = hosts.dir(1).join("groups");
        let before = read_files(&groups_dir);

        // After the first attempt, a damaged journal has another name.
        for _ in 0..2 {
            hosts.start_without_groups(1).await;
            for group in 1..=hosts.groups {
                let opening = hosts.running[&1].open(group, Lines::default());
                let opened = timeout(PATIENCE, opening).await.unwrap();
                let error = opened.map(drop).unwrap_err().to_string();
                assert!(error.contains(CAUSE) && error.contains("no other server"), "{error}");
            }
            hosts.stop(1).await;
            assert!(read_files(&groups_dir) == before, "the files have changed");
        }

        // With the journal, the same files are complete.
        write_files(&hosts.dir(1).join("journal"), &intact_journal);
        hosts.start(1).await;
        hosts.assert_stored(1).await;
    }
}

#[tokio::test]
async fn a_scrub_under_load_takes_no_journaled_write_for_damage() {
    // Each group writes 256 KiB, so its journaled writes reach into a third segment.
    const PASSES: usize = 16;
    const LINES_PER_PASS: usize = 4;
    const LINE_BYTES: usize = 4 << 10;
    let hosts = Hosts::create(144, &[1], 4).await;

    let scrub_and_write = async |group: u64| {
        let raft = hosts.raft(1, group);
        for _ in 0..PASSES {
            hosts.write_to_journal(1, group).await;
            raft.inbox().check_storage().await.unwrap();
            for _ in 0..LINES_PER_PASS {
                hosts.write(group, LINE_BYTES).await;
            }
            let has_ended = |remarks: &Vec<String>| remarks.last().is_some_and(|last| last != "scrub: running");
            let remarks = wait_for("the end of the scrub", async || raft.inbox().remarks(), has_ended).await;
            assert!(remarks.iter().all(|remark| remark.starts_with("scrub: no damage")), "{remarks:?}");
        }
    };
    join_all((1..=hosts.groups).map(scrub_and_write)).await;
    hosts.assert_stored(1).await;
}

#[tokio::test]
async fn a_follower_catches_up_from_entries_that_are_only_journaled() {
    // Each of 16 groups caches 256 KiB of entries, and may have 1 MiB in the journal. After 512 KiB, the leader must
    // therefore read the first line from its storage.
    const GROUPS: u64 = 16;
    const LINES: usize = 64;
    const LINE_BYTES: usize = 8 << 10;
    const GROUP: u64 = 1;
    const FOLLOWER: u32 = 3;
    let mut hosts = Hosts::create(145, &[1, 2, 3], GROUPS).await;
    hosts.write_to_journal(FOLLOWER, GROUP).await;
    hosts.stop(FOLLOWER).await;

    // A checkpoint may move the first line to the group's files. The test then needs another attempt.
    let write_lines = async || {
        let first = hosts.write(GROUP, 0).await;
        for _ in 0..LINES {
            hosts.write(GROUP, LINE_BYTES).await;
        }
        first
    };
    let is_only_journaled = |line: &String| [1, 2].into_iter().all(|id| hosts.is_only_journaled(id, GROUP, line));
    wait_for("an old line that is only journaled", write_lines, is_only_journaled).await;

    hosts.start(FOLLOWER).await;
    hosts.assert_stored(FOLLOWER).await;
    // A failed read would have started a repair, which also gets the entries to the follower.
    for id in [1, 2] {
        let remarks = hosts.raft(id, GROUP).inbox().remarks();
        assert!(remarks.iter().all(|remark| remark.starts_with("scrub: ")), "{remarks:?}");
    }
}
