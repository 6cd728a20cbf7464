//! The command `scan`, which shows the keys of one revision or fails.

use raft_kv::internals::Pair;
use raft_kv::literal::Literal;
use raft_kv::store::{KeyRange, KeyRecord, RangeQuery, SortBy, StoreError};
use raft_net_kv::{KvClient, KvError};
use serde_json::{Value as Json, json};

use super::keys::{TWINS, meta_json, meta_text, twin};
use super::{CommandOutput, CommandResult, Exit, Listing, merged};
use crate::client::ClientOutputFormat;
use crate::client::raw::{pair_lines, value_bytes};
use crate::common::block_text::{self, literal};

/// The result of a scan, before the fields and hints that all kinds of scans share.
struct Found {
    output: CommandOutput,
    /// The revision of the store at the first request.
    revision: u64,
    is_empty: bool,
}

pub(super) async fn run(
    client: &mut KvClient,
    prefix: Option<&Literal>,
    query: &RangeQuery,
    details: bool,
    format: ClientOutputFormat,
) -> CommandResult {
    let found = if query.counts_all { count(client, query).await } else { list(client, query, details, format).await };
    let Found { mut output, revision, is_empty } = match found {
        Err(KvError::Store(StoreError::Compacted { .. })) if query.revision.is_none() => {
            let error = "the store has changed so much during the scan that its revision has left the history. Try \
                         again, scan fewer keys, or give the servers a larger --history-mib";
            return Ok(CommandOutput::error("scan", error, Exit::Failed));
        }
        found => found?,
    };

    let mut plain = RangeQuery::new(prefix.map_or(KeyRange::ALL, |prefix| KeyRange::prefix(prefix.key())));
    plain.limit = query.limit;
    let has_options = details || *query != plain;
    if has_options {
        output.json = merged(output.json, json!({"revision": query.revision.unwrap_or(revision)}));
    }

    let Some(twin) = prefix.filter(|_| is_empty).and_then(twin) else { return Ok(output) };
    let mut twins = RangeQuery::new(KeyRange::prefix(twin.key()));
    twins.limit = 0;
    let has_twins = client.range(twins).await.is_ok_and(|page| page.value.more);
    Ok(if has_twins { output.with_hint(&format!("there are keys that begin with {twin}: {TWINS}")) } else { output })
}

async fn count(client: &mut KvClient, query: &RangeQuery) -> Result<Found, KvError> {
    let answer = client.range(query.clone()).await?;
    let count = answer.value.count;
    let output = CommandOutput::ok("scan", count.to_string(), json!({"result": count})).answered_by(&answer);
    Ok(Found { output, revision: answer.value.revision, is_empty: count == 0 })
}

async fn list(
    client: &mut KvClient,
    query: &RangeQuery,
    details: bool,
    format: ClientOutputFormat,
) -> Result<Found, KvError> {
    // The servers send the keys in ascending order. Without a limit, we can reverse them after they are formatted.
    let mut query = query.clone();
    let is_reversed = query.sort_by == SortBy::Key && query.is_descending && query.limit == u64::MAX;
    query.is_descending &= !is_reversed;
    let arrives_in_order = query.sort_by == SortBy::Key && !query.is_descending;

    let mut pages = Vec::new();
    let mut count = 0;
    let mut add_page = |records: &[KeyRecord]| {
        count += records.len();
        let items = records.iter().map(|record| item(record, details, format));
        pages.push(if is_reversed { Listing::page(items.rev()) } else { Listing::page(items) });
    };
    let answer = if arrives_in_order {
        client.range_with(query, |records| add_page(&std::mem::take(records))).await?
    } else {
        let mut answer = client.range(query).await?;
        // Each record is freed once it is formatted.
        let mut records = std::mem::take(&mut answer.value.records).into_iter();
        while !records.as_slice().is_empty() {
            add_page(&records.by_ref().take(SORTED_PAGE_RECORDS).collect::<Vec<_>>());
        }
        answer
    };
    if is_reversed {
        pages.reverse();
    }

    let more = answer.value.more;
    let note = match (more, count) {
        (true, n) => Some(format!("scan: there are more keys than the limit of {n}. To list all, give no limit")),
        (false, 0) => Some("scan: no keys found".into()),
        (false, _) => None,
    };
    let output = Listing { pages }.into_output("scan", json!({"more": more})).answered_by(&answer);
    Ok(Found { output: CommandOutput { note, ..output }, revision: answer.value.revision, is_empty: count == 0 })
}

/// Formats a record as an item of a [`Listing`].
fn item(KeyRecord { key, value, meta }: &KeyRecord, details: bool, format: ClientOutputFormat) -> Vec<u8> {
    let meta = details.then_some(meta);
    match format {
        ClientOutputFormat::Raw => pair_lines(key, &value_bytes(value)),
        ClientOutputFormat::Repr => {
            let meta = meta.map(meta_text).unwrap_or_default();
            format!("{}{meta}\n", block_text::pair(&Pair { key: key.clone(), value: value.clone() })).into_bytes()
        }
        ClientOutputFormat::Json => {
            let fields = [key.to_string(), literal(&value.0)].map(Json::from);
            Listing::json_item(&fields.into_iter().chain(meta.map(meta_json)).collect())
        }
    }
}

/// The number of sorted records that are formatted together. It is small, because each may have a large value.
const SORTED_PAGE_RECORDS: usize = 16;
