//! Everything in this crate that differs between operating systems: two clocks that `std` does not offer, and the file
//! of a backup.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::path::Path;
use std::time::Duration;

#[cfg(unix)]
use rustix::time::{ClockId, clock_gettime};

/// Whether [`uptime`] includes the time for which the machine was suspended. Leader leases must also expire then.
pub(crate) const UPTIME_COUNTS_SUSPENSION: bool = cfg!(unix);

/// Returns the time since a fixed point in the past.
pub(crate) fn uptime() -> Duration {
    cfg_select! {
        target_os = "linux" => read(ClockId::Boottime),
        // On macOS, this clock continues while the machine sleeps. That of `Instant` does not.
        unix => read(ClockId::Monotonic),
        windows => {
            static START: std::sync::LazyLock<std::time::Instant> = std::sync::LazyLock::new(std::time::Instant::now);
            START.elapsed()
        }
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

/// Like [`private_file`], for a new directory.
pub(crate) fn private_dir() -> DirBuilder {
    #[cfg_attr(windows, expect(unused_mut))]
    let mut builder = DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder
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
