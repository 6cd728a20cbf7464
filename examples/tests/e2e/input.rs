//! Options, files and scripts in the forms that people and their editors produce.

use std::fs;

use raft_net_tcp::{BackupError, BackupInfo, Tls};
use rustls::client::verify_server_name;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::server::ParsedCertificate;

use crate::command_line::shell;
use crate::support::{Cluster, run, run_program};

#[test]
fn lists_may_have_spaces_and_a_trailing_comma() {
    let cluster = Cluster::start(1);
    shell(&cluster, &format!("RAFT_PEERS=' 1 = {}, ' client put 1 1", cluster.address(1))).code(0);
    shell(&cluster, "server 1 --print-config --etcd-advertise 'http://a:1, http://b:1,' --assume-stopped '2, 3,'")
        .code(0);
    shell(&cluster, "RAFT_PEERS= server 1").code(2).logs("the list is empty");

    shell(&cluster, "server certs tls --hosts 'a.example, b.example,' --hosts '*.c.example, ::2'").code(0);
    let certificate = CertificateDer::from_pem_file(cluster.dir.path().join("tls/server-1.pem")).unwrap();
    for name in ["a.example", "b.example", "any.c.example", "::2"] {
        verify_server_name(&ParsedCertificate::try_from(&certificate).unwrap(), &name.try_into().unwrap()).unwrap();
    }
    shell(&cluster, "server certs tls --hosts 'a.example b.example'").code(2).logs("with commas");
}

#[test]
fn a_flag_takes_the_usual_words_for_true_and_false() {
    let cluster = Cluster::new(1);
    // These two options contradict each other, and the missing certificate is only noticed if they don't.
    let start = |value: &str| shell(&cluster, &format!("RAFT_CLIENT_PLAIN={value} server 1 --client-tls missing.pem"));
    for value in ["True", "1", "yes", "ON"] {
        start(value).code(1).logs("--client-plain contradicts");
    }
    for value in ["False", "0", "no", "OFF"] {
        start(value).code(1).logs("missing.pem");
    }
    start("maybe").code(2).logs("not a boolean");
}

