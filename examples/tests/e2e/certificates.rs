//! Certificates as other tools write and renew them.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use raft_net_tcp::{Client, ClientOptions, Tls};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd};
use rustix::process::Signal;
use rustls::client::verify_server_name;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::server::ParsedCertificate;

use crate::support::{Cluster, Process, free_ports, http, program, run_program, wait_until};
use crate::verdict::{DEGRADED, UNAVAILABLE};

/// A root and an intermediate authority.
struct Authority([CertifiedIssuer<'static, KeyPair>; 2]);

impl Authority {
    fn new(name: &str) -> Self {
        let params = |level: &str| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, format!("{name} {level}"));
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params
        };
        let root = CertifiedIssuer::self_signed(params("root"), KeyPair::generate().unwrap()).unwrap();
        let intermediate =
            CertifiedIssuer::signed_by(params("intermediate"), KeyPair::generate().unwrap(), &root).unwrap();
        Self([root, intermediate])
    }

    fn issue(&self, dir: &Path, owner: &str, last_year: i32, accepted: &[&Self]) {
        let mut params = CertificateParams::new([owner.into()]).unwrap();
        params.not_after = date_time_ymd(last_year, 1, 1);
        self.install(dir, &params, accepted);
    }

    /// Replaces the files in `dir` as Kubernetes does: they are symbolic links through a directory that is swapped.
    fn install(&self, dir: &Path, params: &CertificateParams, accepted: &[&Self]) {
        let key = KeyPair::generate().unwrap();
        let chain = params.signed_by(&key, &self.0[1]).unwrap().pem() + &self.0[1].pem();
        let roots = accepted.iter().map(|authority| authority.0[0].pem()).collect();
        let version = dir.join(format!("..{}", params.not_after.unix_timestamp()));
        fs::create_dir_all(&version).unwrap();
        std::os::unix::fs::symlink(&version, dir.join("..next")).unwrap();
        for (name, text) in FILES.into_iter().zip([chain, key.serialize_pem(), roots]) {
            fs::write(version.join(name), text).unwrap();
            if !dir.join(name).is_symlink() {
                std::os::unix::fs::symlink(Path::new("..data").join(name), dir.join(name)).unwrap();
            }
        }
        fs::rename(dir.join("..next"), dir.join("..data")).unwrap();
    }
}

const FILES: [&str; 3] = ["tls.crt", "private.pem", "ca.crt"];

fn paths(dir: &Path) -> [PathBuf; 3] {
    FILES.map(|name| dir.join(name))
}

fn with_files(mut command: Command, dir: &Path) -> Command {
    for (option, path) in ["--tls", "--tls-key", "--tls-ca"].into_iter().zip(paths(dir)) {
        command.arg(option).arg(path);
    }
    command
}

fn expiry(port: u16) -> String {
    let mut metrics = String::new();
    http(port, "GET /metrics", "", "").unwrap().read_to_string(&mut metrics).unwrap();
    let is_expiry = |line: &&str| line.starts_with("raft_tls_expiry_timestamp_seconds") && line.contains("certificate");
    metrics.lines().find(is_expiry).unwrap().rsplit(' ').next().unwrap().into()
}

#[test]
fn n15_a_running_server_and_a_running_client_use_renewed_files() {
    let cluster = Cluster::new(1);
    let port = free_ports(1) + 1;
    let [own, operator] = ["server", "operator"].map(|name| cluster.dir.path().join(name));
    let old = Authority::new("old");
    let new = Authority::new("new");
    old.issue(&own, "server-1", 2100, &[&old]);
    old.issue(&operator, "operator", 2100, &[&old]);
    let server = Process::start(with_files(cluster.server_command(1), &own).arg(format!("--http=127.0.0.1:{port}")));
    server.wait_for_log("monitoring on");
    let put = || run_program(with_files(cluster.client_command(1), &operator).args(["put", "1", "1"]), "").ok();
    put();
    assert_eq!(expiry(port), "4102444800");

    // The first renewal has a certificate that does not match the key.
    fs::write(&paths(&own)[1], KeyPair::generate().unwrap().serialize_pem()).unwrap();
    server.wait_for_log("stay in use");
    put();

    let [certificate, key, authority] = paths(&operator);
    let tls = Some(Tls::from_paths(&certificate, Some(&key), Some(&authority)).unwrap());
    let mut options = ClientOptions::default();
    options.cluster = "example".into();
    options.tls = tls;
    let client = Client::new([(1, format!("127.0.0.1:{}", cluster.base_port + 1))], options);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let connects = || runtime.block_on(client.operator().status(1.into())).is_ok();
    new.issue(&own, "server-1", 2101, &[&new]);
    wait_until("the new expiry", || expiry(port) == "4133980800");
    assert!(!connects());
    new.issue(&operator, "operator", 2101, &[&old, &new]);
    wait_until("the client to use its new files", connects);
    assert_eq!(server.log_line_count("stay in use"), 1);

    new.issue(&own, "server-2", 2102, &[&new]);
    server.signal(Signal::HUP);
    server.wait_for_log("SIGHUP: the previous certificate files stay in use");
    put();
}

