//! `client init` creates the cluster of servers that have `--join` from their first start.

use crate::support::{Cluster, Process, run_program};

fn waiting(mut cluster: Cluster) -> Cluster {
    cluster.options = vec!["--join"];
    (1..=3).for_each(|id| cluster.start_server(id));
    cluster
}

#[test]
fn only_an_operator_can_init_and_may_repeat_it() {
    let mut cluster = Cluster::new(3);
    cluster.create_certificates(1);
    let mut cluster = waiting(cluster);
    // The files remember the option.
    cluster.options.clear();
    cluster.start_server(1);
    cluster.server(1).wait_for_log("run init");

    cluster.tls = false;
    run_program(cluster.client_command(1).arg(cluster.tls_option("client-1")).arg("init"), "").code(1);
    cluster.tls = true;
    assert_eq!(cluster.client(1, &["init"]).ok()["created"], true);
    cluster.client(1, &["put", "'a'", "1"]).ok();
    assert_eq!(cluster.client(1, &["init"]).ok()["created"], false);
    assert_eq!(cluster.client(1, &["get", "'a'"]).ok()["result"], "1");
}

#[test]
fn m12_concurrent_clients_with_short_lists_init_one_cluster() {
    let cluster = waiting(Cluster::new(3));
    let clients = [1, 2, 3].map(|id| {
        let only_one = format!("--peers={id}=127.0.0.1:{}", cluster.base_port + id);
        Process::start(cluster.client_command(id).arg(only_one).arg("init"))
    });
    for client in clients {
        assert_eq!(client.answers()[0]["ok"], true);
    }
    cluster.client(1, &["put", "'a'", "1"]).ok();
    cluster.converged();
}

#[test]
fn m12_init_creates_no_cluster_beside_a_server_with_data() {
    let mut cluster = Cluster::storing(3, "'balance'", "100");
    cluster.converged();
    cluster.kill_all();
    cluster.options = vec!["--join"];
    for id in [1, 2] {
        cluster.delete_files(id);
        cluster.start_server(id);
    }

    let without_server_3 = ["--servers=2", "--timeout=5s", "init"];
    cluster.client(1, &without_server_3).code(1).prints("server 3 does not respond");
    cluster.start_server(3);
    cluster.client(1, &without_server_3).code(1).prints("server 3 belongs to a cluster");
    assert_eq!(cluster.client(1, &["init"]).ok()["created"], false);
    assert_eq!(cluster.statuses().iter().filter(|status| status["last"] == 0).count(), 2);
}
