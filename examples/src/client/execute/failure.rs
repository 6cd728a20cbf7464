//! The message of a command that did not finish: the likely cause, the next step, and whether it may take effect.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_core::NodeId;
use raft_core::status::{MemberRole, Readiness, RoleName};
use raft_net_kv::{KvClient, KvError};
use raft_net_tcp::{ClientError, HandshakeRefusal, Link, ServerStatus};
use tracing::instrument::WithSubscriber as _;
use tracing::subscriber::NoSubscriber;

use super::{CommandOutput, CommandResult, Exit, unreachable};
use crate::client::command::{ClientCommand, LeaseCommand, UserCommand};

/// The output of a command, with the cause of its error.
pub(super) async fn explained(client: &mut KvClient, command: &ClientCommand, result: CommandResult) -> CommandOutput {
    match result {
        Ok(output) => output,
        Err(error) => failed(client, command.name(), error).await,
    }
}

/// The output for an error. If the cluster was unavailable, this asks the servers for their status to find the cause.
pub(crate) async fn failed(client: &mut KvClient, name: &str, error: KvError) -> CommandOutput {
    let mut message = error.to_string();
    if let KvError::Client(ClientError::NoLeader | ClientError::Timeout { .. } | ClientError::Unreachable { .. }) =
        error
    {
        let mut probe = client.cluster().clone();
        probe.set_timeouts(PROBE_TIME, PROBE_TIME / 2);
        // The command has already logged that it waits.
        let statuses = probe.statuses().with_subscriber(NoSubscriber::new()).await;
        if let Some(cause) = unavailability(&statuses) {
            let outcome = if error.is_unknown() { MAY_HAPPEN } else { "Nothing was done" };
            message = format!("{cause}. {outcome}");
        }
    }
    if let KvError::Client(ClientError::Rejected { refusal: HandshakeRefusal::UnknownGroup { .. }, .. }) = error {
        message.push_str(". The command `groups` lists them, and --group chooses one");
    }
    CommandOutput::error(name, &message, (&error).into())
}

/// The output after Ctrl-C.
pub(super) fn interrupted(command: &ClientCommand) -> CommandOutput {
    let (outcome, exit) = match command {
        ClientCommand::Get { .. }
        | ClientCommand::Scan { .. }
        | ClientCommand::Watch { .. }
        | ClientCommand::History(_)
        | ClientCommand::Lease(LeaseCommand::Show(_) | LeaseCommand::List)
        | ClientCommand::Users(_, UserCommand::Query(_) | UserCommand::LogIn(..))
        | ClientCommand::Status { .. }
        | ClientCommand::Members
        | ClientCommand::Groups
        | ClientCommand::Stoppable(_) => ("Nothing was changed", Exit::Failed),
        ClientCommand::Backup(_) => ("The file appears only if the backup was complete", Exit::Unknown),
        ClientCommand::Lock(_) => ("The program is not running. The lock, if held, ends with its lease", Exit::Unknown),
        ClientCommand::Add(..)
        | ClientCommand::AddLearner(..)
        | ClientCommand::Init
        | ClientCommand::Promote(_)
        | ClientCommand::Remove(_)
        | ClientCommand::Transfer(_)
        | ClientCommand::Snapshot => {
            ("The change may still happen, even if members and status do not show it yet", Exit::Unknown)
        }
        _ => (MAY_HAPPEN, Exit::Unknown),
    };
    CommandOutput::error(command.name(), &format!("interrupted. {outcome}"), exit)
}

