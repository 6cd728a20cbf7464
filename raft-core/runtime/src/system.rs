//! The clocks that `std` does not offer. They are all that differs between operating systems in this crate.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Returns the time since the machine has started, including the time for which it was suspended. Leader leases need
/// that: they must also expire during a suspension.
pub(crate) fn uptime() -> Duration {
    #[cfg(target_os = "linux")]
    return read(ClockId::Boottime);
    #[cfg(not(target_os = "linux"))]
    portable_uptime()
}

/// Returns the CPU time of this thread. It does not count the time in which the thread waits, or other processes run.
pub(crate) fn thread_time() -> Duration {
    read(ClockId::ThreadCPUTime)
}

/// Returns the uptime on systems other than Linux. On macOS, this clock continues while the machine sleeps. That of
/// `Instant` does not.
#[cfg(any(test, not(target_os = "linux")))]
fn portable_uptime() -> Duration {
    read(ClockId::Monotonic)
}

fn read(clock: ClockId) -> Duration {
    // A clock never shows a negative time.
    Duration::try_from(clock_gettime(clock)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_uptime_increases_while_a_thread_sleeps() {
        for uptime in [uptime, portable_uptime] {
            let before = uptime();
            std::thread::sleep(Duration::from_millis(1));
            assert!(uptime() > before);
        }
    }
}
