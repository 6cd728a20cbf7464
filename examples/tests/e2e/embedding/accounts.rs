//! Runs `accounts.rs` as five processes with TLS, and operates it with `raftkv client`.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::Value;

use super::example;
use crate::support::{Process, ProgramOutput, free_ports, program, random_below, run_program, wait_within};

const ACCOUNTS: u64 = 96;

/// The hosts move many groups, in a debug build and beside other tests.
const PATIENCE: Duration = Duration::from_secs(240);

struct Service {
    dir: tempfile::TempDir,
    base_port: u16,
}

/// The deposits to one account.
#[derive(Clone, Copy, Debug, Default)]
struct Deposits {
    acknowledged: u64,
    unknown: u64,
}

impl Service {
    fn new() -> Self {
        let service = Self { dir: tempfile::tempdir().unwrap(), base_port: free_ports(15) };
        let mut certs = program("server");
        run_program(certs.args(["certs", "certs", &service.peers(&[1, 2, 3, 4, 5])]).current_dir(&service.dir), "")
            .code(0);
        service
    }

    fn start(&self, arguments: &str) -> Process {
        let mut command = Command::new(example("accounts"));
        command.args(arguments.split(' ')).current_dir(&self.dir).env("CERTS", "certs");
        Process::start(command.env("BASE_PORT", self.base_port.to_string()))
    }

    fn wipe(&self, id: u16) {
        std::fs::remove_dir_all(self.dir.path().join(format!("data/accounts-{id}"))).unwrap();
    }

    fn peers(&self, ids: &[u16]) -> String {
        let peers: Vec<String> = ids.iter().map(|id| format!("{id}=127.0.0.1:{}", self.base_port + id)).collect();
        format!("--peers={}", peers.join(","))
    }

    fn client(&self, ids: &[u16], owner: &str, command: &str) -> ProgramOutput {
        let mut client = program("client");
        client.args([&self.peers(ids), "--cluster=raft", &format!("--tls=certs/{owner}.pem"), "-o", "json"]);
        run_program(client.args(command.split(' ')).current_dir(&self.dir), "")
    }

    /// Returns the status and the body. Status 0 means that the request wasn't sent, and 504 also that no response came.
    fn request(&self, id: u16, request: &str, body: &str) -> (u16, String) {
        let Ok(mut socket) = TcpStream::connect(("127.0.0.1", self.base_port + 10 + id)) else {
            return (0, String::new());
        };
        let head = format!("content-type: application/json\r\ncontent-length: {}\r\nconnection: close", body.len());
        let mut response = String::new();
        let sent = socket.write_all(format!("{request} HTTP/1.1\r\nhost: a\r\n{head}\r\n\r\n{body}").as_bytes());
        drop(sent.and_then(|()| socket.read_to_string(&mut response)));
        let Some((head, body)) = response.split_once("\r\n\r\n") else { return (504, String::new()) };
        (head.split(' ').nth(1).unwrap().parse().unwrap(), body.into())
    }

    fn repeat(&self, id: u16, request: &str) -> String {
        wait_within(PATIENCE, request, || Some(self.request(id, request, "")).filter(|it| it.0 == 200)).1
    }

    /// Waits until these hosts have all replicas, each has some, and all groups are healthy.
    fn wait_for_placement(&self, ids: &[u16]) {
        wait_within(PATIENCE, &format!("three replicas per group on {ids:?}"), || {
            std::thread::sleep(Duration::from_millis(500));
            let status: Value = serde_json::from_str(self.client(ids, "operator", "status").stdout.trim()).ok()?;
            let hosts = status["hosts"].as_array()?.iter().filter(|host| ids.iter().any(|id| host["server"] == *id));
            let counts: Vec<u64> = hosts.filter_map(|host| host["open"].as_u64()).collect();
            let is_placed = counts.iter().sum::<u64>() == 99 && !counts.contains(&0);
            (is_placed && status["verdict"] == "healthy").then_some(())
        });
    }

    /// Deposits 1 to random accounts through random hosts. Each reply must fit the earlier deposits.
    fn deposit_until(&self, is_done: &AtomicBool) -> Vec<Deposits> {
        let mut accounts = vec![Deposits::default(); ACCOUNTS as usize];
        while !is_done.load(Ordering::Relaxed) {
            let account = random_below(ACCOUNTS);
            let deposits = &mut accounts[account as usize];
            match self.request(1 + random_below(5) as u16, &format!("POST /accounts/{account}"), "1") {
                (200, balance) => {
                    deposits.acknowledged += 1;
                    deposits.check(&balance);
                }
                (504, _) => deposits.unknown += 1,
                (0 | 503, _) => {}
                other => panic!("{other:?}"),
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        accounts
    }
}

impl Deposits {
    fn check(self, balance: &str) {
        let possible = self.acknowledged..=self.acknowledged + self.unknown;
        assert!(possible.contains(&balance.parse().unwrap()), "the balance is {balance} after {self:?}");
    }
}

/// Ends the deposits even if the test panics, because its scope waits for them.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "moves 33 groups several times"]
fn no_deposit_is_lost_while_hosts_are_added_drained_wiped_and_restored() {
    let service = Service::new();
    // Host 3 has missed the creation.
    let mut hosts = Vec::from(["1 create", "2 create", "3", "4", "5"].map(|arguments| service.start(arguments)));
    service.wait_for_placement(&[1, 2, 3]);

    let is_done = AtomicBool::new(false);
    let accounts = std::thread::scope(|scope| {
        let depositor = scope.spawn(|| service.deposit_until(&is_done));
        let done = SetOnDrop(&is_done);
        service.repeat(5, "PUT /hosts/4");
        service.repeat(4, "PUT /hosts/5");
        // Dropping a process kills it, here in the middle of the moves.
        std::thread::sleep(Duration::from_millis(random_below(1500)));
        drop(hosts.remove(2));
        hosts.insert(2, service.start("3"));
        service.wait_for_placement(&[1, 2, 3, 4, 5]);

        service.repeat(2, "DELETE /hosts/1");
        service.wait_for_placement(&[2, 3, 4, 5]);
        drop(hosts.remove(1));
        service.wipe(2);
        service.client(&[3], "operator", "stoppable 3").code(1);
        hosts.insert(1, service.start("2"));
        service.wait_for_placement(&[2, 3, 4, 5]);
        drop(done);
        depositor.join().unwrap()
    });
    assert!(accounts.iter().map(|it| it.acknowledged).sum::<u64>() > ACCOUNTS);

    wait_within(PATIENCE, "host 1 to delete its replicas", || {
        let listing = service.client(&[1], "client-1", "groups").ok();
        listing["result"][0]["groups"].as_array()?.is_empty().then_some(())
    });
    service.repeat(2, "GET /readyz");
    service.repeat(2, "GET /stoppable");
    service.client(&[3], "client-1", "stoppable 3").code(1).prints("certificate does not permit");
    let saved = service.client(&[4], "operator", "backup monday").ok();
    assert_eq!(saved["groups"].as_array().unwrap().len(), 33);

    hosts.clear();
    (1..=5).for_each(|id| service.wipe(id));
    hosts.extend(["2", "3", "4", "5"].map(|id| service.start(id)));
    (2..=5).for_each(|id| drop(service.repeat(id, "GET /livez")));
    hosts.push(service.start("1 restore monday"));
    service.wait_for_placement(&[2, 3, 4, 5]);
    for (account, deposits) in accounts.into_iter().enumerate() {
        deposits.check(&service.repeat(5, &format!("GET /accounts/{account}")));
    }
}
