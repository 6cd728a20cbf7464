//! Without TLS, a server refuses the other users of its machine (fault N11). Only root can start a process of another
//! user, so these tests do nothing otherwise.

#![cfg(target_os = "linux")]

use std::process::Command;

use raft_net_tcp::HandshakeRefusal;
use rustix::process::geteuid;

use crate::support::{Cluster, ProgramOutput, run_program};

#[test]
fn n11_only_the_user_of_the_server_and_root_can_use_its_port() {
    if !geteuid().is_root() {
        return;
    }
    let mut cluster = Cluster::new(1);
    cluster.server_prefix = |_| as_user(OWNER);
    cluster.start_server(1);
    client_as(&cluster, OWNER, &["put", "'a'", "1"]).ok();

    let refusal = HandshakeRefusal::OtherUser.to_string();
    for words in [&["get", "'a'"][..], &["del", "'a'"], &["init"]] {
        client_as(&cluster, OTHER, words).code(1).prints(&refusal);
    }
    cluster.server(1).wait_for_log(&refusal);
    assert_eq!(cluster.client(1, &["get", "'a'"]).ok()["result"], "1");
}

#[test]
fn n11_tls_or_the_option_insecure_lets_other_users_in() {
    if !geteuid().is_root() {
        return;
    }
    let insecure = Cluster::start_with(1, &["--insecure"]);
    client_as(&insecure, OTHER, &["put", "'a'", "1"]).ok();

    let mut with_tls = Cluster::new(1);
    with_tls.create_certificates(0);
    with_tls.start_server(1);
    client_as(&with_tls, OTHER, &["put", "'a'", "1"]).ok();
}

#[test]
fn n11_a_server_does_not_connect_to_another_user_at_the_address_of_a_member() {
    if !geteuid().is_root() {
        return;
    }
    let mut cluster = Cluster::new(2);
    cluster.server_prefix = |id| as_user(if id == 1 { OWNER } else { OTHER });
    cluster.own_options.insert(2, vec!["--insecure".into()]);
    // Each user creates a directory in this one.
    std::fs::create_dir_all(cluster.data_dir()).unwrap();
    cluster.peers = vec![cluster.peers_option(&[1, 2])];
    (1..=2).for_each(|id| cluster.start_server(id));

    let refusal = HandshakeRefusal::OtherUser.to_string();
    cluster.server(1).wait_for_line(&["cannot connect to server 2", &refusal]);
    cluster.server(2).wait_for_line(&["cannot connect to server 1", &refusal]);
    assert_eq!(cluster.server(1).log_line_count("is connected"), 0);
}

fn client_as(cluster: &Cluster, user: u32, words: &[&str]) -> ProgramOutput {
    let client = cluster.client_command(1);
    let prefix = as_user(user);
    let mut command = Command::new(&prefix[0]);
    run_program(command.args(&prefix[1..]).arg(client.get_program()).args(client.get_args()).args(words), "")
}

/// Returns the words that run a program as this user. It keeps root's access to files, such as the program itself.
fn as_user(user: u32) -> Vec<String> {
    let words = format!("setpriv --reuid={user} --inh-caps=+dac_override --ambient-caps=+dac_override");
    words.split(' ').map(String::from).collect()
}

const OWNER: u32 = 65533;
const OTHER: u32 = 65534;