#[test]
fn n15_a_server_whose_certificate_expires_gets_new_files_instead_of_a_restart() {
    expire_and_renew_server_3("1", DEGRADED);
}

/// A new client cannot reach the leader, so it cannot write.
#[test]
fn n15_a_leader_whose_certificate_expires_gets_new_files_instead_of_a_restart() {
    expire_and_renew_server_3("3", UNAVAILABLE);
}

/// Lets the certificate of server 3 expire while `leader` leads. Until its renewal, `status` must exit with `code`.
fn expire_and_renew_server_3(leader: &str, code: i32) {
    let cluster = Cluster::new(3);
    let http_base_port = free_ports(3);
    let authority = Authority::new("ours");
    let dir = |owner: &str| cluster.dir.path().join(owner);
    let issue = |owner: &str, last_year| authority.issue(&dir(owner), owner, last_year, &[&authority]);
    let servers = [1, 2, 3].map(|id| {
        let owner = format!("server-{id}");
        issue(&owner, 2100);
        let http = format!("--http=127.0.0.1:{}", http_base_port + id);
        Process::start(with_files(cluster.server_command(id), &dir(&owner)).arg(http))
    });
    issue("operator", 2100);
    let client = |words: &[&str]| run_program(with_files(cluster.client_command(1), &dir("operator")).args(words), "");
    let status = || client(&["-o", "repr", "status"]);
    wait_until("a healthy cluster", || status().status.success());
    client(&["--timeout=30s", "transfer", leader]).ok();

    // Before the end, there are only warnings.
    let mut expiring = CertificateParams::new(["server-3".into()]).unwrap();
    expiring.not_after = date_time_ymd(1970, 1, 1) + UNIX_EPOCH.elapsed().unwrap() + Duration::from_secs(10);
    authority.install(&dir("server-3"), &expiring, &[&authority]);
    servers[2].wait_for_line(&["WARN", "the certificate of server 3 expires at 2"]);
    status().code(0).prints("the certificate of server 3 expires at 2");

    servers[2].wait_for_line(&["WARN", "the certificate of server 3 has expired at 2"]);
    let expired = status().code(code).prints("server 3: its certificate has expired at 2");
    assert!(!expired.stdout.contains("start or resume"), "{expired:?}");
    // Server 3 may lead by the time that another one returns, so none of them may be stopped.
    for id in 1..=3 {
        assert!(client(&["stoppable", &id.to_string()]).error().contains("has expired"), "server {id}");
        let probe = std::io::read_to_string(http(http_base_port + id, "GET /stoppable", "", "").unwrap()).unwrap();
        assert!(probe.starts_with("HTTP/1.1 503") && probe.contains("has expired"), "{probe}");
    }

    issue("server-3", 2101);
    wait_until("a healthy cluster", || status().status.success());
    for id in ["1", "2", "3"] {
        wait_until("a stoppable server", || client(&["stoppable", id]).status.success());
    }
}

