//! Watches have no gaps and no repeats, whatever happens to their server.

use std::time::Instant;

use rustix::process::Signal;

use super::*;
use crate::support::DEADLINE;

/// Returns the revisions of the events, up to `last`.
async fn revisions_until(call: &mut EtcdCall, last: i64) -> Vec<i64> {
    let mut revisions = Vec::new();
    while revisions.last() < Some(&last) {
        let response = next_response(call).await;
        assert!(!response.canceled, "{response:?}");
        revisions.extend(response.events.into_iter().map(|event| event.kv.unwrap().mod_revision));
    }
    revisions
}

fn request_progress(call: &mut EtcdCall) {
    call.send(&WatchRequest { progress_request: Some(()), ..Default::default() }).unwrap();
}

#[tokio::test]
async fn a_watch_continues_across_a_failover_and_fails_without_a_leader() {
    let mut cluster = EtcdCluster::start(3, &[]);
    let [leader, follower, other] = cluster.roles();
    let mut etcd = cluster.connect(follower).await;
    let writer = cluster.connect(other).await;
    etcd.0.metadata.insert("hasleader", "true".parse().unwrap());
    let mut watch = etcd.watch("k", 0).await;
    let mut last = 0;
    for n in 0..40 {
        if n == 20 {
            cluster.servers.kill(leader);
        }
        last = writer.put("k", "v").await;
    }
    assert_eq!(revisions_until(&mut watch, last).await, Vec::from_iter(2..=41));
    cluster.servers.kill(other);
    assert_eq!(failure(in_time(watch.next::<()>()).await), "Unavailable: etcdserver: no leader");
    assert_eq!(failure(etcd.0.call::<()>(RANGE, &prefix("k")).await), "Unavailable: etcdserver: no leader");
}

#[tokio::test]
async fn a_stream_that_requires_no_leader_can_be_resumed_after_an_outage() {
    let mut cluster = EtcdCluster::start(2, &[]);
    cluster.servers.kill_all();
    cluster.servers.start_server(1);
    cluster.servers.server(1).wait_for_log("for etcd clients");
    let etcd = cluster.connect(1).await;
    let watch = etcd.0.open(WATCH).await.unwrap();
    let mut observer = etcd.0.open("/v3electionpb.Election/Observe").await.unwrap();
    observer.send(&LeaderRequest { name: "job".into() }).unwrap();
    // Go's client logs in before it resumes a stream.
    let login = failure(etcd.0.call::<()>(auth("Authenticate"), &()).await);
    assert_ne!(login, "Unavailable: etcdserver: no leader");
    for mut stream in [watch, observer] {
        assert_eq!(failure(in_time(stream.next::<()>()).await), "Unavailable: there is no leader: use another server");
    }
}

#[tokio::test]
async fn watches_on_followers_do_not_wait_for_heartbeats() {
    const ELECTION_TIMEOUT: Duration = Duration::from_secs(6);
    const TICKS_PER_TIMEOUT: u32 = 15;
    let cluster = EtcdCluster::start(3, &[format!("--election-timeout-ms={}", ELECTION_TIMEOUT.as_millis()).leak()]);
    // For its first election timeout, a server gets each commit at once even without a watch.
    let first_timeout = tokio::time::sleep(ELECTION_TIMEOUT);
    let [leader, one, other] = cluster.roles();
    let writer = cluster.connect(leader).await;
    let mut watches =
        [cluster.connect(one).await.watch("k", 0).await, cluster.connect(other).await.watch("k", 0).await];
    first_timeout.await;

    // Each write follows the event of the one before. So one period with more events than ticks proves that an event needs no
    // tick, and hence no heartbeat. Slower periods prove nothing: the machine may be busy.
    let begun = Instant::now();
    loop {
        let period = Instant::now();
        for _ in 0..TICKS_PER_TIMEOUT + 5 {
            let revision = writer.put("k", "v").await;
            for watch in &mut watches {
                revisions_until(watch, revision).await;
            }
        }
        if period.elapsed() < ELECTION_TIMEOUT {
            break;
        }
        assert!(begun.elapsed() < DEADLINE, "the events never outnumber the ticks");
    }
}

