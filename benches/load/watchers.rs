//! The time from the start of a put to each of its events, with many watchers.
//!
//! The watchers are spread evenly over the servers and the keys. One client puts, and waits for all events before the next put.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use raft_net_kv::internals::etcd::{EtcdCall, EtcdClient, WatchCreateRequest, WatchRequest, WatchResponse};
use raftkv::client::load_generator::LoadTarget as _;
use serde_json::{Value, json};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::LoadArgs;
use crate::client::Client;

pub(crate) async fn measure(args: &LoadArgs) -> Result<Value> {
    let keys = args.keys as usize;
    let key = |watcher: usize| format!("watched/{}", watcher % keys);
    let (sender, mut arrivals) = unbounded_channel();
    let mut streams = JoinSet::new();
    for (stream, port) in (0..STREAMS).zip(args.ports.iter().cycle()) {
        let mut call = EtcdClient::connect(*port).await?.open("/etcdserverpb.Watch/Watch").await?;
        for watcher in (stream..args.clients).step_by(STREAMS) {
            let request = WatchCreateRequest { key: key(watcher).into(), ..Default::default() };
            call.send(&WatchRequest { create_request: Some(request), ..Default::default() })?;
            ensure!(call.next::<WatchResponse>().await?.is_some_and(|it| it.created), "a watch is not confirmed");
        }
        streams.spawn(receive(call, sender.clone()));
    }
    let mut writer = Client::connect(args.port, None).await?;
    let value = vec![b'x'; args.value_bytes];
    let mut delays = Vec::new();
    let start = Instant::now() + Duration::from_secs_f64(args.warm_up_seconds);
    for watcher in (0..).take_while(|_| start.elapsed().as_secs_f64() < args.seconds) {
        let sent = Instant::now();
        writer.put(key(watcher).as_bytes(), &value).await?;
        for _ in 0..args.clients / keys {
            let arrival: Instant =
                timeout(EVENT_DEADLINE, arrivals.recv()).await.ok().flatten().context("an event is missing")?;
            ensure!(arrival >= sent, "an event is repeated");
            delays.extend((sent >= start).then(|| (arrival - sent).as_secs_f64() * 1e6));
        }
    }
    delays.sort_by(f64::total_cmp);
    let percentile = |percent: usize| delays.get(delays.len() * percent / 100).context("no put was answered");
    Ok(json!({"p50_us": percentile(50)?, "p99_us": percentile(99)?}))
}

async fn receive(mut call: EtcdCall, arrivals: UnboundedSender<Instant>) -> Result<()> {
    while let Some(response) = call.next::<WatchResponse>().await? {
        response.events.iter().try_for_each(|_| arrivals.send(Instant::now()))?;
    }
    Ok(())
}

/// Each has a connection of its own. The client library of etcd also uses one stream for many watches.
const STREAMS: usize = 30;

const EVENT_DEADLINE: Duration = Duration::from_secs(10);
