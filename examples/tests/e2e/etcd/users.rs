//! Users and permissions on the etcd port.

use std::io::Write as _;
use std::net::TcpStream;

use raft_kv::users::Access;

use super::*;
use crate::support::PASSWORD;

/// A request in both formats.
struct Sample {
    send: Box<dyn Fn(&mut EtcdCall)>,
    json: Vec<u8>,
}

macro_rules! samples {
    ($($request:expr),+ $(,)?) => {
        vec![$({
            let request = $request;
            Sample { json: to_json(&request), send: Box::new(move |call| call.send(&request).unwrap()) }
        }),+]
    };
}

#[derive(Clone, Copy, PartialEq)]
enum Audience {
    Everybody,
    Users,
    Permitted,
}

/// It has the lease [`LEASE`], and holds the lock `hidden`. Ann may use the keys that begin with `own`.
const KEY: &str = "hidden/7";
const LEASE: i64 = 7;

const NO_USER: &str = "etcdserver: user name is empty";
const BAD_TOKEN: &str = "etcdserver: invalid auth token";
const DENIED: &str = "etcdserver: permission denied";

#[tokio::test]
async fn a_password_above_72_bytes_is_refused_as_in_etcd() {
    let cluster = EtcdCluster::start(1, &[]);
    let etcd = cluster.connect(1).await;
    let add = |bytes| UserAddRequest { name: "ann".into(), password: "x".repeat(bytes), ..Default::default() };
    let change = UserPasswordRequest { name: "ann".into(), password: "x".repeat(73), ..Default::default() };
    let refusal = "Unknown: bcrypt: password length exceeds 72 bytes";
    assert_eq!(failure(etcd.0.call::<()>(auth("UserAdd"), &add(73)).await), refusal);
    etcd.0.call::<()>(auth("UserAdd"), &add(72)).await.unwrap();
    assert_eq!(failure(etcd.0.call::<()>(auth("UserChangePassword"), &change).await), refusal);
}

#[tokio::test]
async fn no_etcd_call_reads_or_changes_a_key_without_permission() {
    let cluster = start(1).await;
    let root = log_in(&cluster, 1, "root").await;
    let state = async || {
        let users: AuthStatusResponse = root.0.call(auth("AuthStatus"), &()).await.unwrap();
        (root.range(prefix("\0")).await.kvs, users.enabled, users.auth_revision)
    };
    let before = state().await;
    // All share one connection, as behind a proxy.
    let [mut unauthenticated, mut forger, mut ann] = [(); 3].map(|()| root.0.clone());
    unauthenticated.metadata.clear();
    forger.metadata.insert("token", format!("{}726f6f74", "x".repeat(31)).parse().unwrap());
    ann.log_in("ann", PASSWORD).await.unwrap();
    for route in ROUTES {
        let (audience, samples) = classify(route.method);
        for (client, denial) in [(&unauthenticated, NO_USER), (&forger, BAD_TOKEN), (&ann, DENIED)] {
            let is_served = audience == Audience::Everybody || audience == Audience::Users && denial == DENIED;
            for sample in &samples {
                let in_json = route.json_paths.iter().map(|path| post(&cluster, client, path, sample));
                for response in in_json.chain([first_error(client, route.method, sample).await]) {
                    let context = format!("{} {}: {response}", route.method, sample.json.escape_ascii());
                    assert!(
                        if is_served { !response.contains("error") } else { response.contains(denial) },
                        "{context}"
                    );
                    assert!(!response.contains("aGlkZGVu"), "`hidden` in base64: {context}");
                }
            }
        }
    }
    assert_eq!(state().await, before);
}