#[tokio::test]
async fn a_watch_continues_after_its_server_has_installed_a_snapshot() {
    let cluster = EtcdCluster::start(3, &["--snapshot-mib=1"]);
    let [leader, follower, other] = cluster.roles();
    let writer = cluster.connect(leader).await;
    let mut watch = cluster.connect(follower).await.watch("k", 0).await;
    let mut expected = vec![writer.put("k", "v").await];
    let peers = [leader, other].map(|id| cluster.servers.server(id));
    let set_links = |command: &str| {
        for peer in peers {
            peer.console(format!("{command} {}", cluster.servers.base_port + follower), |line| {
                line.contains("the link")
            });
        }
    };
    // A server that runs without a leader for a few seconds ends its watches, so the follower pauses while it is cut off.
    cluster.servers.server(follower).signal(Signal::STOP);
    set_links("failLink");
    for _ in 0..2 {
        expected.push(writer.put("k", "v").await);
        // This is more than the 1 MiB of entries that a compaction keeps.
        writer.put("filler", &"v".repeat(1_100_000)).await;
    }
    peers.iter().for_each(|peer| peer.wait_for_log("compacted the log"));
    set_links("fixLink");
    cluster.servers.server(follower).signal(Signal::CONT);
    expected.push(writer.put("k", "v").await);
    assert_eq!(revisions_until(&mut watch, *expected.last().unwrap()).await, expected);
    cluster.servers.server(follower).wait_for_log("received a snapshot");
}

#[tokio::test]
async fn a_slow_watcher_is_told_that_it_has_fallen_behind_and_a_quiet_one_does_not() {
    let cluster = EtcdCluster::start(1, &["--history-mib=8"]);
    let etcd = cluster.connect(1).await;
    let writer = cluster.connect(1).await;
    let mut slow = etcd.watch("k", 0).await;
    let mut quiet = etcd.watch("quiet", 0).await;
    for _ in 0..40 {
        writer.put("k", &"v".repeat(1 << 20)).await;
    }
    let mut next = 2;
    let end = loop {
        let response = next_response(&mut slow).await;
        for event in &response.events {
            assert_eq!(event.kv.as_ref().unwrap().mod_revision, next);
            next += 1;
        }
        if response.canceled {
            break response;
        }
    };
    assert!(next < 10 && end.compact_revision > next, "{next}: {end:?}");
    assert_eq!(revisions_until(&mut quiet, writer.put("quiet", "v").await).await, [42]);
}

#[tokio::test]
async fn a_compaction_keeps_the_events_of_its_revision_without_their_previous_values() {
    let cluster = EtcdCluster::start(1, &[]);
    let etcd = cluster.connect(1).await;
    etcd.put("k", "old").await;
    etcd.0.call::<()>(DELETE, &DeleteRangeRequest { key: "k".into(), ..Default::default() }).await.unwrap();
    etcd.0.call::<()>(COMPACT, &CompactionRequest { revision: 2 }).await.unwrap();
    let after_compaction = next_response(&mut etcd.watch("k", 3).await).await.events.remove(0);
    assert_eq!(after_compaction.prev_kv.unwrap().value, "old");
    etcd.0.call::<()>(COMPACT, &CompactionRequest { revision: 3 }).await.unwrap();
    let Event { kind, kv, prev_kv } = next_response(&mut etcd.watch("k", 3).await).await.events.remove(0);
    assert_eq!((kind, kv.unwrap().mod_revision, prev_kv), (EventType::Delete as i32, 3, None));
    let response = next_response(&mut etcd.watch("k", 2).await).await;
    assert_eq!((response.canceled, response.compact_revision), (true, 3));
}

#[tokio::test]
async fn a_revision_above_the_limit_of_the_history_and_a_compaction_end_no_watch() {
    let cluster = EtcdCluster::start(1, &["--history-mib=1"]);
    let etcd = cluster.connect(1).await;
    for key in 0..16 {
        etcd.put(&format!("k{key}"), &"v".repeat(100_000)).await;
    }
    let mut busy = etcd.watch("k", 0).await;
    let mut quiet = etcd.watch("quiet", 0).await;
    let RangeRequest { key, range_end, .. } = prefix("k");
    etcd.0.call::<()>(DELETE, &DeleteRangeRequest { key, range_end, prev_kv: false }).await.unwrap();
    assert_eq!(next_response(&mut busy).await.events.len(), 16, "a revision is one response");
    let compact = async |revision| etcd.0.call::<()>(COMPACT, &CompactionRequest { revision }).await;
    // The three requests are usually applied together.
    if tokio::join!(etcd.put("a", ""), etcd.put("b", ""), compact(20)).2.is_err() {
        compact(20).await.unwrap();
    }
    assert_eq!(revisions_until(&mut quiet, etcd.put("quiet", "v").await).await, [21]);
}

