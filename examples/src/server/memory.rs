//! The memory of a server: its allocator, and the default quota (fault D17).

use std::time::Duration;

use mimalloc::MiMalloc;

use crate::common::system;

#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// The allocator returns free memory only while it is used, so an idle server has to ask for it.
pub(super) async fn return_free_memory() {
    loop {
        tokio::time::sleep(Duration::from_millis(500)).await;
        mimalloc::collect(false);
    }
}

/// Less than half of the memory, because the clients, a running snapshot and the allocator need the rest. `None` if the system reports
/// no size.
pub(super) fn default_quota() -> Option<u64> {
    // This also counts the addresses of memory that the allocator has returned, or has never used (fault P8).
    let limit = system::address_space_max().map(|bytes| bytes / 3 * 2);
    let available = limit.into_iter().chain(system::memory_bytes()).min()?;
    Some(available / 5 * 2)
}

/// The most memory for the requests and replies of all clients (fault P8).
pub(super) fn client_bytes_max(quota: Option<u64>) -> usize {
    quota.and_then(|quota| usize::try_from(quota / 4).ok()).unwrap_or(usize::MAX).clamp(96 << 20, 256 << 20)
}