/// Why these servers cannot execute requests, and the next step. Returns `None` if their statuses show no cause.
pub(super) fn unavailability(servers: &[(NodeId, Result<ServerStatus, ClientError>)]) -> Option<String> {
    let errors: Vec<&ClientError> = servers.iter().filter_map(|(_, status)| status.as_ref().err()).collect();
    // A server that rejects this client does run, so a count would mislead.
    if !errors.iter().all(|error| matches!(error, ClientError::Unreachable { .. } | ClientError::Timeout { .. })) {
        return None;
    }
    // These servers run, and a restart would take them out of the cluster.
    if let Some((error, advice)) = errors.iter().find_map(|error| Some((error, certificate_advice(error)?))) {
        let mut affected = certificate_advice_by_server(servers);
        affected.retain(|_, other| *other == advice);
        let ids = Vec::from_iter(affected.into_keys());
        return Some(format!("no new connection to {}: {}", self::servers(&ids), unreachable(error)));
    }
    let statuses: Vec<&ServerStatus> = servers.iter().flat_map(|(_, status)| status).collect();
    // The list of this client may be wrong or outdated, so the members come from a server.
    let rank = |status: &ServerStatus| (status.configuration_index, status.members.len());
    let Some(newest) = statuses.iter().max_by_key(|status| rank(status)) else {
        let reason = unreachable(errors.first()?);
        return Some(format!("no server responds ({reason}). Start or resume the servers, or check --peers and --tls"));
    };
    // Old disks are named beside a missing majority, which could lead an operator to force a new cluster on one.
    match (missing_majority(newest, &statuses), old_disks(newest, &statuses)) {
        (Some(missing), Some(old)) => Some(format!("{missing}. Also, {old}")),
        (Some(missing), None) => Some(missing),
        (None, Some(old)) => Some(format!("there is no leader: {old}")),
        (None, None) => {
            match (long_round_trip(&statuses), missing_leader(&statuses).or_else(|| stalled_leader(&statuses))) {
                (Some(round_trip), Some(cause)) => Some(format!("{round_trip}. Also, {cause}")),
                (round_trip, cause) => round_trip.or(cause),
            }
        }
    }
}

/// Returns the first remark about a round trip that is too long. Servers report this cause only as text.
fn long_round_trip(statuses: &[&ServerStatus]) -> Option<String> {
    statuses.iter().find_map(|status| {
        let remark = status.remarks.iter().find(|remark| remark.starts_with("the round trip"))?;
        Some(format!("from server {}, {remark}", status.id))
    })
}

/// Returns the [`certificate_advice`] for each server that it applies to.
pub(super) fn certificate_advice_by_server(
    servers: &[(NodeId, Result<ServerStatus, ClientError>)],
) -> BTreeMap<NodeId, &'static str> {
    servers.iter().filter_map(|(id, status)| Some((*id, certificate_advice(status.as_ref().err()?)?))).collect()
}

/// Returns what to do if a connection has failed on the dates of the server's or the client's certificate. The library
/// reports these causes only as text, because such a server is unreachable like any other.
pub(crate) fn certificate_advice(error: &ClientError) -> Option<&'static str> {
    let ClientError::Unreachable { reason } = error else { return None };
    if reason.contains("has expired") {
        Some("a certificate has expired. Replace its files, and restart no server before that")
    } else if reason.contains("check the clocks") {
        Some("a clock seems to be wrong. Check the date and time on that server and on this machine")
    } else {
        None
    }
}

fn missing_majority(newest: &ServerStatus, statuses: &[&ServerStatus]) -> Option<String> {
    // A joint configuration needs two majorities (§6), and a status does not list their voters.
    if newest.members.is_empty() || newest.members.iter().any(|member| member.role == MemberRole::Leaving) {
        return None;
    }
    let voters = newest.members.iter().filter(|it| matches!(it.role, MemberRole::Voter | MemberRole::Replaced));
    let (responding, missing): (Vec<NodeId>, Vec<NodeId>) =
        voters.map(|member| member.id).partition(|id| statuses.iter().any(|status| status.id == *id));
    let count = responding.len();
    let total = count + missing.len();
    let needed = total / 2 + 1;
    if count >= needed {
        return None;
    }
    let noun = if total == newest.members.len() { "servers" } else { "voters" };
    let respond = if count == 1 { "responds" } else { "respond" };
    let are = if needed == 1 { "is" } else { "are" };
    Some(format!("{count} of {total} {noun} {respond}; {needed} {are} needed. Start or resume {}", servers(&missing)))
}

/// Names the servers that have data, but on another disk than the configuration of `newest` records. Returns `None`
/// while there is a leader, because a quorum then has all writes.
fn old_disks(newest: &ServerStatus, statuses: &[&ServerStatus]) -> Option<String> {
    let recorded_disks = &newest.details.as_ref()?.recorded_disks;
    let is_old = |status: &ServerStatus| {
        let (Some(details), Some(recorded)) = (&status.details, recorded_disks.get(&status.id)) else { return false };
        // A server whose own log has another disk for it is the successor of that disk, and is catching up.
        let is_successor = details.recorded_disks.get(&status.id).is_some_and(|own| !own.matches(details.disk));
        let has_data = status.lineage == newest.lineage && status.last_index.0 > 0;
        has_data && !is_successor && !recorded.matches(details.disk)
    };
    let old: Vec<NodeId> = statuses.iter().filter(|status| is_old(status)).map(|status| status.id).collect();
    if old.is_empty() || statuses.iter().any(|status| status.leader.is_some()) {
        return None;
    }
    Some(format!(
        "disks that were replaced are in use on {}, according to the configuration of server {}. Start each on its \
         newer disk, which a mounted volume may hide. Do not wipe a disk, and do not use --force-new-cluster: the \
         newest writes may be only on the newer disks",
        servers(&old),
        newest.id
    ))
}

