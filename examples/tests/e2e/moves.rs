//! The life of a cluster whose machines change: it grows, gets other addresses, and replaces and retires servers.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raft_net_tcp::ServerError;
use rustix::process::Signal;

use crate::support::{
    Cluster, DEADLINE, Process, ProgramOutput, contents, free_ports, program, run_program, wait_for, wait_until,
    wait_within,
};

/// The machines, as an operator sees them.
struct Site {
    dir: tempfile::TempDir,
    base_port: u16,
    /// The current list, as pairs of a server and the number of its port.
    list: Mutex<Vec<(u16, u16)>>,
    acknowledged: Mutex<Vec<u32>>,
    is_done: AtomicBool,
}

/// Ends the writer, also if the test panics.
struct StopWriter<'a>(&'a Site);

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn m10_m11_no_write_is_lost_while_a_cluster_grows_moves_and_replaces_its_servers() {
    let site = Site::new();
    let founder = site.start(1, "a", &["--join"]);
    site.client(&["init"]).ok();
    std::thread::scope(|threads| {
        threads.spawn(|| site.write_until_done());
        let _stop = StopWriter(&site);
        site.wait_for_writes();

        // It grows. The founder keeps its list of one server.
        site.set_list(&[(1, 1), (2, 2), (3, 3)]);
        let added = [(2, "b"), (3, "c")].map(|(id, machine)| site.start(id, machine, &["--join"]));
        site.add(2, 2);
        site.add(3, 3);
        site.wait_for_writes();

        // All machines get other addresses, although the log has those of the two adds.
        drop((founder, added));
        site.set_list(&[(1, 4), (2, 5), (3, 6)]);
        let [mut founder, second, mut old] =
            [(1, "a"), (2, "b"), (3, "c")].map(|(id, machine)| site.start(id, machine, &[]));
        site.wait_for_writes();

        // Another machine becomes server 3, while the old one runs. The other servers keep their lists.
        site.client(&["remove", "3"]).ok();
        site.set_list(&[(1, 4), (2, 5), (3, 7)]);
        let _new = site.start(3, "d", &["--join"]);
        site.add(3, 7);
        site.wait_for_writes();
        wait_for_own_stop(&mut old);
        old.wait_for_log(&ServerError::Replaced.to_string());
        assert!(site.files(3, "c").join("seal").exists(), "{old:?}");

        // The remaining majority needs the new machine, and a list without the founder.
        site.client(&["remove", "1"]).ok();
        site.set_list(&[(2, 5), (3, 7)]);
        wait_for_own_stop(&mut founder);
        drop(second);
        let _second = site.start(2, "b", &[]);
        site.wait_for_writes();
        site.assert_stored();
    });
}

/// Waits until a former member stops. That takes about 630 ticks, and a server on a busy machine skips the ticks that it misses.
fn wait_for_own_stop(server: &mut Process) {
    let status = wait_within(5 * DEADLINE, "a former member to stop", || server.child.try_wait().unwrap());
    assert!(status.success(), "{server:?}");
}

