//! The build for Windows runs under Wine, beside two servers on Linux. `WINDOWS_RAFTKV` has the path of `raftkv.exe`.

use serde_json::Value;

use crate::support::{Cluster, free_ports, http, wait_for, wait_until};

/// The id of the server under Wine.
const WINDOWS: u16 = 3;

#[test]
#[ignore = "needs Wine and a build for Windows: .ci/full windows"]
fn a_server_under_wine_agrees_with_two_on_linux() {
    let mut cluster = Cluster::new(3);
    cluster.server_prefix = under_wine;
    cluster.create_certificates(0);
    cluster.options = vec!["--snapshot-mib=1", "--election-timeout-ms=1000"];
    let etcd_port = free_ports(1) + 1;
    cluster.own_options.insert(WINDOWS, vec![format!("--etcd-port={etcd_port}"), "--client-plain".into()]);
    cluster.start_all();

    // Its etcd port stores the key "a".
    wait_until("a put through the etcd port", || {
        let response = http(etcd_port, "POST /v3/kv/put", "", r#"{"key":"YQ==","value":"Yg=="}"#);
        response.and_then(std::io::read_to_string).is_ok_and(|text| text.starts_with("HTTP/1.1 200"))
    });

    // Each server is killed once, and misses some snapshots. Without 1 or 2, each write needs the server under Wine.
    for id in [1, WINDOWS, 2] {
        cluster.kill(id);
        write_some_mib(&cluster, id);
        cluster.start_server(id);
        check_equal_and_intact(&cluster);
    }

    // It loses its disk, gets a snapshot, and votes again.
    cluster.kill(WINDOWS);
    cluster.delete_files(WINDOWS);
    cluster.start_server(WINDOWS);
    wait_until("the rejoin", || status_under_wine(&cluster)["ready"] == true);
    cluster.kill(1);
    write_some_mib(&cluster, 0);
    cluster.start_server(1);
    check_equal_and_intact(&cluster);
    cluster.assert_stored("--timeout=30s", (0..=3).map(|round| (round, round)));
}

fn under_wine(id: u16) -> Vec<String> {
    if id != WINDOWS {
        return Vec::new();
    }
    // The program for Linux becomes `$0`, which the shell does not pass on.
    ["sh", "-c", r#"exec wine "$WINDOWS_RAFTKV" "$@""#].map(String::from).into()
}

/// Stores `round` as a key and as its value, and then enough for new segments and a snapshot.
fn write_some_mib(cluster: &Cluster, round: u16) {
    let large_puts = format!("put 'large' '{}'\n", "x".repeat(100_000)).repeat(40);
    cluster.script(1, &[], &format!("put {round} {round}\n{large_puts}")).code(0);
}

/// All chains and states have equal hashes. The server under Wine has a snapshot, and a new scrub finds no damage.
fn check_equal_and_intact(cluster: &Cluster) {
    cluster.converged();
    cluster.client(1, &["hash"]).ok();
    wait_until("a snapshot", || {
        let mut files = std::fs::read_dir(cluster.server_dir(WINDOWS)).unwrap();
        files.any(|file| file.unwrap().file_name().to_string_lossy().starts_with("snapshot-"))
    });

    // The remark has the time in seconds. At its default rate, a scrub of these files takes longer than one.
    let last_scrub = || {
        let remarks = status_under_wine(cluster)["remarks"].as_array()?.clone();
        remarks.into_iter().find(|remark| remark.to_string().contains("scrub: no damage"))
    };
    let before = wait_for("the scrub after the start", last_scrub);
    cluster.client(1, &["scrub"]).ok();
    wait_until("another scrub", || last_scrub().is_some_and(|remark| remark != before));
    let server = cluster.server(WINDOWS);
    for word in ["damaged", "repair", "ERROR"] {
        assert_eq!(server.log_line_count(word), 0, "{word}: {server:#?}");
    }
}

fn status_under_wine(cluster: &Cluster) -> Value {
    cluster.statuses().into_iter().find(|status| status["server"] == WINDOWS).unwrap_or_default()
}
