//! The Redis port, used by an independent client library, and with invalid input.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use redis::{Connection, RedisResult, cmd, pipe};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::support::{Cluster, DEADLINE, wait_for, wait_until};

pub fn cluster() -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.redis = true;
    cluster.start_all();
    cluster
}

pub fn connect(port: u16) -> RedisResult<Connection> {
    let client = redis::Client::open(format!("redis://127.0.0.1:{port}/"))?;
    let connection = client.get_connection_with_timeout(DEADLINE)?;
    connection.set_read_timeout(Some(DEADLINE))?;
    Ok(connection)
}

fn run_all_commands(connection: &mut Connection, name: &str) -> RedisResult<()> {
    let key = |what: &str| format!("{name}:{what}");
    let binary: Vec<u8> = (0..=255).collect();
    cmd("SET").arg(key("a")).arg(&binary).exec(connection)?;
    assert_eq!(cmd("GET").arg(key("a")).query::<Vec<u8>>(connection)?, binary);
    assert_eq!(cmd("GET").arg(key("none")).query::<Option<String>>(connection)?, None);
    cmd("MSET").arg(key("b")).arg("1").arg(key("c")).arg("2").exec(connection)?;
    let found: Vec<Option<String>> = cmd("MGET").arg(key("b")).arg(key("none")).arg(key("c")).query(connection)?;
    assert_eq!(found, [Some("1".into()), None, Some("2".into())]);
    assert_eq!(cmd("EXISTS").arg(key("a")).arg(key("none")).arg(key("a")).query::<u64>(connection)?, 2);
    assert_eq!(cmd("INCR").arg(key("b")).query::<i64>(connection)?, 2);
    assert_eq!(cmd("INCRBY").arg(key("new")).arg(-5).query::<i64>(connection)?, -5);
    let refused = cmd("INCR").arg(key("a")).query::<i64>(connection).unwrap_err().to_string();
    assert!(refused.contains("not an integer"), "{refused}");
    assert_eq!(cmd("CAS").arg(key("b")).arg("1").arg("9").query::<i64>(connection)?, 0);
    assert_eq!(cmd("CAS").arg(key("b")).arg("2").arg("9").query::<i64>(connection)?, 1);
    assert_eq!(cmd("CAS").arg(key("none")).arg("").arg("9").query::<i64>(connection)?, 0);
    assert_eq!(cmd("DEL").arg(key("c")).arg(key("none")).arg(key("new")).query::<i64>(connection)?, 2);

    // In a pipeline, each command sees the effects of the previous ones.
    let mut pipeline = pipe();
    for command in ["INCR", "INCR", "GET", "DEL", "GET"] {
        pipeline.cmd(command).arg(key("n"));
    }
    pipeline.cmd("CAS").arg(key("b")).arg("9").arg("10").cmd("GET").arg(key("b"));
    let piped: (i64, i64, String, i64, Option<String>, i64, String) = pipeline.query(connection)?;
    assert_eq!(piped, (1, 2, "2".into(), 1, None, 1, "10".into()));
    Ok(())
}

fn scan(connection: &mut Connection, pattern: &str, count: u32) -> RedisResult<Vec<String>> {
    let mut cursor = 0_u64;
    let mut found = Vec::new();
    loop {
        let mut scan = cmd("SCAN");
        scan.arg(cursor).arg("MATCH").arg(pattern).arg("COUNT").arg(count);
        let (next, keys): (u64, Vec<String>) = scan.query(connection)?;
        found.extend(keys);
        cursor = next;
        if cursor == 0 {
            return Ok(found);
        }
    }
}