/// Returns who may send a call, and requests that Ann must not be able to abuse.
fn classify(method: &str) -> (Audience, Vec<Sample>) {
    let leader = Some(LeaderKey { name: "hidden".into(), key: KEY.into(), rev: 2, lease: LEASE });
    let all_keys = Some(KeyPermission { kind: 2, key: "\0".into(), range_end: "\0".into() });
    let samples = match method.rsplit_once('/').unwrap().1 {
        _ if method.starts_with("/grpc.health") => return (Audience::Everybody, samples![NameRequest::default()]),
        "MemberList" | "Status" | "Alarm" | "AuthStatus" => {
            return (Audience::Everybody, samples![NameRequest::default()]);
        }
        "Authenticate" => {
            return (
                Audience::Everybody,
                samples![AuthenticateRequest { name: "ann".into(), password: PASSWORD.into() }],
            );
        }
        "LeaseGrant" | "LeaseLeases" => return (Audience::Users, samples![NameRequest::default()]),
        "Range" => samples![
            prefix("hidden"),
            RangeRequest { serializable: true, count_only: true, revision: 2, ..prefix("hidden") },
            RangeRequest { range_end: "\0".into(), ..prefix("own") },
        ],
        "Put" => samples![
            put(KEY, ""),
            PutRequest { prev_kv: true, ..put(KEY, "") },
            PutRequest { lease: LEASE, ..put("own", "") }
        ],
        "DeleteRange" | "Unlock" => samples![UnlockRequest { key: KEY.into() }],
        "Txn" => transactions(),
        "Compact" => samples![CompactionRequest { revision: 2 }],
        "Watch" => samples![WatchRequest { create_request: Some(watch_of("hidden", 1)), ..Default::default() }],
        "LeaseRevoke" | "LeaseKeepAlive" => samples![LeaseRef { id: LEASE }],
        "LeaseTimeToLive" => samples![LeaseTimeToLiveRequest { id: LEASE, keys: true }],
        "Lock" | "Campaign" | "Leader" | "Observe" => samples![LeaderRequest { name: "hidden".into() }],
        "Proclaim" | "Resign" => samples![ResignRequest { leader }],
        "MemberAdd" | "MemberUpdate" | "MemberPromote" | "MemberRemove" | "MoveLeader" | "Defragment" | "Hash"
        | "HashKV" | "Snapshot" | "AuthEnable" | "AuthDisable" | "UserList" | "RoleList" => {
            samples![NameRequest::default()]
        }
        "UserAdd" | "UserChangePassword" | "UserGet" | "UserDelete" | "RoleAdd" => {
            samples![AuthenticateRequest { name: "writer".into(), password: "new".into() }]
        }
        "UserGrantRole" => samples![UserGrantRequest { user: "ann".into(), role: "root".into() }],
        "UserRevokeRole" => samples![UserRevokeRequest { name: "ann".into(), role: "ann".into() }],
        "RoleGet" | "RoleDelete" => samples![RoleRequest { role: "writer".into() }],
        "RoleGrantPermission" => samples![RoleGrantRequest { name: "ann".into(), perm: all_keys }],
        "RoleRevokePermission" => samples![permission_of_ann()],
        _ => panic!("classify {method}"),
    };
    (Audience::Permitted, samples)
}

/// Each has a forbidden comparison, or a forbidden operation that it would skip.
fn transactions() -> Vec<Sample> {
    let read = |key| RequestOp { request_range: Some(prefix(key)), ..Default::default() };
    let write = |key| RequestOp { request_put: Some(put(key, "")), ..Default::default() };
    let nested = |txn| RequestOp { request_txn: Some(txn), ..Default::default() };
    let mut samples = Vec::new();
    for own in [read("own"), write("own")] {
        let txn = |compare, failure| TxnRequest { compare, success: vec![own.clone()], failure };
        let comparing = txn(vec![Compare { key: KEY.into(), ..Default::default() }], vec![]);
        for skipped in [read(KEY), write(KEY), nested(txn(vec![], vec![read(KEY)])), nested(comparing.clone())] {
            samples.extend(samples![txn(vec![], vec![skipped])]);
        }
        samples.extend(samples![comparing]);
    }
    samples
}

