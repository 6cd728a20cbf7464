//! Everything in this crate that differs between operating systems: two clocks that `std` does not offer, and the file
//! of a backup.

use std::fs::{File, OpenOptions};
use std::io;
use std::path::Path;
use std::time::Duration;

#[cfg(unix)]
use rustix::time::{ClockId, clock_gettime};

/// Returns the time since the machine has started, including the time for which it was suspended. Leader leases need
/// that: they must also expire during a suspension. `None` if the system has no such clock.
pub(crate) fn uptime() -> Option<Duration> {
    cfg_select! {
        target_os = "linux" => Some(read(ClockId::Boottime)),
        // On macOS, this clock continues while the machine sleeps. That of `Instant` does not.
        unix => Some(read(ClockId::Monotonic)),
        // `Instant` makes no promise about a suspension.
        windows => None,
    }
}

/// Returns the CPU time of this thread. It does not count the time in which the thread waits, or other processes run.
pub(crate) fn thread_time() -> Duration {
    cfg_select! {
        unix => read(ClockId::ThreadCPUTime),
        // Not measured, so a busy event loop causes no warning.
        windows => Duration::ZERO,
    }
}

/// Returns options with which only the owner can use a new file. On Windows, it inherits the permissions of its
/// directory.
pub(crate) fn private_file() -> OpenOptions {
    cfg_select! {
        unix => std::os::unix::fs::OpenOptionsExt::mode(&mut File::options(), 0o600).clone(),
        windows => File::options(),
    }
}

/// Makes the names in a directory durable.
pub(crate) fn sync_dir(dir: &Path) -> io::Result<()> {
    let mut options = File::options();
    // A directory opens only with a flag there, and a sync needs the right to write.
    #[cfg(windows)]
    {
        const FILE_FLAG_BACKUP_SEMANTICS: u32 = 0x0200_0000;
        std::os::windows::fs::OpenOptionsExt::custom_flags(options.write(true), FILE_FLAG_BACKUP_SEMANTICS);
    }
    options.read(true).open(dir)?.sync_all()
}

#[cfg(unix)]
fn read(clock: ClockId) -> Duration {
    // A clock never shows a negative time.
    Duration::try_from(clock_gettime(clock)).unwrap_or_default()
}