#[test]
fn a_redis_client_can_use_any_server_and_continues_when_the_leader_is_killed() {
    let mut cluster = cluster();
    for id in 1..=3 {
        let mut connection = connect(cluster.redis_port(id)).unwrap();
        run_all_commands(&mut connection, &format!("s{id}")).unwrap();
    }
    let leader = cluster.leader();
    let followers: Vec<u16> = (1..=3).filter(|id| *id != leader).collect();
    let mut others: Vec<Connection> = followers.iter().map(|id| connect(cluster.redis_port(*id)).unwrap()).collect();
    let mut pipeline = pipe();
    (0..300).for_each(|n| _ = pipeline.cmd("SET").arg(format!("page:{n:03}")).arg(n));
    pipeline.exec(&mut others[0]).unwrap();
    let expected: Vec<String> = (0..300).map(|n| format!("page:{n:03}")).collect();
    assert_eq!(scan(&mut others[1], "page:*", 7).unwrap(), expected);
    assert_eq!(scan(&mut others[1], "p?ge:[01]*5", 1000).unwrap().len(), 20);
    // Each server sees the writes of the other, also under the next leader.
    cluster.kill(leader);
    for (number, connection) in others.iter_mut().enumerate() {
        let name = format!("later{number}");
        // On a busy machine, the election may take longer than the server waits. It then replies that nothing was done.
        wait_for("a write without the leader", || cmd("SET").arg("last").arg(&name).exec(connection).ok());
        run_all_commands(connection, &name).unwrap();
    }
    assert_eq!(cmd("GET").arg("last").query::<String>(&mut others[0]).unwrap(), "later1");
    let info: String = cmd("INFO").query(&mut others[0]).unwrap();
    let leader = cluster.leader();
    assert!(info.contains(&format!("raft_leader:{leader}\r\n")), "{info}");
    assert!(info.contains("\r\ndb0:keys="), "{info}");
    cluster.start_server((1..=3).find(|id| !followers.contains(id)).unwrap());
    cluster.converged();
}

#[test]
fn redis_transactions_are_atomic() {
    let cluster = cluster();
    let [mut one, mut other] = [1, 2].map(|id| connect(cluster.redis_port(id)).unwrap());
    cmd("SET").arg("balance").arg(100).exec(&mut one).unwrap();

    // Nothing is executed before `EXEC`.
    assert_eq!(cmd("MULTI").query::<String>(&mut one).unwrap(), "OK");
    assert_eq!(cmd("DECRBY").arg("balance").arg(10).query::<String>(&mut one).unwrap(), "QUEUED");
    assert_eq!(cmd("GET").arg("balance").query::<i64>(&mut other).unwrap(), 100);
    assert_eq!(cmd("DISCARD").query::<String>(&mut one).unwrap(), "OK");
    assert_eq!(cmd("GET").arg("balance").query::<i64>(&mut one).unwrap(), 100);

    // Each command sees the effects of the previous ones.
    let mut transfer = pipe();
    transfer.atomic().cmd("DECRBY").arg("balance").arg(10).cmd("INCRBY").arg("savings").arg(10);
    transfer.cmd("MGET").arg("balance").arg("savings").cmd("EXISTS").arg("savings").arg("none");
    transfer.cmd("SCAN").arg(0).cmd("DBSIZE").cmd("SET").arg("savings").arg(1).arg("NX");
    type Replies = (i64, i64, (i64, i64), i64, (u64, Vec<String>), i64, Option<String>);
    let replies: Replies = transfer.query(&mut one).unwrap();
    assert_eq!(replies, (90, 10, (90, 10), 1, (0, vec!["balance".into(), "savings".into()]), 2, None));

    // A command that cannot be queued prevents the others.
    cmd("MULTI").exec(&mut one).unwrap();
    cmd("SET").arg("balance").arg(0).exec(&mut one).unwrap();
    assert!(cmd("LPUSH").arg("list").arg(1).exec(&mut one).is_err());
    let refused = cmd("EXEC").exec(&mut one).unwrap_err();
    assert_eq!(refused.code(), Some("EXECABORT"), "{refused}");
    assert_eq!(cmd("GET").arg("balance").query::<i64>(&mut one).unwrap(), 90);

    // The size of a transaction is limited.
    cmd("MULTI").exec(&mut one).unwrap();
    let value = "v".repeat(900_000);
    let results = ["a", "b", "c"].map(|key| cmd("SET").arg(key).arg(&value).exec(&mut one));
    assert!(matches!(results, [Ok(()), Ok(()), Err(_)]), "{results:?}");
    assert!(cmd("EXEC").exec(&mut one).is_err());
    let unwatched: (String, String) =
        pipe().atomic().cmd("UNWATCH").cmd("SET").arg("a").arg(1).query(&mut one).unwrap();
    assert_eq!(unwatched, ("OK".into(), "OK".into()));

    // A write of a watched key prevents all commands.
    for (written, expected) in [("balance", None), ("savings", Some(("OK".to_owned(),)))] {
        cmd("WATCH").arg("balance").arg("none").exec(&mut one).unwrap();
        cmd("SET").arg(written).arg(7).exec(&mut other).unwrap();
        let set = |connection: &mut Connection| pipe().atomic().cmd("SET").arg("balance").arg(8).query(connection);
        assert_eq!(set(&mut one), Ok(expected));
        // `EXEC` also ends `WATCH`.
        assert_eq!(set(&mut one), Ok(Some(("OK".to_owned(),))));
    }
}

