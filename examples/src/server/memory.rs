//! The memory of a server: its allocator, and the default quota (fault D17).

use std::path::Path;
use std::time::Duration;

use mimalloc::MiMalloc;
use rustix::process::{Resource, getrlimit};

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
    let limits = [Resource::As, Resource::Data].into_iter().filter_map(|resource| getrlimit(resource).current);
    // These also count the addresses of memory that the allocator has returned, or has never used (fault P8).
    let limits = limits.map(|bytes| bytes / 3 * 2);
    let available = limits.chain(available_bytes(|path| std::fs::read_to_string(path).ok())).min()?;
    Some(available / 5 * 2)
}

/// The most memory for the requests and replies of all clients (fault P8).
pub(super) fn client_bytes_max(quota: Option<u64>) -> usize {
    quota.and_then(|quota| usize::try_from(quota / 4).ok()).unwrap_or(usize::MAX).clamp(96 << 20, 256 << 20)
}

/// The memory of the machine, or the lowest limit of this process's control group and its ancestors.
fn available_bytes(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let machine = read(Path::new("/proc/meminfo")).and_then(|info| {
        let kib = info.lines().find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix("kB"))?;
        kib.trim().parse::<u64>().ok()?.checked_mul(1024)
    });
    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let groups = groups.lines().filter_map(|line| match line.split_once(':')?.1.split_once(":/")? {
        ("", group) => Some(("/sys/fs/cgroup", group, "memory.max")),
        ("memory", group) => Some(("/sys/fs/cgroup/memory", group, "memory.limit_in_bytes")),
        _ => None,
    });
    let files = groups.flat_map(|(root, group, file)| {
        Path::new(group).ancestors().map(move |ancestor| Path::new(root).join(ancestor).join(file))
    });
    files.filter_map(|file| read(&file)?.trim().parse().ok()).chain(machine).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn d17_the_lowest_limit_of_the_machine_and_the_control_groups_applies() {
        let available = |groups| {
            let files = [
                ("/proc/meminfo", "MemTotal:     8 kB\nMemFree: 1 kB\n"),
                ("/proc/self/cgroup", groups),
                ("/sys/fs/cgroup/a/b/memory.max", "max\n"),
                ("/sys/fs/cgroup/a/memory.max", "5000\n"),
                ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "3000\n"),
            ];
            available_bytes(|path| {
                files.iter().find(|(name, _)| path == Path::new(name)).map(|(_, text)| (*text).into())
            })
        };
        assert_eq!(
            ["0::/\n", "0::/a/b\n", "5:cpu:/a\n4:memory:/docker/1\n"].map(available),
            [8192, 5000, 3000].map(Some)
        );
    }
}
