//! Checks the files of a host in the background: one thread reads the groups round-robin, at a limited rate.
//!
//! A running server rarely reads its old blocks and its snapshot. Without this *scrub*, it would notice damage only
//! when it needs them, and the other servers might have lost their copies by then.
//!
//! A *pass* reads all files of a group from the device: when the group opens, on an operator's request, and then every
//! few hours. The event loop collects the result through `BlockFiles::check`, and damage starts a repair. Deleted and
//! truncated files can be noticed without reading, so the event loop also looks for them every few seconds.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::{Condvar, Mutex};
use raft_core::error::StorageError;
use raft_kv::BlockLog;
use raft_kv::internals::{JournaledWrites, ScrubOutcome, scrub};
use raft_kv::log::{DiskError, FileDisk};
use tracing::{error, warn};

/// Schedules and runs the passes of all groups of a host. Its thread runs while any group is open.
#[derive(Debug, Default)]
pub(super) struct Scrubber {
    schedule: Mutex<Schedule>,
    /// Wakes the thread when a group is added or closed.
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Schedule {
    /// Each directory with the earliest time of its next pass, except for the one that is being checked.
    waiting: Vec<(Instant, Arc<ScrubbedDirectory>)>,
    /// Whether the thread runs. The thread clears this under the lock before it ends, so `add` cannot miss its end.
    has_thread: bool,
}

/// The state of one group that the thread and the event loop share.
#[derive(Debug, Default)]
struct ScrubbedDirectory {
    path: PathBuf,
    journaled: JournaledWrites,
    /// The result of the last pass, until the event loop takes it.
    outcome: Mutex<Option<Result<ScrubOutcome, DiskError>>>,
    /// Whether `outcome` has a new result. The event loop asks in each iteration, and this saves it the lock.
    has_outcome: AtomicBool,
    /// Set when the [`GroupScrub`] is dropped. It ends a running pass, and removes the directory from the schedule.
    is_closed: AtomicBool,
}

/// The event loop's handle for the scrub of one group. The files are checked while this value exists.
#[derive(Debug)]
pub(super) struct GroupScrub {
    scrubber: Arc<Scrubber>,
    directory: Arc<ScrubbedDirectory>,
    /// The file that the previous pass could not read.
    unreadable: Option<String>,
    /// When the presence of the files was last checked.
    listed_at: Instant,
}

impl Scrubber {
    /// Schedules the passes over the directory `path`, and starts the thread if it does not run. The first pass is due
    /// at once, because a start has verified only the newest hashes.
    pub(super) fn add(self: &Arc<Self>, path: PathBuf, journaled: JournaledWrites, mib_per_second: u32) -> GroupScrub {
        let directory = Arc::new(ScrubbedDirectory { path, journaled, ..ScrubbedDirectory::default() });
        let mut schedule = self.schedule.lock();
        schedule.waiting.push((Instant::now(), Arc::clone(&directory)));

        if !schedule.has_thread {
            let this = Arc::clone(self);
            let spawned = thread::Builder::new().name("raft-scrub".into()).spawn(move || this.run(mib_per_second));
            if let Err(error) = &spawned {
                warn!("scrub: the files are not checked in this run: {error}");
            }
            schedule.has_thread = spawned.is_ok();
        }
        self.changed.notify_one();
        GroupScrub { scrubber: Arc::clone(self), directory, unreadable: None, listed_at: Instant::now() }
    }

    /// The thread: runs one pass after another as they become due, until no group is open.
    fn run(&self, mib_per_second: u32) {
        let bytes_per_second = f64::from(mib_per_second) * f64::from(1 << 20);
        // The time that the thread still has to sleep for the bytes read so far, to keep to the rate.
        let mut debt = Duration::ZERO;
        while let Some(directory) = self.next_directory() {
            let is_open = || !directory.is_closed.load(SeqCst);
            let outcome = scrub(&directory.path, &directory.journaled, |bytes| {
                debt += Duration::from_secs_f64(bytes as f64 / bytes_per_second);
                if debt > PAUSE_MIN {
                    // Unlike a plain sleep, this ends as soon as the group is closed.
                    let pause = std::mem::take(&mut debt);
                    self.changed.wait_while_for(&mut self.schedule.lock(), |_| is_open(), pause);
                }
                is_open()
            });

            // A file that could not be read must not wait hours for its second attempt.
            let pause = if matches!(outcome, Ok(ScrubOutcome::Intact(_))) { PASS_INTERVAL } else { RETRY_INTERVAL };
            *directory.outcome.lock() = Some(outcome);
            directory.has_outcome.store(true, SeqCst);
            self.schedule.lock().waiting.push((Instant::now() + pause, directory));
        }
    }

