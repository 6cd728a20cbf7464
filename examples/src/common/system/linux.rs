//! The usage of memory and processors on Linux, from `/proc` and the control groups.

use std::path::Path;
use std::time::Duration;

/// The CPU time that a process has used since its start; `None` if it does not exist.
pub(crate) fn cpu_time(pid: u32) -> Option<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The name of the process is in parentheses and may contain spaces. The 12th and 13th fields after it are the user
    // and the system time.
    let fields = stat.rsplit(')').next()?.split_whitespace();
    let ticks = fields.skip(11).take(2).filter_map(|field| field.parse::<u64>().ok()).sum();
    Duration::from_secs(ticks).checked_div(rustix::param::clock_ticks_per_second().try_into().ok()?)
}

/// The memory of the machine, or the lowest limit of this process's control group and its ancestors.
pub(crate) fn memory_bytes() -> Option<u64> {
    available_bytes(|path| std::fs::read_to_string(path).ok())
}

/// The physical memory that this process occupies.
pub(crate) fn resident_bytes() -> Option<u64> {
    bytes_of("VmRSS:", &std::fs::read_to_string("/proc/self/status").ok()?)
}

/// Returns the size in the line `LABEL 123 kB` of `text`.
fn bytes_of(label: &str, text: &str) -> Option<u64> {
    let kib = text.lines().find_map(|line| line.strip_prefix(label)?.strip_suffix("kB"))?;
    kib.trim().parse::<u64>().ok()?.checked_mul(1024)
}

fn available_bytes(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let machine = read(Path::new("/proc/meminfo")).and_then(|info| bytes_of("MemTotal:", &info));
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
