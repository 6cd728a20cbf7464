//! `job_queue.rs`, as a reader tries it, and as an operator deploys it.

use std::io::Write as _;
use std::net::TcpStream;
use std::process::Command;

use rustix::process::Signal;

use super::{example, request, start_three};
use crate::support::{Cluster, Process, ProgramOutput, http, http_request, run_program, wait_for, wait_until};

#[test]
#[ignore = "needs cargo build-examples"]
fn it_survives_the_loss_of_a_server() {
    let dir = tempfile::tempdir().unwrap();
    let mut servers = start_three(&example("job_queue"), &dir);
    let jobs = |port| wait_for("the job queue", || request(port, "GET /jobs/video", ""));
    let [cut, encode] = [r#"{"id":1,"queue":"video","task":"cut"}"#, r#"{"id":2,"queue":"video","task":"encode"}"#];
    for port in 7301..=7303 {
        assert_eq!(jobs(port), "[]");
    }
    let from_web_page = http(7301, "POST /jobs/video", "http://site.example", "spam").unwrap();
    assert!(std::io::read_to_string(from_web_page).unwrap().starts_with("HTTP/1.1 403"));
    for (host, status) in [("site.example", "403"), ("localhost", "200")] {
        let mut socket = TcpStream::connect("127.0.0.1:7301").unwrap();
        socket.write_all(http_request(7301, "GET /jobs/video", "", "").replace("127.0.0.1", host).as_bytes()).unwrap();
        assert!(std::io::read_to_string(socket).unwrap().starts_with(&format!("HTTP/1.1 {status}")), "{host}");
    }
    assert_eq!(request(7301, "POST /jobs/video", "cut").unwrap(), cut);
    assert_eq!(request(7302, "POST /jobs/video", "encode").unwrap(), encode);
    servers[0].child.kill().unwrap();
    assert_eq!(jobs(7303), format!("[{cut},{encode}]"));
    assert_eq!(request(7302, "POST /jobs/video/take", "").unwrap(), cut);
    assert_eq!(jobs(7303), format!("[{encode}]"));
    assert_eq!(request(7303, "DELETE /taken/1", "").unwrap(), cut);
    request(7302, "POST /jobs/mail", "the newsletter").unwrap();
    let has_sent = |server: &Process| server.output().iter().any(|line| line.ends_with("sending the newsletter"));
    wait_until("the dispatcher", || servers.iter().any(has_sent));
}

#[test]
#[ignore = "needs cargo build-examples"]
fn it_is_initialized_restarted_by_its_probes_and_restored() {
    let service = Service::new();
    let mut servers = [1, 2, 3].map(|id| service.start(id));
    assert_eq!(service.get(1, "/readyz"), None, "there is no cluster yet");
    service.operate(&["init"]).ok();
    service.wait_until_ready();
    service.push(1, "before");

    // A rolling restart.
    for (server, id) in servers.iter_mut().zip(1..) {
        let other = id % 3 + 1;
        wait_until("it is stoppable", || service.get(id, "/stoppable").is_some());
        let _long_poll = http(service.http_port(id), "POST /jobs/empty/take", "", "").unwrap();
        server.signal(Signal::TERM);
        assert!(server.wait().success());
        assert_eq!(service.get(other, "/stoppable"), None, "the cluster needs both other servers");
        service.push(other, &format!("without {id}"));
        *server = service.start(id);
        service.wait_until_ready();
    }
    assert_has_metrics_of_alerts(&service);

    // A backup, the loss of all disks, and a restore.
    let backup = service.cluster.dir.path().join("jobs.backup");
    service.operate(&["backup", backup.to_str().unwrap()]).ok();
    let jobs = service.get(1, "/jobs/video").unwrap();
    assert_eq!(jobs.matches("task").count(), 4, "{jobs}");
    drop(servers);
    (1..=3).for_each(|id| service.cluster.delete_files(id));
    run_program(service.command(1).arg("--restore").arg(&backup), "").code(0);
    let _servers = [1, 2, 3].map(|id| service.start(id));
    for id in [2, 3] {
        service.operate(&["add", &id.to_string(), &service.address(id)]).ok();
    }
    service.wait_until_ready();
    assert_eq!(service.get(3, "/jobs/video").unwrap(), jobs);
}

#[test]
#[ignore = "needs cargo build-examples"]
fn it_recovers_after_two_machines_are_lost() {
    let service = Service::new();
    let servers = [1, 2, 3].map(|id| service.start(id));
    service.operate(&["init"]).ok();
    service.wait_until_ready();
    service.push(1, "in the backup");
    let backup = service.cluster.dir.path().join("jobs.backup");
    service.operate(&["backup", backup.to_str().unwrap()]).ok();
    let jobs_in_backup = service.get(1, "/jobs/video").unwrap();
    service.push(1, "after the backup");
    let all_jobs = service.get(1, "/jobs/video").unwrap();
    drop(servers);

    // The names of the lost machines no longer resolve, so server 1 can't check that they have stopped.
    let peers = format!("1={},2=gone.invalid:2,3=gone.invalid:3", service.address(1));
    let recover = |options: &[&str]| {
        let run = |ids| {
            run_program(service.command(1).env("RAFT_PEERS", &peers).args(options).args(["--assume-stopped", ids]), "")
        };
        run("2").code(1).logs("server 3");
        run("2,3").code(0);
        let _server = service.start(1);
        wait_for("the jobs", || service.get(1, "/jobs/video"))
    };
    assert_eq!(recover(&["--force-new-cluster"]), all_jobs);
    service.cluster.delete_files(1);
    assert_eq!(recover(&["--restore", backup.to_str().unwrap()]), jobs_in_backup);
}

/// Checks that some server has each metric that the alerts use.
fn assert_has_metrics_of_alerts(service: &Service) {
    // These need the store, a state with a size and a quota, or a host of many groups.
    const ABSENT: [&str; 4] =
        ["raft_store_history_lost_early_total", "raft_state_bytes", "raft_state_quota_bytes", "raft_host_open_groups"];
    let words = include_str!("../../../../docs/deploy/alerts.yml").split(|c: char| !c.is_alphanumeric() && c != '_');
    for name in words.filter(|word| word.starts_with("raft_") || word.starts_with("process_")) {
        let has_metric = |id| service.get(id, "/metrics").unwrap().lines().any(|line| line.starts_with(name));
        wait_until(name, || ABSENT.contains(&name) || (1..=3).any(has_metric));
    }
}

/// Three servers with TLS, which get all settings from their environment.
struct Service {
    /// It only provides the directory, the ports, the certificates and the client.
    cluster: Cluster,
}

impl Service {
    fn new() -> Self {
        let mut cluster = Cluster::new(3);
        cluster.create_certificates(1);
        Self { cluster }
    }

    fn command(&self, id: u16) -> Command {
        let mut command = Command::new(example("job_queue"));
        command
            .env("RAFT_ID", id.to_string())
            .env("RAFT_PEERS", [1, 2, 3].map(|id| format!("{id}={}", self.address(id))).join(","))
            .env("RAFT_HTTP", format!("127.0.0.1:{}", self.http_port(id)))
            .env("RAFT_DATA", self.cluster.server_dir(id))
            .env("RAFT_TLS", self.cluster.certificates().join(format!("server-{id}.pem")))
            .env("RAFT_JOIN", "true");
        command
    }

    fn start(&self, id: u16) -> Process {
        let server = Process::start(&mut self.command(id));
        wait_until("it is live", || self.get(id, "/livez").is_some());
        server
    }

    fn operate(&self, words: &[&str]) -> ProgramOutput {
        run_program(self.cluster.client_command(1).arg("--cluster=raft").args(words), "")
    }

    fn wait_until_ready(&self) {
        wait_until("all are ready", || (1..=3).all(|id| self.get(id, "/readyz").is_some()));
    }

    fn push(&self, id: u16, task: &str) {
        request(self.http_port(id), "POST /jobs/video", task).unwrap();
    }

    fn get(&self, id: u16, path: &str) -> Option<String> {
        request(self.http_port(id), &format!("GET {path}"), "")
    }

    fn address(&self, id: u16) -> String {
        format!("127.0.0.1:{}", self.cluster.base_port + id)
    }

    fn http_port(&self, id: u16) -> u16 {
        self.cluster.redis_port(id)
    }
}
