//! Certificates as other tools write and renew them.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use raft_net_tcp::{Client, ClientOptions, Tls};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd};
use rustix::process::Signal;
use rustls::client::verify_server_name;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::server::ParsedCertificate;

use crate::support::{Cluster, Process, free_ports, http, program, run_program, wait_until};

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

    /// Replaces the files in `dir` as Kubernetes does: they are symbolic links through a directory that is swapped.
    fn issue(&self, dir: &Path, owner: &str, last_year: i32, accepted: &[&Self]) {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new([owner.into()]).unwrap();
        params.not_after = date_time_ymd(last_year, 1, 1);
        let chain = params.signed_by(&key, &self.0[1]).unwrap().pem() + &self.0[1].pem();
        let roots = accepted.iter().map(|authority| authority.0[0].pem()).collect();
        let version = dir.join(format!("..{last_year}"));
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
