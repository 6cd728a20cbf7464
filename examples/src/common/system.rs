//! Everything in the programs that differs between operating systems.
//!
//! `unix.rs` and `windows.rs` have the same items for signals, terminals and limits. `linux.rs` and `portable.rs` have
//! the same functions for the usage of memory and processors. `descendants.rs` and `no_descendants.rs` have the same
//! functions for a tree of processes.

#[cfg_attr(not(target_os = "linux"), path = "system/no_descendants.rs")]
mod descendants;
#[cfg_attr(unix, path = "system/unix.rs")]
#[cfg_attr(windows, path = "system/windows.rs")]
mod os;
#[cfg_attr(target_os = "linux", path = "system/linux.rs")]
#[cfg_attr(not(target_os = "linux"), path = "system/portable.rs")]
mod usage;

pub(crate) use descendants::{adopt_orphans, signal_descendants};
pub use os::raise_open_files_max;
pub(crate) use os::{
    address_space_max, block_stop_signals, check_signals, ending_signal, exec_when_resumed, fail_background_reads,
    group_exists, is_in_foreground, kill_this_process, on_hangup, parent_socket, private_dir, private_file,
    report_ready, resume_without_parent, set_name, set_suspended, signal_group, spawn_group, spawn_with_socket,
    stdout_file, stop_signals, user_id, wait_for_any_child, wait_until_suspended,
};
pub(crate) use usage::{cpu_time, memory_bytes, resident_bytes};

/// A signal that ends a process, with its number in POSIX.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) enum Signal {
    /// Ctrl-C.
    Interrupt = 2,
    Kill = 9,
    /// On Windows, Ctrl-Break.
    Terminate = 15,
}

/// The running descendants of a process.
#[derive(Default)]
pub(crate) struct Descendants {
    /// Whether there is one that this process may signal.
    pub(crate) has_permitted: bool,
    /// The id and the name of each one that it may not signal.
    pub(crate) forbidden: Vec<String>,
}

/// Returns a command that runs this program again, also if an upgrade has replaced its file meanwhile.
pub(crate) fn this_program() -> std::io::Result<std::process::Command> {
    let path = std::env::current_exe()?;
    // Linux then reports a path that does not exist, but keeps the old file under this name. It is only the second
    // choice, because the process is then listed as `exe`.
    let is_replaced = cfg!(target_os = "linux") && !path.exists();
    Ok(std::process::Command::new(if is_replaced { "/proc/self/exe".into() } else { path }))
}

/// Whether a listener sets `SO_REUSEADDR`. On Windows, that would let it take a port that is in use.
pub(crate) const REUSE_ADDRESS: bool = cfg!(unix);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_system_reports_the_usage_of_this_process() {
        assert!(cpu_time(std::process::id()).is_some());
        assert_eq!(cpu_time(u32::MAX / 2), None);
        let bytes = resident_bytes().unwrap();
        assert!((1 << 20..1 << 30).contains(&bytes), "a test needs some MiB, not {bytes} bytes");
        assert!(memory_bytes().unwrap() > bytes);
    }
}