fn stalled_leader(statuses: &[&ServerStatus]) -> Option<String> {
    let leader = statuses.iter().find(|status| status.readiness == Readiness::CommitStalled)?;
    Some(format!("the leader, server {}, commits nothing. Run status, and check the disks of the others", leader.id))
}

/// Returns "server 1", or "servers 1, 2".
pub(super) fn servers(ids: &[NodeId]) -> String {
    let noun = if ids.len() == 1 { "server" } else { "servers" };
    format!("{noun} {}", ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))
}

fn missing_leader(statuses: &[&ServerStatus]) -> Option<String> {
    if statuses.iter().any(|status| status.role == RoleName::Leader) {
        return None;
    }
    let is_missing = |id: &NodeId| statuses.iter().all(|status| status.id != *id);
    if let Some(leader) = statuses.iter().filter_map(|status| status.leader).find(is_missing) {
        return Some(format!("the leader, server {leader}, does not respond to this client. Check it, and try again"));
    }
    let has_cut_links = statuses.iter().flat_map(|status| &status.cut).any(|link| matches!(link, Link::Server(_)));
    let cause = if has_cut_links && !statuses.iter().any(|status| reaches_majority(status, statuses)) {
        "links between the servers are cut. Restore them with fixLink"
    } else if statuses.iter().any(|status| has_lost_disk(status, statuses)) {
        "servers have lost their disks, and rejoin only through a majority of the old ones. Start all servers that \
         have theirs. If too few are left, see --force-new-cluster"
    } else if statuses.iter().any(|status| !status.refused.is_empty() || status.fault.is_some()) {
        "a server has halted or refuses another one. Its status gives the reason"
    } else if statuses.iter().any(|status| status.readiness == Readiness::DiskStalled) {
        "a server whose disk hangs cannot vote. Check the disks that status names"
    } else if statuses.iter().all(|status| status.members.is_empty()) {
        "the servers were started with --join, and wait for a cluster. To create a new one, run init"
    } else if statuses.iter().all(|status| status.last_index.0 == 0) {
        "a new cluster may wait for all its members. Start them, or see their logs"
    } else {
        "no election has succeeded yet. Try again, then check the logs of the members and their network"
    };
    Some(format!("there is no leader: {cause}"))
}

/// Whether this server runs on another disk than the recorded one.
fn has_lost_disk(server: &ServerStatus, statuses: &[&ServerStatus]) -> bool {
    // A server that joins learns of its loss only from a leader. But it is empty, and yet a voter of a cluster that has
    // committed entries.
    let lists_voter =
        |other: &&ServerStatus| other.commit_index.0 > 0 && other.member_role(server.id) == Some(MemberRole::Voter);
    let is_empty_member = server.members.is_empty() && statuses.iter().any(lists_voter);
    is_empty_member || server.member_role(server.id) == Some(MemberRole::Replaced)
}

/// Whether the cut links leave this server connected to a majority of the voters. A cut at one end stops both directions.
fn reaches_majority(server: &ServerStatus, statuses: &[&ServerStatus]) -> bool {
    let is_voter = |id| server.member_role(id) == Some(MemberRole::Voter);
    let is_cut = |other: &ServerStatus| {
        server.cut.contains(&Link::Server(other.id)) || other.cut.contains(&Link::Server(server.id))
    };
    let reached = statuses.iter().filter(|other| is_voter(other.id) && !is_cut(other)).count();
    is_voter(server.id) && 2 * reached > server.members.iter().filter(|member| is_voter(member.id)).count()
}

const MAY_HAPPEN: &str = "The write may have happened, or may still: repeat it only if that is harmless";

/// Enough for a handshake and a request between continents. Only a server that hangs delays the error this long.
const PROBE_TIME: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_does_not_include_the_outcome_of_the_status_request() {
        let cause = unavailability(&[(NodeId(1), Err(ClientError::Timeout { unknown: false }))]).unwrap();
        assert!(cause.starts_with("no server responds (no response in time)."), "{cause}");
    }
}