#[test]
fn set_stores_a_value_on_conditions_and_returns_the_old_one() {
    let cluster = cluster();
    let client = redis::Client::open(format!("redis://127.0.0.1:{}/?protocol=resp3", cluster.redis_port(1))).unwrap();
    let mut connection = client.get_connection().unwrap();
    let mut set = |value: &str, options: &[&str]| -> Option<String> {
        cmd("SET").arg("lock").arg(value).arg(options).query(&mut connection).unwrap()
    };
    assert_eq!(set("a", &["XX"]), None);
    assert_eq!(set("a", &["NX"]).as_deref(), Some("OK"));
    assert_eq!(set("b", &["nx"]), None);
    assert_eq!(set("b", &["NX", "GET"]).as_deref(), Some("a"));
    assert_eq!(set("c", &["XX"]).as_deref(), Some("OK"));
    assert_eq!(set("d", &["GET"]).as_deref(), Some("c"));
    assert_eq!(cmd("GET").arg("lock").query::<String>(&mut connection).unwrap(), "d");
}

#[test]
fn ordinary_clients_and_redis_clients_see_the_same_bytes() {
    let cluster = cluster();
    let mut connection = connect(cluster.redis_port(1)).unwrap();
    cmd("SET").arg("k").arg(b"v\xff").exec(&mut connection).unwrap();
    assert_eq!(cluster.client(1, &["get", "b'k'"]).ok()["result"], r"b'v\xff'");
    for (literal, expected) in [("b'x'", "x"), ("'text'", "text"), ("-12", "-12")] {
        cluster.client(1, &["put", "b'k'", literal]).ok();
        assert_eq!(cmd("GET").arg("k").query::<String>(&mut connection).unwrap(), expected);
    }
    assert_eq!(cmd("INCR").arg("k").query::<i64>(&mut connection).unwrap(), -11);
    assert_eq!(cluster.client(1, &["get", "b'k'"]).ok()["result"], "-11");
    cluster.client(1, &["put", "b'k'", "[1]"]).ok();
    let refused = cmd("GET").arg("k").query::<String>(&mut connection).unwrap_err();
    assert_eq!(refused.code(), Some("WRONGTYPE"), "{refused}");
    cluster.client(1, &["put", "'a str'", "1"]).ok();
    assert_eq!(scan(&mut connection, "*", 10).unwrap(), ["k"]);
    assert_eq!(cmd("DBSIZE").query::<u64>(&mut connection).unwrap(), 2);
}

#[test]
fn c1_each_increment_is_applied_once_while_leaders_are_killed() {
    let mut cluster = cluster();
    let stop = Arc::new(AtomicBool::new(false));
    let counted = Arc::new(AtomicU64::new(0));
    let ports: Vec<u16> = (1..=3).map(|id| cluster.redis_port(id)).collect();
    let counters: Vec<_> = (0..6)
        .map(|n| {
            let stop = Arc::clone(&stop);
            let counted = Arc::clone(&counted);
            let port = ports[n % 3];
            std::thread::spawn(move || {
                let mut seen = Vec::new();
                let mut unknown = 0;
                let mut connection = connect(port).ok();
                while !stop.load(Ordering::Relaxed) {
                    let Some(open) = &mut connection else {
                        std::thread::park_timeout(Duration::from_millis(20));
                        connection = connect(port).ok();
                        continue;
                    };
                    match cmd("INCR").arg("n").query::<u64>(open) {
                        Ok(sum) => {
                            seen.push(sum);
                            counted.fetch_add(1, Ordering::Relaxed);
                        }
                        Err(error) if error.code() == Some("TRYAGAIN") => {}
                        // `UNKNOWN`, or the server was killed.
                        Err(_) => {
                            unknown += 1;
                            connection = None;
                        }
                    }
                }
                (seen, unknown)
            })
        })
        .collect();
    for _ in 0..3 {
        let before = counted.load(Ordering::Relaxed);
        wait_until("increments", || counted.load(Ordering::Relaxed) > before + 200);
        let leader = cluster.leader();
        cluster.kill(leader);
        let before = counted.load(Ordering::Relaxed);
        wait_until("increments without the leader", || counted.load(Ordering::Relaxed) > before + 100);
        cluster.start_server(leader);
    }
    stop.store(true, Ordering::Relaxed);
    let mut seen = BTreeSet::new();
    let mut all = 0;
    let mut unknown = 0;
    for counter in counters {
        let (sums, perhaps) = counter.join().unwrap();
        assert!(sums.is_sorted(), "the counter never decreases for a client");
        all += sums.len() as u64;
        unknown += perhaps;
        seen.extend(sums);
    }
    assert_eq!(seen.len() as u64, all, "no value was returned twice");
    cluster.leader();
    let sum: u64 = cmd("GET").arg("n").query(&mut connect(ports[0]).unwrap()).unwrap();
    assert!((all..=all + unknown).contains(&sum), "{all} counted, {unknown} unknown, {sum} stored");
}

