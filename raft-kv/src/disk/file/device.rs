//! The free space of a host's device, less the space for the writes that its groups have accepted.
//!
//! The file system counts a write only once a writer thread has performed it. Until then, several groups could count on
//! the same free bytes, and one of their writes would fail, which stops its group (fault D6). So a write *claims* its
//! bytes when it is submitted, and *releases* them once the file system has counted them.
//!
//! Both counters only grow. A measurement of the free space sets `claimed_max = free + released`, and from then on
//! `claimed_max - claimed` bytes are available. So a claim takes effect at once, without a lock or a system call.

use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The space accounting of one host. All amounts are in bytes.
#[derive(Debug)]
pub(super) struct Device {
    /// A directory on the device.
    pub(super) path: PathBuf,
    groups: AtomicU64,
    /// The sum of all claims so far.
    claimed: AtomicU64,
    /// The sum of all released claims.
    released: AtomicU64,
    /// The value of `claimed` at which the device is full, according to the last measurement.
    claimed_max: AtomicU64,
    /// The time of the last measurement. The lock also keeps two threads from measuring at once.
    measured_at: Mutex<Instant>,
}

impl Device {
    pub(super) fn new(path: PathBuf) -> Self {
        let [groups, claimed, released, claimed_max] = Default::default();
        Self { path, groups, claimed, released, claimed_max, measured_at: Mutex::new(Instant::now()) }
    }

    /// The number of stored groups, open or not; at least 1.
    pub(super) fn groups(&self) -> u64 {
        self.groups.load(SeqCst).max(1)
    }

    pub(super) fn set_groups(&self, groups: usize) {
        self.groups.store(groups as u64, SeqCst);
    }

    pub(super) fn claim(&self, bytes: u64) {
        self.claimed.fetch_add(bytes, SeqCst);
    }

    pub(super) fn release(&self, bytes: u64) {
        self.released.fetch_add(bytes, SeqCst);
    }

    /// Returns the bytes that one group may still use, according to the last measurement.
    pub(super) fn unclaimed_bytes(&self) -> u64 {
        let for_others = self.groups().saturating_sub(1).saturating_mul(VOTE_BYTES);
        let unclaimed = self.claimed_max.load(SeqCst).saturating_sub(self.claimed.load(SeqCst));
        unclaimed.saturating_sub(for_others)
    }

    /// Whether a group may use this number of bytes. Measures the free space again, unless a recent measurement has
    /// shown ample space. A device of unknown size counts as unlimited.
    pub(super) fn has_space_for(&self, bytes: u64) -> bool {
        let mut measured_at = self.measured_at.lock();
        let is_outdated = measured_at.elapsed() > MEASUREMENT_AGE_MAX;
        if is_outdated || self.unclaimed_bytes() < bytes.saturating_add(AMPLE_BYTES) {
            *measured_at = Instant::now();
            // `released` is read before the measurement. A write that completes in between then counts twice, which is
            // safe. In the other order, it would not count at all.
            let released = self.released.load(SeqCst);
            let free = self.measure().map_or(u64::MAX, |device| device.available_space());
            self.claimed_max.store(free.saturating_add(released), SeqCst);
        }
        self.unclaimed_bytes() >= bytes
    }

    /// Returns the size of the device, or `u64::MAX` if it is unknown.
    pub(super) fn capacity(&self) -> u64 {
        self.measure().map_or(u64::MAX, |device| device.total_space())
    }

    /// Asks the file system for its size and free space. Returns `None` if that fails, or if it reports no size, as
    /// ramfs does.
    fn measure(&self) -> Option<fs4::FsStats> {
        fs4::statvfs(&self.path).ok().filter(|device| device.total_space() > 0)
    }
}

/// The space that stays free per other group, so that a group that fills the device does not keep the others from
/// writing their votes and membership changes. These writes are small.
const VOTE_BYTES: u64 = 64 << 10;

/// A short log checks the free space in each round of the event loop. With this much to spare, a recent measurement
/// saves the system call.
const AMPLE_BYTES: u64 = 256 << 20;

/// The longest time for which a measurement is reused. Another process would have to write over 50 GB/s to use up
/// `AMPLE_BYTES` in this time.
const MEASUREMENT_AGE_MAX: Duration = Duration::from_millis(5);
