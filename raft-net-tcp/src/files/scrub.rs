//! Checks a server's files in the background again and again, at a limited rate.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, SystemTime};

use raft_core::error::StorageError;
use raft_kv::BlockLog;
use raft_kv::log::{DiskError, FileDisk, ScrubOutcome, scrub};
use tracing::{error, warn};

#[derive(Debug)]
pub(super) struct Scrubber {
    /// Closing the channel stops the thread.
    thread: Option<(Sender<()>, JoinHandle<()>)>,
    passes: Receiver<Result<ScrubOutcome, DiskError>>,
    /// The file that the previous pass could not read.
    unreadable: Option<String>,
}

impl Scrubber {
    pub(super) fn start(dir: PathBuf, mib_per_second: u32) -> Self {
        let ((stop, stopped), (report, passes)) = (mpsc::channel(), mpsc::channel());
        let continues_after = move |pause| stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout);
        let spawned = thread::Builder::new().name("raft-scrub".into()).spawn(move || {
            while report.send(pass(&dir, mib_per_second, &continues_after)).is_ok() && continues_after(PASS_INTERVAL) {}
        });
        let thread = spawned.inspect_err(|error| warn!("scrub: the files are not checked in this run: {error}")).ok();
        Self { thread: thread.map(|thread| (stop, thread)), passes, unreadable: None }
    }

    /// The result of the next complete pass. Only the open log can tell which files are missing.
    pub(super) fn poll(&mut self, log: &BlockLog<FileDisk>) -> Result<Option<String>, StorageError> {
        let Ok(outcome) = self.passes.try_recv() else { return Ok(None) };
        let (result, is_damage) = evaluate(log.check_files().and(outcome), &mut self.unreadable);
        let remark = format!("scrub: {result}, at {}", humantime::format_rfc3339_seconds(SystemTime::now()));
        if is_damage {
            error!("{remark}");
            return Err(StorageError::Damaged { place: remark, what: "found in the background".into() });
        }
        Ok(Some(remark))
    }
}

impl Drop for Scrubber {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.thread.take() {
            drop(stop);
            // An error means that the thread panicked; it has ended in any case.
            let _ = thread.join();
        }
    }
}

fn pass(
    dir: &Path,
    mib_per_second: u32,
    continues_after: impl Fn(Duration) -> bool,
) -> Result<ScrubOutcome, DiskError> {
    let bytes_per_second = f64::from(mib_per_second) * f64::from(1 << 20);
    // Time to sleep for the bytes read so far.
    let mut debt = Duration::ZERO;
    scrub(dir, |bytes| {
        debt += Duration::from_secs_f64(bytes as f64 / bytes_per_second);
        continues_after(if debt > PAUSE_MIN { std::mem::take(&mut debt) } else { Duration::ZERO })
    })
}

/// A file that cannot be read in two consecutive passes counts as damaged; `unreadable` is the file of the previous
/// pass.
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
        Err(error) => (error.to_string(), false),
    }
}

const PASS_INTERVAL: Duration = Duration::from_secs(10);

/// Shorter pauses are combined.
const PAUSE_MIN: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use super::*;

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
