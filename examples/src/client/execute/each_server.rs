//! The commands that go to each member: `snapshot`, `scrub` and `hash`. They print one line per server, and fail if any server does.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use raft_core::NodeId;
use raft_kv::internals::DataSummary;
use raft_net_kv::{KvClient, KvError};
use serde_json::json;

use super::{CommandOutput, CommandResult, Exit, merged, unreachable, with_timeout};

pub(super) async fn snapshot(client: &mut KvClient, timeout: Option<Duration>) -> CommandResult {
    let start = Instant::now();
    let calls = members(client).await?.into_iter().map(|server| {
        let mut client = for_rest_of(timeout, start, client);
        async move {
            let started = client.cluster().operator().create_snapshot(server).await;
            (server, started.map(|()| "snapshot started".into()).map_err(KvError::from))
        }
    });
    Ok(listed("snapshot", join_all(calls).await))
}

pub(super) async fn scrub(client: &mut KvClient, timeout: Option<Duration>) -> CommandResult {
    let start = Instant::now();
    let calls = members(client).await?.into_iter().map(|server| {
        let mut client = for_rest_of(timeout, start, client);
        async move {
            let started = client.cluster().operator().scrub(server).await;
            (server, started.map(|()| "scrub started; status --details shows its result".into()).map_err(KvError::from))
        }
    });
    Ok(listed("scrub", join_all(calls).await))
}

pub(super) async fn hash(client: &mut KvClient, timeout: Option<Duration>) -> CommandResult {
    let start = Instant::now();
    let mut results = Vec::new();
    let mut summaries = BTreeMap::new();
    let mut servers = members(client).await?.into_iter();

    // Writes may continue meanwhile, so the others are asked for the revision of the first summary.
    while let Some(next) = servers.next() {
        let revision = summaries.values().next().map(|first: &DataSummary| first.revision);
        let mut asked = vec![next];
        if revision.is_some() {
            asked.extend(servers.by_ref());
        }
        let calls = asked.into_iter().map(|server| {
            let mut client = for_rest_of(timeout, start, client);
            async move { (server, client.summary(server, revision).await) }
        });
        for (server, summary) in join_all(calls).await {
            summaries.extend(summary.iter().map(|summary| (server.to_string(), *summary)));
            results.push((server, summary.map(|summary| summary.to_string())));
        }
    }
    let mut output = listed("hash", results);
    if summaries.values().any(|summary| Some(summary) != summaries.values().next()) {
        output = CommandOutput { exit: Exit::Failed, ..output.with_hint("the servers have different data") };
    }
    output.json = merged(output.json, json!({"ok": output.exit == Exit::Ok, "servers": summaries}));
    Ok(output)
}

/// Returns the members. One that has just responded comes first.
async fn members(client: &mut KvClient) -> Result<Vec<NodeId>, KvError> {
    let status = client.cluster().members().await?;
    let mut servers: Vec<NodeId> = status.members.iter().map(|member| member.id).collect();
    servers.sort_by_key(|server| *server != status.id);
    Ok(servers)
}

/// Returns a client for one server, which waits for the rest of a `timeout` that has begun at `start`.
fn for_rest_of(timeout: Option<Duration>, start: Instant, client: &KvClient) -> KvClient {
    match timeout {
        Some(timeout) => with_timeout(client, timeout.saturating_sub(start.elapsed())),
        None => client.clone(),
    }
}

fn listed(name: &str, mut results: Vec<(NodeId, Result<String, KvError>)>) -> CommandOutput {
    results.sort_by_key(|(server, _)| *server);
    let is_ok = results.iter().all(|(_, result)| result.is_ok());
    let line = |(server, result)| match result {
        Ok(text) => format!("server {server}: {text}"),
        Err(KvError::Client(error)) => format!("server {server}: {}", unreachable(&error)),
        Err(error) => format!("server {server}: {error}"),
    };
    let lines: Vec<String> = results.into_iter().map(line).collect();
    let output = CommandOutput::ok(name, lines.join("\n"), json!({"result": lines, "ok": is_ok}));
    CommandOutput { exit: if is_ok { Exit::Ok } else { Exit::Failed }, ..output }
}