/// Returns `len` bytes of the reply, or everything until the connection closes.
fn exchange(port: u16, sent: &[u8], len: Option<usize>) -> Vec<u8> {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    socket.write_all(sent).unwrap();
    let mut found = vec![0; len.unwrap_or_default()];
    match len {
        Some(_) => socket.read_exact(&mut found).unwrap(),
        None => _ = socket.read_to_end(&mut found).unwrap(),
    }
    found
}

#[test]
fn n2_invalid_input_closes_only_its_own_connection() {
    let cluster = cluster();
    let port = cluster.redis_port(1);
    for (sent, expected) in [
        ("PING\r\nQUIT\r\nPING\r\n", "+PONG\r\n+OK\r\n"),
        ("set k v\r\n*1\r\n:1\r\nPING\r\n", "+OK\r\n-ERR Protocol error: expected '$', got ':'\r\n"),
        ("get k\r\n*3x\r\n", "$1\r\nv\r\n-ERR Protocol error: invalid multibulk length\r\n"),
        ("POST / HTTP/1.1\r\nHost: x\r\n\r\nset k w\r\n", ""),
        ("SET /k HTTP/1.1\r\nHost: x\r\n\r\n", ""),
        ("get /k\r\nquit\r\n", "$-1\r\n+OK\r\n"),
        ("get 'k\r\nset k w\r\n", "-ERR Protocol error: unbalanced quotes in request\r\n"),
        ("nope\r\nget k\r\nquit\r\n", "-ERR unknown command 'nope', with args beginning with: \r\n$1\r\nv\r\n+OK\r\n"),
    ] {
        assert_eq!(String::from_utf8(exchange(port, sent.as_bytes(), None)).unwrap(), expected, "{sent}");
    }
    // The error arrives even if a lot of input follows.
    let sent = [b"*x\r\n".to_vec(), vec![b'x'; 1 << 20]].concat();
    assert_eq!(exchange(port, &sent, None), b"-ERR Protocol error: invalid multibulk length\r\n");
    let mut connection = connect(port).unwrap();
    assert_eq!(cmd("GET").arg("k").query::<String>(&mut connection).unwrap(), "v");
}

