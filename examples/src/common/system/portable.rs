//! The usage of memory and processors on macOS and Windows.

use std::time::Duration;

use sysinfo::{MemoryRefreshKind, Pid, Process, ProcessRefreshKind, ProcessesToUpdate, System};

/// The CPU time that a process has used since its start; `None` if it does not exist.
pub(crate) fn cpu_time(pid: u32) -> Option<Duration> {
    measure(pid, ProcessRefreshKind::nothing().with_cpu(), Process::accumulated_cpu_time).map(Duration::from_millis)
}

/// The memory of the machine.
pub(crate) fn memory_bytes() -> Option<u64> {
    let mut system = System::new().ok()?;
    system.refresh_memory_specifics(MemoryRefreshKind::nothing().with_ram());
    // 0 means that the size is unknown.
    Some(system.total_memory()).filter(|bytes| *bytes > 0)
}

/// The physical memory that this process occupies.
pub(crate) fn resident_bytes() -> Option<u64> {
    measure(std::process::id(), ProcessRefreshKind::nothing().with_memory(), Process::memory)
}

fn measure(pid: u32, kind: ProcessRefreshKind, read: fn(&Process) -> u64) -> Option<u64> {
    let pid = Pid::from_u32(pid);
    let mut system = System::new().ok()?;
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), true, kind);
    system.process(pid).map(read)
}
