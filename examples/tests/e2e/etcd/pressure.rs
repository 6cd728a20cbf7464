//! Three servers with limited memory, under costly requests and hang-ups on all ports. A polite client must not suffer.
//!
//! ```text
//! .ci/long pressure    # MINUTES=10, MEMORY_MIB=1024, SEED=random
//! ```
//!
//! A control group would need root. Instead, the kernel limits the address space to the size from which a server derives the same default
//! quota, and the test fails once the peak of a server's resident memory exceeds `MEMORY_MIB`.

use std::time::Instant;

use tokio::time::sleep;

use super::*;
use crate::support::{minutes_to_run, random_below, wait_until};

mod load;

use load::{Load, Ports};

const LEASE_SECONDS: i64 = 10;

#[tokio::test]
#[ignore = "takes ten minutes: run .ci/long pressure"]
async fn p8_p9_the_store_keeps_its_promises_under_pressure() {
    let seed = std::env::var("SEED").map_or_else(|_| random_below(1 << 32), |seed| seed.parse().unwrap());
    println!("SEED={seed}");
    let mut cluster = EtcdCluster::new(3);
    cluster.servers.redis = true;
    cluster.servers.server_prefix = |_| vec!["prlimit".into(), format!("--data={}", (memory_mib() << 20) / 2 * 3)];
    cluster.servers.start_all();
    let [leader, follower, _] = cluster.roles();
    let etcd = cluster.connect(follower).await;
    let lease = etcd.grant(LEASE_SECONDS).await;
    let held = etcd.0.call::<PutResponse>(PUT, &PutRequest { lease, ..put("held", "") }).await.unwrap();
    let term = held.header.unwrap().raft_term;
    println!("server {leader} leads in term {term}, and the polite client uses server {follower}");

    let ports = [1, 2, 3].map(|id| Ports {
        native: cluster.servers.base_port + id,
        redis: cluster.servers.redis_port(id),
        etcd: cluster.port(id),
    });
    let load = Load::start(seed, ports);
    let result = tokio::select! {
        result = write_and_watch(&etcd) => result,
        error = keep_lease(&etcd, lease, term) => Err(error),
        error = watch_memory(&cluster) => Err(error),
    };
    let has_sent_each_kind = load.finish();
    println!("peak memory in MiB: {:?}", peak_memory(&cluster));
    let version = result.inspect_err(|_| cluster.servers.print_logs(20)).unwrap();
    assert!(has_sent_each_kind);
    assert_eq!(etcd.range(prefix("held")).await.count, 1);
    assert_eq!(cluster.servers.converged()["term"], term);

    cluster.servers.kill_all();
    cluster.servers.start_all();
    wait_until("a write after the restart", || cluster.servers.client(1, &["del", "0"]).status.success());
    cluster.servers.converged();
    for id in 1..=3 {
        assert_eq!(cluster.connect(id).await.range(prefix("polite")).await.kvs[0].version, version);
    }
    println!("peak memory in MiB after the restart: {:?}", peak_memory(&cluster).unwrap());
}

/// Writes one key again and again, and expects each version in a watch. Returns the last one.
async fn write_and_watch(etcd: &Etcd) -> Result<i64, String> {
    let end = Instant::now() + Duration::from_mins(minutes_to_run(10));
    let mut watch = etcd.watch("polite", 0).await;
    let mut version = 0;
    let mut refused = 0;
    let mut slowest = Duration::ZERO;
    while version == 0 || Instant::now() < end {
        let start = Instant::now();
        match in_time(etcd.0.call::<PutResponse>(PUT, &put("polite", ""))).await {
            Err(error) if error.message().ends_with("database space exceeded") => refused += 1,
            Err(error) => return Err(format!("a polite put has failed: {error}")),
            Ok(_) => {
                version += 1;
                let response = in_time(watch.next::<WatchResponse>()).await;
                let events = response.iter().flatten().flat_map(|response| &response.events);
                if !events.flat_map(|event| &event.kv).map(|pair| pair.version).eq([version]) {
                    return Err(format!("the watch lacks version {version}: {response:?}"));
                }
            }
        }
        let read = in_time(etcd.0.call::<RangeResponse>(RANGE, &prefix("polite"))).await;
        read.map_err(|error| format!("a polite read has failed: {error}"))?;
        slowest = slowest.max(start.elapsed());
        sleep(Duration::from_millis(200)).await;
    }
    println!("polite puts: {version} watched, {refused} refused at the quota; the slowest took {slowest:.1?}");
    Ok(version)
}

/// Returns the first failure.
async fn keep_lease(etcd: &Etcd, id: i64, term: u64) -> String {
    let mut renewals = etcd.0.open(KEEP_ALIVE).await.unwrap();
    loop {
        // The response reports a broken stream too.
        drop(renewals.send(&LeaseRef { id }));
        match in_time(renewals.next()).await {
            Ok(Some(LeaseResponse { header: Some(header), .. })) if header.raft_term != term => {
                return format!("an election has led to term {}", header.raft_term);
            }
            Ok(Some(LeaseResponse { ttl: LEASE_SECONDS, .. })) => sleep(Duration::from_secs(1)).await,
            other => return format!("the lease was not renewed: {other:?}"),
        }
    }
}

/// Returns the first failure.
async fn watch_memory(cluster: &EtcdCluster) -> String {
    loop {
        if let Err(error) = peak_memory(cluster) {
            return error;
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// The memory of each server. With more, its quota is larger, and so it accepts more writes at once.
fn memory_mib() -> u64 {
    std::env::var("MEMORY_MIB").map_or(1024, |mib| mib.parse().unwrap())
}

/// In MiB, per server.
fn peak_memory(cluster: &EtcdCluster) -> Result<Vec<u64>, String> {
    let of_server = |id| {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", cluster.servers.server(id).child.id())).unwrap();
        let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
        let mib = kib.ok_or(format!("server {id} has ended"))?.trim().parse::<u64>().unwrap() >> 10;
        if mib <= memory_mib() { Ok(mib) } else { Err(format!("server {id} has used {mib} MiB")) }
    };
    (1..=3).map(of_server).collect()
}