#[test]
fn ambiguous_options_are_refused_before_anything_is_created() {
    let cluster = Cluster::new(1);
    for (line, cause) in [
        ("server 1 --config <(echo 'data-dir = \"~/raft\"')", "only expanded by a shell"),
        ("RAFT_DATA_DIR='~/raft' server 1", "only expanded by a shell"),
        (r"RAFT_DATA_DIR=$'raft\r' server 1", "Windows line endings"),
        ("raftkv demo --data-dir=~/raft", "only expanded by a shell"),
        ("server certs '~/tls'", "only expanded by a shell"),
        ("client --tls=~/operator.pem status", "only expanded by a shell"),
        ("raftkv chain verify '~/backup'", "only expanded by a shell"),
        ("client --timeout 5M status", "minutes or months"),
        (r"server 1 --config <(printf '[cluster]\nservers = 1')", "no sections"),
        ("server 1 --config <(echo 'data-dir = [\"a\", \"b\"]')", "takes one value"),
        ("server 1 --config <(echo 'peers = []')", "the list for peers is empty"),
        ("server 1 --config <(echo 'cluster = 1.10')", "text in quotes"),
        (r#"server 1 --config <(printf 'data-dir = "a"\ndata_dir = "b"')"#, "set twice"),
    ] {
        shell(&cluster, line).code(2).logs(cause);
    }
    assert_eq!(fs::read_dir(cluster.dir.path()).unwrap().count(), 0);
}

#[test]
fn printed_options_can_be_read_back() {
    let cluster = Cluster::new(1);
    let line = "server 1 --print-config --data-dir e\u{301}t\u{a0}e > a.toml; server 1 --config a.toml --print-config";
    shell(&cluster, line).code(0).prints("data-dir = \"e\u{301}t\u{a0}e\"  # file");
}

#[test]
fn a_file_of_options_may_have_the_largest_id() {
    let line = "echo 'id = 18_446_744_073_709_551_615' > a.toml; server --config a.toml --print-config";
    shell(&Cluster::new(1), line).code(0).prints("id = \"18446744073709551615\"  # file");
}

#[test]
fn nothing_else_becomes_part_of_a_password_or_file_name() {
    let cluster = Cluster::start(1);
    for (line, cause) in [
        ("backup monday --timeout 5s", "--timeout is not possible here"),
        ("user add ann secret\u{1a}", "control character"),
    ] {
        cluster.script(1, &[], line).code(2).prints(cause);
    }
    let script = "user add root b'secret'  # C:\\ \\\nuser grant root root\nuser add ann #\nauth enable\n";
    cluster.script(1, &[], script).code(0);
    shell(&cluster, "client --user root:secret put 1 1").code(0);
    shell(&cluster, "client --user 'ann:#' auth status").code(1);
}

#[test]
fn a_backup_in_a_pipe_is_not_called_damaged() {
    let cluster = Cluster::start(1);
    shell(&cluster, "echo \"backup 'monday'  # weekly\" | client").code(0);
    shell(&cluster, "server 1 --data-dir new --restore <(cat monday)").code(1).logs("not a regular file");
    BackupInfo::verify(&cluster.dir.path().join("monday")).unwrap();
    let pipe = cluster.dir.path().join("pipe");
    run("mkfifo", pipe.to_str().unwrap());
    let error = BackupInfo::verify(&pipe).unwrap_err();
    assert!(matches!(error, BackupError::Io(_)) && error.to_string().contains("not a regular file"), "{error}");
}

#[test]
fn a_key_from_a_pipe_is_read_only_once() {
    let mut cluster = Cluster::new(1);
    cluster.create_certificates(0);
    let (reader, mut writer) = std::io::pipe().unwrap();
    std::io::copy(&mut fs::File::open(cluster.certificates().join("operator.key")).unwrap(), &mut writer).unwrap();
    drop(writer);
    let key = format!("/dev/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&reader));
    let tls = Tls::from_paths(&cluster.certificates().join("operator.pem"), Some(key.as_ref()), None).unwrap();
    tls.reload().unwrap();
}

#[test]
fn an_error_in_a_script_names_its_line() {
    let cluster = Cluster::start(1);
    let script = "# a comment\n\nput 1 1\ncas 1 2 3\nput 2 {\n";
    let lines = cluster.script(1, &["--keep-going"], script).lines();
    assert_eq!(Vec::from_iter(lines.iter().map(|line| line["line"].as_u64())), [None, Some(4), Some(5)]);
    let ran = cluster.script(1, &["--keep-going", "-o", "repr"], script);
    ran.logs("line 4: cas: the value was not changed").logs("line 5: a command must fit on one line");
    shell(&cluster, "client < /dev/zero").code(2).logs("line 1 is too long: the limit is 16 MiB");
}

#[test]
fn the_demo_refuses_a_line_in_another_encoding() {
    let script = b"put 'city' 'Z\xfcrich'\nscan --count  # nothing\nservers  # all\nkill 9\n";
    let ran = run_program(Cluster::new(1).demo_command().args(["--servers=1", "--timeout=60s"]), script).code(1);
    ran.prints("\n0  (server 1")
        .logs("line 1: this line is not UTF-8")
        .logs("line 4: no server 9")
        .logs("2 of the commands");
}

#[test]
fn a_failed_login_points_out_quotes_in_the_password() {
    let cluster = Cluster::start(1);
    cluster.script(1, &[], "user add root secret\nuser grant root root\nauth enable\n").code(0);
    shell(&cluster, "client --user root:‘secret’ get 1").code(1).logs("count as part of the name or password");
}

#[test]
fn a_transaction_may_have_exactly_as_many_operations_as_the_limit() {
    let cluster = Cluster::storing(1, "'guard'", "1");
    let puts = |count| Vec::from_iter((0..count).map(|key| format!("put {key} 0"))).join("; ");
    // A comparison with a number needs a second check.
    for start in ["txn", "txn if 'guard' == 1 then"] {
        let applied = cluster.script(1, &[], &format!("{start} {}", puts(4096))).ok();
        assert_eq!(applied["result"].as_array().unwrap().len(), 4096);
    }
    for line in [format!("txn {}", puts(4097)), format!("txn if exists 1 then {} else get 1", puts(4096))] {
        assert_eq!(
            cluster.script(1, &[], &line).code(2).error(),
            "the transaction has too many operations: the limit is 4096"
        );
    }
}

#[test]
fn a_long_line_is_refused_with_the_limit_of_the_store() {
    let cluster = Cluster::start(1);
    let text = |bytes: usize| format!("'{}'", "a".repeat(bytes));
    cluster.script(1, &[], &format!("put 1 {}", text(3 << 19))).ok();
    // The lines that end in `?` would give a syntax error if the client parsed them to their end.
    for (line, limit) in [
        (format!("put 1 {}", text(4 << 20)), "1.5 MiB for a value"),
        (format!("put 1 [{}?", "1,".repeat(600_000)), "1.5 MiB for a value"),
        (format!("txn {}?", format!("put 1 {}; ", text(1 << 20)).repeat(2)), "the limit is 2 MiB"),
        (format!("txn if {}?", format!("1 == {} and ", text(1 << 20)).repeat(2)), "the limit is 2 MiB"),
    ] {
        let error = cluster.script(1, &[], &line).code(1).error();
        assert!(error.contains(limit), "{error}");
    }
}
