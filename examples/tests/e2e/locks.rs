//! `lock <name> -- <command>`.

use std::process::Command;

use rustix::process::Signal;

use crate::support::{Cluster, Process, run_program, wait_for, wait_until};

fn start_lock(cluster: &Cluster, ttl: &str, script: &str) -> Process {
    let words = ["--timeout=10min", "-o", "repr", "lock", "job", "--ttl", ttl, "--", "sh", "-c", script];
    Process::start(cluster.client_command(2).args(words).current_dir(cluster.dir.path()))
}

fn first_line(process: &Process) -> String {
    wait_for("the command to start", || process.output().first().cloned())
}

fn wait_for_contenders(cluster: &Cluster, count: u64) {
    wait_until("the contenders", || cluster.client(1, &["scan b'job/' --count"]).ok()["result"] == count);
}

/// Prints the id of a descendant that ignores SIGTERM. On Linux, it's an orphan with a session of its own.
const STUBBORN: &str = if cfg!(target_os = "linux") {
    r#"(setsid sh -c 'trap "" TERM; echo $$; exec sleep 600' &); sleep 600"#
} else {
    "trap '' TERM; sleep 600 & echo $!; wait"
};

fn is_running(pid: &str) -> bool {
    let state = Command::new("ps").args(["-o", "stat=", "-p", pid]).output().unwrap().stdout;
    state.trim_ascii().first().is_some_and(|state| *state != b'Z')
}

#[test]
fn the_children_of_the_command_do_not_outlive_the_lock() {
    let cluster = Cluster::start(1);
    let client = start_lock(&cluster, "30s", "sleep 600 & echo $!");
    let child = first_line(&client);
    wait_until("the child to end", || !is_running(&child));
}

#[test]
fn the_command_gets_its_arguments_input_and_token_and_its_status_is_passed_on() {
    let cluster = Cluster::start(1);
    let script = "echo \"$1\" $(cat) $RAFT_LOCK_TOKEN $RAFT_LOCK_KEY; exit 7";
    let words = ["-o", "repr", "lock", "job", "--", "sh", "-c", script, "sh", "two  blanks"];
    run_program(cluster.client_command(1).args(words), "input").code(7).prints("two  blanks input 2 b'job/");
    cluster.client(1, &["lock", "job", "--", "no-such-program"]).code(127).logs("cannot start no-such-program");
    let lines = cluster.script(1, &[], "lock 'job' -- cat\nscan\nlease list\n").code(0).lines();
    assert!(
        lines[0]["token"] == 6 && lines[1..].iter().all(|line| line["result"] == serde_json::json!([])),
        "{lines:?}"
    );
}

#[test]
fn contenders_get_the_lock_in_order_although_the_leader_is_killed() {
    let mut cluster = Cluster::start(3);
    let script = "mkdir held && echo $RAFT_LOCK_TOKEN && read line; rmdir held";
    let start = |count| (start_lock(&cluster, "8s", script), wait_for_contenders(&cluster, count)).0;
    let [first, mut impatient, second, third] = [1, 2, 3, 4].map(start);
    impatient.signal(Signal::INT);
    assert_eq!(impatient.wait().code(), Some(130));
    wait_for_contenders(&cluster, 3);

    cluster.kill(cluster.leader());
    // This key outlives the leases, unless they are renewed.
    cluster.client(1, &["--timeout=60s", "put 'timer' 0 --ttl 8s"]).ok();
    wait_until("the timer", || cluster.client(1, &["--timeout=60s", "get 'timer'"]).ok()["found"] == false);
    for (mut holder, token) in [(first, "2"), (second, "4"), (third, "5")] {
        assert_eq!(first_line(&holder), token);
        holder.send("");
        assert!(holder.wait().success(), "{holder:?}");
    }
}

