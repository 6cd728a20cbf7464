//! Watches that start before our history does. etcd doesn't compact by itself, so it still has all of their events.

use super::*;

#[test]
#[ignore = "needs etcd"]
fn k1_an_old_watch_has_the_events_of_etcd_unless_it_has_missed_one() {
    Runtime::new().unwrap().block_on(async {
        let cluster = EtcdCluster::start(1, &["--history-mib=1"]);
        let etcd = RealEtcd::start(&cluster).await;
        let servers = [cluster.connect(1).await, etcd.client.clone()];
        let [ours, theirs] = &servers;

        let (from, _) = tokio::join!(write_old_changes(ours), write_old_changes(theirs));
        lose_history(&servers).await;
        let ((oldest, end), _) = tokio::join!(write_recent_changes(ours), write_recent_changes(theirs));

        let mut resumed = Vec::new();
        for (keys, filter) in PREFIXES.into_iter().flat_map(|keys| FILTERS.map(|filter| (keys, filter))) {
            let filters = Vec::from_iter(filter.map(|filter| filter as i32));
            let request = WatchCreateRequest { filters, ..watch_of(keys, from) };
            let expected = events_until(theirs, request.clone(), end).await.unwrap();
            let has_missed = expected[0].kv.as_ref().unwrap().mod_revision < oldest;
            let actual = events_until(ours, request, end).await;
            assert_eq!(actual, if has_missed { None } else { Some(expected) }, "{keys} {filter:?}");
            if !has_missed && filter.is_none() {
                resumed.push(keys);
            }
        }
        assert_eq!(resumed, ["quiet/", "new/", "gone/"]);

        // A client's compaction ends the older watches on both servers.
        for server in &servers {
            server.0.call::<()>(COMPACT, &CompactionRequest { revision: oldest }).await.unwrap();
            assert_eq!(events_until(server, watch_of("quiet/", from), end).await, None);
        }
    });
}

const PREFIXES: [&str; 9] =
    ["quiet/", "new/", "gone/", "written/", "deleted/", "brief/", "leased/", "range/", "transaction/"];

const FILTERS: [Option<WatchFilter>; 3] = [None, Some(WatchFilter::NoPut), Some(WatchFilter::NoDelete)];

/// Returns the revision at which the watches start. Only the first three prefixes have no changes from there on.
async fn write_old_changes(etcd: &Etcd) -> i64 {
    let delete = |key: &str| DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() };
    etcd.0.call::<()>(GRANT, &LeaseGrantRequest { ttl: 9000, id: 1 }).await.unwrap();
    etcd.0.call::<()>(PUT, &PutRequest { lease: 1, ..put("leased/k", "old") }).await.unwrap();
    for key in ["quiet/k", "gone/k", "written/k", "deleted/k", "range/k", "transaction/k"] {
        etcd.put(key, "old").await;
    }
    etcd.0.call::<()>(DELETE, &delete("gone/k")).await.unwrap();

    let from = etcd.put("written/k", "missed").await;
    etcd.put("brief/k", "missed").await;
    for request in [delete("brief/k"), delete("deleted/k"), delete_prefix("range/")] {
        etcd.0.call::<()>(DELETE, &request).await.unwrap();
    }
    etcd.0.call::<()>(REVOKE, &LeaseRef { id: 1 }).await.unwrap();
    let success = vec![RequestOp { request_delete_range: Some(delete("transaction/k")), ..Default::default() }];
    etcd.0.call::<()>(TXN, &TxnRequest { success, ..Default::default() }).await.unwrap();
    from
}

/// Overwrites another key until our history has lost the revisions so far.
async fn lose_history(servers: &[Etcd; 2]) {
    let value = "v".repeat(300_000);
    let revision = servers[0].range(prefix("other")).await.header.unwrap().revision + 1;
    in_time(async {
        loop {
            for server in servers {
                server.put("other", &value).await;
            }
            if servers[0].0.call::<()>(RANGE, &RangeRequest { revision, ..prefix("quiet/") }).await.is_err() {
                break;
            }
        }
    })
    .await;
}

/// Makes two revisions, and returns them. The last has a put and a deletion for each prefix, so every watch has an
/// event there, whatever its filter.
async fn write_recent_changes(etcd: &Etcd) -> (i64, i64) {
    let write = |key: String| RequestOp { request_put: Some(put(&key, "new")), ..Default::default() };
    let delete = |key: String| RequestOp { request_delete_range: Some(delete_prefix(&key)), ..Default::default() };
    let commit = async |success| {
        let txn = TxnRequest { success, ..Default::default() };
        etcd.0.call::<TxnResponse>(TXN, &txn).await.unwrap().header.unwrap().revision
    };
    let first = commit(PREFIXES.map(|keys| write(format!("{keys}k"))).into()).await;
    let last = commit(PREFIXES.map(|keys| [delete(format!("{keys}k")), write(format!("{keys}z"))]).concat()).await;
    (first, last)
}

fn delete_prefix(keys: &str) -> DeleteRangeRequest {
    let RangeRequest { key, range_end, .. } = prefix(keys);
    DeleteRangeRequest { key, range_end, prev_kv: false }
}

/// Returns the events of a watch up to the revision `end`, or `None` if it ends as compacted.
async fn events_until(etcd: &Etcd, request: WatchCreateRequest, end: i64) -> Option<Vec<Event>> {
    let mut watch = etcd.0.open(WATCH).await.unwrap();
    create_watch(&mut watch, request).await;
    let mut events = Vec::<Event>::new();
    while events.last().is_none_or(|event| event.kv.as_ref().unwrap().mod_revision < end) {
        let response = next_response(&mut watch).await;
        if response.canceled {
            assert_ne!(response.compact_revision, 0);
            return None;
        }
        events.extend(response.events);
    }
    Some(events)
}
