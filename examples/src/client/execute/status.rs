//! The command `status`, and the status of a server as text and as JSON.

use raft_core::error::Refusal;
use raft_core::status::{MemberRole, PendingUpgrade, Readiness};
use raft_core::{LogIndex, NodeId};
use raft_net_kv::KvClient;
use raft_net_tcp::internals::is_from_host;
use raft_net_tcp::{ClientError, ServerStatus};
use serde_json::{Value as Json, json};

use super::failure::unavailability;
use super::{CommandOutput, Console, Exit, hash, hosts, unreachable, with_timeout};

mod overview;
mod verdict;

pub(crate) use overview::Overview;
use verdict::Verdict;

pub(super) async fn status(client: &mut KvClient, console: Console, shows_details: bool) -> CommandOutput {
    let mut limited = console.timeout.map(|timeout| with_timeout(client, timeout));
    let client = limited.as_mut().unwrap_or(client);
    let servers = client.cluster().statuses().await;
    if console.covers_hosts && servers.iter().any(|(_, status)| is_from_host(status) == Some(true)) {
        return hosts::status(client, shows_details).await;
    }
    report(servers, shows_details)
}

/// The output for the servers of one group.
pub(super) fn report(servers: Vec<(NodeId, Result<ServerStatus, ClientError>)>, shows_details: bool) -> CommandOutput {
    if servers.iter().all(|(_, status)| status.is_err())
        && let Some(cause) = unavailability(&servers).or_else(|| first_rejection(&servers))
    {
        let output = CommandOutput::error("status", &cause, Exit::Unreachable);
        return with_verdict(output, &Verdict::without_leader(None, &[]));
    }

    let overview = Overview::new(servers);
    let mut lines = overview.table();
    lines.extend(if shows_details { overview.details() } else { overview.remarks() });
    let output = CommandOutput::ok("status", lines.join("\n"), json!({"result": overview.servers_json()}));
    with_verdict(output, &overview.verdict())
}

/// Appends the verdict to the text and to the JSON, and sets the exit code.
fn with_verdict(mut output: CommandOutput, verdict: &Verdict) -> CommandOutput {
    let (name, exit) = verdict.summary();
    if let Some(fields) = output.json.as_object_mut() {
        fields.insert("ok".into(), json!(exit == Exit::Ok));
        fields.insert("verdict".into(), json!(name));
        fields.insert("may_fail".into(), json!(verdict.may_fail));
        fields.insert("problems".into(), json!(verdict.problems));
    }
    let lines: Vec<String> = output.text.lines().map(String::from).chain(verdict.lines()).collect();
    CommandOutput { text: lines.join("\n"), exit, ..output }
}

/// The reason of the first server that runs, but gives no status.
fn first_rejection(servers: &[(NodeId, Result<ServerStatus, ClientError>)]) -> Option<String> {
    servers.iter().find_map(|(id, status)| match status {
        Ok(_) | Err(ClientError::Unreachable { .. } | ClientError::Timeout { .. }) => None,
        Err(error) => Some(format!("no server gives its status. Server {id}: {}", unreachable(error))),
    })
}

/// The status of a server, in one or more lines.
#[must_use]
pub fn status_text(status: &ServerStatus) -> String {
    text_with_role(status, &status.role.to_string())
}

fn text_with_role(status: &ServerStatus, role: &str) -> String {
    let leader = match status.leader {
        Some(leader) if leader == status.id => String::new(),
        Some(leader) => format!(", leader {leader}"),
        None => ", no leader".into(),
    };
    let head = status.head.map_or_else(|| "none".into(), |head| format!("{head:.16}"));
    let ServerStatus { id, term, last_index, persisted_index, commit_index, last_applied, .. } = status;
    let mut text = format!(
        "server {id}: {role} in term {term}{leader}, last block {last_index}, durable {persisted_index}, \
         committed {commit_index}, applied {last_applied}, hash {head}"
    );
    for (id, match_index) in &status.followers {
        text.push_str(&match match_index {
            Some(last) => {
                format!("\n  follower {id}: last block {last}, {} behind", last_index.0.saturating_sub(last.0))
            }
            None => format!("\n  follower {id}: no response"),
        });
    }
    for finding in findings(status) {
        text.push_str(&format!("\n  {finding}"));
    }
    text
}

