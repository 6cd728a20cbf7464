//! An open loop: calls begin at random times (a Poisson process), whether or not the earlier ones are answered.
//!
//! A latency counts from the planned start of its call, so a late load generator cannot make it look shorter.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use raftkv::client::load_generator::{LoadRound, LoadTarget as _, key_bytes};
use serde_json::{Map, Value, json};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::LoadArgs;
use crate::client::Client;

/// Returns the summaries of the puts and the gets, and the errors of all failed calls, also those of the warm-up.
pub(crate) async fn measure(args: &LoadArgs) -> Result<Value> {
    ensure!((0.0..=1.0).contains(&args.read_ratio), "--read-ratio must be between 0 and 1");
    let client = Client::connect(args.port, args.user.as_deref()).await?;
    let start = Instant::now() + Duration::try_from_secs_f64(args.warm_up_seconds)?;
    let end = start + Duration::try_from_secs_f64(args.seconds)?;
    let mut arrivals = arrivals(args.per_second.get().into(), end);
    let mut calls = JoinSet::new();
    while let Some(planned) = arrivals.recv().await {
        let key = key_bytes(rand::random_range(0..args.keys).into());
        let is_get = rand::random_bool(args.read_ratio);
        let value = if is_get { None } else { Some(vec![b'x'; args.value_bytes]) };
        let call = call(client.clone(), key, value);
        calls.spawn(async move { (planned, is_get, call.await.map(|()| planned.elapsed())) });
    }

    let mut round = LoadRound { seconds: args.seconds, ..LoadRound::default() };
    let mut errors = Vec::new();
    for (planned, is_get, result) in calls.join_all().await {
        match result {
            Err(error) => errors.push(error.to_string()),
            Ok(_) if planned < start => {}
            Ok(latency) if is_get => round.gets.push(latency.as_micros().try_into()?),
            Ok(latency) => round.puts.push(latency.as_micros().try_into()?),
        }
    }
    round.puts.sort_unstable();
    round.gets.sort_unstable();
    let mut figures: Map<_, _> = round.summaries().map(|(kind, summary)| (kind.to_owned(), json!(summary))).collect();
    figures.insert("errors".to_owned(), json!(errors));
    Ok(figures.into())
}

/// Yields each planned time before `end`, as soon as it has come.
fn arrivals(per_second: f64, end: Instant) -> UnboundedReceiver<Instant> {
    let (sender, receiver) = unbounded_channel();
    // Tokio rounds its timers to milliseconds, which would send the calls in bursts.
    thread::spawn(move || {
        let mut planned = Instant::now();
        while planned < end && sender.send(planned).is_ok() {
            // The gaps of a Poisson process have an exponential distribution.
            let uniform = 1.0 - rand::random::<f64>();
            planned += Duration::from_secs_f64(uniform.ln().abs() / per_second);
            thread::sleep(planned.min(end).saturating_duration_since(Instant::now()));
        }
    });
    receiver
}

/// Puts the value, or gets the key if there is none.
async fn call(mut client: Client, key: [u8; 16], value: Option<Vec<u8>>) -> Result<()> {
    let response =
        async { if let Some(value) = value { client.put(&key, &value).await } else { client.get(&key).await } };
    timeout(CALL_TIMEOUT, response).await.context("a call has timed out")?
}

/// Far more than any call to a working cluster takes.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