/// Client libraries send a whole pipeline before they read any reply. Here both the commands and the replies are
/// larger than the socket buffers and the send queue.
#[test]
fn c4_a_long_pipeline_is_answered_although_the_client_reads_late() {
    let cluster = cluster();
    let port = cluster.redis_port(1);
    let value = "v".repeat(100_000);
    let mut sent = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$100000\r\n{value}\r\n").into_bytes();
    let filler = "x".repeat(20_000);
    for _ in 0..1000 {
        sent.extend_from_slice(b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n");
        sent.extend_from_slice(format!("*2\r\n$4\r\nECHO\r\n$20000\r\n{filler}\r\n").as_bytes());
    }
    let expected = format!("+OK\r\n{}", format!("$100000\r\n{value}\r\n$20000\r\n{filler}\r\n").repeat(1000));
    assert!(exchange(port, &sent, Some(expected.len())) == expected.as_bytes());
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn n5_replies_to_a_pipeline_of_large_reads_are_sent_in_parts() {
    let cluster = cluster();
    let port = cluster.redis_port(1);
    cmd("SET").arg("k").arg("v".repeat(1_000_000)).exec(&mut connect(port).unwrap()).unwrap();
    let before = memory_kib(&cluster);
    let mut socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    socket.write_all("GET k\r\n".repeat(200).as_bytes()).unwrap();
    socket.write_all("SET a 1\r\nGET k\r\n".repeat(200).as_bytes()).unwrap();
    // The end of the input must not discard replies.
    socket.shutdown(Shutdown::Write).unwrap();
    assert_eq!(
        std::io::copy(&mut socket, &mut std::io::sink()).unwrap(),
        400 * 1_000_012 + 200 * "+OK\r\n".len() as u64
    );
    assert!(memory_kib(&cluster) < before + 64 * 1024);
}

#[test]
fn n5_commands_without_keys_count_towards_the_size_of_a_transaction() {
    let cluster = cluster();
    let sent = format!("MULTI\r\n{}EXEC\r\nQUIT\r\n", "UNWATCH\r\n".repeat(4097));
    let replies = String::from_utf8(exchange(cluster.redis_port(1), sent.as_bytes(), None)).unwrap();
    assert!(replies.contains("the transaction is too large") && replies.contains("EXECABORT"));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn n7_four_thousand_connected_redis_clients_are_served() {
    // Both this process and the server need a file for each connection.
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
    let count = limit.maximum.map_or(4000, |max| (max / 3).min(4000));
    let cluster = cluster();
    let port = cluster.redis_port(1);
    let before = memory_kib(&cluster);
    let mut open = Vec::new();
    for number in 0..count {
        // The server closes connections if too many wait for their admission. A reply shows that it has caught up.
        if number % 200 == 0 {
            cmd("PING").exec(&mut connect(port).unwrap()).unwrap();
        }
        open.push(TcpStream::connect(("127.0.0.1", port)).unwrap());
    }
    cluster.client(1, &["put", "1", "2"]).ok();
    open.iter_mut().for_each(|client| client.write_all(b"SET k v\r\n").unwrap());
    for client in &mut open {
        client.set_read_timeout(Some(DEADLINE)).unwrap();
        let mut reply = [0; 5];
        client.read_exact(&mut reply).unwrap();
        assert_eq!(&reply, b"+OK\r\n");
    }
    assert!(memory_kib(&cluster) < before + count * 32, "a connection needs less than 32 KiB");
}

/// Peak of the resident memory of server 1.
fn memory_kib(cluster: &Cluster) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.server(1).child.id())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim_end_matches("kB").trim().parse().unwrap()
}

#[test]
fn c9_a_write_that_cannot_return_the_old_value_leaves_it_alone() {
    let mut cluster = Cluster::new(1);
    cluster.redis = true;
    cluster.start_all();
    let connection = &mut connect(cluster.redis_port(1)).unwrap();
    cluster.client(1, &["put", "b'k'", "[1]"]).ok();
    let stored = cluster.client(1, &["get", "b'k'"]).ok()["result"].clone();
    assert!(!stored.is_null());

    for line in ["GETDEL k", "GETSET k v", "SET k v GET", "SET k v XX GET", "GETEX k PXAT 1", "GETEX k EX 100"] {
        let alone = String::from_utf8(exchange(cluster.redis_port(1), format!("{line}\r\nQUIT\r\n").as_bytes(), None));
        assert!(alone.unwrap().starts_with("-WRONGTYPE "), "{line}");

        // The writes around it, which share its commit, are still applied.
        for commands in
            [format!("SET n 1\r\n{line}\r\nINCR n"), format!("MULTI\r\nSET n 1\r\n{line}\r\nINCR n\r\nEXEC")]
        {
            let replies = exchange(cluster.redis_port(1), format!("{commands}\r\nQUIT\r\n").as_bytes(), None);
            let replies = String::from_utf8(replies).unwrap();
            assert!(replies.contains("+OK\r\n-WRONGTYPE ") && replies.ends_with(":2\r\n+OK\r\n"), "{replies}");
        }
        assert_eq!(cluster.client(1, &["get", "b'k'"]).ok()["result"], stored, "{line}");
        assert_eq!(cmd("TTL").arg("k").query(connection), Ok(-1), "{line}");
    }

    // A missing key, an empty text and the largest value are all replaced.
    let largest = "v".repeat(3 << 19);
    let mut old = None;
    for new in ["", &largest, "last"] {
        assert!(cmd("GETSET").arg("text").arg(new).query::<Option<String>>(connection).unwrap().as_deref() == old);
        old = Some(new);
    }
}
