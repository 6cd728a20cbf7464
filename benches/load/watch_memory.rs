//! The growth of one server's resident memory with many watches: while they wait, and after they have received events.
//!
//! Each client has one stream. The watches are spread evenly over the streams and the keys.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use raft_net_kv::internals::etcd::{EtcdCall, WatchCreateRequest, WatchRequest, WatchResponse};
use raftkv::client::load_generator::key_bytes;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::client::Client;
use crate::{LoadArgs, clients};

/// A stream, and the number of its watches.
struct Stream {
    call: EtcdCall,
    watches: usize,
}

pub(crate) async fn measure(args: &LoadArgs) -> Result<Value> {
    let (_, &pid) =
        args.ports.iter().zip(&args.pids).find(|(port, _)| **port == args.port).context("no such server")?;
    let before = idle_mib(pid).await?;
    let mut streams = Vec::new();
    for (number, client) in clients(args).await?.iter().enumerate() {
        streams.push(Stream::open(args, client, number).await?);
    }
    let waiting = idle_mib(pid).await? - before;

    let mut writer = Client::connect(args.port, None).await?;
    let keys: Vec<u64> = (0..args.keys.into()).collect();
    let value = vec![b'x'; args.value_bytes];
    for _ in 0..ROUNDS {
        let write = async {
            for batch in keys.chunks(args.batch) {
                writer.fill(batch, &value).await?;
            }
            anyhow::Ok(())
        };
        let receive = try_join_all(streams.iter_mut().map(Stream::receive_round));
        timeout(ROUND_DEADLINE, async { tokio::try_join!(write, receive) }).await.context("an event is missing")??;
    }
    Ok(json!({"waiting_mib": waiting, "after_events_mib": idle_mib(pid).await? - before}))
}

impl Stream {
    async fn open(args: &LoadArgs, client: &Client, number: usize) -> Result<Self> {
        let mut call = client.0.open("/etcdserverpb.Watch/Watch").await?;
        let numbers = (number..args.watches).step_by(args.clients);
        let watches = numbers.len();
        for watch in numbers {
            let key = key_bytes(watch as u64 % u64::from(args.keys));
            let [start @ .., last] = key;
            let range_end = if args.prefixes { [&start[..], &[last + 1]].concat() } else { Vec::new() };
            let request =
                WatchCreateRequest { key: key.to_vec().into(), range_end: range_end.into(), ..Default::default() };
            call.send(&WatchRequest { create_request: Some(request), ..Default::default() })?;
        }
        let mut stream = Self { call, watches };
        for _ in 0..watches {
            ensure!(stream.next().await?.created, "a watch is not confirmed");
        }
        Ok(stream)
    }

    /// Receives one event per watch.
    async fn receive_round(&mut self) -> Result<()> {
        let mut events = 0;
        while events < self.watches {
            events += self.next().await?.events.len();
        }
        Ok(())
    }

    async fn next(&mut self) -> Result<WatchResponse> {
        let response: WatchResponse = self.call.next().await?.context("a stream has ended")?;
        ensure!(!response.canceled, "a watch is cancelled: {}", response.cancel_reason);
        Ok(response)
    }
}

/// Returns the resident memory of a process, after its allocator has had time to return free memory.
async fn idle_mib(pid: u32) -> Result<f64> {
    sleep(Duration::from_secs(2)).await;
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let field = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("the status has no VmRSS")?;
    Ok(field.trim_end_matches("kB").trim().parse::<f64>()? / 1024.0)
}

/// The number of times that each key is written.
const ROUNDS: usize = 2;

const ROUND_DEADLINE: Duration = Duration::from_secs(120);