#[tokio::test]
async fn a_token_works_on_all_members_until_its_rights_end() {
    let cluster = start(3).await;
    let root = log_in(&cluster, 1, "root").await;
    let mut ann = cluster.connect(2).await;
    ann.0.metadata = log_in(&cluster, 3, "ann").await.0.metadata;
    let mut watch = ann.watch("own", 0).await;
    let lease = ann.grant(600).await;
    let candidate = CampaignRequest { name: "own".into(), lease, ..Default::default() };
    ann.0.call::<()>("/v3lockpb.Lock/Lock", &candidate).await.unwrap();
    ann.0.call::<()>(KEEP_ALIVE, &LeaseRef { id: lease }).await.unwrap();
    assert_eq!(next_response(&mut watch).await.events.len(), 1);
    let mut observer = ann.0.open("/v3electionpb.Election/Observe").await.unwrap();
    observer.send(&candidate).unwrap();
    in_time(observer.next::<()>()).await.unwrap();

    root.0.call::<()>(auth("RoleRevokePermission"), &permission_of_ann()).await.unwrap();
    let end = next_response(&mut watch).await;
    assert!(end.canceled && end.cancel_reason == format!("rpc error: code = PermissionDenied desc = {DENIED}"));
    assert!(failure(in_time(observer.next::<()>()).await).ends_with(DENIED));

    let password = UserPasswordRequest { name: "ann".into(), password: "new".into(), ..Default::default() };
    root.0.call::<()>(auth("UserChangePassword"), &password).await.unwrap();
    assert_eq!(failure(ann.0.call::<()>(LEASES, &()).await), format!("Unauthenticated: {BAD_TOKEN}"));
    assert!(cluster.connect(3).await.0.log_in("ann", PASSWORD).await.is_err());
    ann.0.log_in("ann", "new").await.unwrap();
    ann.0.call::<()>(LEASES, &()).await.unwrap();
}

#[tokio::test]
async fn a_writer_gets_no_previous_values() {
    let cluster = start(1).await;
    let writer = log_in(&cluster, 1, "writer").await;
    let write = |prev_kv| PutRequest { prev_kv, ..put(KEY, "") };
    let delete = |prev_kv| DeleteRangeRequest { key: KEY.into(), prev_kv, ..Default::default() };
    assert!(failure(writer.0.call::<()>(PUT, &write(true)).await).ends_with(DENIED));
    assert!(failure(writer.0.call::<()>(DELETE, &delete(true)).await).ends_with(DENIED));
    writer.0.call::<()>(PUT, &write(false)).await.unwrap();
    writer.0.call::<()>(DELETE, &delete(false)).await.unwrap();
}

#[tokio::test]
async fn a_grant_for_all_keys_replaces_the_earlier_one() {
    let cluster = start(1).await;
    let root = log_in(&cluster, 1, "root").await;
    let read = KeyPermission { kind: PermissionType::Read as i32, key: "\0".into(), range_end: "\0".into() };
    let grant = RoleGrantRequest { name: "writer".into(), perm: Some(read.clone()) };
    root.0.call::<()>(auth("RoleGrantPermission"), &grant).await.unwrap();
    let role: RoleGetResponse = root.0.call(auth("RoleGet"), &RoleRequest { role: grant.name }).await.unwrap();
    assert_eq!(role.perm, [read]);
}

#[tokio::test]
async fn n14_unauthenticated_clients_with_open_streams_lock_out_no_user() {
    let mut cluster = EtcdCluster::new(1);
    cluster.servers.server_prefix = |_| ["sh", "-c", "ulimit -n 200 && exec \"$0\" \"$@\""].map(String::from).into();
    cluster.servers.start_all();
    cluster.servers.enable_users(&[]);
    let known = log_in(&cluster, 1, "root").await;
    let mut streams = Vec::new();
    for _ in 0..200 {
        let mut stream = cluster.connect(1).await.0.open(WATCH).await.unwrap();
        stream.send(&WatchRequest { create_request: Some(watch_of("k", 0)), ..Default::default() }).unwrap();
        assert!(next_response(&mut stream).await.canceled);
        streams.push(stream);
    }
    known.put("k", "1").await;
    log_in(&cluster, 1, "root").await.put("k", "2").await;
}