/// To the side that checks it, a certificate from the future looks the same as a good one does under a clock that is
/// behind. The other side gets the same TLS alert as it does from a machine whose clock is ahead.
#[test]
fn n15_a_wrong_clock_is_not_reported_as_an_expiry() {
    let cluster = Cluster::new(3);
    let http_port = free_ports(1) + 1;
    let authority = Authority::new("ours");
    let issue = |name: &str, owner: &str, first_year, last_year| {
        let dir = cluster.dir.path().join(name);
        let mut params = CertificateParams::new([owner.into()]).unwrap();
        params.not_before = date_time_ymd(first_year, 1, 1);
        params.not_after = date_time_ymd(last_year, 1, 1);
        authority.install(&dir, &params, &[&authority]);
        dir
    };
    let command = |id, first_year| {
        let owner = format!("server-{id}");
        with_files(cluster.server_command(id), &issue(&owner, &owner, first_year, 2100))
    };
    let mut servers = vec![
        Process::start(command(1, 2000).arg(format!("--http=127.0.0.1:{http_port}"))),
        Process::start(&mut command(2, 2000)),
    ];
    // A majority can't begin without a server that is running.
    servers.iter().for_each(|server| server.wait_for_log("created a new cluster"));
    servers.push(Process::start(&mut command(3, 2090)));
    let client = |dir: &Path, words: &[&str]| {
        run_program(with_files(cluster.client_command(1), dir).args(["-o", "repr"]).args(words), "")
    };
    let advice = "server 3 gives no status: a clock seems to be wrong";

    // The logs on both sides, `status` and the monitoring page all point to the clocks.
    servers[0].wait_for_log("its certificate is not valid until 2090-01-01T00:00:00Z: check the clocks");
    servers[2].wait_for_log("the certificate of server 3 is not valid until 2090");
    servers[2].wait_for_line(&["cannot connect", "rejects the dates", "check the clocks"]);
    servers[2].wait_for_line(&["refused a connection", "rejects the dates", "check the clocks"]);
    let operator = issue("operator", "operator", 2000, 2100);
    wait_until("the advice in the status", || client(&operator, &["status"]).stdout.contains(advice));
    wait_until("the advice on the page", || {
        http(http_port, "GET /state", "", "").and_then(std::io::read_to_string).is_ok_and(|page| page.contains(advice))
    });
    assert!(servers.iter().all(|server| server.log_line_count("has expired") == 0));

    // A client whose certificate is rejected reports an expiry only if its own clock agrees.
    for (first_year, last_year, cause) in [(2090, 2100, "rejects the dates"), (2000, 2001, "of this side has expired")]
    {
        let dir = issue(&first_year.to_string(), "operator", first_year, last_year);
        wait_until(cause, || {
            let ran = client(&dir, &["status"]);
            (ran.stdout + &ran.stderr).contains(cause)
        });
    }
}

#[test]
fn n15_sighup_does_not_end_a_server_without_tls() {
    let cluster = Cluster::start(1);
    cluster.server(1).signal(Signal::HUP);
    cluster.client(1, &["put", "1", "1"]).ok();
}

#[test]
fn the_certificates_of_servers_get_further_hosts_but_no_further_owner() {
    let dir = tempfile::tempdir().unwrap();
    let create = |hosts| run_program(program("server").arg("certs").arg(dir.path()).args(["--hosts", hosts]), "");
    create("operator").logs("would name the owner");
    create("raft.example:2379").logs("is not a host");
    create("raft.example,10.0.0.9,fd00::9").code(0);

    for (owner, has_hosts) in [("server-1", true), ("server-3", true), ("client-1", false)] {
        let encoded = CertificateDer::from_pem_file(dir.path().join(format!("{owner}.pem"))).unwrap();
        let certificate = ParsedCertificate::try_from(&encoded).unwrap();
        for host in ["raft.example", "10.0.0.9", "fd00::9", "localhost"] {
            let verified = verify_server_name(&certificate, &host.try_into().unwrap());
            assert_eq!(verified.is_ok(), has_hosts, "{owner} as {host}");
        }
    }
}

#[test]
fn no_output_repeats_a_key_that_stands_in_place_of_its_path() {
    let cluster = Cluster::new(1);
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("raft.toml");
    let key = KeyPair::generate().unwrap().serialize_pem();
    let body: Vec<_> = key.lines().filter(|line| !line.starts_with('-')).collect();
    let run = |command: &mut Command, cause: &str| {
        let output = run_program(command, "").code(2).logs(cause);
        let text = output.stdout + &output.stderr;
        assert!(body.iter().all(|line| !text.contains(&line[..16])), "{text}");
    };
    let server = || cluster.server_command(1);

    for value in [key.clone(), key.replace('\n', " "), body.concat(), format!("'{}'", body.join("\n"))] {
        for option in ["tls", "tls-key", "tls-ca", "client-tls", "client-tls-key", "client-tls-ca"] {
            let variable = format!("RAFT_{}", option.replace('-', "_").to_uppercase());
            run(server().env(variable, &value).arg("--print-config"), "not its contents");
            run(server().arg(format!("--{option}")).arg(&value), "not its contents");
            fs::write(&config, format!("{option} = {value:?}")).unwrap();
            run(server().arg("--config").arg(&config), "not its contents");
        }
        let help = run_program(server().arg("--config").arg(&config).arg("--help"), "").code(0);
        assert!(!help.stdout.contains(&body[0][..16]));
        run(cluster.client_command(1).env("RAFT_TLS_KEY", &value).arg("status"), "not its contents");
        run(cluster.client_command(1).arg("--tls-key").arg(&value).arg("status"), "");

        fs::write(&config, format!("servers = 1\ntls-key = \"{}", value.replace('\n', " "))).unwrap();
        run(server().arg("--config").arg(&config), "raft.toml: line 2: ");
    }
}
