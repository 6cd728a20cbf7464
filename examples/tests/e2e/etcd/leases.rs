//! Leases, and the locks and elections on top of them.

use std::time::Instant;

use tokio::task::JoinSet;
use tokio::time::sleep;

use rustix::process::Signal;

use super::*;

const CAMPAIGN: &str = "/v3electionpb.Election/Campaign";

/// The longest time for which a server holds a renewal.
const HOLD_MAX: Duration = Duration::from_millis(100);

#[tokio::test]
async fn a_lease_survives_a_failover_while_it_is_renewed_and_then_expires_in_one_revision() {
    let mut cluster = EtcdCluster::start(3, &[]);
    let [leader, follower, _] = cluster.roles();
    let etcd = cluster.connect(follower).await;
    let id = etcd.grant(1).await;
    let start = Instant::now();
    for key in ["k1", "k2"] {
        etcd.0.call::<()>(PUT, &PutRequest { lease: id, ..put(key, "v") }).await.unwrap();
    }
    let mut watch = etcd.watch("k", 0).await;
    let mut renewals = etcd.0.open(KEEP_ALIVE).await.unwrap();
    let mut renew = async || loop {
        let sent = Instant::now();
        renewals.send(&LeaseRef { id }).unwrap();
        match in_time(renewals.next::<LeaseResponse>()).await {
            // A server ends the stream if the election takes a third of the TTL. etcd's clients then open another.
            Err(status) if status.message() == "etcdserver: request timed out" => {
                assert!(sent.elapsed() >= Duration::from_secs(2) / 3, "a short election has ended the stream");
                assert!(start.elapsed() < Duration::from_secs(60), "{status}");
                renewals = etcd.0.open(KEEP_ALIVE).await.unwrap();
            }
            response => return response.unwrap().unwrap().ttl,
        }
    };
    cluster.servers.kill(leader);
    let mut renewed = start;
    while renewed < start + Duration::from_secs(3) {
        sleep(Duration::from_millis(200)).await;
        renewed = Instant::now();
        assert_eq!(renew().await, 2);
    }
    let events = next_response(&mut watch).await.events;
    assert!(renewed.elapsed() >= Duration::from_secs(2), "it has expired early");
    let deleted: Vec<_> = events.iter().map(|event| (event.kind, event.kv.as_ref().unwrap().mod_revision)).collect();
    assert_eq!(deleted, [(EventType::Delete as i32, 4); 2]);
    assert_eq!(renew().await, 0);
}

#[tokio::test]
async fn k4_a_lease_has_its_whole_time_again_after_its_leader_freezes() {
    let cluster = EtcdCluster::start(3, &[]);
    let [leader, follower, _] = cluster.roles();
    let etcd = cluster.connect(follower).await;
    let request = LeaseTimeToLiveRequest { id: etcd.grant(600).await, keys: false };
    // This entry uses up a part of the time.
    etcd.put("k", "v").await;
    cluster.servers.server(leader).signal(Signal::STOP);
    let remaining = async || etcd.0.call::<LeaseTimeToLiveResponse>(TIME_TO_LIVE, &request).await;
    in_time(async { while !remaining().await.is_ok_and(|lease| lease.ttl == 600) {} }).await;
}

#[tokio::test]
async fn renewals_from_many_connections_share_entries() {
    const CONNECTIONS: usize = 60;
    let cluster = EtcdCluster::start(3, &["--client-threads=2"]);
    let [_, follower, _] = cluster.roles();
    let etcd = cluster.connect(follower).await;
    let id = etcd.grant(600).await;
    let entries = async || etcd.0.call::<StatusResponse>(STATUS, &()).await.unwrap().raft_index;

    // A stall of this test can leave a renewal alone in its batch, which pauses the holds. So it has many attempts.
    in_time(async {
        loop {
            let mut streams = idle_streams(&cluster, follower, CONNECTIONS).await;
            let before = entries().await;
            let start = Instant::now();
            for stream in &mut streams {
                stream.send(&LeaseRef { id }).unwrap();
                sleep(Duration::from_millis(5)).await;
            }
            for stream in &mut streams {
                assert_eq!(in_time(stream.next::<LeaseResponse>()).await.unwrap().unwrap().ttl, 600);
            }

            // A batch can be split, for example between the threads. The limit grows with the run's duration.
            let batches = start.elapsed().div_duration_f64(HOLD_MAX) as u64 + 2;
            if entries().await - before <= 4 * batches {
                return;
            }
        }
    })
    .await;
}

