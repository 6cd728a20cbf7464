//! `benches/compare routing`: writes from a host without a replica, through `route` and through a `RaftClient`.
//!
//! Four hosts run in this process, and the first three have the group. Arguments: the base port, a directory, and the numbers
//! of tasks. Prints one line of JSON per number of tasks, with the writes per second of each way.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use futures_util::future::try_join_all;
use raft_core::Bytes;
use raft_net_tcp::{Application, BlockFiles, Client, ClientOptions, GroupId, Host, Options, RaftClient, route};
use serde::{Deserialize, Serialize};
use serde_json::json;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Map(BTreeMap<u32, Bytes>);

impl Application for Map {
    type Command = (u32, Bytes);
    type Reply = ();

    fn apply(&mut self, (key, value): (u32, Bytes)) {
        self.0.insert(key, value);
    }
}

/// The way in which a task writes.
#[derive(Clone)]
enum Writer {
    /// The task keeps one client.
    Client(Box<RaftClient<Map>>),
    /// The task calls `route` for each write.
    Routed(Host<BlockFiles>),
}

#[tokio::main]
async fn main() -> Result<()> {
    let [_, base_port, dir, tasks @ ..] = &std::env::args().collect::<Vec<_>>()[..] else {
        bail!("run benches/compare")
    };
    let base_port: u32 = base_port.parse()?;
    let server = |id: u32| (id, format!("127.0.0.1:{}", base_port + id));
    let start = |id| raft_net_tcp::host(Options::new(id, (1..=4).map(server), format!("{dir}/{id}")));
    let members = try_join_all((1..=3).map(start)).await?;
    try_join_all(members.iter().map(|host| host.create(GROUP, (1..=3).map(server), Map::default()))).await?;

    let mut options = ClientOptions::default();
    options.group = GROUP;
    let mut client = Client::new((1..=3).map(server), options);
    let writers = [
        Writer::Client(RaftClient::from(client.clone()).into()),
        Writer::Client(RaftClient::from(client.share()).into()),
        Writer::Routed(start(4).await?),
    ];
    for tasks in tasks {
        let mut rates = [0.0; 3];
        // The ways take turns, so that a slow moment of the machine affects all of them. The first round only warms up.
        for round in 0..=ROUNDS {
            for (writer, sum) in writers.iter().zip(&mut rates) {
                let rate = measure(writer, tasks.parse()?).await?;
                *sum += if round == 0 { 0.0 } else { rate / f64::from(ROUNDS) };
            }
        }
        let [client, shared, routed] = rates;
        println!("{}", json!({ "tasks": tasks, "client": client, "shared": shared, "routed": routed }));
    }
    Ok(())
}

/// Returns the writes per second of this many tasks.
async fn measure(writer: &Writer, tasks: u32) -> Result<f64> {
    let start = Instant::now();
    let running = (0..tasks).map(|key| tokio::spawn(write_until(writer.clone(), key, start + ROUND_TIME)));
    let writes = try_join_all(running).await?.into_iter().sum::<Result<u32>>()?;
    Ok(f64::from(writes) / start.elapsed().as_secs_f64())
}

async fn write_until(mut writer: Writer, key: u32, end: Instant) -> Result<u32> {
    let command = (key, Bytes::from_static(&[7; 256]));
    let mut writes = 0;
    while Instant::now() < end {
        match &mut writer {
            Writer::Client(client) => client.write(&command).await?,
            Writer::Routed(host) => route::<Map>(host, GROUP, &[]).write(&command).await?,
        }
        writes += 1;
    }
    Ok(writes)
}

const GROUP: GroupId = GroupId(1);
const ROUNDS: u32 = 4;
const ROUND_TIME: Duration = Duration::from_millis(250);
