//! A server that is cut off asks the clients that it refuses to reconnect.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::time::Instant;

use tokio::time::sleep;

use super::grpc::{DATA, Frames, GOAWAY, HEADERS, PING, WINDOW_UPDATE, call, frame};
use super::*;
use crate::support::random_below;

/// The server needs ten seconds to become unavailable, so all kinds of clients share one outage.
#[tokio::test]
async fn k3_a_server_that_is_cut_off_asks_only_the_clients_that_it_refuses_to_reconnect() {
    let mut cluster = EtcdCluster::start(3, &[]);
    let [leader, survivor, other] = cluster.roles();
    let port = cluster.port(survivor);
    let connect = async || Etcd(EtcdClient::connect(port).await.unwrap());
    let write = async |etcd: &Etcd| etcd.0.call::<()>(PUT, &put("k", "v")).await;

    // An election closes no connection.
    let reader = connect().await;
    cluster.servers.kill(leader);
    in_time(async { while write(&reader).await.is_err() {} }).await;
    let large: String = (0..BACKUP_BYTES / 16).map(|_| format!("{:016x}", random_below(u64::MAX))).collect();
    reader.put("large", &large).await;

    // These calls are waiting when the server becomes unavailable.
    let [watcher, renewer, candidate] = [connect().await, connect().await, connect().await];
    let lock = async || CampaignRequest { name: "job".into(), lease: reader.grant(600).await, ..Default::default() };
    reader.0.call::<()>(LOCK, &lock().await).await.unwrap();
    let mut locking = candidate.0.open(LOCK).await.unwrap();
    locking.send(&lock().await).unwrap();
    in_time(async { while reader.range(prefix("job/")).await.count < 2 {} }).await;
    let waiting = [watcher.watch("w", 0).await, renewer.0.open(KEEP_ALIVE).await.unwrap(), locking];

    // These clients are refused later. Two of them have backups in progress, which flow control holds up.
    let mut gateway = TcpStream::connect(("127.0.0.1", port)).unwrap();
    assert!(!is_closed_by(&mut gateway, "kv/put", r#"{"key":"aw=="}"#));
    let [writer, linearizable_reader, transactor] = [connect().await, connect().await, connect().await];
    let mut backup = writer.0.open(BACKUP).await.unwrap();
    backup.send(&()).unwrap();
    let mut received = in_time(backup.next::<SnapshotResponse>()).await.unwrap().unwrap().blob.len();
    let (mut slow_client, _) = Frames::connect(port);
    slow_client.send([call(1, BACKUP), frame(DATA, END_STREAM, 1, &[0; 5])]);
    slow_client.next(HEADERS);

    // While the server is still available, only a failed renewal counts. Go's client sends those with `hasleader`.
    let mut impatient = [reader.clone(), connect().await];
    impatient.iter_mut().for_each(|etcd| _ = etcd.0.metadata.insert("hasleader", "true".parse().unwrap()));
    let [early_watcher, early_renewer] = impatient;
    let early_calls = [early_watcher.watch("k", 0).await, early_renewer.0.open(KEEP_ALIVE).await.unwrap()];
    cluster.servers.kill(other);
    for mut call in early_calls {
        assert_eq!(failure(in_time(call.next::<()>()).await), "Unavailable: etcdserver: no leader");
    }
    wait_for_goaway(&early_renewer).await;

    // Every kind of refused call counts.
    for mut call in waiting {
        assert_eq!(in_time(call.next::<()>()).await.unwrap_err().code(), Code::Unavailable);
    }
    write(&writer).await.unwrap_err();
    linearizable_reader.0.call::<()>(RANGE, &prefix("k")).await.unwrap_err();
    let success = vec![RequestOp { request_put: Some(put("k", "v")), ..Default::default() }];
    transactor.0.call::<()>(TXN, &TxnRequest { success, ..Default::default() }).await.unwrap_err();
    for etcd in [watcher, renewer, candidate, writer, linearizable_reader, transactor] {
        wait_for_goaway(&etcd).await;
    }
    assert!(!is_closed_by(&mut gateway, "kv/range", r#"{"key":"aw==","serializable":true}"#));
    assert!(is_closed_by(&mut gateway, "kv/put", r#"{"key":"aw=="}"#));

    // A call that fails for another reason doesn't count.
    let future = RangeRequest { serializable: true, revision: 1000, ..prefix("k") };
    assert_eq!(reader.0.call::<()>(RANGE, &future).await.unwrap_err().code(), Code::OutOfRange);

    // A client that returns to this server can't spin. Meanwhile, the server finishes writing the slow client's backup.
    leave_backup_unread(&mut slow_client);
    let reconnected = Instant::now();
    let returned = connect().await;
    write(&returned).await.unwrap_err();
    wait_for_goaway(&returned).await;
    assert!(reconnected.elapsed() >= Duration::from_secs(2));

    // Backups complete, whether the rest is still in the server or already in its socket.
    while let Some(SnapshotResponse { blob, .. }) = in_time(backup.next()).await.unwrap() {
        received += blob.len();
    }
    assert!(received > BACKUP_BYTES);
    slow_client.send([frame(PING, 0, 0, &[0; 8])]);
    slow_client.next(HEADERS);

    // The connection without a refusal is still open.
    assert_eq!(reader.range(RangeRequest { serializable: true, ..prefix("k") }).await.count, 1);
}

/// Waits until the connection accepts no more calls. The server itself never refuses Status.
async fn wait_for_goaway(etcd: &Etcd) {
    in_time(async {
        while etcd.0.call::<()>(STATUS, &()).await.is_ok() {
            sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

/// Confirms the GOAWAY that a refused watch causes. Then lets the server write the rest of the backup on stream 1,
/// including its trailers, to the socket.
fn leave_backup_unread(frames: &mut Frames) {
    frames.send([call(3, WATCH)]);
    frames.next(GOAWAY);
    let ping = frames.next(PING);
    frames.send([frame(PING, ACK, 0, &ping)]);
    frames.next(GOAWAY);
    frames.send([0, 1].map(|stream| frame(WINDOW_UPDATE, 0, stream, &(1_u32 << 30).to_be_bytes())));
}

/// Makes a call through the gateway, and returns whether the response closes the connection.
fn is_closed_by(gateway: &mut TcpStream, path: &str, body: &str) -> bool {
    write!(gateway, "POST /v3/{path} HTTP/1.1\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    // The response ends with an empty chunk and an empty line.
    let mut lines = BufReader::new(gateway).lines().map(Result::unwrap);
    let response: Vec<_> = lines.by_ref().take_while(|line| line != "0").collect();
    lines.next();
    response.iter().any(|line| line == "connection: close")
}

// Flags of HTTP/2 frames.
const END_STREAM: u8 = 1;
const ACK: u8 = 1;

/// More than fits into the client's socket buffer, but less than fits into the server's.
const BACKUP_BYTES: usize = 512 << 10;