#[tokio::test]
async fn renewals_in_a_row_and_those_beside_an_expiring_lease_are_not_held() {
    let cluster = EtcdCluster::start(1, &[]);
    let etcd = cluster.connect(1).await;
    let id = etcd.grant(600).await;
    let renew = async |stream: &mut EtcdCall, id| {
        stream.send(&LeaseRef { id }).unwrap();
        stream.next::<LeaseResponse>().await.unwrap();
    };
    let open = async |etcd: &Etcd| etcd.0.open(KEEP_ALIVE).await.unwrap();

    // Other clients keep renewing, because the server pauses its holds if nobody shares them.
    let mut others = idle_streams(&cluster, 1, 20).await;
    let _others = JoinSet::from_iter([async move {
        for other in (0..others.len()).cycle() {
            others[other].send(&LeaseRef { id }).unwrap();
            sleep(HOLD_MAX / 5).await;
        }
    }]);

    // Of three held renewals in a row, the second and the third would each wait for a whole interval. A busy machine
    // can be just as slow, so each client has many attempts.
    let is_fast = |start: Instant| start.elapsed() < 2 * HOLD_MAX;
    let mut stream = open(&etcd).await;
    for client in ["one stream", "new streams", "new connections", "beside an expiring lease"] {
        in_time(async {
            loop {
                let mut idle = idle_streams(&cluster, 1, 3).await;
                if client == "beside an expiring lease" {
                    etcd.grant(4).await;
                }
                let start = Instant::now();
                for idle in &mut idle {
                    match client {
                        "one stream" => renew(&mut stream, id).await,
                        "new streams" => renew(&mut open(&etcd).await, id).await,
                        "new connections" => renew(&mut open(&cluster.connect(1).await).await, id).await,
                        _ => renew(idle, id).await,
                    }
                }
                if is_fast(start) {
                    return;
                }
            }
        })
        .await;
    }
}

/// Opens streams on separate connections, and waits until the server would hold their renewals.
async fn idle_streams(cluster: &EtcdCluster, server: u16, count: usize) -> Vec<EtcdCall> {
    let mut streams = Vec::new();
    for _ in 0..count {
        let etcd = cluster.connect(server).await;
        streams.push(etcd.0.open(KEEP_ALIVE).await.unwrap());
        // The response shows that the server has accepted the connection.
        etcd.0.call::<()>(STATUS, &()).await.unwrap();
    }
    sleep(HOLD_MAX).await;
    streams
}

async fn wait_for_keys(etcd: &Etcd, keys: &str, count: i64) {
    in_time(async { while etcd.range(prefix(keys)).await.count != count {} }).await;
}

#[tokio::test]
async fn a_lock_passes_to_the_oldest_candidate_that_still_waits() {
    let cluster = EtcdCluster::start(1, &[]);
    let etcd = cluster.connect(1).await;
    let mut candidates = Vec::new();
    for count in 1..=4 {
        let lease = etcd.grant(600).await;
        let mut call = etcd.0.open(LOCK).await.unwrap();
        call.send(&CampaignRequest { name: "job".into(), lease, ..Default::default() }).unwrap();
        wait_for_keys(&etcd, "job/", count).await;
        candidates.push((lease, call));
    }
    let [(lease, mut holder), cancelled, (expired, mut too_late), (_, mut next)] = candidates.try_into().unwrap();
    let key = in_time(holder.next::<LockResponse>()).await.unwrap().unwrap().key;
    assert_eq!(key, format!("job/{lease:x}"));
    drop(cancelled);
    etcd.0.call::<()>(REVOKE, &LeaseRef { id: expired }).await.unwrap();
    wait_for_keys(&etcd, "job/", 2).await;
    let unlocked: HeaderResponse = etcd.0.call("/v3lockpb.Lock/Unlock", &UnlockRequest { key }).await.unwrap();
    let locked = in_time(next.next::<LockResponse>()).await.unwrap().unwrap();
    assert_eq!(locked.header.unwrap().revision, unlocked.header.unwrap().revision);
    assert_eq!(failure(in_time(too_late.next::<()>()).await), "Unknown: mutex: session is expired");
}

