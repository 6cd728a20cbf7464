//! The commands that go to each member: `snapshot`, `scrub` and `hash`. They print one line per server, and fail if any server does.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use raft_core::NodeId;
use raft_kv::store::DataSummary;
use raft_net_kv::{KvClient, KvError};
use serde_json::json;

use super::{CommandOutput, CommandResult, Exit, merged, unreachable, with_timeout};

pub(super) async fn snapshot(client: &mut KvClient, timeout: Option<Duration>) -> CommandResult {
    let (servers, mut client) = members(client, timeout).await?;
    let mut results = Vec::new();
    for server in servers {
        let started = client.cluster().operator().create_snapshot(server).await;
        results.push((server, started.map(|()| "snapshot started".into()).map_err(KvError::from)));
    }
    Ok(listed("snapshot", results))
}

pub(super) async fn scrub(client: &mut KvClient, timeout: Option<Duration>) -> CommandResult {
    let (servers, mut client) = members(client, timeout).await?;
    let mut results = Vec::new();
    for server in servers {
        let started = client.cluster().operator().scrub(server).await;
        results
            .push((server, started.map(|()| "scrub started; status shows its result".into()).map_err(KvError::from)));
    }
    Ok(listed("scrub", results))
}

pub(super) async fn hash(client: &mut KvClient, timeout: Option<Duration>) -> CommandResult {
    let (servers, mut client) = members(client, timeout).await?;
    let mut results = Vec::new();
    let mut summaries = BTreeMap::new();
    for server in servers {
        // Writes may continue meanwhile, so the others are asked for the revision of the first.
        let revision = summaries.values().next().map(|first: &DataSummary| first.revision);
        let summary = client.summary(server, revision).await;
        summaries.extend(summary.iter().map(|summary| (server.to_string(), *summary)));
        results.push((server, summary.map(|summary| summary.to_string())));
    }
    let mut output = listed("hash", results);
    if summaries.values().any(|summary| Some(summary) != summaries.values().next()) {
        output = CommandOutput { exit: Exit::Failed, ..output.with_hint("the servers have different data") };
    }
    output.json = merged(output.json, json!({"ok": output.exit == Exit::Ok, "servers": summaries}));
    Ok(output)
}

/// Returns the members, and a client that gives each of them an equal share of the rest of `timeout`.
async fn members(client: &mut KvClient, timeout: Option<Duration>) -> Result<(Vec<NodeId>, KvClient), KvError> {
    let start = Instant::now();
    let servers: Vec<NodeId> = client.cluster().members().await?.members.iter().map(|member| member.id).collect();
    let client = match timeout {
        Some(timeout) => with_timeout(client, timeout.saturating_sub(start.elapsed()) / servers.len().max(1) as u32),
        None => client.clone(),
    };
    Ok((servers, client))
}

fn listed(name: &str, results: Vec<(NodeId, Result<String, KvError>)>) -> CommandOutput {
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