#[test]
fn the_command_is_stopped_if_the_lease_cannot_be_renewed_or_the_key_is_deleted() {
    let cluster = Cluster::start(1);
    let assert_stopped = |ttl, cause: &dyn Fn()| {
        let mut holder = start_lock(&cluster, ttl, STUBBORN);
        let pid = first_line(&holder);
        cause();
        assert_eq!(holder.wait().code(), Some(4));
        holder.wait_for_log("the command was stopped");
        wait_until("the command to end", || !is_running(&pid));
    };
    assert_stopped("1h", &|| drop(cluster.client(1, &["del b'job/' --prefix"]).ok()));
    assert_stopped("3s", &|| cluster.server(1).signal(Signal::STOP));
}

#[test]
fn the_command_of_a_killed_or_suspended_client_ends_before_the_next_one_starts() {
    let cluster = Cluster::start(1);
    for signal in [Signal::KILL, Signal::STOP] {
        let holder = start_lock(&cluster, "3s", STUBBORN);
        let pid = first_line(&holder);
        holder.signal(signal);
        let mut next = start_lock(&cluster, "10s", "echo started");
        first_line(&next);
        assert!(!is_running(&pid), "{signal:?}");
        assert!(next.wait().success());
    }
}

#[test]
#[cfg(target_os = "linux")]
fn a_daemon_survives_a_normal_exit_and_does_not_hold_the_lock() {
    let cluster = Cluster::start(1);
    let mut holder = start_lock(&cluster, "1h", "setsid sh -c 'echo $$; exec sleep 600' & read line");
    let daemon = first_line(&holder);
    holder.send("");
    assert!(holder.wait().success());
    wait_for_contenders(&cluster, 0);
    assert!(is_running(&daemon));
    crate::support::run("kill", &daemon);
}

