//! The free space of a host's device, less the space for the writes that its groups have accepted (fault D6).
//!
//! A write *claims* its bytes when it is submitted, and releases them once the device has counted them. So two groups never count on
//! the same free bytes.

use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use super::lock;

#[derive(Debug)]
pub(super) struct Device {
    path: PathBuf,
    groups: AtomicU64,
    /// The sum of all claims so far.
    claimed: AtomicU64,
    /// The sum of all released claims.
    released: AtomicU64,
    /// The value of `claimed` at which the device is full, according to the last measurement.
    claimed_max: AtomicU64,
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

    /// The bytes that one group may still use, according to the last measurement.
    pub(super) fn unclaimed_bytes(&self) -> u64 {
        let for_others = self.groups().saturating_sub(1).saturating_mul(VOTE_BYTES);
        self.claimed_max.load(SeqCst).saturating_sub(self.claimed.load(SeqCst)).saturating_sub(for_others)
    }

    pub(super) fn has_space_for(&self, bytes: u64) -> bool {
        let mut measured_at = lock(&self.measured_at);
        if measured_at.elapsed() > MEASUREMENT_AGE_MAX || self.unclaimed_bytes() < bytes.saturating_add(AMPLE_BYTES) {
            *measured_at = Instant::now();
            // Read first, so that a write which completes in between counts twice, and not never.
            let released = self.released.load(SeqCst);
            let free = self.measure().map_or(u64::MAX, |device| device.f_bavail.saturating_mul(device.f_frsize));
            self.claimed_max.store(free.saturating_add(released), SeqCst);
        }
        self.unclaimed_bytes() >= bytes
    }

    pub(super) fn capacity(&self) -> u64 {
        self.measure().map_or(u64::MAX, |device| device.f_blocks.saturating_mul(device.f_frsize))
    }

    /// `None` if the file system reports no size, as ramfs does.
    fn measure(&self) -> Option<rustix::fs::StatVfs> {
        rustix::fs::statvfs(&self.path).ok().filter(|device| device.f_blocks > 0)
    }
}

/// Stays free for the votes and membership changes of each other group.
const VOTE_BYTES: u64 = 64 << 10;

/// A short log checks the free space in each round of the event loop. With this much to spare, a recent measurement saves the
/// system call.
const AMPLE_BYTES: u64 = 256 << 20;

const MEASUREMENT_AGE_MAX: Duration = Duration::from_millis(5);
