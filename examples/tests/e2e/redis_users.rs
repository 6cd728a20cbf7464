//! Users and permissions on the Redis port.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use raft_kv::users::Access;

use crate::support::Cluster;

/// The classes of all commands. The key `hidden` exists, and Ann may use the keys that begin with `own`.
const READS: &str = "get hidden; exists own hidden; mget own hidden; ttl hidden; pttl hidden; expiretime hidden; pexpiretime hidden; \
    getrange hidden 0 1; substr hidden 0 1; strlen hidden; lcs own hidden; touch hidden; type hidden; scan 0; scan 0 match h*; keys *; \
    keys *own*; randomkey; dbsize; getex hidden; copy hidden own replace";
const WRITES: &str = "set hidden 1; set hidden 1 ex 9; set hidden 1 pxat 1; setex hidden 9 1; psetex hidden 9 1; mset own 1 hidden 1; \
    del own hidden; unlink hidden; flushdb; flushall; copy own hidden replace; rename own hidden";
const READS_AND_WRITES: &str = "set hidden 1 get; set hidden 1 nx; incr hidden; incrby hidden 0; decr hidden; decrby hidden 0; \
    incrbyfloat hidden 0; expire hidden 9; pexpire hidden 9; expireat hidden 1; pexpireat hidden 1; persist hidden; cas hidden 7 1; \
    setnx hidden 1; msetnx own2 1 hidden 1; getset hidden 1; getdel hidden; getex hidden ex 9; append hidden 1; setrange hidden 0 1; \
    rename hidden own; renamenx hidden own2; renamenx own hidden";
const WATCHES: &str = "watch own hidden";
const WITHOUT_KEYS: &str = "multi; exec; discard; unwatch; move hidden 0; ping; echo 1; select 0; time; info; command count; config get *; client id; hello";
const WITHOUT_LOGIN: &str = "auth; quit";

#[test]
fn no_redis_command_reads_or_changes_a_key_without_permission() {
    let cluster = start();
    let all = [READS, WRITES, READS_AND_WRITES, WATCHES, WITHOUT_KEYS].join("; ");
    let table = replies(&cluster, "root", "command");
    assert!(table.contains("*10 $3 get"), "{table}");
    for name in table.split(" *10 ").skip(1).map(|entry| entry.split([' ', '|']).nth(1).unwrap()) {
        let mut lines = all.split("; ").chain(WITHOUT_LOGIN.split("; "));
        assert!(lines.any(|line| line.split(' ').next() == Some(name)), "add {name} to one of the classes");
    }
    for line in all.split("; ") {
        assert_eq!(exchange(&cluster, line), "-NOAUTH", "{line}");
    }
    for (users, lines) in [("ann writer", READS), ("ann reader", WRITES), ("ann reader writer", READS_AND_WRITES)] {
        for (user, line) in users.split(' ').flat_map(|user| lines.split("; ").map(move |line| (user, line))) {
            let script = format!("{line}; multi; {line}; exec; multi; set own 2; {line}; exec");
            let expected = "-NOPERM +OK +QUEUED -NOPERM +OK +QUEUED +QUEUED -NOPERM";
            assert_eq!(replies(&cluster, user, &script), expected, "{user}: {line}");
        }
    }
    assert_eq!(replies(&cluster, "ann", &format!("{WATCHES}; multi; exec")), "-NOPERM +OK -EXECABORT");
    let harmless = replies(&cluster, "ann", WITHOUT_KEYS);
    assert!(!harmless.contains("hidden") && harmless.contains("keys=0"), "{harmless}");
    assert_eq!(replies(&cluster, "reader", "dbsize; mget hidden own; ttl hidden"), ":2 *2 $1 7 $1 8 :-1");
}

#[test]
fn a_redis_user_has_its_own_keys_and_cursors() {
    let cluster = start();
    let pipeline = "set own1 1; set hidden 1; set own2 2; get own1; get hidden; get own2; keys own1*";
    assert_eq!(replies(&cluster, "ann", pipeline), "+OK -NOPERM +OK $1 1 -NOPERM $1 2 *1 $4 own1");
    let between_writes = "set own1 1; get hidden; get own1; getset hidden 1; set own2 2";
    assert_eq!(replies(&cluster, "ann", between_writes), "+OK -NOPERM $1 1 -NOPERM +OK");
    assert_eq!(replies(&cluster, "ann", &format!("mget {}hidden", "own ".repeat(1100))), "-NOPERM");

    let page = replies(&cluster, "ann", "scan 0 match own* count 2");
    let next = format!("scan {} match own*", page.split(' ').nth(2).unwrap());
    assert_eq!(replies(&cluster, "ann", &next), "*2 $1 0 *1 $4 own2");
    assert_eq!(replies(&cluster, "reader", &next), "-ERR");

    let changes = "get hidden; auth ann wrong; get hidden; auth ann secret; get hidden";
    assert_eq!(replies(&cluster, "root", changes), "$1 7 -WRONGPASS $1 7 +OK -NOPERM");
}

#[test]
fn a_redis_client_must_send_the_password_first() {
    let cluster = start();
    for (line, is_accepted) in [
        ("auth secret", true),
        ("auth default secret", true),
        ("hello 3 auth default secret setname me", true),
        ("auth wrong", false),
        ("auth secre", false),
        ("auth other secret", false),
        ("hello 3", false),
        ("hello 4 auth default secret", false),
        ("hello 3 auth default wrong setname me", false),
    ] {
        let replies = exchange(&cluster, &format!("{line}; get own"));
        assert_eq!([!replies.starts_with('-'), replies.ends_with("$1 8")], [is_accepted; 2], "{line}: {replies}");
    }
}

fn start() -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.redis = true;
    cluster.start_all();
    let mut earlier = connect(&cluster);
    earlier.write_all(b"mset hidden 7 own 8\r\n").unwrap();
    earlier.read_exact(&mut [0; 5]).unwrap();
    assert_eq!(exchange(&cluster, "auth x; auth default x; auth other x"), "-ERR +OK -WRONGPASS");
    cluster.enable_users(&[
        ("ann", Access::ReadWrite, "own"),
        ("default", Access::Read, "own"),
        ("reader", Access::Read, ""),
        ("writer", Access::Write, ""),
    ]);
    assert_eq!(finish(earlier, "get hidden; del hidden; info"), "-NOAUTH -NOAUTH -NOAUTH");
    cluster
}

fn replies(cluster: &Cluster, user: &str, script: &str) -> String {
    exchange(cluster, &format!("auth {user} secret; {script}")).strip_prefix("+OK ").unwrap().into()
}

fn exchange(cluster: &Cluster, script: &str) -> String {
    finish(connect(cluster), script)
}

fn connect(cluster: &Cluster) -> TcpStream {
    TcpStream::connect(("127.0.0.1", cluster.redis_port(1))).unwrap()
}

/// Sends the commands as one pipeline. Returns the lines of the replies, and of each error only its code.
fn finish(mut socket: TcpStream, script: &str) -> String {
    socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    socket.write_all(format!("{script}; quit; ").replace("; ", "\r\n").as_bytes()).unwrap();
    let text = std::io::read_to_string(socket).unwrap();
    let lines = text.strip_suffix("+OK\r\n").unwrap().lines();
    Vec::from_iter(lines.map(|line| if line.starts_with('-') { line.split(' ').next().unwrap() } else { line }))
        .join(" ")
}
