//! Writes whose results are too large for one command.

use std::cell::Cell;
use std::collections::BTreeSet;

use super::*;

fn read(request: RangeRequest) -> RequestOp {
    RequestOp { request_range: Some(request), ..Default::default() }
}

fn write(request: PutRequest) -> RequestOp {
    RequestOp { request_put: Some(request), ..Default::default() }
}

fn take(keys: &str) -> DeleteRangeRequest {
    let RangeRequest { key, range_end, .. } = prefix(keys);
    DeleteRangeRequest { key, range_end, prev_kv: true }
}

fn delete(keys: &str) -> RequestOp {
    RequestOp { request_delete_range: Some(take(keys)), ..Default::default() }
}

async fn fill(etcd: &Etcd, keys: &str, megabytes: u32) {
    for number in 0..megabytes {
        etcd.put(&format!("{keys}{number:02}"), &"v".repeat(1_000_000)).await;
    }
}

#[tokio::test]
async fn c9_a_write_whose_results_do_not_fit_into_memory_changes_nothing() {
    // This quota leaves the clients their minimum of 96 MiB.
    let cluster = EtcdCluster::start(1, &["--quota-mib=256"]);
    let etcd = cluster.connect(1).await;
    fill(&etcd, "large", 75).await;
    let revision = etcd.put("small", "v").await;

    let refusal = "ResourceExhausted: the results of this write need too much memory, so it was not applied";
    assert!(failure(etcd.0.call::<()>(DELETE, &take("large")).await).starts_with(refusal));
    let overwrite = |number| write(PutRequest { prev_kv: true, ..put(&format!("large{number:02}"), "") });
    for success in [(0..75).map(overwrite).collect(), vec![delete("small"), read(prefix("large"))]] {
        let txn = TxnRequest { success, ..Default::default() };
        assert!(failure(etcd.0.call::<()>(TXN, &txn).await).starts_with(refusal));
    }
    assert_eq!(etcd.range(prefix("small")).await.header.unwrap().revision, revision);

    let part: DeleteRangeResponse = etcd.0.call(DELETE, &take("large1")).await.unwrap();
    assert_eq!(part.prev_kvs.len(), 10);
}

/// The store itself answers the same transaction, once it no longer reads the large range.
#[tokio::test]
async fn the_reads_of_a_large_transaction_have_the_results_of_a_small_one() {
    let responses = async |last_read| {
        let cluster = EtcdCluster::start(1, &[]);
        let etcd = cluster.connect(1).await;
        fill(&etcd, "large", 3).await;
        etcd.0.call::<()>(GRANT, &LeaseGrantRequest { ttl: 3600, id: 7 }).await.unwrap();
        for key in ["k1", "k2", "k3", "k4", "k5"] {
            etcd.0.call::<()>(PUT, &PutRequest { lease: 7, ..put(key, key) }).await.unwrap();
        }
        let by_value = RangeRequest { sort_target: SortTarget::Value as i32, keys_only: true, limit: 2, ..prefix("k") };
        let reads = [
            prefix("k"),
            by_value,
            RangeRequest { count_only: true, ..prefix("k") },
            RangeRequest { revision: 6, ..prefix("k") },
            RangeRequest { min_mod_revision: 8, sort_order: SortOrder::Descend as i32, ..prefix("k") },
        ];
        let untaken = TxnRequest { failure: vec![delete("k5"), read(prefix("k"))], ..Default::default() };
        let writes = [
            write(PutRequest { lease: 7, ..put("k0", "new") }),
            write(PutRequest { prev_kv: true, ..put("k1", "z") }),
            write(PutRequest { ignore_lease: true, ..put("k2", "a") }),
            write(PutRequest { ignore_value: true, ..put("k3", "") }),
            delete("k4"),
            write(put("other", "")),
            RequestOp { request_txn: Some(untaken), ..Default::default() },
        ];
        let steps = writes.into_iter().flat_map(|write| reads.clone().map(read).into_iter().chain([write]));
        let txn = TxnRequest { success: steps.chain([read(prefix(last_read))]).collect(), ..Default::default() };
        let mut responses = etcd.0.call::<TxnResponse>(TXN, &txn).await.unwrap().responses;
        responses.pop();

        // The other fields of a header differ between clusters.
        let ranges = responses.into_iter().map(|response| {
            let range = response.response_range.map(|it| (it.header.unwrap().revision, it.kvs, it.count, it.more));
            (range, response.response_put.map(|it| it.prev_kv), response.response_delete_range.map(|it| it.prev_kvs))
        });
        Vec::from_iter(ranges)
    };
    assert_eq!(responses("large").await, responses("nothing").await);
}

#[tokio::test]
async fn c9_a_large_delete_returns_exactly_the_keys_that_it_deletes_while_others_write() {
    let cluster = EtcdCluster::start(1, &[]);
    let [etcd, other] = [cluster.connect(1).await, cluster.connect(1).await];
    for _ in 0..5 {
        fill(&etcd, "job", 8).await;
        let is_done = Cell::new(false);
        let taking = async {
            let response = etcd.0.call::<DeleteRangeResponse>(DELETE, &take("job")).await.unwrap();
            is_done.set(true);
            response
        };
        let writing = async {
            for number in (0..).take_while(|_| !is_done.get()) {
                other.put(&format!("job-{number}"), "new").await;
                other.put("job00", &number.to_string()).await;
                other.0.call::<()>(DELETE, &take(&format!("job-{}", number / 2))).await.unwrap();
            }
        };
        let (response, ()) = tokio::join!(taking, writing);
        let revision = response.header.unwrap().revision - 1;
        let before = etcd.range(RangeRequest { revision, ..prefix("job") }).await.kvs;
        let names = |pairs: &[KeyValue]| BTreeSet::from_iter(pairs.iter().map(|it| (it.key.clone(), it.mod_revision)));
        assert_eq!(names(&response.prev_kvs), names(&before));
        assert!(response.prev_kvs == before);
    }
}
