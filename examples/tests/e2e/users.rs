//! The commands of `client` for users, as docs/SECURITY.md describes them.

use crate::support::{Cluster, wait_until};

const SETUP: &str = "\
user add root 'a long password'
user grant root root
role add jobs
role grant jobs readwrite b'jobs/' --prefix
user add client-1
user grant client-1 jobs
auth enable
auth login root 'a long password'
put b'jobs/1' 1
snapshot
";

#[test]
fn the_client_explains_a_missing_or_misplaced_password() {
    let cluster = Cluster::start(1);
    cluster.client(1, &["--user=ada", "scan"]).code(2).logs("add a colon and the password");
    cluster.client(1, &["user", "add", "ada", "''"]).code(2).prints("must not be empty");
    cluster.client(1, &["user", "add", "ada:secret"]).code(2).prints("a space before the password");
    cluster.client(1, &["user", "add", "'system:node'"]).ok();
}

#[test]
fn users_survive_a_restart_and_an_operator_replaces_a_forgotten_password() {
    let mut cluster = Cluster::start(1);
    cluster.script(1, &[], SETUP).code(0);
    let backup = cluster.dir.path().join("backup").display().to_string();
    for command in [&["scan"][..], &["backup", &backup], &["transfer", "1"], &["auth", "disable"]] {
        cluster.client(1, command).code(1).prints("permission denied");
    }
    cluster.client(1, &["--user=root:a long password", "backup", &backup]).ok();
    wait_until("a snapshot", || {
        let mut files = std::fs::read_dir(cluster.server_dir(1)).unwrap();
        files.any(|file| file.unwrap().file_name().to_string_lossy().starts_with("snapshot-"))
    });

    cluster.kill_all();
    cluster.create_certificates(1);
    cluster.start_all();
    let certificate = cluster.tls_option("client-1");
    let client = |words: &[&str]| cluster.client(1, &[&[certificate.as_str()], words].concat());
    assert_eq!(client(&["get", "b'jobs/1'"]).ok()["result"], "1");
    assert_eq!(client(&["role", "show", "jobs"]).ok()["result"][0], "readwrite b'jobs/' --prefix");
    client(&["--user=root:new", "scan"]).code(1).prints("password is wrong");
    cluster.client(1, &[&cluster.tls_option("operator"), "user", "password", "root", "new"]).ok();
    client(&["--user=root:new", "scan"]).ok();
}