#[tokio::test]
async fn a_lock_call_that_is_cancelled_during_its_write_leaves_no_key() {
    let cluster = EtcdCluster::start(3, &[]);
    let [leader, followers @ ..] = cluster.roles();
    let etcd = cluster.connect(leader).await;
    let lease = etcd.grant(600).await;
    let last_write = etcd.put("other", "").await;

    // The write cannot commit while the followers are paused. They receive it when they continue.
    followers.iter().for_each(|id| cluster.servers.server(*id).signal(Signal::STOP));
    let mut call = etcd.0.open(LOCK).await.unwrap();
    call.send(&CampaignRequest { name: "job".into(), lease, ..Default::default() }).unwrap();
    let round_trips = async || {
        for _ in 0..10 {
            etcd.range(RangeRequest { serializable: true, ..prefix("job/") }).await;
        }
    };
    round_trips().await;
    drop(call);
    round_trips().await;
    followers.iter().for_each(|id| cluster.servers.server(*id).signal(Signal::CONT));

    // One revision creates the key, and the next one deletes it.
    in_time(async { while etcd.range(prefix("job/")).await.header.unwrap().revision < last_write + 2 {} }).await;
    assert_eq!(etcd.range(prefix("job/")).await.count, 0);
}

#[tokio::test]
async fn an_observer_sees_each_leader_and_each_proclamation() {
    let cluster = EtcdCluster::start(1, &[]);
    let etcd = cluster.connect(1).await;
    let name = LeaderRequest { name: "chair".into() };
    let leader = async || etcd.0.call::<LeaderResponse>("/v3electionpb.Election/Leader", &name).await;
    assert_eq!(failure(leader().await), "Unknown: election: no leader");
    let campaign = |lease, value: &'static str| CampaignRequest { name: "chair".into(), lease, value: value.into() };
    let first: CampaignResponse = etcd.0.call(CAMPAIGN, &campaign(etcd.grant(600).await, "a")).await.unwrap();
    let mut observer = etcd.0.open("/v3electionpb.Election/Observe").await.unwrap();
    observer.send(&name).unwrap();
    let mut observed = async || in_time(observer.next::<LeaderResponse>()).await.unwrap().unwrap().kv.unwrap().value;
    assert_eq!(observed().await, "a");

    let mut second = etcd.0.open(CAMPAIGN).await.unwrap();
    second.send(&campaign(0, "c")).unwrap();
    wait_for_keys(&etcd, "chair/", 2).await;
    let proclamation = ProclaimRequest { leader: first.leader.clone(), value: "b".into() };
    let proclaim = async || etcd.0.call::<()>("/v3electionpb.Election/Proclaim", &proclamation).await;
    proclaim().await.unwrap();
    etcd.0.call::<()>("/v3electionpb.Election/Resign", &ResignRequest { leader: first.leader.clone() }).await.unwrap();
    let second = in_time(second.next::<CampaignResponse>()).await.unwrap().unwrap();
    assert!(second.leader.unwrap().rev > first.leader.unwrap().rev);
    assert_eq!(failure(proclaim().await), "Unknown: election: not leader");
    assert_eq!([observed().await, observed().await, leader().await.unwrap().kv.unwrap().value], ["b", "c", "c"]);
}

#[tokio::test]
async fn k3_a_server_that_cannot_apply_ends_a_renewal_before_its_other_calls() {
    let mut cluster = EtcdCluster::start(2, &["--election-timeout-ms=1000"]);
    let etcd = cluster.connect(1).await;
    let id = etcd.grant(2).await;
    let mut renewals = etcd.0.open(KEEP_ALIVE).await.unwrap();
    cluster.servers.kill(2);
    let write = put("k", "v");
    let renewal = async {
        // The write gets a head start, so it would fail first if both had the usual timeout.
        tokio::time::sleep(Duration::from_millis(200)).await;
        renewals.send(&LeaseRef { id }).unwrap();
        in_time(renewals.next::<LeaseResponse>()).await
    };
    tokio::select! {
        ended = renewal => assert_eq!(ended.unwrap_err().code(), Code::Unavailable),
        result = etcd.0.call::<()>(PUT, &write) => panic!("{result:?}"),
    }
}

#[tokio::test]
async fn a_new_cluster_repeats_no_lease_id_on_any_port() {
    let mut ids = Vec::new();
    for _ in 0..2 {
        let cluster = EtcdCluster::start(1, &[]);
        ids.push(cluster.connect(1).await.grant(60).await);
        let granted = cluster.servers.client(1, &["lease grant 60"]).ok();
        ids.push(i64::from_str_radix(granted["result"].as_str().unwrap(), 16).unwrap());
    }
    ids.sort_unstable();
    assert!(ids[0] > 0 && ids.windows(2).all(|pair| pair[0] != pair[1]), "{ids:?}");
}
