//! Checks a server's files in the background again and again, at a limited rate.

use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use raft_kv::{DiskError, ScrubOutcome, scrub};

const PASS_INTERVAL: Duration = Duration::from_secs(10);

/// Shorter pauses are combined.
const PAUSE_MIN: Duration = Duration::from_millis(50);

/// Dropping this closes the channel, which stops the thread.
pub(super) struct Scrubber(Option<(mpsc::Sender<()>, JoinHandle<()>)>);

impl Scrubber {
    /// A rate of 0 disables the check. `check_files` finds files that are missing. `report` receives the result of each
    /// pass, and whether it is damage, which ends the check.
    pub(super) fn start(
        dir: PathBuf,
        mib_per_second: u32,
        check_files: impl Fn() -> Result<(), DiskError> + Send + 'static,
        mut report: impl FnMut(String, bool) + Send + 'static,
    ) -> Self {
        let (stop, stopped) = mpsc::channel();
        let continues_after = move |pause| stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout);
        let check = move || {
            let bytes_per_second = f64::from(mib_per_second) * f64::from(1 << 20);
            let mut unreadable = None;
            loop {
                // Time to sleep for the bytes read so far.
                let mut debt = Duration::ZERO;
                let throttle = |bytes| {
                    debt += Duration::from_secs_f64(bytes as f64 / bytes_per_second);
                    continues_after(if debt > PAUSE_MIN { std::mem::take(&mut debt) } else { Duration::ZERO })
                };
                let outcome = check_files().and_then(|()| scrub(&dir, throttle));
                if outcome == Ok(ScrubOutcome::Stopped) {
                    return;
                }
                let (message, is_damage) = evaluate(outcome, &mut unreadable);
                report(format!("{message}, at {}", humantime::format_rfc3339_seconds(SystemTime::now())), is_damage);
                if is_damage || !continues_after(PASS_INTERVAL) {
                    return;
                }
            }
        };
        Self((mib_per_second > 0).then(|| (stop, std::thread::spawn(check))))
    }
}

impl Drop for Scrubber {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.0.take() {
            drop(stop);
            // An error means that the thread panicked; it has ended in any case.
            let _ = thread.join();
        }
    }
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
