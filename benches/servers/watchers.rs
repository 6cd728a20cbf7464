//! The time from the start of a put to each of its events, with many watchers.
//!
//! The watchers are spread over the three servers. One client puts, and waits for all events before the next put.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use raft_examples::client::load_generator::LoadTarget as _;
use raft_net_kv::internals::etcd::{EtcdCall, WatchCreateRequest, WatchRequest, WatchResponse};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::etcd;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Keys {
    /// Each put has an event for every watcher.
    Shared,
    /// Each put has one event.
    Own,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct WatchRound {
    pub(crate) keys: Keys,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
}

impl Keys {
    pub(crate) const ALL: [Self; 2] = [Self::Shared, Self::Own];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Shared => "all on one key",
            Self::Own => "each on its own key",
        }
    }

    fn key(self, watcher: usize) -> String {
        if self == Self::Shared { "watched".into() } else { format!("watched/{watcher}") }
    }
}

pub(crate) async fn round(
    base_port: u16,
    watchers: usize,
    keys: Keys,
    value: &[u8],
    time: Duration,
) -> Result<WatchRound> {
    let ((sender, mut arrivals), mut streams) = (unbounded_channel(), JoinSet::new());
    for (stream, server) in (0..STREAMS).zip((1..=3).cycle()) {
        let mut call = etcd::connect(base_port + server).await?.open("/etcdserverpb.Watch/Watch").await?;
        for watcher in (stream..watchers).step_by(STREAMS) {
            let request = WatchCreateRequest { key: keys.key(watcher).into(), ..Default::default() };
            call.send(&WatchRequest { create_request: Some(request), ..Default::default() })?;
            ensure!(call.next::<WatchResponse>().await?.is_some_and(|it| it.created), "a watch is not confirmed");
        }
        streams.spawn(receive(call, sender.clone()));
    }
    let mut writer = etcd::targets(base_port, 1, false).await?.remove(0);
    let (mut delays, start) = (Vec::new(), Instant::now());
    for watcher in (0..watchers).cycle().take_while(|_| start.elapsed() < WARM_UP + time) {
        let sent = Instant::now();
        writer.put(keys.key(watcher).as_bytes(), value).await?;
        for _ in 0..if keys == Keys::Shared { watchers } else { 1 } {
            let arrival: Instant =
                timeout(EVENT_DEADLINE, arrivals.recv()).await.ok().flatten().context("an event is missing")?;
            ensure!(arrival >= sent, "an event is repeated");
            delays.extend((sent >= start + WARM_UP).then(|| arrival - sent));
        }
    }
    delays.sort();
    let percentile =
        |percent: usize| delays.get(delays.len() * percent / 100).map_or(f64::NAN, |it| it.as_secs_f64() * 1e6);
    Ok(WatchRound { keys, p50_us: percentile(50), p99_us: percentile(99) })
}

async fn receive(mut call: EtcdCall, arrivals: UnboundedSender<Instant>) -> Result<()> {
    while let Some(response) = call.next::<WatchResponse>().await? {
        response.events.iter().try_for_each(|_| arrivals.send(Instant::now()))?;
    }
    Ok(())
}

/// Each has a connection of its own. The client library of etcd also uses one stream for many watches.
const STREAMS: usize = 30;

const WARM_UP: Duration = Duration::from_secs(1);

const EVENT_DEADLINE: Duration = Duration::from_secs(10);