#[tokio::test]
async fn a_connection_can_have_thousands_of_watches_and_renewals() {
    let cluster = EtcdCluster::start(1, &[]);
    let etcd = cluster.connect(1).await;
    let mut watches = Vec::new();
    for _ in 0..1100 {
        watches.push(in_time(etcd.watch("k", 0)).await);
    }
    let id = etcd.grant(600).await;
    let mut renewals = etcd.0.open(KEEP_ALIVE).await.unwrap();
    (0..2000).for_each(|_| renewals.send(&LeaseRef { id }).unwrap());
    for _ in 0..2000 {
        assert_eq!(in_time(renewals.next::<LeaseResponse>()).await.unwrap().unwrap().ttl, 600);
    }
}

#[tokio::test]
async fn a_progress_report_follows_exactly_the_events_up_to_its_revision() {
    let cluster = EtcdCluster::start(1, &[]);
    let etcd = cluster.connect(1).await;
    let writer = cluster.connect(1).await;
    let mut call = etcd.watch("k", 2).await;
    for id in 1..20 {
        assert_eq!(create_watch(&mut call, watch_of("k", 2)).await, id);
    }
    let writing = tokio::spawn(async move { while writer.put("k", "v").await > 0 {} });
    let mut last = [1; 20];
    while last[0] < 100 {
        request_progress(&mut call);
        let revision = loop {
            let response = next_response(&mut call).await;
            let Ok(id) = usize::try_from(response.watch_id) else { break response.header.unwrap().revision };
            for event in response.events {
                last[id] += 1;
                assert_eq!(event.kv.unwrap().mod_revision, last[id]);
            }
        };
        assert_eq!(last, [revision; 20]);
    }
    writing.abort();
}

#[tokio::test]
async fn watches_on_one_stream_have_their_own_ids_filters_and_notifications() {
    let cluster = EtcdCluster::start(1, &[]);
    let etcd = cluster.connect(1).await;
    let mut call = etcd.0.open(WATCH).await.unwrap();
    let no_puts = WatchCreateRequest { watch_id: 7, filters: vec![0], progress_notify: true, ..watch_of("k", 0) };
    assert_eq!(
        [create_watch(&mut call, no_puts.clone()).await, create_watch(&mut call, watch_of("k", 9)).await],
        [7, 0]
    );
    // The second watch begins in the future, so a client must not resume after the current revision.
    request_progress(&mut call);
    call.send(&WatchRequest { create_request: Some(no_puts), ..Default::default() }).unwrap();
    assert!(next_response(&mut call).await.cancel_reason.contains("duplicate watch ID"));
    call.send(&WatchRequest { cancel_request: Some(WatchCancelRequest { watch_id: 0 }), ..Default::default() })
        .unwrap();
    let cancelled = next_response(&mut call).await;
    assert_eq!((cancelled.watch_id, cancelled.canceled), (0, true));
    let revision = etcd.put("k", "v").await;
    let WatchResponse { watch_id, header, events, .. } = next_response(&mut call).await;
    assert_eq!((watch_id, header.unwrap().revision, events), (7, revision, Vec::new()));
    cluster.servers.server(1).signal(Signal::TERM);
    in_time(async { while call.next::<()>().await.is_ok() {} }).await;
}

