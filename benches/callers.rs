//! A replicated map, and callers in the same process.
//!
//! Each line of the input is a load, such as `write 64`. The response is one line with the requests per second. The line
//! `leads` asks whether this server is the leader.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use raft_net_tcp::{Application, Options, Raft};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use tokio::task::JoinSet;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Map(BTreeMap<String, ByteBuf>);

impl Application for Map {
    type Command = (String, ByteBuf);
    type Reply = ();

    fn apply(&mut self, (key, value): Self::Command) {
        self.0.insert(key, value);
    }
}

#[derive(Clone, Copy)]
enum Request {
    Write,
    Read,
    ReadLocal,
}

/// Runs a server until its input ends.
pub(crate) async fn serve(options: Options) -> Result<()> {
    let raft = raft_net_tcp::start(options, Map::default()).await?;
    for line in std::io::stdin().lines() {
        let line = line?;
        let (request, callers) = line.split_once(' ').unwrap_or((&line, "0"));
        match request {
            "write" => println!("{}", measure(&raft, Request::Write, callers.parse()?).await?),
            "read" => println!("{}", measure(&raft, Request::Read, callers.parse()?).await?),
            "read_local" => println!("{}", measure(&raft, Request::ReadLocal, callers.parse()?).await?),
            _ => println!("{}", raft.status().borrow().as_ref().is_some_and(|it| it.leader == Some(it.id))),
        }
    }
    Ok(())
}

/// Each caller begins its next request when the previous one is complete.
async fn measure(raft: &Raft<Map>, request: Request, callers: u64) -> Result<f64> {
    let start = Instant::now() + WARM_UP;
    let end = start + MEASURED;
    let caller = |mut number: u64| {
        let raft = raft.clone();
        async move {
            let mut completed = 0_u32;
            loop {
                number = (number + KEY_STEP) % KEYS;
                call(&raft, request, format!("key-{number:012}")).await?;
                match Instant::now() {
                    now if now >= end => return Ok(completed),
                    now => completed += u32::from(now >= start),
                }
            }
        }
    };
    let completed = (0..callers).map(caller).collect::<JoinSet<_>>().join_all().await;
    Ok(f64::from(completed.into_iter().sum::<Result<u32>>()?) / MEASURED.as_secs_f64())
}

async fn call(raft: &Raft<Map>, request: Request, key: String) -> Result<()> {
    let value = match request {
        Request::Write => return Ok(raft.write((key, ByteBuf::from([7; VALUE_BYTES]))).await?),
        Request::Read => raft.read(|map| map.0.get(&key).cloned()).await?,
        Request::ReadLocal => raft.read_local(|map| map.0.get(&key).cloned()).await?,
    };
    std::hint::black_box(value).map(drop).context("a key is missing: measure writes first")
}

const KEYS: u64 = 10_000;

/// A prime, so that each caller uses all keys.
const KEY_STEP: u64 = 4099;

const VALUE_BYTES: usize = 256;

const WARM_UP: Duration = Duration::from_millis(500);

const MEASURED: Duration = Duration::from_millis(1500);
