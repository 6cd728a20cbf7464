//! Records how a test changes and syncs real files (fault D4).
//!
//! A missing sync has no effect until the power fails, so a test can't find it by reading the files back. Instead, the
//! test runs itself again under `strace` and compares the system calls with the ones that it expects.

#![allow(clippy::expect_used, reason = "tests fail by panicking, and only tests call this")]

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, io, process, thread};

/// The file operations of a test that runs under `strace`, in an empty working directory.
#[derive(Debug)]
pub struct FileTrace {
    log: File,
    working_dir: PathBuf,
}

impl FileTrace {
    /// Runs the calling test again in a child process under `strace`. Returns the trace in the child, and `None` in the
    /// parent once the child has passed. A test therefore begins with
    /// `let Some(mut trace) = FileTrace::start() else { return };`.
    ///
    /// # Panics
    /// If `strace` can't run, or the test fails in the child.
    #[must_use]
    pub fn start() -> Option<Self> {
        Self::start_with(&[])
    }

    /// Like [`start`](Self::start), but passes more options to `strace`, for example to inject an error.
    #[must_use]
    pub fn start_with(options: &[&str]) -> Option<Self> {
        let Some(log) = env::var_os(LOG_VARIABLE) else {
            run_child(options);
            return None;
        };
        let log = File::open(log).expect("open the log of strace");
        Some(Self { log, working_dir: env::current_dir().expect("read the working directory") })
    }

    /// Returns the operations that have succeeded since the last call, on all threads, in the order in which they
    /// ended. Each is a verb with paths relative to the working directory, such as `rename a b` or `sync .`.
    /// Consecutive writes to one file count as one.
    ///
    /// `strace` logs a system call before it lets the thread continue, so the result includes everything that the test
    /// has waited for. No other thread may still be changing files.
    pub fn take(&mut self) -> Vec<String> {
        let log = io::read_to_string(&self.log).expect("read the log of strace");
        let mut operations: Vec<String> = log.lines().filter_map(|line| self.operation(line)).collect();
        operations.dedup_by(|next, previous| next == previous && next.starts_with("write "));
        operations
    }

    /// Converts a line such as `71 fsync(3</tmp/files/a>) = 0`. Returns `None` unless the call changes or syncs
    /// something in the working directory.
    fn operation(&self, line: &str) -> Option<String> {
        let (thread_and_name, rest) = line.split_once('(')?;
        let name = thread_and_name.rsplit(' ').next()?;
        let (arguments, _result) = rest.rsplit_once(" = ")?;
        let (verb, _) = VERBS.iter().find(|(_, names)| names.contains(&name))?;
        if *verb == "create" && !arguments.contains("O_CREAT") {
            return None;
        }
        let paths: Vec<String> = arguments.split(", ").filter_map(|argument| self.path(argument)).collect();
        if paths.is_empty() { None } else { Some(format!("{verb} {}", paths.join(" "))) }
    }

    /// Returns the relative path in an argument, which is either a quoted name or a file descriptor like `3</tmp/a>`.
    fn path(&self, argument: &str) -> Option<String> {
        let path = if argument.starts_with(|first: char| first.is_ascii_digit()) {
            PathBuf::from(argument.split(['<', '>']).nth(1)?.trim_end_matches(" (deleted)"))
        } else {
            // The data of a write is quoted too, but `--string-limit=0` leaves it empty.
            let name = argument.split('"').nth(1).filter(|name| !name.is_empty())?;
            self.working_dir.join(name)
        };
        let relative = path.strip_prefix(&self.working_dir).ok()?;
        Some(if relative == Path::new("") { ".".into() } else { relative.display().to_string() })
    }
}

/// Runs the calling test under `strace` in a temporary directory, and checks that it passes.
fn run_child(options: &[&str]) {
    // The test harness names each thread after its test.
    let thread = thread::current();
    let test = thread.name().expect("start the trace on the test's own thread");
    let dir = env::temp_dir().join(format!("file-trace-{}-{test}", process::id()).replace("::", "-"));
    let log = dir.join("log");
    let working_dir = dir.join("files");
    fs::create_dir(&dir).and_then(|()| fs::create_dir(&working_dir)).expect("create a temporary directory");

    // The question mark lets `strace` skip a call that this architecture doesn't have.
    let calls: Vec<String> = VERBS.iter().flat_map(|(_, names)| *names).map(|name| format!("?{name}")).collect();
    let mut strace = Command::new("strace");
    // With `--successful-only`, each call is logged on one line, even if the calls of two threads overlap.
    strace.args(["--follow-forks", "--successful-only", "--decode-fds=path", "--string-limit=0"]);
    strace.arg(format!("--trace={}", calls.join(","))).args(options).arg("-o").arg(&log);
    strace.arg(env::current_exe().expect("find the test binary")).args([test, "--exact", "--include-ignored"]);
    let output = strace.env(LOG_VARIABLE, &log).current_dir(working_dir).output();
    fs::remove_dir_all(&dir).expect("remove the temporary directory");

    let output = output.expect("run strace");
    let stdout = String::from_utf8_lossy(&output.stdout);
    // The harness also succeeds if no test has this name.
    let has_passed = output.status.success() && stdout.contains(" 1 passed");
    assert!(has_passed, "{stdout}{}", String::from_utf8_lossy(&output.stderr));
}

/// The environment variable that tells the child where `strace` writes its log.
const LOG_VARIABLE: &str = "RAFT_TEST_STRACE_LOG";

/// The verb for each system call that is traced.
const VERBS: [(&str, &[&str]); 8] = [
    ("mkdir", &["mkdir", "mkdirat"]),
    ("create", &["open", "openat"]),
    ("write", &["write", "writev", "pwrite64"]),
    ("allocate", &["fallocate"]),
    ("truncate", &["ftruncate"]),
    ("rename", &["rename", "renameat", "renameat2"]),
    ("remove", &["unlink", "unlinkat", "rmdir"]),
    ("sync", &["fsync", "fdatasync"]),
];
