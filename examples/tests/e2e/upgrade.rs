//! The last release with another protocol version: its files and servers are refused, and stay untouched.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::support::{Cluster, built_programs, run_program};

#[test]
#[ignore = "needs the programs of that release: run .ci/upgrade"]
fn files_and_servers_of_the_previous_release_are_refused() {
    let previous = PathBuf::from(std::env::var_os("PREVIOUS_PROGRAMS").expect("set by .ci/upgrade"));
    let mut cluster = Cluster::new(3);
    cluster.programs = previous.clone();
    cluster.start_all();
    cluster.client(1, &["put", "'a'", "1"]).ok();
    cluster.kill(1);

    cluster.programs = built_programs();
    let before = contents(&cluster.server_dir(1));
    run_program(&mut cluster.server_command(1), "").code(1).logs("use the release that wrote it");
    assert!(contents(&cluster.server_dir(1)) == before, "the files have changed");
    cluster.client(1, &["--timeout=5s", "get", "'a'"]).prints("upgrade the older side");
    cluster.delete_files(1);
    cluster.start_server(1);
    cluster.server(1).wait_for_log("upgrade the older side");
    cluster.kill(1);

    cluster.programs = previous;
    assert_eq!(cluster.client(1, &["--timeout=30s", "get", "'a'"]).ok()["result"], "1");
}

fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = std::fs::read_dir(dir).unwrap().map(|file| file.unwrap().path()).filter(|path| !path.ends_with("LOCK"));
    paths.map(|path| (path.clone(), std::fs::read(path).unwrap())).collect()
}
