//! Everything in the programs that differs between operating systems. `linux.rs` and `portable.rs` have the same functions.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

#[cfg(target_os = "linux")]
mod linux;
#[cfg(any(test, not(target_os = "linux")))]
mod portable;

#[cfg(target_os = "linux")]
pub(crate) use linux::{cpu_time, end_with_parent, memory_bytes, resident_bytes};
#[cfg(not(target_os = "linux"))]
pub(crate) use portable::{cpu_time, end_with_parent, memory_bytes, resident_bytes};

/// Raises this process's limit of open files as far as the system allows. If that fails, a server accepts fewer clients.
pub fn raise_open_files_max() {
    /// macOS reports no hard limit, but may refuse more than this.
    const OPEN_MAX: u64 = 10_240;
    let limit = getrlimit(Resource::Nofile);
    let current = limit.maximum.or(limit.current.map(|current| current.max(OPEN_MAX)));
    let _ = setrlimit(Resource::Nofile, Rlimit { current, ..limit });
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::Command;
    use std::time::Duration;

    use rustix::process::{Signal, getpid};

    use super::*;

    #[test]
    fn the_portable_functions_agree_with_those_of_this_system() {
        let own = std::process::id();
        assert!(portable::cpu_time(own).unwrap() <= cpu_time(own).unwrap());
        assert_eq!(portable::cpu_time(u32::MAX), None);
        assert!(portable::memory_bytes().unwrap() >= memory_bytes().unwrap(), "a container may have less");
        for bytes in [portable::resident_bytes(), resident_bytes()] {
            assert!((1 << 20..1 << 30).contains(&bytes.unwrap()), "a test needs some MiB, not {bytes:?} bytes");
        }
    }

    #[test]
    fn the_portable_function_kills_a_process_without_its_parent() {
        const IS_CHILD: &str = "RAFT_TEST_ORPHAN";
        if std::env::var_os(IS_CHILD).is_some() {
            portable::end_with_parent(getpid()).unwrap();
            return std::thread::sleep(Duration::from_secs(60));
        }
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.arg("the_portable_function_kills_a_process_without_its_parent").env(IS_CHILD, "1");
        assert_eq!(child.output().unwrap().status.signal(), Some(Signal::KILL.as_raw()));
    }
}