impl Site {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        run_program(program("server").arg("certs").arg(dir.path()).arg("--servers=3"), "").code(0);
        let list = Mutex::new(vec![(1, 1)]);
        Self { dir, base_port: free_ports(7), list, acknowledged: Mutex::default(), is_done: false.into() }
    }

    fn set_list(&self, list: &[(u16, u16)]) {
        *self.list.lock().unwrap() = list.into();
    }

    fn address(&self, port: u16) -> String {
        format!("127.0.0.1:{}", self.base_port + port)
    }

    fn command(&self, subcommand: &str, certificate: &str) -> Command {
        let list = self.list.lock().unwrap();
        let mut command = program(subcommand);
        command.args(list.iter().map(|(id, port)| format!("--peers={id}={}", self.address(*port))));
        command.arg("--tls").arg(self.dir.path().join(certificate).with_extension("pem"));
        command
    }

    fn files(&self, id: u16, machine: impl AsRef<Path>) -> PathBuf {
        self.dir.path().join(machine).join(format!("server-{id}"))
    }

    fn start(&self, id: u16, machine: &str, options: &[&str]) -> Process {
        let mut command = self.command("server", &format!("server-{id}"));
        command.arg(id.to_string()).arg("--data-dir").arg(self.dir.path().join(machine)).args(options);
        let server = Process::start(&mut command);
        server.wait_for_log("listens on");
        server
    }

    fn client(&self, words: &[&str]) -> ProgramOutput {
        run_program(self.command("client", "operator").args(["-o=json", "--timeout=30s"]).args(words), "")
    }

    fn add(&self, id: u16, port: u16) {
        self.client(&["add", &id.to_string(), &self.address(port)]).ok();
    }

    /// Each write has a key of its own. The client restarts only for a new list, because TLS handshakes are slow in a debug build.
    fn write_until_done(&self) {
        const PAUSE: Duration = Duration::from_millis(100);
        let is_done = || self.is_done.load(Ordering::Relaxed);
        let mut numbers = 0..;
        while !is_done() {
            let list = self.list.lock().unwrap().clone();
            let is_outdated = || *self.list.lock().unwrap() != list || is_done();
            let client =
                Process::start(self.command("client", "operator").args(["-o=json", "--timeout=30s", "--keep-going"]));
            for number in numbers.by_ref().take_while(|_| !is_outdated()) {
                client.send(format!("put {number} {number}"));
                wait_until("an answer", || !client.output().is_empty() || is_outdated());
                let answer = client.output().pop();
                if answer.is_some_and(|line| line.contains(r#""ok":true"#)) {
                    self.acknowledged.lock().unwrap().push(number);
                }
                std::thread::park_timeout(PAUSE);
            }
        }
    }

    fn wait_for_writes(&self) {
        let count = || self.acknowledged.lock().unwrap().len();
        let before = count();
        wait_until("more writes", || count() > before + 3);
    }

    fn assert_stored(&self) {
        let acknowledged = self.acknowledged.lock().unwrap().clone();
        let gets: String = acknowledged
            .iter()
            .map(|number| {
                format!(
                    "get {number}
"
                )
            })
            .collect();
        let read = || run_program(self.command("client", "operator").args(["-o=json", "--timeout=30s"]), &gets);
        let lines = wait_for("all reads", || Some(read()).filter(|output| output.status.success())).lines();
        let found: Vec<u32> = lines.iter().filter_map(|line| line["result"].as_str()?.parse().ok()).collect();
        assert_eq!(found, acknowledged);
    }
}

impl Drop for StopWriter<'_> {
    fn drop(&mut self) {
        self.0.is_done.store(true, Ordering::Relaxed);
    }
}

#[test]
fn servers_refuse_swapped_directories_and_leave_them_unchanged() {
    let mut cluster = Cluster::storing(3, "'a'", "1");
    cluster.converged();
    for id in 1..=3 {
        cluster.server(id).signal(Signal::TERM);
        cluster.wait_for_exit(id);
    }
    let swap = |cluster: &Cluster| {
        for (from, to) in [(2, 9), (3, 2), (9, 3)] {
            std::fs::rename(cluster.server_dir(from), cluster.server_dir(to)).unwrap();
        }
    };

    swap(&cluster);
    for (id, owner) in [(2, 3), (3, 2)] {
        let before = contents(&cluster.server_dir(id));
        let refusal = format!("these are the files of server {owner}, but this is server {id}");
        run_program(&mut cluster.server_command(id), "").code(1).logs(&refusal);
        assert!(contents(&cluster.server_dir(id)) == before, "the files have changed");
    }

    swap(&cluster);
    cluster.start_all();
    assert_eq!(cluster.client(1, &["get", "'a'"]).ok()["result"], "1");
}

#[test]
fn the_status_names_the_command_that_records_a_missing_address() {
    let mut cluster = Cluster::with_spare_ports(1, 2);
    cluster.start_server(1);
    cluster.client(1, &["put", "'a'", "1"]).ok();
    cluster.own_options.insert(1, vec!["--join".into()]);
    cluster.own_options.insert(2, vec![cluster.peers_option(&[2])]);
    (1..=2).for_each(|id| cluster.start_server(id));
    cluster.client(1, &["add", "2", &cluster.address(2)]).ok();

    let status = || cluster.client(1, &["-o", "repr", "status"]);
    wait_until("the remark", || status().stdout.contains("run `raftkv client add 1 "));
    cluster.client(1, &["add", "1", &cluster.address(1)]).ok();
    wait_until("a status without the remark", || {
        let status = status();
        status.status.success() && !status.stdout.contains("raftkv client add")
    });
}
