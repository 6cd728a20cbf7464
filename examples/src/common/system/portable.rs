//! For macOS and other Unix systems: uses only POSIX calls and standard programs.

use std::io;
use std::process::Command;
use std::time::Duration;

use rustix::process::{Pid, Signal, getpid, getppid, kill_process};

/// Kills this process soon after `parent` has ended.
pub(crate) fn end_with_parent(parent: Pid) -> io::Result<()> {
    let watch = move || {
        while getppid() == Some(parent) {
            std::thread::sleep(Duration::from_millis(100));
        }
        kill_process(getpid(), Signal::KILL)
    };
    std::thread::Builder::new().name("parent-watch".into()).spawn(watch).map(drop)
}

/// The CPU time that a process has used since its start; `None` if it does not exist.
pub(crate) fn cpu_time(pid: u32) -> Option<Duration> {
    parse_time(&output("ps", &["-o", "time=", "-p", &pid.to_string()])?)
}

/// The memory of the machine.
pub(crate) fn memory_bytes() -> Option<u64> {
    let number = |program, arguments: &[&str]| output(program, arguments)?.parse::<u64>().ok();
    number("/usr/sbin/sysctl", &["-n", "hw.memsize"])
        .or_else(|| number("getconf", &["_PHYS_PAGES"])?.checked_mul(rustix::param::page_size() as u64))
}

/// The physical memory that this process occupies.
pub(crate) fn resident_bytes() -> Option<u64> {
    let kib = output("ps", &["-o", "rss=", "-p", &std::process::id().to_string()])?;
    kib.parse::<u64>().ok()?.checked_mul(1024)
}

fn output(program: &str, arguments: &[&str]) -> Option<String> {
    let output = Command::new(program).args(arguments).env("LC_ALL", "C").output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().into())
}

/// Parses `[[days-]hours:]minutes:seconds`.
fn parse_time(text: &str) -> Option<Duration> {
    let fields = text.rsplit([':', '-']).zip([1.0, 60.0, 3600.0, 86_400.0]);
    let seconds: Option<f64> = fields.map(|(field, unit)| Some(field.parse::<f64>().ok()? * unit)).sum();
    Duration::try_from_secs_f64(seconds?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_times_of_macos_and_linux_are_parsed() {
        assert_eq!(parse_time("61:02.25"), Some(Duration::from_millis(3_662_250)));
        assert_eq!(parse_time("1-01:00:05"), Some(Duration::from_secs(90_005)));
        assert_eq!(parse_time(""), None);
    }
}
