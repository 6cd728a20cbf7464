//! Loads the memory of a group into the CPU cache, shortly before the event loop needs it.
//!
//! Hundreds of groups don't fit into the cache of one core. A poll then spends most of its time waiting for one cache line
//! after the other. Prefetching them during the previous group's poll lets these cache misses overlap.

use std::ptr;

/// The place of a value in memory. It's only used as a hint, so it may outlive the value.
#[derive(Clone, Copy, Default)]
pub(crate) struct Memory {
    address: usize,
    len: usize,
}

impl Memory {
    pub(crate) fn of<T: ?Sized>(value: &T) -> Self {
        Self { address: ptr::from_ref(value).addr(), len: size_of_val(value) }
    }

    /// Asks the processor to load this memory, and doesn't wait for it.
    pub(crate) fn prefetch(self) {
        for address in (self.address..self.address + self.len).step_by(CACHE_LINE_BYTES) {
            branches::prefetch_read_data::<u8, ALL_CACHE_LEVELS>(ptr::without_provenance(address));
        }
    }
}

const CACHE_LINE_BYTES: usize = 64;

const ALL_CACHE_LEVELS: i32 = 0;
