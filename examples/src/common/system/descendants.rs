//! Finds and signals the descendants of a process on Linux, whatever their process group and session.
//!
//! `/proc` has the parent of each process. An orphan gets a new parent, so the root of the tree has to
//! [`adopt_orphans`].

use std::collections::BTreeMap;
use std::path::Path;

use rustix::io::Errno;
use rustix::process::{
    self, Pid, PidfdFlags, getpid, kill_process, pidfd_open, pidfd_send_signal, set_child_subreaper, test_kill_process,
};

use super::{Descendants, Signal, os};

/// The fields of `/proc/PID/stat` that we need.
#[derive(Debug, PartialEq, Eq)]
struct Process {
    id: Pid,
    name: String,
    parent: u32,
    group: u32,
    /// The clock ticks between the boot and the start. They tell apart two processes that have had the same id.
    start: u64,
    is_running: bool,
}

/// From now on, a descendant whose parent ends becomes a child of this process.
pub(crate) fn adopt_orphans() -> std::io::Result<()> {
    Ok(set_child_subreaper(Some(getpid()))?)
}

/// Looks up the running descendants of `root`. With a `signal`, it sends that to each of them, and to `group`.
pub(crate) fn signal_descendants(root: u32, group: Option<u32>, signal: Option<Signal>) -> Descendants {
    // If `/proc` belongs to another PID namespace, its ids would name unrelated processes.
    let has_proc = std::fs::read_link("/proc/self").is_ok_and(|id| id == Path::new(&std::process::id().to_string()));
    if has_proc && signal == Some(Signal::Kill) {
        kill_children(root);
    }
    // The search comes first, so that the signal doesn't reach the commands with which a script reacts to it.
    let processes = if has_proc { descendants_of(root) } else { Vec::new() };
    if let Some((group, signal)) = group.zip(signal) {
        os::signal_group(group, signal);
    }
    let mut found = Descendants::default();
    for process in processes.iter().filter(|process| process.is_running) {
        if test_kill_process(process.id) == Err(Errno::PERM) {
            found.forbidden.push(format!("{} ({:?})", process.id, process.name));
            continue;
        }
        found.has_permitted = true;
        if let Some(signal) = signal
            && Some(process.group) != group
        {
            process.signal(signal);
        }
    }
    found
}

/// Kills the children that the kernel lists for `root`, if it has such a list. A process that keeps forking and exiting
/// is gone by the end of each full search, but this takes only microseconds.
fn kill_children(root: u32) {
    let list = std::fs::read_to_string(format!("/proc/{root}/task/{root}/children")).unwrap_or_default();
    let ids = list.split_whitespace().rev().filter_map(|id| Pid::from_raw(id.parse().ok()?));
    for child in ids.filter_map(Process::read).filter(|child| child.parent == root) {
        child.signal(Signal::Kill);
    }
}

fn descendants_of(root: u32) -> Vec<Process> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let ids = entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
    let mut children = BTreeMap::<u32, Vec<Process>>::new();
    for process in ids.filter_map(Process::read) {
        children.entry(process.parent).or_default().push(process);
    }

    let mut descendants = Vec::new();
    let mut parents = vec![root];
    while let Some(parent) = parents.pop() {
        for child in children.remove(&parent).unwrap_or_default() {
            parents.push(child.id.as_raw_pid().cast_unsigned());
            descendants.push(child);
        }
    }
    descendants
}

impl Process {
    fn read(id: Pid) -> Option<Self> {
        Self::parse(id, &String::from_utf8_lossy(&std::fs::read(format!("/proc/{id}/stat")).ok()?))
    }

    fn parse(id: Pid, stat: &str) -> Option<Self> {
        // A process chooses its own name, which may contain spaces and parentheses.
        let (name, rest) = stat.split_once('(')?.1.rsplit_once(')')?;
        // The fields have the numbers of `man proc_pid_stat`.
        let field = |number: usize| rest.split_whitespace().nth(number - 3);
        // A process also counts as a zombie if only its main thread has ended.
        let is_running = !matches!(field(3)?, "Z" | "X") || field(20)?.parse::<u32>().ok()? > 1;
        Some(Self {
            id,
            name: name.into(),
            parent: field(4)?.parse().ok()?,
            group: field(5)?.parse().ok()?,
            start: field(22)?.parse().ok()?,
            is_running,
        })
    }

    /// Sends a signal, unless the process has ended.
    fn signal(&self, signal: Signal) {
        // Another process may have received the id since the search. A descriptor stays with one process, so we check
        // the start time after opening it. Kernels before 5.3 have no such descriptors.
        let descriptor = pidfd_open(self.id, PidfdFlags::empty());
        if Self::read(self.id).is_none_or(|now| now.start != self.start) {
            return;
        }
        // A suspended process handles the signal only when it continues.
        for signal in [signal.into(), process::Signal::CONT] {
            let _ = match &descriptor {
                Ok(descriptor) => pidfd_send_signal(descriptor, signal),
                Err(_) => kill_process(self.id, signal),
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;

    use super::*;

    #[test]
    fn a_process_is_read_whatever_its_name_and_runs_while_it_has_a_thread() {
        let id = Pid::from_raw(7).unwrap();
        let parse = |state, threads| {
            Process::parse(id, &format!("7 (a) Z 1 (b) {state} 5 6 6 0 -1 0 0 0 0 0 0 0 0 0 20 0 {threads} 0 99 0\n"))
        };
        let process =
            |is_running| Some(Process { id, name: "a) Z 1 (b".into(), parent: 5, group: 6, start: 99, is_running });
        assert_eq!([parse('S', 1), parse('Z', 2), parse('Z', 1)], [true, true, false].map(process));
    }

    #[test]
    fn a_later_process_with_the_same_id_gets_no_signal() {
        let mut child = std::process::Command::new("sleep").arg("600").spawn().unwrap();
        let read = || Process::read(Pid::from_child(&child)).unwrap();
        Process { start: read().start - 1, ..read() }.signal(Signal::Kill);
        read().signal(Signal::Terminate);
        assert_eq!(child.wait().unwrap().signal(), Some(Signal::Terminate as i32));
    }
}
