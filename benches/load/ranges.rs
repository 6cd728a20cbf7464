//! The time of a page, a count and a whole list, for one client. A wrong key or count fails the measurement.

use std::cell::Cell;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use raft_net_kv::internals::etcd::{RangeRequest, RangeResponse};
use raftkv::client::load_generator::key_bytes;
use serde_json::{Value, json};

use crate::LoadArgs;
use crate::changes::{Changes, Key};
use crate::client::Client;

/// Reads the first page of the keys. All of them must exist at the revision.
pub(crate) async fn pages(args: &LoadArgs) -> Result<Value> {
    let client = Client::connect(args.port, args.user.as_deref()).await?;
    let request = first_page(args);
    let expected: Vec<Key> = (0..args.keys.into()).map(key_bytes).collect();
    let read = async || Page::new(&client.range(&request).await?, args)?.check(&expected);
    Ok(json!({"times_ms": repeat(args, read).await?}))
}

/// Counts the keys. All of them must exist at the revision.
pub(crate) async fn counts(args: &LoadArgs) -> Result<Value> {
    let client = Client::connect(args.port, args.user.as_deref()).await?;
    let request = RangeRequest { count_only: true, limit: 0, ..first_page(args) };
    let read = async || {
        let count = client.range(&request).await?.count;
        ensure!(count == i64::from(args.keys), "the count is {count} instead of {}", args.keys);
        Ok(())
    };
    Ok(json!({"times_ms": repeat(args, read).await?}))
}

/// Lists the keys while another connection changes them. All of them must exist at the start.
pub(crate) async fn lists(args: &LoadArgs) -> Result<Value> {
    let client = Client::connect(args.port, args.user.as_deref()).await?;
    let mut lists = Vec::new();
    let is_reading = Cell::new(true);
    let read = async {
        let times = repeat(args, async || {
            lists.push(List::read(&client, args).await?);
            Ok(())
        })
        .await;
        is_reading.set(false);
        times
    };
    let (times, changes) = tokio::try_join!(read, Changes::write_while(args, |_| is_reading.get()))?;

    // Only now are the revisions of all writes known.
    for list in lists {
        let expected = changes.keys_at(list.revision);
        list.check(&expected).with_context(|| format!("the list at revision {}", list.revision))?;
    }
    Ok(json!({"times_ms": times, "writes_per_second": changes.per_second}))
}

/// Reads until the measured time is over, and finishes the last read. Returns the milliseconds of each read. There is
/// no warm-up, because one list can take a minute.
async fn repeat(args: &LoadArgs, mut read: impl AsyncFnMut() -> Result<()>) -> Result<Vec<f64>> {
    let mut times = Vec::new();
    let start = Instant::now();
    while start.elapsed().as_secs_f64() < args.seconds {
        let sent = Instant::now();
        read().await?;
        times.push(sent.elapsed().as_secs_f64() * 1e3);
    }
    Ok(times)
}

fn first_page(args: &LoadArgs) -> RangeRequest {
    RangeRequest {
        key: key_bytes(0).to_vec().into(),
        range_end: key_bytes(args.keys.into()).to_vec().into(),
        limit: PAGE_KEYS as i64,
        revision: args.revision,
        ..Default::default()
    }
}

struct List {
    revision: i64,
    pages: Vec<Page>,
}

impl List {
    /// Reads like Kubernetes: each further page begins after the last key, at the revision of the first page.
    async fn read(client: &Client, args: &LoadArgs) -> Result<Self> {
        let mut request = first_page(args);
        let mut pages = Vec::new();
        loop {
            let response = client.range(&request).await?;
            pages.push(Page::new(&response, args)?);
            if request.revision == 0 {
                request.revision = response.header.context("a page has no header")?.revision;
            }
            if !response.more {
                return Ok(Self { revision: request.revision, pages });
            }
            let last = response.kvs.last().context("a page before the last is empty")?;
            request.key = [&*last.key, &[0]].concat().into();
        }
    }

    fn check(&self, mut expected: &[Key]) -> Result<()> {
        for page in &self.pages {
            page.check(expected)?;
            expected = expected.split_at(page.keys.len()).1;
        }
        ensure!(expected.is_empty(), "the last {} keys are missing", expected.len());
        Ok(())
    }
}

/// A response without its values.
struct Page {
    keys: Vec<Key>,
    count: usize,
}

impl Page {
    fn new(response: &RangeResponse, args: &LoadArgs) -> Result<Self> {
        ensure!(response.kvs.iter().all(|pair| pair.value.len() == args.value_bytes), "a value has a wrong size");
        let keys = response.kvs.iter().map(|pair| Key::try_from(&*pair.key)).collect::<Result<_, _>>()?;
        Ok(Self { keys, count: response.count.try_into()? })
    }

    /// Compares the page with all keys of its range.
    fn check(&self, expected: &[Key]) -> Result<()> {
        ensure!(self.count == expected.len(), "the count of a page is {} instead of {}", self.count, expected.len());
        ensure!(self.keys.iter().eq(expected.iter().take(PAGE_KEYS)), "a page has wrong keys");
        Ok(())
    }
}

/// The default of `kubectl` and of the Kubernetes client library.
const PAGE_KEYS: usize = 500;
