//! A rolling upgrade from the last release with another protocol version.

use std::path::PathBuf;

use crate::support::{Cluster, built_programs};

#[test]
#[ignore = "needs the programs of that release: run .ci/upgrade"]
fn servers_are_upgraded_one_after_the_other() {
    let previous = PathBuf::from(std::env::var_os("PREVIOUS_PROGRAMS").expect("set by .ci/upgrade"));
    let mut cluster = Cluster::new(3);
    cluster.programs = previous.clone();
    (1..=3).for_each(|id| cluster.start_server(id));
    cluster.client(1, &["put", "'a'", "0"]).ok();
    for upgraded in 1..=3 {
        cluster.kill(upgraded);
        cluster.programs = built_programs();
        cluster.start_server(upgraded);
        cluster.converged();
        // Clients of both versions work with servers of both versions.
        let number = upgraded.to_string();
        cluster.client(1, &["--timeout=30s", "put", "'a'", &number]).ok();
        cluster.programs = previous.clone();
        assert_eq!(cluster.client(2, &["--timeout=30s", "get", "'a'"]).ok()["result"], number);
        cluster.programs = built_programs();
        if upgraded == 1 {
            cluster.client(9, &["transfer", "1"]).prints("upgrade the older side");
        }
    }
    cluster.client(9, &["--timeout=30s", "transfer", "2"]).ok();
    assert_eq!(cluster.leader(), 2);
}
