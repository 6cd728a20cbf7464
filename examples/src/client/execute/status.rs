//! The command `status`, and the status of a server as text and as JSON.

use std::collections::BTreeSet;

use raft_core::error::Refusal;
use raft_core::status::{MemberRole, PendingUpgrade, Readiness, RoleName};
use raft_core::{LogIndex, NodeId};
use raft_net_kv::KvClient;
use raft_net_tcp::{ClientError, ServerStatus};
use serde_json::{Value as Json, json};

use super::failure::unavailability;
use super::{CommandOutput, Exit, hash, unreachable};

pub(super) async fn status(client: &mut KvClient) -> CommandOutput {
    let mut servers = client.cluster().statuses().await;
    // The client's own list may have servers that were removed since.
    let leaders = servers.iter().flat_map(|(_, status)| status).filter(|status| status.role == RoleName::Leader);
    let members: BTreeSet<_> = leaders.flat_map(|leader| &leader.members).map(|member| member.id).collect();
    servers.retain(|(id, status)| status.is_ok() || members.is_empty() || members.contains(id));
    if servers.iter().all(|(_, status)| status.is_err())
        && let Some(message) = unavailability(&servers).or_else(|| first_rejection(&servers))
    {
        return CommandOutput::error("status", &message, Exit::Unreachable);
    }
    let describe =
        |(id, status): &(NodeId, Result<ServerStatus, ClientError>)| match status.as_ref().map_err(unreachable) {
            Ok(status) => (status_text(status), status_json(status)),
            Err(error) => (format!("server {id}: {error}"), json!({"server": id.0, "error": error})),
        };
    let (text, result): (Vec<String>, Vec<Json>) = servers.iter().map(describe).unzip();
    let problem = if members.is_empty() {
        let cause = unavailability(&servers).unwrap_or_else(|| "no leader responds to this client".into());
        Some((cause, Exit::Unreachable))
    } else {
        let statuses: Vec<&ServerStatus> = servers.iter().flat_map(|(_, status)| status).collect();
        problem(&statuses).map(|text| (text, Exit::Failed))
    };
    let output = CommandOutput::ok("status", text.join("\n"), json!({"result": result, "ok": problem.is_none()}));
    match problem {
        Some((text, exit)) => CommandOutput { note: Some(format!("status: {text}")), exit, ..output },
        None => output,
    }
}

/// The reason of the first server that runs, but gives no status.
fn first_rejection(servers: &[(NodeId, Result<ServerStatus, ClientError>)]) -> Option<String> {
    servers.iter().find_map(|(id, status)| match status {
        Ok(_) | Err(ClientError::Unreachable { .. } | ClientError::Timeout { .. }) => None,
        Err(error) => Some(format!("no server gives its status. Server {id}: {}", unreachable(error))),
    })
}

/// Why `status` fails although there is a leader. A member that is down is no reason: the cluster is made to continue without it.
fn problem(statuses: &[&ServerStatus]) -> Option<String> {
    // An empty server takes over another lineage without a loss.
    let with_data = statuses.iter().filter(|status| status.last_index.0 > 0);
    let lineages: BTreeSet<_> = with_data.map(|status| status.lineage).filter(|lineage| lineage.is_known()).collect();
    if lineages.len() > 1 {
        return Some(
            "the servers have different lineages, so they form separate clusters: stop the servers of all but one"
                .into(),
        );
    }
    statuses.iter().find_map(|status| {
        let id = status.id;
        if !status.refused.is_empty() {
            Some("a server refuses another one: its status gives the reason".into())
        } else if status.fault.is_some() || status.readiness == Readiness::Halted {
            Some(format!("server {id} has halted: its status and its log give the reason"))
        } else if status.readiness == Readiness::StatesDiffer {
            Some(format!("server {id} is not ready: {}", status.readiness))
        } else {
            None
        }
    })
}

/// The status of a server, in one or more lines.
#[must_use]
pub fn status_text(status: &ServerStatus) -> String {
    let leader = match status.leader {
        Some(leader) if leader == status.id => String::new(),
        Some(leader) => format!(", leader {leader}"),
        None => ", no leader".into(),
    };
    let head = status.head.map_or_else(|| "none".into(), |head| format!("{head:.16}"));
    let ServerStatus { id, role, term, last_index, persisted_index, commit_index, last_applied, .. } = status;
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
    let progress = status.snapshot_progress.map(|it| it.to_string());
    let upgrade = status.upgrade.as_ref().map(ToString::to_string);
    for remark in remarks(status).iter().chain(&progress).chain(&upgrade) {
        text.push_str(&format!("\n  {remark}"));
    }
    for (id, mismatch) in &status.refused {
        text.push_str(&format!("\n  server {id} is refused: {mismatch}"));
    }
    for id in lost_disks(status) {
        text.push_str(&format!("\n  server {id} has lost its disk: remove it, then add it again"));
    }
    if !status.has_free_space {
        text.push_str("\n  the disk is full, or too few others have space: delete data or free space, so that the server accepts writes again");
    }
    if let Some(fault) = &status.fault {
        text.push_str(&format!("\n  halted: {fault}"));
    }
    text
}

/// The other reasons for a server to be not ready, or to refuse growth, have their own place in the output.
fn remarks(status: &ServerStatus) -> Vec<String> {
    let mut remarks = status.remarks.clone();
    if status.readiness == Readiness::CatchingUp {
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
    let upgrade = |PendingUpgrade { version, blocked_by }: &PendingUpgrade| json!({"version": version, "blocked_by": blocked_by.iter().map(|id| id.0).collect::<Vec<u32>>()});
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
        "disks_lost": lost_disks(status).map(|id| id.0).collect::<Vec<u32>>(),
        "fault": status.fault.as_ref().map(ToString::to_string),
    })
}
