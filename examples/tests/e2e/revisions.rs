//! The commands of `client` for revisions, ranges, expiry and transactions.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::{Cluster, ProgramOutput, wait_until};

/// Runs the lines that begin with `> `. The others are the expected output.
#[track_caller]
fn replay(cluster: &Cluster, transcript: &str) -> ProgramOutput {
    let lines = transcript.trim().lines().map(|line| format!("{}\n", line.trim_start()));
    let (commands, expected): (Vec<String>, Vec<String>) = lines.partition(|line| line.starts_with("> "));
    let script: String = commands.iter().map(|line| &line[2..]).collect();
    let ran = cluster.script(1, &["-o", "repr", "--keep-going"], &script);
    assert_eq!(ran.stdout, expected.concat(), "{}", ran.stderr);
    ran
}

#[test]
fn earlier_values_can_be_read_until_they_are_compacted() {
    let cluster = Cluster::start(1);
    let transcript = "
        > txn put 'a' 1; put 'b' [2]
        success
        success
        > put 'a' 3
        success
        > del 'a'
        success
        > history 'a'
        revision 2: put 'a' 1
        revision 3: put 'a' 3
        revision 4: del 'a'
        > get 'a' --at 3 --details
        3  (created 2, modified 3, version 2)
        > get 'a' --at 1
        KEY_DOES_NOT_EXIST
        > scan --at 2
        'a': 1
        'b': [2]
        > get 'a' --at 5
        > compact 4
        success
        > compact 3
        already compacted
        > get 'a' --at 3
        > watch 'a' --from 3
        > history 'a'
        revision 3: put 'a' 3
        revision 4: del 'a'
        > history 'b'
        revision 2: put 'b' [2]";
    let ran = replay(&cluster, transcript).code(1).logs("the newest one is 4").logs("compacted: the oldest one is 4");
    ran.logs("the watch has fallen behind the history").logs("the changes before revision 4 have been compacted");
    let summary = cluster.client(1, &["history"]).ok();
    assert_eq!([&summary["oldest"], &summary["revision"], &summary["limit"]], [4, 4, 4 << 20]);
    cluster.server(1).send("print blockchain");
    wait_until("the blocks", || cluster.server(1).output().iter().any(|line| line.ends_with(") compact 4")));
}

#[test]
fn ranges_are_sorted_counted_and_deleted() {
    let transcript = "
        > txn put 'j/b' 1; put 'j/c' 3; put 'k' 0
        success
        success
        success
        > put 'j/a' 2
        success
        > scan 'j/' --count
        3
        > scan 'j/' 2 --reverse
        'j/c': 3
        'j/b': 1
        > scan 1 --sort created --reverse --details
        'j/a': 2  (created 3, modified 3, version 1)
        > scan --start 'j/b' --end 'k' --sort value
        'j/b': 1
        'j/c': 3
        > del 'j/a' --end 'j/b'
        deleted 1 key
        > del 'j/' --prefix
        deleted 2 keys
        > scan
        'k': 0";
    replay(&Cluster::start(1), transcript).code(0);
}

#[test]
fn a_transaction_takes_one_branch_and_is_undone_by_an_error() {
    let transcript = "
        > txn if missing 'a' then put 'a' 1; get 'a' else get 'a'
        then:
        success
        1
        > txn if 'a' == 1.0 and version 'a' > 1 then del 'a' else get 'a'; del 'b'
        else:
        1
        KEY_DOES_NOT_EXIST
        > txn if modified 'a' != 2 then del 'a'
        > txn del 'a'; put 'b' 2 --lease ff
        > scan
        'a': 1";
    replay(&Cluster::start(1), transcript).code(1).logs("a condition does not hold").logs("00ff does not exist");
}

#[test]
fn a_missing_string_points_to_its_bytes_and_the_reverse() {
    let cluster = Cluster::start(1);
    cluster.script(1, &[], "put b'k' 1\nput 's' 2\n").code(0);
    for command in ["get 'k'", "del 'k'", "cas 'k' 1 2", "history 'k'", "scan 'k'"] {
        cluster.client(1, &["-o", "repr", command]).logs(" b'k'").logs("a string and bytes are different keys");
    }
    assert!(cluster.client(1, &["get b's'"]).ok()["hint"].as_str().unwrap().starts_with("the key 's' exists"));
    assert_eq!(cluster.client(1, &["-o", "repr", "get 'other'"]).stderr, "");
}

#[test]
fn keys_end_with_their_time_or_their_lease() {
    let cluster = Cluster::start(1);
    let run = |line: String| cluster.client(1, &[&line]).ok();
    let id = run("lease grant 1h".into())["result"].as_str().unwrap().to_owned();
    run(format!("put 'leased' 1 --lease {id}"));
    let start = Instant::now();
    run("put 'brief' 1 --ttl 500ms".into());
    assert!(run("get 'brief' --at 3".into())["expires"].is_string());
    assert_eq!(cluster.client(1, &["watch 'brief' --from 4 --limit 1"]).code(0).lines()[0]["event"], "del");
    assert!(start.elapsed() >= Duration::from_millis(500));

    run(format!("lease renew {id}"));
    let shown = run(format!("lease show {id}"));
    assert_eq!((&shown["keys"], &shown["ttl"]), (&json!(["'leased'"]), &json!(3600.0)));
    assert_eq!(run("lease list".into())["result"][0]["lease"], id);
    run(format!("lease revoke {id}"));
    assert_eq!(run("scan".into())["result"], json!([]));
    cluster.client(1, &["lease", "renew", &id]).code(1).prints("it may have expired");
}

#[test]
fn the_largest_value_can_be_written_read_and_watched() {
    let cluster = Cluster::start(3);
    let [first, second] = ["x", "y"].map(|letter| format!("'{}'", letter.repeat(3 << 19)));
    let script = format!("put 1 {first}\nput 1 {second}\nget 1\nscan\nhistory 1\nwatch 1 --from 2 --limit 1\n");
    let lines = cluster.script(1, &["--timeout=60s"], &script).code(0).lines();
    assert!(lines[2]["result"] == second && lines[3]["result"][0][1] == second);
    assert!(lines[4]["result"][0]["value"] == first && lines[4]["result"][1]["value"] == second);
    assert!(lines[5]["value"] == first);
    cluster.script(1, &["--timeout=60s"], &format!("put 1 '{}'", "x".repeat((3 << 19) + 1))).code(1).prints("1.5 MiB");
}

#[test]
fn k1_d17_the_longest_history_applies_within_the_lowest_quota_of_the_members() {
    let mut cluster = Cluster::new(3);
    let options = [(1, "--history-mib=20"), (3, "--quota-mib=48")];
    cluster.own_options = options.map(|(id, option)| (id, vec![option.into()])).into();
    cluster.start_all();
    cluster.client(1, &["put", "1", "1"]).ok();
    let limit = || cluster.client(1, &["history"]).ok()["limit"].clone();
    wait_until("the limit of server 3", || limit() == 12 << 20);
    cluster.client(1, &["--timeout=30s", "remove", "3"]).ok();
    wait_until("the limit of server 1", || limit() == 20 << 20);
}
