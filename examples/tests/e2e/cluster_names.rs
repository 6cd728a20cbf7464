//! Names that an environment file has spoiled. A new cluster refuses them, and an existing one keeps them.

use crate::command_line::shell;
use crate::support::{Cluster, run_program};

#[test]
fn a_new_cluster_refuses_a_spoiled_name() {
    let cluster = Cluster::new(1);
    for name in ["", "\"orders\"", "'orders'", "“orders”", "orders\r", "a\nb", " orders", "orders "] {
        let refused = run_program(cluster.server_command(1).env("RAFT_CLUSTER", name), "exit\n").code(1);
        refused.logs(&format!("can't have the name {name:?}")).logs("RAFT_CLUSTER");
    }
    assert!(!cluster.data_dir().exists());
    run_program(cluster.server_command(1).arg("--cluster=our orders"), "exit\n").code(0);
}

#[tokio::test]
async fn only_an_existing_cluster_keeps_a_spoiled_name() {
    const NAME: &str = "--cluster='orders'";
    let mut cluster = Cluster::new(1);
    cluster.options = vec![NAME, "--join"];
    cluster.start_server(1);
    assert!(cluster.client(1, &[NAME, "init"]).code(2).error().contains("can't have the name"));

    // The library takes any name.
    let mut options = raft_net_tcp::ClientOptions::default();
    options.cluster = "'orders'".into();
    options.deadline = crate::support::DEADLINE;
    assert!(raft_net_tcp::Client::new([(1, cluster.address(1))], options).operator().init().await.unwrap());

    cluster.options = vec![NAME];
    cluster.start_server(1);
    cluster.client(1, &[NAME, "put", "1", "1"]).ok();
    assert_eq!(cluster.client(1, &[NAME, "init"]).ok()["created"], false);
    for command in ["get 1", "status"] {
        shell(&cluster, &format!(r"RAFT_CLUSTER=$'orders\r' client {command}"))
            .logs(r#"this client's --cluster is "orders\r" (--cluster comes from RAFT_CLUSTER"#);
    }
}
