//! Measures the latency of this server's disk, in ticks, to tell a slow disk from one that hangs.
//!
//! A slow disk may need longer for a write than an election timeout. With a fixed timeout, no election would succeed
//! (fault E15), so the timeout grows with the latency. A leader whose disk hangs must step down nevertheless, because
//! its heartbeats prevent the election of another one (fault E14). A disk counts as *stalled* if it takes much longer
//! than it did for its recent writes.
//!
//! The node reports each tick and each completed write. The groups of a host share their *writers*, the threads that
//! write the logs, so a write may first wait in a queue.

/// Latency of the last writes.
#[derive(Clone, Debug, Default)]
pub(crate) struct DiskLatency {
    /// Ticks during which writes were in progress and none completed.
    waiting: u32,
    /// The part of `waiting` since `queue_position` has last changed.
    stalled: u32,
    /// The number of groups that waited for a writer before this one, at the last tick.
    queue_position: Option<u64>,
    /// The latest sample of the latency: the value of `waiting` in the last tick in which a write completed.
    last: Option<u32>,
    /// The sample before `last`.
    previous: Option<u32>,
    /// Whether a write has completed in this tick.
    has_completed: bool,
}

impl DiskLatency {
    /// The highest latency that counts, in election timeouts. It bounds the time of a failover: the election timeout
    /// grows at most eightfold.
    const TIMEOUTS_MAX: u32 = 4;

    /// Advances time. `is_idle` tells whether all writes are durable.
    pub(crate) const fn tick(&mut self, is_idle: bool) {
        self.waiting = if is_idle { 0 } else { self.waiting.saturating_add(1) };
        self.stalled = if is_idle { 0 } else { self.stalled.saturating_add(1) };
        self.has_completed = false;
    }

    /// Records this group's position in the queue for a writer.
    ///
    /// Waiting there is no stall while the queue advances. Otherwise a busy host would cause elections, which add even
    /// more writes.
    pub(crate) fn set_queue_position(&mut self, position: Option<u64>) {
        if self.queue_position != position {
            self.queue_position = position;
            self.stalled = 0;
        }
    }

    /// Records that a write has completed.
    pub(crate) fn write_completed(&mut self) {
        let waited = core::mem::take(&mut self.waiting);
        self.stalled = 0;
        if self.has_completed {
            // The writes of one tick are one sample. The later ones have waited 0 ticks, and would hide a slow disk.
            self.last = self.last.max(Some(waited));
        } else {
            self.has_completed = true;
            self.previous = self.last.replace(waited);
        }
    }

    /// Returns the lower of the last two samples. So a slow write after a fast one does not count: the disk may have
    /// been stuck only once.
    pub(crate) fn latency(&self) -> u32 {
        let last = self.last.unwrap_or(0);
        self.previous.map_or(last, |previous| previous.min(last))
    }

    /// Returns the election timeout to use: the configured one, or twice the latency of a slow disk.
    pub(crate) fn timeout(&self, election_timeout: u32) -> u32 {
        self.time_for_writes(2, election_timeout)
    }

    /// The usual time of this many writes, but at least the election timeout.
    fn time_for_writes(&self, count: u32, election_timeout: u32) -> u32 {
        let latency = self.latency().min(election_timeout.saturating_mul(Self::TIMEOUTS_MAX));
        election_timeout.max(latency.saturating_mul(count))
    }

    /// Returns the ticks for which the disk has made no progress with the pending writes.
    pub(crate) const fn stalled_ticks(&self) -> u32 {
        self.stalled
    }

    /// Whether the disk needs a longer timeout.
    pub(crate) fn is_slow(&self, election_timeout: u32) -> bool {
        self.timeout(election_timeout) > election_timeout
    }

    /// Whether the disk has completed no write for too long, although some are in progress. The limit is three times
    /// the latency, because twice is normal: a write may first wait for the sync of the seal, the file that records the
    /// end of the log.
    pub(crate) fn is_stalled(&self, election_timeout: u32) -> bool {
        self.stalled >= self.time_for_writes(3, election_timeout)
    }

    /// Whether the current write has taken longer than that of the slowest disk which is tolerated.
    pub(crate) const fn is_beyond_slow(&self, election_timeout: u32) -> bool {
        self.stalled >= election_timeout.saturating_mul(Self::TIMEOUTS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(disk: &mut DiskLatency, ticks: u32) {
        (0..ticks).for_each(|_| disk.tick(false));
        disk.write_completed();
    }

    #[test]
    fn e14_a_disk_that_completes_nothing_for_an_election_timeout_is_stalled() {
        let mut disk = DiskLatency::default();
        write(&mut disk, 1);
        write(&mut disk, 9);
        (0..9).for_each(|_| disk.tick(false));
        assert!(!disk.is_stalled(10));
        disk.tick(false);
        assert!(disk.is_stalled(10));
        disk.tick(true);
        assert!(!disk.is_stalled(10));
    }

    #[test]
    fn e14_waiting_for_a_writer_is_no_stall_while_other_writes_complete() {
        let mut disk = DiskLatency::default();
        let mut is_stalled_at = |position| {
            disk.tick(false);
            disk.set_queue_position(position);
            disk.is_stalled(10) || disk.is_beyond_slow(10)
        };
        assert!(!(0..100).rev().any(|tick| is_stalled_at(Some(tick / 5))));
        assert!((0..10).any(|_| is_stalled_at(Some(0))), "all writers hang");
        assert!(!is_stalled_at(None));
        assert!((0..10).any(|_| is_stalled_at(None)), "its own writer hangs");
    }

    #[test]
    fn e15_a_slow_disk_is_stalled_after_three_times_its_usual_latency() {
        let mut disk = DiskLatency::default();
        write(&mut disk, 30);
        assert_eq!(disk.timeout(10), 60);
        (0..89).for_each(|_| disk.tick(false));
        assert!(!disk.is_stalled(10));
        disk.tick(false);
        assert!(disk.is_stalled(10));
    }

    #[test]
    fn e15_a_disk_that_is_stuck_once_is_not_slow() {
        let mut disk = DiskLatency::default();
        write(&mut disk, 1);
        write(&mut disk, 50);
        assert_eq!(disk.timeout(10), 10, "the disk was stuck once");
        write(&mut disk, 50);
        assert_eq!(disk.timeout(10), 80, "the time is limited");
    }
}