#[tokio::test]
async fn a_call_from_a_web_page_needs_a_valid_token() {
    let cluster = EtcdCluster::start(1, &[]);
    let mut etcd = cluster.connect(1).await;
    etcd.put("own", "v").await;
    let status = |request: &str, headers: &str| {
        let body = r#"{"key": "b3du"}"#;
        let head = format!("Host: site.example\r\n{headers}Connection: close\r\nContent-Length: {}", body.len());
        let mut socket = TcpStream::connect(("127.0.0.1", cluster.port(1))).unwrap();
        socket.write_all(format!("{request} HTTP/1.1\r\n{head}\r\n\r\n{body}").as_bytes()).unwrap();
        std::io::read_to_string(socket).unwrap().split(' ').nth(1).unwrap().parse::<u16>().unwrap()
    };
    let page = "Origin: http://site.example\r\n";
    let with_token = |token: &str| format!("{page}Authorization: {token}\r\n");
    let forged = with_token(&format!("{}726f6f74", "0".repeat(32)));

    // While users are off, no token is valid.
    for headers in [page, "Origin: null\r\n", &forged] {
        for path in ROUTES.iter().flat_map(|route| route.json_paths) {
            assert_eq!(status(&format!("POST /v3/{path}"), headers), 403, "{path} {headers}");
        }
    }
    assert_eq!(etcd.range(prefix("own")).await.kvs.len(), 1);
    assert_eq!(status("POST /v3/kv/range", ""), 200, "a proxy may use any host");
    assert_eq!(["GET /livez", "GET /metrics"].map(|probe| status(probe, page)), [200; 2]);
    let mut in_grpc = etcd.0.clone();
    in_grpc.metadata.insert("origin", "null".parse().unwrap());
    assert!(failure(in_grpc.call::<()>(PUT, &put("own", "w")).await).starts_with("PermissionDenied"));

    cluster.servers.enable_users(&[("ann", Access::ReadWrite, "own")]);
    etcd.0.log_in("ann", PASSWORD).await.unwrap();
    let valid = with_token(etcd.0.metadata.get("token").unwrap().to_str().unwrap());
    assert_eq!([page, &forged, &valid].map(|headers| status("POST /v3/kv/range", headers)), [403, 403, 200]);
}

async fn start(count: u16) -> EtcdCluster {
    let cluster = EtcdCluster::start(count, &[]);
    let etcd = cluster.connect(1).await;
    etcd.0.call::<()>(GRANT, &LeaseGrantRequest { ttl: 600, id: LEASE }).await.unwrap();
    etcd.0.call::<()>(PUT, &PutRequest { lease: LEASE, ..put(KEY, "hidden") }).await.unwrap();
    cluster.servers.enable_users(&[("ann", Access::ReadWrite, "own"), ("writer", Access::Write, "")]);
    cluster
}

async fn log_in(cluster: &EtcdCluster, id: u16, user: &str) -> Etcd {
    let mut etcd = cluster.connect(id).await;
    etcd.0.log_in(user, PASSWORD).await.unwrap();
    etcd
}

fn permission_of_ann() -> RoleRevokeRequest {
    RoleRevokeRequest { role: "ann".into(), key: "own".into(), range_end: "owo".into() }
}

/// Empty if the first response is no error.
async fn first_error(client: &EtcdClient, method: &'static str, sample: &Sample) -> String {
    let mut call = client.open(method).await.unwrap();
    (sample.send)(&mut call);
    if method == WATCH {
        return next_response(&mut call).await.cancel_reason;
    }
    in_time(call.next::<()>()).await.err().map(|error| format!("error: {}", error.message())).unwrap_or_default()
}

/// Returns the whole response of the gateway.
fn post(cluster: &EtcdCluster, client: &EtcdClient, path: &str, Sample { json, .. }: &Sample) -> String {
    let token = client.metadata.get("token").map_or("", |token| token.to_str().unwrap());
    let headers = format!("Authorization: {token}\r\nConnection: close\r\nContent-Length: {}", json.len());
    let mut socket = TcpStream::connect(("127.0.0.1", cluster.port(1))).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    socket.write_all(&[format!("POST /v3/{path} HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes(), json].concat()).unwrap();
    std::io::read_to_string(socket).unwrap()
}
