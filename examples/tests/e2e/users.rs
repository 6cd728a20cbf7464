//! The commands of `client` for users, as docs/store/users.md describes them.

use crate::support::{Cluster, program, run_program, wait_until};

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
fn the_client_explains_an_empty_or_misplaced_password() {
    let cluster = Cluster::start(1);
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

#[test]
fn the_log_and_the_chain_name_the_callers_but_no_password() {
    let mut cluster = Cluster::start(1);
    cluster.script(1, &[], SETUP).code(0);
    cluster.client(1, &["put", "b'jobs/1'", "1"]).code(1);
    cluster.client(1, &["--user=root:a wrong password", "scan"]).code(1);
    cluster.client(1, &["--user=a misplaced password:root", "scan"]).code(1);
    cluster.client(1, &["--user=root:a long password", "auth", "disable"]).ok();
    for line in [
        r#"users: user add "root", sent by an anonymous client, in block"#,
        r#"a login of user "root" from 127.0.0.1:"#,
        "a login of an unknown user",
        r#"users: auth disable, sent by a token of "root""#,
    ] {
        cluster.server(1).wait_for_log(line);
    }
    assert_eq!(cluster.server(1).log_line_count("password"), 0);

    cluster.kill(1);
    let export = run_program(program("chain").arg("export").arg(cluster.server_dir(1)), "").code(0);
    let blocks = export.logs("may have been denied").lines();
    let requests = blocks.iter().filter_map(|block| block["transactions"].as_array()).flatten();
    let puts: Vec<_> = requests.filter(|request| request["operation"] == "put").collect();
    assert!(puts[0]["caller"].as_str().unwrap().starts_with(r#"a token of "root""#), "{puts:?}");
    assert_eq!(puts[1]["caller"], "an anonymous client");
}

#[test]
fn a_name_with_control_characters_is_printed_as_a_literal_that_commands_accept() {
    const NAME: &str = r"'intruder\r\x1b[2K\x9bada\nbob'";
    let mut cluster = Cluster::start(1);
    cluster
        .script(1, &[], &format!("user add ada\nuser add {NAME}\nrole add {NAME}\nuser grant {NAME} {NAME}"))
        .code(0);
    let text = |command: &str| cluster.client(1, &["-o", "repr", command]).code(0).stdout;
    assert_eq!(text("user list"), format!("ada\n{NAME}\n"));
    assert_eq!(text("role list"), format!("{NAME}\n"));
    assert_eq!(text(&format!("user show {NAME}")), format!("{NAME}\n"));

    let json = cluster.client(1, &["role list"]).prints(r"intruder\r\u001b[2K\u009bada\nbob");
    assert_eq!(json.ok()["result"][0], "intruder\r\x1b[2K\u{9b}ada\nbob");
    cluster.client(1, &["-o", "repr", "compact a\x1b[2K"]).code(2).logs(r"a\u001b[2K is not");
    cluster.kill(1);
    let exported = run_program(program("chain").arg("show").arg(cluster.server_dir(1)), "").prints("intruder").stdout;
    assert!(!exported.contains(['\r', '\x1b', '\u{9b}']) && !exported.contains("\nbob"), "{exported:?}");
}

#[test]
fn a_password_has_at_most_72_bytes() {
    let cluster = Cluster::start(1);
    let longest = "é".repeat(36);
    for verb in ["add", "password"] {
        cluster.script(1, &[], &format!("user {verb} root '{longest}x'\n")).code(2).prints("the limit is 72 bytes");
    }
    cluster.script(1, &[], &format!("user add root '{longest}'\nuser grant root root\nauth enable\n")).code(0);
    cluster.script(1, &[], &format!("auth login root '{longest}'\n")).code(0);
    cluster.script(1, &[], &format!("auth login root '{longest}x'\n")).prints("the password is wrong");
}
