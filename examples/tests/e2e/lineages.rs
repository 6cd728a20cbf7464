//! Servers of different lineages (faults M12, M13), and with different settings (fault N10).

use crate::support::{Cluster, run_program, wait_for};
use crate::verdict::DEGRADED;

#[test]
fn m12_two_wiped_servers_create_no_cluster_beside_the_one_with_data() {
    let mut cluster = Cluster::storing(3, "'balance'", "100");
    cluster.converged();
    cluster.kill_all();
    cluster.start_server(1);
    for id in [2, 3] {
        cluster.delete_files(id);
        cluster.start_server(id);
    }
    for id in [2, 3] {
        cluster.server(id).wait_for_log("server 1 has the data of this cluster");
    }
    // On a busy machine, the last attempt of the client may time out instead. No get may succeed.
    wait_for("the report that there is no leader", || {
        let error = cluster.client(1, &["--timeout=4s", "get", "'balance'"]).code(3).error();
        error.contains("there is no leader").then_some(())
    });

    // The empty servers need not be erased again.
    cluster.kill_all();
    run_program(cluster.server_command(1).arg("--force-new-cluster"), "").code(0);
    (1..=2).for_each(|id| cluster.start_server(id));
    cluster.client(9, &["--timeout=30s", "add", "2", &format!("127.0.0.1:{}", cluster.base_port + 2)]).ok();
    assert_eq!(cluster.client(1, &["get", "'balance'"]).ok()["result"], "100");
}

#[test]
fn m13_a_survivor_and_the_old_servers_refuse_each_other_and_keep_their_writes() {
    let mut cluster = Cluster::storing(3, "'a'", "1");
    cluster.converged();
    cluster.kill(1);
    for target in ["2", "3", "2", "3"] {
        cluster.client(9, &["transfer", target]); // The old servers reach a higher term.
    }
    cluster.client(1, &["--timeout=30s", "put", "'old'", "2"]).ok();
    cluster.kill_all();
    run_program(cluster.server_command(1).arg("--force-new-cluster"), "").code(0);
    cluster.start_server(1);
    cluster.client(1, &["put", "'precious'", "100"]).ok();
    cluster.kill(1);

    (2..=3).for_each(|id| cluster.start_server(id));
    assert_eq!(cluster.client(1, &["--timeout=30s", "get", "'old'"]).ok()["result"], "2");
    cluster.start_server(1);
    cluster.server(1).wait_for_log("is refused: it belongs to another lineage");
    let status = || cluster.client(1, &["-o", "repr", "status"]);
    let status =
        wait_for("a refusal", || Some(status()).filter(|status| status.stdout.contains("server 1 is refused")));
    status.code(DEGRADED).prints("different lineages");
    (2..=3).for_each(|id| cluster.kill(id));
    assert_eq!(cluster.client(1, &["get", "'precious'"]).ok()["result"], "100");
}

#[test]
fn n10_a_forgotten_number_of_servers_is_named_with_both_values() {
    let mut cluster = Cluster::new(5);
    cluster.start_server(3);
    cluster.options = vec!["--servers=3"];
    cluster.start_server(1);
    cluster.server(1).wait_for_log("\"initial members\" (1,2,3,4,5; this server: 1,2,3)");
    cluster.server(1).wait_for_log("--servers");
    cluster.server(3).wait_for_log("\"initial members\" (1,2,3; this server: 1,2,3,4,5)");
    for id in [1, 3] {
        assert_eq!(
            cluster.server(id).log_line_count("damaged") + cluster.server(id).log_line_count("lost its disk"),
            0
        );
    }

    // Its directory has no data, and need not be deleted.
    cluster.options.clear();
    [1, 2, 4, 5].into_iter().for_each(|id| cluster.start_server(id));
    cluster.client(1, &["--timeout=30s", "put", "'a'", "1"]).ok();

    // Once the cluster exists, the number no longer matters.
    cluster.options = vec!["--servers=3"];
    cluster.start_server(2);
    cluster.converged();

    // But a server reports a list that is too short or too long.
    cluster.server(2).wait_for_log("more than 3 servers: correct --servers");
    cluster.options = vec!["--servers=6"];
    cluster.start_server(2);
    cluster.server(2).wait_for_log("server 6 is listed, but is not a member: `add` it, or correct --servers");
    cluster.options = vec![format!("--peers=2=127.0.0.1:{}", cluster.base_port + 2).leak()];
    cluster.start_server(2);
    cluster.server(2).wait_for_log("server 1 is a member, but is not listed: correct --peers");
}

#[test]
fn n10_servers_with_leases_need_the_same_election_timeout() {
    let mut cluster = Cluster::new(2);
    for (id, timeout, drift) in [
        (1, "--election-timeout-ms=300", "--lease-drift-ms=20"),
        (2, "--election-timeout-ms=600", "--lease-drift-ms=40"),
    ] {
        cluster.options = vec![timeout, drift];
        cluster.start_server(id);
    }
    cluster.server(1).wait_for_log("(600ms; this server: 300ms)");
    cluster.server(1).wait_for_log("--election-timeout-ms");
}

#[test]
fn a7_a_higher_number_of_servers_creates_no_second_cluster() {
    let mut cluster = Cluster::new(3);
    cluster.options = vec!["--servers=1"];
    cluster.start_server(1);
    cluster.client(1, &["--servers=1", "--timeout=30s", "put", "'a'", "1"]).ok();
    cluster.kill(1);
    cluster.options.clear();
    (2..=3).for_each(|id| cluster.start_server(id));
    cluster.server(2).wait_for_log("waiting for server 1: start it. A new cluster needs all");
    assert!(!cluster.client(1, &["--timeout=1s", "put", "'a'", "2"]).status.success());
    cluster.start_server(1);
    cluster.server(2).wait_for_log("waiting to be added");
    assert_eq!(cluster.client(1, &["--timeout=30s", "get", "'a'"]).ok()["result"], "1");
}
