//! A server logs where it founds a cluster, and a cluster that grew from one server isn't founded again (fault M12).

use raft_core::NodeId;
use raft_core::error::{Fault, Refusal, StartError};

use crate::support::{Cluster, Process, program, run_program, wait_until};

#[test]
fn a_server_logs_the_absolute_path_of_a_new_cluster() {
    let cluster = Cluster::new(1);
    let start = || Process::start(cluster.server_command(1).arg("--data-dir=relative").current_dir(&cluster.dir));
    let server = start();
    let dir = cluster.dir.path().canonicalize().unwrap().join("relative").join("server-1");
    server.wait_for_log(&format!("created a new cluster in {}", dir.display()));
    cluster.client(1, &["put", "'a'", "1"]).ok();
    drop(server);

    let server = start();
    server.wait_for_log("leader of term");
    assert_eq!(server.log_line_count("created a new cluster"), 0);
}

#[test]
fn m12_a_single_server_grows_only_after_a_restart_with_join_or_a_longer_list() {
    for cure in ["--join", "--servers=2"] {
        let mut cluster = Cluster::with_spare_ports(1, 2);
        (1..=2).for_each(|id| cluster.start_server(id));
        cluster.client(1, &["put", "'a'", "1"]).ok();
        let add = ["add", "2", &cluster.address(2)];
        let error = cluster.client(9, &add).code(1).error();
        assert_eq!(error, Refusal::FoundsAlone { id: NodeId(1) }.to_string());
        assert!(error.contains("restart it with the option join (--join) or with a list"), "{error}");

        cluster.own_options.insert(1, vec![cure.into()]);
        cluster.start_server(1);
        let members = cluster.client(9, &add).ok();
        assert_eq!(members["result"][1]["standing"], "votes", "{members}");
        cluster.converged();
    }
}

#[test]
fn m12_a_sole_founder_halts_and_keeps_its_files_when_its_former_cluster_addresses_it() {
    let mut cluster = Cluster::storing(3, "'a'", "1");
    cluster.converged();
    cluster.kill_all();

    // Server 1 loses its disk, and is started with a list of only itself.
    cluster.delete_files(1);
    cluster.own_options.insert(1, vec!["--servers=1".into()]);
    cluster.start_server(1);
    let ask_server_1 = |cluster: &Cluster, words: &[&str]| cluster.client(1, &[&["--servers=1"], words].concat());
    ask_server_1(&cluster, &["put", "'precious'", "100"]).ok();

    (2..=3).for_each(|id| cluster.start_server(id));
    let faults = [2, 3].map(|peer| Fault::OtherCluster { peer: NodeId(peer) }.to_string());
    wait_until("server 1 to halt", || faults.iter().any(|fault| cluster.server(1).log_line_count(fault) > 0));
    assert!(!ask_server_1(&cluster, &["--timeout=1s", "get", "'a'"]).status.success());
    assert!(!ask_server_1(&cluster, &["--timeout=1s", "put", "'a'", "2"]).status.success());
    assert_eq!(cluster.client(1, &["get", "'a'"]).ok()["result"], "1");

    // It doesn't serve after a restart either, but the operator can still save its writes.
    let dir = cluster.server_dir(1);
    let is_marker = |file: std::fs::DirEntry| file.file_name().to_string_lossy().starts_with("rejoining");
    wait_until("the marker", || dir.read_dir().unwrap().flatten().any(is_marker));
    cluster.kill_all();
    run_program(&mut cluster.server_command(1), "").code(1).logs(&StartError::OtherCluster.to_string());
    run_program(program("chain").arg("export").arg(&dir), "").code(0).prints("precious");
}
