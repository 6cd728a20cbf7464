//! Watches of our own client that start before the history does (fault K1).

use crate::support::{Cluster, wait_until};

#[test]
fn k1_an_old_watch_continues_after_a_restart_unless_it_has_missed_a_change() {
    let mut cluster = Cluster::start_with(1, &["--history-mib=1"]);
    // These are the revisions 2 to 6, and the expiry follows.
    let script = "put 'quiet' 1\nput 'expired' 1 --ttl 1h\nput 'brief' 1\ndel 'brief'\nput 'expired' 1 --ttl 1ms\n";
    cluster.script(1, &[], script).code(0);
    wait_until("the expiry", || cluster.client(1, &["history"]).ok()["revision"] == 7);
    let large = format!("put 'other' '{}'\n", "v".repeat(300_000)).repeat(4);
    wait_until("the history to lose these revisions", || {
        cluster.script(1, &[], &large).code(0);
        cluster.client(1, &["history"]).ok()["oldest"].as_u64().unwrap() > 8
    });
    cluster.client(1, &["--timeout=60s", "snapshot"]).ok();
    cluster.kill(1);
    cluster.start_all();
    cluster.script(1, &[], "put 'quiet' 2\nput 'brief' 2\nput 'expired' 2\n").code(0);

    let watch = |keys: &str, from: u64| cluster.client(1, &[&format!("watch {keys} --from {from} --limit 1")]);
    for (keys, from) in [("'quiet'", 4), ("'q' --prefix", 3), ("'brief'", 6), ("'expired'", 8)] {
        watch(keys, from).code(0).prints(r#""value":"2""#);
    }
    for (keys, from) in [("'quiet'", 2), ("'brief'", 4), ("'b' --prefix", 5), ("'expired'", 7)] {
        watch(keys, from).code(1).prints("the watch has fallen behind the history");
    }
}