/// Returns a line for each remark, and for each unusual field of a status.
fn findings(status: &ServerStatus) -> Vec<String> {
    let mut lines = remarks(status);
    lines.extend(status.snapshot_progress.map(|progress| progress.to_string()));
    lines.extend(status.upgrade.as_ref().map(ToString::to_string));
    lines.extend(status.refused.iter().map(|(id, mismatch)| format!("server {id} is refused: {mismatch}")));
    lines.extend(lost_disks(status).map(|id| format!("server {id} has lost its disk, or runs on an old one")));
    if !status.has_free_space {
        let line = "the disk is full, or too few others have space: delete data or free space, so that the server \
                    accepts writes again";
        lines.push(line.into());
    }
    lines.extend(status.fault.as_ref().map(|fault| format!("halted: {fault}")));
    lines
}

fn release(status: &ServerStatus) -> &str {
    status.details.as_ref().map_or("unknown", |details| &details.release)
}

fn sync_ms(status: &ServerStatus) -> Option<f64> {
    Some(status.details.as_ref()?.sync_time?.as_micros() as f64 / 1000.0)
}

/// The other reasons for a server to be not ready, or to refuse growth, have their own place in the output.
fn remarks(status: &ServerStatus) -> Vec<String> {
    let mut remarks = status.remarks.clone();
    if matches!(
        status.readiness,
        Readiness::CatchingUp | Readiness::Rejoining | Readiness::DiskStalled | Readiness::CommitStalled
    ) {
        remarks.push(format!("not ready: {}", status.readiness));
    }
    if let Some(refusal @ Refusal::QuotaExceeded { .. }) = status.growth_refusal {
        remarks.push(refusal.to_string());
    }
    remarks
}

/// A leader reports all lost disks, any other server only its own.
fn lost_disks(status: &ServerStatus) -> impl Iterator<Item = NodeId> {
    status.members.iter().filter(|member| member.role == MemberRole::Replaced).map(|member| member.id)
}

pub(crate) fn status_json(status: &ServerStatus) -> Json {
    let follower = |(id, match_index): &(NodeId, Option<LogIndex>)| json!({"server": id.0, "responded": match_index.is_some(), "match": match_index.map(|index| index.0)});
    let refused =
        |(id, mismatch): &(NodeId, raft_core::error::Mismatch)| json!({"server": id.0, "reason": mismatch.to_string()});
    let upgrade = |PendingUpgrade { version, blocked_by, .. }: &PendingUpgrade| json!({"version": version, "blocked_by": blocked_by.iter().map(|id| id.0).collect::<Vec<u64>>()});
    let details = status.details.as_ref();
    json!({
        "server": status.id.0,
        "role": status.role.to_string(),
        "term": status.term.0,
        "leader": status.leader.map(|leader| leader.0),
        "last": status.last_index.0,
        "durable": status.persisted_index.0,
        "commit": status.commit_index.0,
        "applied": status.last_applied.0,
        "head": hash(status.head),
        "followers": status.followers.iter().map(follower).collect::<Vec<Json>>(),
        "remarks": remarks(status),
        "lineage": status.lineage.is_known().then(|| status.lineage.to_string()),
        "refused": status.refused.iter().map(refused).collect::<Vec<Json>>(),
        "snapshot_progress": status.snapshot_progress.map(|progress| progress.to_string()),
        "version": status.version,
        "upgrade": status.upgrade.as_ref().map(upgrade),
        "disk_full": !status.has_free_space,
        "disks_lost": lost_disks(status).map(|id| id.0).collect::<Vec<u64>>(),
        "fault": status.fault.as_ref().map(ToString::to_string),
        "ready": status.readiness == Readiness::Ready,
        "release": release(status),
        "state_bytes": details.and_then(|details| details.state_bytes),
        "quota_bytes": details.and_then(|details| details.quota_bytes),
        "sync_ms": sync_ms(status),
    })
}