#[tokio::test]
async fn each_watch_of_a_stream_gets_its_events_once_also_under_the_id_of_a_cancelled_one() {
    const WATCHES: i64 = 100;
    let cluster = EtcdCluster::start(1, &[]);
    let etcd = cluster.connect(1).await;
    let mut call = etcd.0.open(WATCH).await.unwrap();
    for key in ["first", "second"] {
        for watch_id in 1..=WATCHES {
            create_watch(&mut call, WatchCreateRequest { watch_id, ..watch_of(key, 0) }).await;
        }
        etcd.put("first", "v").await;
        etcd.put("second", "v").await;

        let mut ids = Vec::new();
        for _ in 0..WATCHES {
            let WatchResponse { watch_id, events, .. } = next_response(&mut call).await;
            assert!(events.len() == 1 && events[0].kv.as_ref().unwrap().key == key.as_bytes(), "{events:?}");
            ids.push(watch_id);
        }
        ids.sort_unstable();
        assert_eq!(ids, Vec::from_iter(1..=WATCHES));

        for watch_id in ids {
            let cancel_request = Some(WatchCancelRequest { watch_id });
            call.send(&WatchRequest { cancel_request, ..Default::default() }).unwrap();
            assert!(next_response(&mut call).await.canceled);
        }
    }
}

#[tokio::test]
async fn p9_a_large_revision_arrives_in_consecutive_fragments() {
    let cluster = EtcdCluster::start(1, &[]);
    let etcd = cluster.connect(1).await;
    for key in 0..16 {
        etcd.put(&format!("k{key}"), &"v".repeat(500_000)).await;
    }
    let mut call = etcd.0.open(WATCH).await.unwrap();
    for _ in 0..2 {
        create_watch(&mut call, WatchCreateRequest { fragment: true, ..watch_of("k", 0) }).await;
    }
    let RangeRequest { key, range_end, .. } = prefix("k");
    etcd.0.call::<()>(DELETE, &DeleteRangeRequest { key, range_end, prev_kv: false }).await.unwrap();
    for _ in 0..2 {
        let mut parts = vec![next_response(&mut call).await];
        while parts.last().unwrap().fragment {
            parts.push(next_response(&mut call).await);
        }
        assert!(parts.len() > 1 && parts.iter().all(|part| part.watch_id == parts[0].watch_id));
        assert_eq!(parts.iter().flat_map(|part| &part.events).count(), 16);
    }
}

#[tokio::test]
async fn k3_a_server_that_cannot_apply_ends_its_streams_and_fails_its_calls() {
    let mut cluster = EtcdCluster::start(2, &[]);
    let etcd = cluster.connect(1).await;
    // A connection ends after a refusal, so the calls that fail have their own.
    let refused = cluster.connect(1).await;
    let writer = cluster.connect(1).await;
    let streams = [refused.watch("k", 0).await, refused.0.open(KEEP_ALIVE).await.unwrap()];
    let health = async || etcd.0.call::<HealthCheckResponse>("/grpc.health.v1.Health/Check", &()).await.unwrap().status;
    assert_eq!(health().await, 1);
    let mut changes = etcd.0.open("/grpc.health.v1.Health/Watch").await.unwrap();
    changes.send(&()).unwrap();
    assert_eq!(in_time(changes.next()).await.unwrap(), Some(HealthCheckResponse { status: 1 }));
    cluster.servers.kill(2);
    for mut stream in streams {
        assert_eq!(failure(in_time(stream.next::<()>()).await), "Unavailable: there is no leader: use another server");
    }
    assert_eq!(health().await, 2);
    assert_eq!(in_time(changes.next()).await.unwrap(), Some(HealthCheckResponse { status: 2 }));
    assert_eq!(failure(writer.0.call::<()>(PUT, &put("k", "v")).await), "Unavailable: etcdserver: no leader");
    etcd.range(RangeRequest { serializable: true, ..prefix("k") }).await;
    etcd.0.call::<()>(STATUS, &()).await.unwrap();
}

#[tokio::test]
async fn a_watch_from_a_negative_revision_is_refused_as_compacted() {
    let cluster = EtcdCluster::start(1, &[]);
    let etcd = cluster.connect(1).await;
    etcd.put("k", "old").await;
    let mut call = etcd.0.open(WATCH).await.unwrap();
    for revision in [-1, -2, i64::MIN] {
        call.send(&WatchRequest { create_request: Some(watch_of("k", revision)), ..Default::default() }).unwrap();
        let response = next_response(&mut call).await;
        assert_eq!((response.watch_id, response.created, response.canceled), (-1, true, true));
        assert_eq!(response.cancel_reason, "etcdserver: mvcc: required revision has been compacted");
    }
    assert_eq!(create_watch(&mut call, watch_of("k", 0)).await, 0);
}