    /// Waits until a pass is due, and takes its directory from the schedule. Returns `None` if no group is open; the
    /// thread must then end.
    fn next_directory(&self) -> Option<Arc<ScrubbedDirectory>> {
        let mut schedule = self.schedule.lock();
        loop {
            schedule.waiting.retain(|(_, directory)| !directory.is_closed.load(SeqCst));
            schedule.has_thread = !schedule.waiting.is_empty();
            let (position, (due, _)) = schedule.waiting.iter().enumerate().min_by_key(|(_, (due, _))| *due)?;

            let pause = due.saturating_duration_since(Instant::now());
            if pause.is_zero() {
                return Some(schedule.waiting.swap_remove(position).1);
            }
            self.changed.wait_for(&mut schedule, pause);
        }
    }
}

impl GroupScrub {
    /// Returns a remark for the status if a pass has ended since the last call. Returns an error if that pass has found
    /// damage, or if a file is missing or too short. The thread cannot check the latter, because only the open log can
    /// tell which files it needs.
    pub(super) fn poll(&mut self, log: &BlockLog<FileDisk>) -> Result<Option<String>, StorageError> {
        let is_due = self.directory.has_outcome.load(SeqCst) || self.listed_at.elapsed() >= LIST_INTERVAL;
        if !is_due {
            return Ok(None);
        }
        self.listed_at = Instant::now();
        self.directory.has_outcome.store(false, SeqCst);

        let outcome = match (log.check_files(), self.directory.outcome.lock().take()) {
            // A missing or truncated file is damage, even if the pass has found the remaining ones intact.
            (Err(error @ (DiskError::NoFile { .. } | DiskError::PastEnd { .. })), _) => Err(error),
            // Any other error is no sign of damage, and must not hide the result of a pass.
            (_, Some(outcome)) => outcome,
            (_, None) => return Ok(None),
        };

        let (result, is_damage) = evaluate(outcome, &mut self.unreadable);
        let remark = format!("scrub: {result}, at {}", humantime::format_rfc3339_seconds(SystemTime::now()));
        if is_damage {
            error!("{remark}");
            return Err(StorageError::Damaged { place: remark, what: "found in the background".into() });
        }
        Ok(Some(remark))
    }
}

impl Drop for GroupScrub {
    fn drop(&mut self) {
        // Without the lock, the thread could miss the signal between its check and its wait.
        let _schedule = self.scrubber.schedule.lock();
        self.directory.is_closed.store(true, SeqCst);
        self.scrubber.changed.notify_one();
    }
}

/// Returns a text for the outcome of a pass, and whether it shows damage.
///
/// One read error may be transient, so a file counts as damaged only if it cannot be read in two consecutive passes.
/// `unreadable` is the file that the previous pass could not read, and is updated here.
fn evaluate(outcome: Result<ScrubOutcome, DiskError>, unreadable: &mut Option<String>) -> (String, bool) {
    match outcome {
        Ok(ScrubOutcome::Intact(bytes)) => {
            *unreadable = None;
            (format!("no damage in {bytes} bytes"), false)
        }
        Ok(ScrubOutcome::Damaged { file, what }) => (format!("{file} is damaged: {what}"), true),
        // The process has run out of file descriptors or memory: this is no sign of damage.
        Ok(ScrubOutcome::Unread { error: error @ DiskError::Exhausted { .. }, .. }) => {
            (format!("{error}; trying again"), false)
        }
        Ok(ScrubOutcome::Unread { file, error }) => {
            let is_second_time = unreadable.as_ref() == Some(&file);
            let remark = if is_second_time { "for the second time" } else { "trying again" };
            *unreadable = Some(file);
            (format!("{error}; {remark}"), is_second_time)
        }
        Ok(ScrubOutcome::Stopped) => (String::from("stopped"), false),
        Err(error @ (DiskError::NoFile { .. } | DiskError::PastEnd { .. })) => {
            (format!("{error}: somebody has deleted, replaced or truncated it"), true)
        }
        // The directory could not be listed, which shows nothing about its files.
        Err(error) => (error.to_string(), false),
    }
}

/// The pause after a pass without findings. It is long, because a disk rarely damages data at rest, and each pass costs
/// its bandwidth and the cached pages.
const PASS_INTERVAL: Duration = Duration::from_hours(6);

/// The pause after any other pass. It gives a transient error time to end.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The time between two checks for missing files. Each costs the event loop one system call per file.
const LIST_INTERVAL: Duration = Duration::from_secs(10);

/// Shorter pauses are combined, so that the thread does not sleep after each small read.
const PAUSE_MIN: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn d2_one_thread_checks_all_groups_and_ends_with_the_last() {
        let dir = tempfile::tempdir().unwrap();
        let scrubber = Arc::<Scrubber>::default();
        let start = Instant::now();
        let wait_until = |condition: &dyn Fn() -> bool| {
            while !condition() {
                assert!(start.elapsed() < Duration::from_secs(60));
                thread::sleep(Duration::from_millis(1));
            }
        };
        for _ in 0..2 {
            let groups = [(); 3].map(|()| scrubber.add(dir.path().into(), JournaledWrites::default(), 4));
            wait_until(&|| groups.iter().all(|group| group.directory.has_outcome.load(SeqCst)));
            assert_eq!(Arc::strong_count(&scrubber), groups.len() + 2, "the groups, this test and one thread");
            drop(groups);
            wait_until(&|| Arc::strong_count(&scrubber) == 1);
        }
    }

    #[test]
    fn d9_a_file_that_cannot_be_read_twice_is_damaged_unless_the_process_lacks_resources() {
        let mut unreadable = None;
        let mut is_damage = |outcome| evaluate(outcome, &mut unreadable).1;
        let what = || String::from("read 9 bytes at 0 of a");
        let io_error =
            |file: &str| Ok(ScrubOutcome::Unread { file: file.into(), error: DiskError::Io { what: what() } });
        let exhausted =
            |file: &str| Ok(ScrubOutcome::Unread { file: file.into(), error: DiskError::Exhausted { what: what() } });
        assert!(!is_damage(exhausted("a")) && !is_damage(exhausted("a")) && !is_damage(io_error("a")));
        assert!(!is_damage(Ok(ScrubOutcome::Intact(9))) && !is_damage(io_error("a")), "it was readable in between");
        assert!(!is_damage(io_error("b")) && !is_damage(exhausted("b")) && is_damage(io_error("b")));
    }
}
