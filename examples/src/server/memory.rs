//! The memory of a server: its allocator, and the quota (fault D17).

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

/// Returns the quota in bytes for `--quota-mib`. Fails for a number that can only be meant as bytes, like etcd's.
pub(super) fn quota(mib: Option<u64>) -> Result<Option<u64>, String> {
    let Some(mib) = mib else { return Ok(default_quota()) };
    match memory_mib() {
        Some(memory) if mib / 1000 >= memory => Err(format!(
            "--quota-mib {mib} is over a thousand times the {memory} MiB of memory. The unit is MiB: for {mib} bytes, write {}",
            mib.div_ceil(1 << 20)
        )),
        _ => Ok(Some(mib.saturating_mul(1 << 20))),
    }
}

/// Reports a quota that the memory cannot hold. That is no error, because the cluster uses the lowest quota.
pub(super) fn quota_hint(mib: u64) -> Option<String> {
    let memory = memory_mib().filter(|memory| mib > *memory)?;
    Some(format!(
        "--quota-mib {mib} is more than the {memory} MiB of memory, so the server may run out of memory before it refuses a write"
    ))
}

fn memory_mib() -> Option<u64> {
    memory_bytes().map(|bytes| bytes >> 20)
}

/// The memory that this process may use.
fn memory_bytes() -> Option<u64> {
    // This also counts the addresses of memory that the allocator has returned, or has never used (fault P8).
    let limit = system::address_space_max().map(|bytes| bytes / 3 * 2);
    limit.into_iter().chain(system::memory_bytes()).min()
}

/// Less than half of the memory, because the clients, a running snapshot and the allocator need the rest. `None` if the
/// system reports no size.
fn default_quota() -> Option<u64> {
    Some(memory_bytes()? / 5 * 2)
}

/// The most memory for the requests and replies of all clients (fault P8).
pub(super) fn client_bytes_max(quota: Option<u64>) -> usize {
    quota.and_then(|quota| usize::try_from(quota / 4).ok()).unwrap_or(usize::MAX).clamp(96 << 20, 256 << 20)
}