/// A job below a shell, which dies of SIGTERM. After that signal, the job finishes once the file `go` exists.
#[cfg(target_os = "linux")]
fn slow_job(prefix: &str) -> String {
    let finish = "echo stopping; until [ -e go ]; do sleep 0.05; done; rm go; echo finished; exit";
    format!(r#"{prefix} sh -c 'trap "{finish}" TERM; echo $PPID; sleep 600 & wait'; echo unreachable"#)
}

#[test]
#[cfg(target_os = "linux")]
fn a_job_may_finish_after_its_shell_has_died_of_sigterm() {
    let cluster = Cluster::start(1);
    let assert_finishes = |prefix, ttl, code, stop: &dyn Fn(&Process)| {
        let mut holder = start_lock(&cluster, ttl, &slow_job(prefix));
        let shell = first_line(&holder);
        stop(&holder);
        wait_until("the shell to end", || !is_running(&shell) && holder.output().len() == 2);
        assert_eq!(holder.child.try_wait().unwrap(), None, "the client waits for the job");
        std::fs::write(cluster.dir.path().join("go"), "").unwrap();
        assert_eq!(holder.wait().code(), Some(code));
        wait_until("the job to finish", || holder.output()[1..] == ["stopping", "finished"]);
    };
    for prefix in ["", "setsid"] {
        assert_finishes(prefix, "1h", 143, &|holder| holder.signal(Signal::TERM));
    }
    assert_finishes("setsid", "15s", 4, &|_| cluster.server(1).signal(Signal::STOP));
}

#[test]
#[cfg(target_os = "linux")]
fn a_descendant_that_ignores_the_signal_is_killed_before_the_lock_is_released() {
    let cluster = Cluster::start(1);
    let mut holder = start_lock(&cluster, "4s", STUBBORN);
    let pid = first_line(&holder);
    holder.signal(Signal::TERM);
    first_line(&start_lock(&cluster, "10s", "echo started"));
    assert!(!is_running(&pid));
    assert_eq!(holder.wait().code(), Some(143));
}

#[test]
#[cfg(target_os = "linux")]
fn descendants_that_keep_forking_are_all_killed() {
    let cluster = Cluster::start(1);
    // Each descendant inherits the file lock, so that becomes free only when the last one has ended.
    let forker = "for n in $(seq 500); do setsid sleep 100 & [ $n = 20 ] && echo forking; done; wait";
    // Each generation of this one starts the next in a new session, and exits.
    std::fs::write(cluster.dir.path().join("hop"), "[ -e hop ] && setsid sh hop &").unwrap();
    let holder = start_lock(&cluster, "1h", &format!("flock file setsid sh -c 'sh hop; {forker}'"));
    first_line(&holder);
    holder.signal(Signal::KILL);
    let file = std::fs::File::open(cluster.dir.path().join("file")).unwrap();
    wait_until("all descendants to end", || file.try_lock().is_ok());
}

#[test]
#[cfg(target_os = "linux")]
fn a_process_that_the_client_may_not_signal_is_reported_and_not_waited_for() {
    // Only root can start a process of another user.
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let cluster = Cluster::start(1);
    let client = cluster.client_command(2);
    let mut restricted = Command::new("setpriv");
    restricted.args(["--bounding-set=-kill", "--inh-caps=-kill"]).arg(client.get_program()).args(client.get_args());
    let script = "setpriv --reuid=65534 sh -c 'echo $$; exec sleep 600'; echo unreachable";
    let mut holder = Process::start(restricted.args(["lock", "job", "--ttl", "1h", "--", "sh", "-c", script]));
    let pid = first_line(&holder);
    holder.signal(Signal::TERM);
    assert_eq!(holder.wait().code(), Some(143));
    holder.wait_for_line(&["may not signal", &pid]);
    crate::support::run("kill", &pid);
}

#[test]
fn the_command_is_stopped_if_its_watchdog_is_killed() {
    let cluster = Cluster::start(1);
    let mut holder = start_lock(&cluster, "1h", "sleep 600 & echo $!; kill -KILL $PPID; wait");
    let pid = first_line(&holder);
    assert_eq!(holder.wait().code(), Some(4));
    wait_until("the command to end", || !is_running(&pid));
}

/// Returns a field of a process, such as `ppid`.
#[cfg(target_os = "linux")]
fn field(pid: &str, name: &str) -> String {
    run_program(Command::new("ps").args(["-o", &format!("{name}="), "-p", pid]), "").code(0).stdout.trim().into()
}

/// Starts a client whose shell has a [`STUBBORN`] descendant. Returns the client, and the ids of the client, the guard,
/// the watchdog, the shell and that descendant.
#[cfg(target_os = "linux")]
fn start_with_ids(cluster: &Cluster) -> (Process, [String; 5]) {
    let holder = start_lock(cluster, "1h", &format!("echo $$; {STUBBORN}"));
    let shell = first_line(&holder);
    let descendant = wait_for("the descendant", || holder.output().get(1).cloned());
    let watchdog = field(&shell, "ppid");
    let ids = [holder.child.id().to_string(), field(&watchdog, "ppid"), watchdog, shell, descendant];
    assert_eq!(field(&ids[1], "ppid"), ids[0]);
    (holder, ids)
}

/// Suspends the processes first, so that none can react to the end of another.
#[cfg(target_os = "linux")]
fn kill_together(ids: &[&str]) {
    crate::support::run("kill", &format!("-STOP {}", ids.join(" ")));
    wait_until("the suspension", || ids.iter().all(|id| field(id, "stat").starts_with('T')));
    // The end of one may resume the others, which may then exit before their own signal.
    run_program(Command::new("kill").arg("-KILL").args(ids), "");
}

#[test]
#[cfg(target_os = "linux")]
fn no_process_of_the_command_survives_a_kill_by_name() {
    let cluster = Cluster::start(1);
    let (_holder, ids) = start_with_ids(&cluster);
    let [client, _, watchdog, shell, descendant] = &ids;
    let has_name = |id: &&String| ["comm", "args"].iter().any(|name| field(id, name).contains("raftkv"));
    assert_eq!(Vec::from_iter(ids.iter().filter(has_name)), [client, watchdog]);
    kill_together(&[watchdog, client]);
    wait_until("the command to end", || !is_running(shell) && !is_running(descendant));
}

#[test]
#[cfg(target_os = "linux")]
fn the_program_ends_if_the_client_and_both_helpers_are_killed() {
    let cluster = Cluster::start(1);
    let (_holder, [client, guard, watchdog, shell, descendant]) = start_with_ids(&cluster);
    kill_together(&[&watchdog, &guard, &client]);
    wait_until("the program to end", || !is_running(&shell));
    // Nobody is left to kill the shell's group and the descendant.
    run_program(Command::new("kill").args(["-KILL", "--", &format!("-{shell}"), &descendant]), "");
}

#[test]
#[cfg(target_os = "linux")]
fn the_exit_code_is_passed_on_although_the_parent_ignores_sigchld() {
    let cluster = Cluster::start(1);
    for code in [0, 3] {
        let line = format!("env --ignore-signal=CHLD client --timeout 60s lock job -- sh -c 'exit {code}'");
        crate::command_line::shell(&cluster, &line).code(code);
    }
}

#[test]
#[cfg(target_os = "linux")]
fn the_program_may_use_huge_pages() {
    let cluster = Cluster::start(1);
    let show = ["grep", "THP_enabled", "/proc/self/status"];
    // This test has our allocator too, so its children would inherit the ban.
    nix::sys::prctl::set_thp_disable(false).unwrap();
    let without_lock = run_program(Command::new(show[0]).args(&show[1..]), "").code(0).stdout;
    let with_lock = cluster.client(1, &[&["-o", "repr", "lock", "job", "--"], &show[..]].concat()).code(0).stdout;
    assert_eq!(with_lock, without_lock);
}

#[test]
#[cfg(target_os = "linux")]
fn a_standby_takes_over_although_its_program_was_replaced() {
    let cluster = Cluster::start(1);
    let holder = start_lock(&cluster, "10", "echo held; sleep 600");
    first_line(&holder);
    // A link avoids a copy, which a concurrent fork could keep open for writing.
    let client = cluster.client_command(3);
    let dir = tempfile::tempdir_in(crate::support::built_programs()).unwrap();
    let installed = dir.path().join("raftkv");
    std::fs::hard_link(client.get_program(), &installed).unwrap();
    let standby =
        Process::start(Command::new(&installed).args(client.get_args()).args(["lock", "job", "--", "echo", "ran"]));
    wait_for_contenders(&cluster, 2);

    std::fs::remove_file(installed).unwrap();
    holder.signal(Signal::TERM);
    assert_eq!(first_line(&standby), "ran");
}

#[test]
fn the_launcher_starts_no_command_without_its_watchdog() {
    const NOT_THE_PARENT: &str = "1";
    let ran = run_program(crate::support::program("--lock-launcher").args([NOT_THE_PARENT, "echo", "ran"]), "");
    assert_eq!(ran.logs("the watchdog has ended").stdout, "");
}

#[test]
#[ignore = "needs strace"]
fn the_command_ends_if_the_watchdog_is_killed_while_it_starts_the_command() {
    let cluster = Cluster::start(1);
    let client = cluster.client_command(2);
    let mut strace = Command::new("strace");
    // Each new process runs before its parent continues, as it may on a busy machine.
    strace.args(["-f", "--trace=/clone|fork", "--inject=/clone|fork:delay_exit=300ms"]);
    strace.arg(client.get_program()).args(client.get_args());
    strace.args(["lock", "job", "--", "sh", "-c", "echo $$; kill -KILL $PPID; exec sleep 600"]);
    let holder = Process::start(&mut strace);
    let pid = first_line(&holder);
    assert!(pid.parse::<u32>().is_ok(), "the command did not start: {holder:?}");
    wait_until("the command to end", || !is_running(&pid));
}
