//! The commands for hosts with many groups: `groups`, and `status`, `stoppable` and `backup` for all groups at once.
//!
//! They cover the hosts in the client's list, and all hosts that these know.

use std::path::Path;

use futures_util::{StreamExt as _, stream};
use raft_core::{GroupId, NodeId};
use raft_net_kv::KvClient;
use raft_net_tcp::internals::{HostResponse, Standing};
use raft_net_tcp::{BackupError, Client, ClientError};
use serde_json::{Value as Json, json};

use super::{CommandOutput, Exit, merged, status, unreachable};

pub(super) async fn groups(client: &mut KvClient) -> CommandOutput {
    let hosts = without_retired(client.cluster().hosts().await);
    let mut lines = Vec::new();
    for host in &hosts {
        lines.push(host_line(host));
        let stored = host.groups.iter().flat_map(|groups| &groups.stored);
        let ids: Vec<String> = stored.map(GroupId::to_string).collect();
        if !ids.is_empty() {
            lines.push(format!("  groups: {}", ids.join(" ")));
        }
    }
    let exit = exit_of(&hosts);
    let json = json!({"ok": exit == Exit::Ok, "result": hosts_json(&hosts)});
    CommandOutput { exit, ..CommandOutput::ok("groups", lines.join("\n"), json) }
}

/// Prints a line per host, and the verdict of each group. With `shows_details`, each group has its whole status.
pub(super) async fn status(client: &mut KvClient, shows_details: bool) -> CommandOutput {
    let client = &*client.cluster();
    let hosts = without_retired(client.hosts().await);
    let reports = HostResponse::all_groups(&hosts).into_iter().map(|group| {
        let mut client = client.for_group(group, &hosts);
        async move { (group, status::report(client.statuses().await, shows_details)) }
    });
    let reports: Vec<(GroupId, CommandOutput)> =
        stream::iter(reports.collect::<Vec<_>>()).buffered(STATUSES_MAX).collect().await;

    let mut lines: Vec<String> = hosts.iter().map(host_line).collect();
    lines.extend(reports.iter().map(|(group, report)| group_text(*group, report, shows_details)));
    let has_unready_host = hosts.iter().flat_map(|host| &host.groups).any(|host| !host.status.not_ready.is_empty());
    let exits = || reports.iter().map(|(_, report)| report.exit).chain([exit_of(&hosts)]);
    let (verdict, exit) = if exits().any(|exit| exit == Exit::Unreachable) {
        ("unavailable", Exit::Unreachable)
    } else if has_unready_host || exits().any(|exit| exit != Exit::Ok) {
        ("degraded", Exit::Degraded)
    } else {
        ("healthy", Exit::Ok)
    };
    let healthy = reports.iter().filter(|(_, report)| report.exit == Exit::Ok).count();
    lines.push(format!("{verdict}: {healthy} of {} groups are healthy", reports.len()));

    let groups: Vec<Json> =
        reports.into_iter().map(|(group, report)| merged(report.json, json!({"group": group.0}))).collect();
    let json = json!({"ok": exit == Exit::Ok, "verdict": verdict, "hosts": hosts_json(&hosts), "groups": groups});
    CommandOutput { exit, ..CommandOutput::ok("status", lines.join("\n"), json) }
}

pub(super) async fn check_stoppable(client: &mut KvClient, id: NodeId) -> Result<(), ClientError> {
    let hosts = client.cluster().hosts().await;
    let Some(host) = hosts.iter().find(|host| host.id() == id) else {
        // An address without an id that doesn't respond may be the one.
        let unidentified = hosts.iter().find(|host| host.id() == Client::ANY_SERVER);
        let reason = format!("only host {id} can check all its groups, and no address is known for it");
        return Err(unidentified.and_then(|host| host.groups.clone().err()).unwrap_or(ClientError::Denied { reason }));
    };
    client.cluster().check_host_stoppable(host).await
}

