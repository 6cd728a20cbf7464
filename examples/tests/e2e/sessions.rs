//! Clients that keep running while the log goes back.

use crate::support::{Cluster, Process, run_program, wait_until};

#[test]
fn c6_a_running_client_loses_no_write_after_a_forced_recovery() {
    let mut cluster = Cluster::storing(3, "0", "0");
    cluster.converged();
    cluster.kill(1);
    let application = Process::start(cluster.client_command(1).arg("--timeout=30s"));
    application.send("put 'before' 1");
    wait_until("the first write", || !application.output().is_empty());
    (2..=3).for_each(|id| cluster.kill(id));
    run_program(cluster.server_command(1).arg("--force-new-cluster"), "").code(0);
    cluster.start_server(1);
    // Another process with the same client id opens the session that has the number of the lost one.
    cluster.script(1, &["--timeout=30s"], "put 'a' 1\nput 'b' 2\n").code(0);

    application.send("put 'after' 100");
    application.send("get 'after'");
    assert_eq!(application.answers()[2]["result"], "100");
}
