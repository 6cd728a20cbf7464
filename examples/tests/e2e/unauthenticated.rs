//! Connections that never authenticate, on each port of a server with few open files.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use raftkv::common::system::raise_open_files_max;

use crate::support::{Cluster, Process, free_ports, http};

const FILES_MAX: usize = 400;

fn connect(port: u16) -> TcpStream {
    let socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    socket
}

fn first_line(mut socket: &TcpStream, request: &str) -> String {
    socket.write_all(request.as_bytes()).unwrap();
    let mut line = String::new();
    BufReader::new(socket).read_line(&mut line).unwrap();
    line
}

/// Returns the HTTP port too.
fn start() -> (Cluster, Process, u16) {
    let mut cluster = Cluster::new(1);
    let http_port = free_ports(1) + 1;
    cluster.redis = true;
    let server = cluster.server_command(1);
    let mut limited = Command::new("sh");
    limited.arg("-c").arg(format!("ulimit -n {FILES_MAX} && exec \"$0\" \"$@\"")).arg(server.get_program());
    let server = Process::start(limited.args(server.get_args()).arg(format!("--http=127.0.0.1:{http_port}")));
    server.wait_for_log("monitoring on");
    cluster.client(1, &["put", "0", "0"]).ok();
    cluster.enable_users(&[("default", raft_kv::users::Access::ReadWrite, "")]);
    (cluster, server, http_port)
}

#[test]
fn n14_idle_unauthenticated_clients_on_all_ports_lock_out_nobody() {
    raise_open_files_max();
    let (cluster, server, http_port) = start();
    let known = connect(cluster.redis_port(1));
    assert_eq!(first_line(&known, "AUTH secret\r\n"), "+OK\r\n");

    let ports = [cluster.base_port + 1, cluster.redis_port(1), http_port];
    let idle_sockets = ports.map(|port| (0..FILES_MAX).map(|_| connect(port)).collect::<Vec<_>>());
    cluster.client(1, &["--user=root:secret", "put", "1", "1"]).ok();
    assert_eq!(first_line(&known, "PING\r\n"), "+PONG\r\n");
    assert_eq!(first_line(&connect(cluster.redis_port(1)), "AUTH secret\r\n"), "+OK\r\n");
    assert_eq!(first_line(&http(http_port, "GET /livez", "", "").unwrap(), ""), "HTTP/1.1 200 OK\r\n");
    assert_eq!(server.log_line_count("cannot accept"), 0);

    idle_sockets.into_iter().flatten().for_each(|mut socket| drop(socket.write_all(&[0xff; 64])));
    server.wait_for_log("refused a connection");
    cluster.client(1, &["--user=root:secret", "put", "2", "2"]).ok();
    assert!(server.log_line_count("refused a connection") < 20);
}

#[test]
fn n14_an_unauthenticated_client_can_send_only_small_requests() {
    let (cluster, _server, http_port) = start();
    let head = format!("GET /livez HTTP/1.1\r\nCookie: {}", "x".repeat(33 << 10));
    assert!(first_line(&connect(http_port), &head).starts_with("HTTP/1.1 431"));

    let value = "v".repeat(100_000);
    let set = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$100000\r\n{value}\r\n");
    let replies = |sent: &str| {
        let mut socket = connect(cluster.redis_port(1));
        let mut replies = String::new();
        socket.write_all(sent.as_bytes()).unwrap();
        socket.read_to_string(&mut replies).unwrap();
        replies
    };
    assert_eq!(replies(&set), "-NOAUTH the command is too long: send the password first\r\n");
    assert!(replies(&"\r\n".repeat(20_000)).starts_with("-NOAUTH"), "empty commands count too");
    assert!(!replies(&format!("{}AUTH secret\r\nQUIT\r\n", "AUTH guess\r\n".repeat(200))).contains("+OK"));
    assert_eq!(replies(&format!("AUTH secret\r\n{set}QUIT\r\n")), "+OK\r\n".repeat(3));
}