pub(super) async fn backup(client: &mut KvClient, dir: &str) -> CommandOutput {
    if dir == "-" {
        let error = "the backup of all groups is a directory: name one, or choose a single group with --group";
        return CommandOutput::error("backup", error, Exit::Usage);
    }
    let hosts = client.cluster().hosts().await;
    let silent: Vec<String> = hosts.iter().filter(|host| host.groups.is_err()).map(host_line).collect();
    if HostResponse::all_groups(&hosts).is_empty() {
        let lines: Vec<String> = hosts.iter().map(host_line).collect();
        return CommandOutput::error("backup", &format!("no group was found. {}", lines.join("; ")), Exit::Unreachable);
    }

    let saved = match client.cluster().backup_groups(&hosts, Path::new(dir)).await {
        Ok(saved) => saved,
        Err(error @ BackupError::Groups { .. }) => {
            return CommandOutput::error("backup", &error.to_string(), Exit::Failed);
        }
        Err(error) => return CommandOutput::error("backup", &format!("{dir}: {error}"), Exit::Failed),
    };
    let groups: Vec<Json> =
        saved.iter().map(|(group, info)| json!({"group": group.0, "height": info.last.0})).collect();
    let output =
        CommandOutput::ok("backup", format!("saved {} groups in {dir}", saved.len()), json!({"groups": groups}));
    if silent.is_empty() {
        return output;
    }
    let warning = format!("this backup lacks any groups that only these hosts have: {}", silent.join("; "));
    let is_routine = hosts.iter().all(|host| host.groups.is_ok() || host.standing == Standing::OnlyListed);
    CommandOutput { exit: if is_routine { Exit::Ok } else { Exit::Degraded }, ..output.with_hint(&warning) }
}

fn group_text(group: GroupId, report: &CommandOutput, shows_details: bool) -> String {
    if shows_details {
        return format!(
            "\ngroup {group}\n{}",
            report.note.iter().chain([&report.text]).cloned().collect::<Vec<_>>().join("\n")
        );
    }
    let field = |name| report.json.get(name).into_iter();
    let problems = field("problems").filter_map(Json::as_array).flatten();
    let words: Vec<&str> = field("verdict").chain(field("error")).chain(problems).filter_map(Json::as_str).collect();
    format!("group {group}: {}", words.join("; "))
}

fn host_line(host: &HostResponse) -> String {
    let name = match host.id() {
        Client::ANY_SERVER => host.address.clone(),
        id => format!("server {id}"),
    };
    match &host.groups {
        Ok(groups) => format!("{name}: {}", groups.status),
        Err(error) => format!("{name}: {}", unreachable(error)),
    }
}

fn hosts_json(hosts: &[HostResponse]) -> Vec<Json> {
    let numbers = |groups: &[GroupId]| groups.iter().map(|group| group.0).collect::<Vec<u64>>();
    let fields = |host: &HostResponse| match &host.groups {
        Ok(groups) => json!({
            "groups": numbers(&groups.stored),
            "open": groups.status.open,
            "leading": groups.status.leading,
            "not_ready": numbers(&groups.status.not_ready),
            "missing": numbers(&groups.status.missing),
            "removed": numbers(&groups.status.removed),
        }),
        Err(error) => json!({"error": unreachable(error)}),
    };
    hosts.iter().map(|host| merged(json!({"server": host.id().0, "address": host.address}), fields(host))).collect()
}

fn exit_of(hosts: &[HostResponse]) -> Exit {
    match hosts.iter().filter(|host| host.groups.is_ok()).count() {
        0 => Exit::Unreachable,
        _ if hosts.iter().any(|host| host.groups.is_err() && host.standing == Standing::Expected) => Exit::Degraded,
        _ => Exit::Ok,
    }
}

fn without_retired(mut hosts: Vec<HostResponse>) -> Vec<HostResponse> {
    hosts.retain(|host| host.standing != Standing::OnlyListed);
    hosts
}

/// The groups whose status is requested at once. A dead member delays each of them by half a second.
const STATUSES_MAX: usize = 32;
