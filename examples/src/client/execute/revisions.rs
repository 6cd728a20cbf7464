//! `watch`, `history` and `compact`.

use std::time::Duration;

use raft_kv::literal::Literal;
use raft_kv::store::{EventDetail, KeyEvent, KeyRange, StoreError, StoreStatus};
use raft_net_kv::{KeyWatch, KvClient, KvError};
use serde_json::{Value as Json, json};
use tokio::time::sleep;

use super::keys::{acknowledged, hint, meta_json, with_hint};
use super::{CommandOutput, CommandResult, CommandSource, Console, Exit, Listing, merged};
use crate::client::{ClientOutputFormat, raw};
use crate::common::block_text::literal;
use crate::common::signals::interruptible;
use crate::common::terminal::{print_bytes, print_error};

/// Prints each change at once. Ctrl-C ends only this command at a prompt, and otherwise the program.
pub(super) async fn watch(
    client: &mut KvClient,
    (key, keys): (Option<&Literal>, &KeyRange),
    from: Option<u64>,
    limit: u64,
    console: Console,
) -> CommandResult {
    let timed_out = sleep(console.timeout.unwrap_or(Duration::MAX));
    let mut watch = client.watch(keys.clone(), from, EventDetail::Values).await?;
    if let Some(key) = key.filter(|_| keys.single().is_some())
        && let Some(hint) = hint(client, key).await
    {
        print_error(&format!("watch: {hint}"));
    }
    let printing = async {
        print_error(&format!("watch: from revision {}; Ctrl-C ends it", watch.next_revision()));
        print_events(&mut watch, limit, console).await
    };
    let next = tokio::select! {
        next = interruptible(printing) => next.transpose()?,
        () = timed_out => {
            let next = watch.next_revision();
            let error = format!("timed out. To continue without a gap, use --from {next}");
            let output = CommandOutput::error("watch", &error, Exit::Failed);
            return Ok(CommandOutput { json: merged(output.json, json!({"next": next})), ..output });
        }
    };
    let next = next.unwrap_or(watch.next_revision());
    let note = Some(format!("watch: to continue without a gap, use --from {next}"));
    Ok(CommandOutput { note, ..CommandOutput::ok("watch", String::new(), json!({"next": next})) })
}

/// Ends with the revision that reaches the limit, or when nobody reads the output. Returns the next revision.
async fn print_events(watch: &mut KeyWatch, mut limit: u64, console: Console) -> Result<u64, KvError> {
    let Console { source, format, .. } = console;
    // The next command of a script must not run before the changes that the script waits for.
    let is_awaited = source == CommandSource::Script && limit < u64::MAX;
    loop {
        let events = match watch.next().await {
            Ok(events) => events,
            Err(error @ KvError::WatchBehind { .. }) => return Err(error),
            Err(error) => {
                print_error(&format!("watch: to continue without a gap, use --from {}", watch.next_revision()));
                return Err(error);
            }
        };
        for revision in events.chunk_by(|one, next| one.revision == next.revision) {
            let lines = |event| match format {
                ClientOutputFormat::Json => {
                    format!("{}\n", merged(json!({"command": "watch", "ok": true}), event_json(event))).into_bytes()
                }
                _ => event_item(event, format),
            };
            let is_printed = print_bytes(&revision.iter().flat_map(lines).collect::<Vec<_>>());
            limit = limit.saturating_sub(revision.len() as u64);
            let has_ended = limit == 0 || !(is_printed || is_awaited);
            if has_ended && let Some(last) = revision.last() {
                return Ok(last.revision.saturating_add(is_printed.into()));
            }
        }
    }
}

pub(super) async fn key_history(client: &mut KvClient, key: &Literal, format: ClientOutputFormat) -> CommandResult {
    let page = |events: Vec<KeyEvent>| Listing::page(events.iter().map(|event| event_item(event, format)));
    let (pages, complete_since) = client.history_pages(key.key(), page).await?;
    let listing = Listing { pages };
    let is_empty = listing.is_empty();
    let note = match (complete_since, is_empty) {
        (2.., _) => Some(format!("history: the changes before revision {complete_since} have been compacted")),
        (_, true) => Some("history: this key has never existed".into()),
        (_, false) => None,
    };
    let output = CommandOutput { note, ..listing.into_output("history", json!({"complete_since": complete_since})) };
    Ok(if is_empty { with_hint(client, key, output).await } else { output })
}

pub(super) async fn summary(client: &mut KvClient) -> CommandResult {
    let answer = client.store_status().await?;
    let StoreStatus { revision, compact_revision, history_bytes, history_bytes_max, .. } = answer.value;
    let oldest = compact_revision.max(1);
    let text = format!("revisions {oldest} to {revision}, in {history_bytes} of at most {history_bytes_max} bytes");
    let fields = json!({"revision": revision, "oldest": oldest, "bytes": history_bytes, "limit": history_bytes_max});
    Ok(CommandOutput::ok("history", text, fields).answered_by(&answer))
}

pub(super) async fn compact(client: &mut KvClient, revision: u64) -> CommandResult {
    match client.compact(revision).await {
        Err(KvError::Store(StoreError::Compacted { .. })) => {
            let result = "already compacted";
            Ok(CommandOutput::ok("compact", result.into(), json!({"result": result})))
        }
        answer => Ok(acknowledged("compact", "success", &answer?, json!({}))),
    }
}

/// Formats an event as an item of a [`Listing`].
fn event_item(event: &KeyEvent, format: ClientOutputFormat) -> Vec<u8> {
    match format {
        ClientOutputFormat::Json => Listing::json_item(&event_json(event)),
        ClientOutputFormat::Repr => format!("{}\n", event_text(event)).into_bytes(),
        ClientOutputFormat::Raw => raw::event_lines(event),
    }
}

fn event_text(KeyEvent { revision, key, new, .. }: &KeyEvent) -> String {
    match new {
        Some(record) => format!("revision {revision}: put {key} {}", literal(&record.value.0)),
        None => format!("revision {revision}: del {key}"),
    }
}

fn event_json(KeyEvent { revision, key, new, .. }: &KeyEvent) -> Json {
    let common =
        json!({"revision": revision, "event": if new.is_some() { "put" } else { "del" }, "key": key.to_string()});
    let record = new.as_ref().map(|record| merged(json!({"value": literal(&record.value.0)}), meta_json(&record.meta)));
    merged(common, record.unwrap_or_default())
}
