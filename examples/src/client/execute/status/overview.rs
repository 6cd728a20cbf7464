//! The statuses of all servers side by side, as `status` and the monitoring page show them: one row per server, the
//! remarks, and the verdict.

use indicatif::HumanBytes;
use raft_core::NodeId;
use raft_core::status::{MemberRole, RoleName};
use raft_net_tcp::{ClientError, ServerStatus};
use serde_json::{Value as Json, json};

use super::verdict::Verdict;
use super::{findings, release, status_json, sync_ms, text_with_role};
use crate::client::execute::failure::{certificate_advice_by_server, unavailability};
use crate::client::execute::{merged, unreachable};

/// The responses of all servers to a request for their status.
pub(crate) struct Overview {
    servers: Vec<(NodeId, Result<ServerStatus, ClientError>)>,
    leader: Option<ServerStatus>,
}

type Row = [String; COLUMNS.len()];

impl Overview {
    pub(crate) fn new(mut servers: Vec<(NodeId, Result<ServerStatus, ClientError>)>) -> Self {
        // A deposed leader may not have noticed its successor yet.
        let leaders = servers.iter().flat_map(|(_, status)| status).filter(|status| status.role == RoleName::Leader);
        let leader = leaders.max_by_key(|status| status.term).cloned();
        if let Some(leader) = &leader {
            // The client's own list may have servers that were removed since.
            servers.retain(|(id, status)| status.is_ok() || leader.member_role(*id).is_some());
        }
        Self { servers, leader }
    }

    /// Returns the overview in the format of `live.js`.
    pub(crate) fn for_page(&self) -> Json {
        let lines: Vec<String> = self.remarks().into_iter().chain(self.verdict().lines()).collect();
        json!({"rows": self.rows(), "lines": lines})
    }

    /// Returns the rows as lines with aligned columns.
    pub(super) fn table(&self) -> Vec<String> {
        let rows = self.rows();
        let width = |column: usize| rows.iter().filter_map(|row| row.get(column)).map(String::len).max().unwrap_or(0);
        let line = |row: &Row| {
            let cells = row.iter().enumerate().map(|(column, cell)| format!("{cell:0$}  ", width(column)));
            cells.collect::<String>().trim_end().into()
        };
        rows.iter().map(line).collect()
    }

    /// Returns a line for each unusual fact that the rows do not show.
    pub(super) fn remarks(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (id, status) in &self.servers {
            let mut remarks = status.as_ref().map_or_else(|error| vec![unreachable(error)], findings);
            // Every healthy server has this remark, which would bury the others.
            remarks.retain(|remark| !remark.starts_with("scrub: no damage"));
            lines.extend(remarks.iter().map(|remark| format!("server {id}: {remark}")));
        }
        lines
    }

    /// Returns the term, the indexes, the hash and the remarks of each server.
    pub(super) fn details(&self) -> Vec<String> {
        let describe = |(id, status): &(NodeId, Result<ServerStatus, ClientError>)| match status {
            Ok(status) => text_with_role(status, &self.role(status)),
            Err(error) => format!("server {id}: {}", unreachable(error)),
        };
        self.servers.iter().map(describe).collect()
    }

    pub(super) fn servers_json(&self) -> Vec<Json> {
        let describe = |(id, status): &(NodeId, Result<ServerStatus, ClientError>)| match status {
            Ok(status) => merged(status_json(status), json!({"address": self.address(*id), "lag": self.lag(status)})),
            Err(error) => json!({"server": id.0, "error": unreachable(error), "address": self.address(*id)}),
        };
        self.servers.iter().map(describe).collect()
    }

    pub(super) fn verdict(&self) -> Verdict {
        let statuses: Vec<&ServerStatus> = self.statuses().collect();
        match &self.leader {
            Some(leader) => Verdict::new(leader, &statuses, &certificate_advice_by_server(&self.servers)),
            None => Verdict::without_leader(unavailability(&self.servers), &statuses),
        }
    }

    /// Returns the names of the columns, and a row per server.
    fn rows(&self) -> Vec<Row> {
        let mut rows = vec![COLUMNS.map(String::from)];
        for (id, status) in &self.servers {
            let status = status.as_ref().ok();
            let cells = [
                Some(id.to_string()),
                self.address(*id),
                Some(status.map_or_else(|| "no status".into(), |status| self.role(status))),
                status.map(|status| release(status).into()),
                status.and_then(|status| self.lag(status)).map(|lag| lag.to_string()),
                status.and_then(size),
                status.and_then(sync_time),
            ];
            rows.push(cells.map(|cell| cell.unwrap_or_else(|| "-".into())));
        }
        rows
    }

    fn statuses(&self) -> impl Iterator<Item = &ServerStatus> {
        self.servers.iter().flat_map(|(_, status)| status)
    }

    /// Returns the address that the leader uses for a server, or else any other server. Only the server itself has the
    /// address of a non-member.
    fn address(&self, id: NodeId) -> Option<String> {
        let members = self.leader.iter().chain(self.statuses()).flat_map(|status| &status.members);
        let listed = members.filter(|member| member.id == id).find_map(|member| member.address.clone());
        listed.or_else(|| self.statuses().find(|status| status.id == id)?.details.as_ref()?.address.clone())
    }

    fn role(&self, status: &ServerStatus) -> String {
        // In the protocol, a server without a vote is a follower too.
        match (status.role, self.leader.as_ref().map(|leader| leader.member_role(status.id))) {
            (RoleName::Follower, Some(None)) => "not a member".into(),
            (RoleName::Follower, Some(Some(MemberRole::Learner | MemberRole::CatchingUp))) => "learner".into(),
            (role, _) => role.to_string(),
        }
    }

    /// Returns the number of entries that the leader has committed, and that this server has not applied.
    fn lag(&self, status: &ServerStatus) -> Option<u64> {
        let leader = self.leader.as_ref().filter(|leader| leader.lineage == status.lineage)?;
        // A server that has responded after the leader may be ahead of that response.
        Some(leader.commit_index.0.saturating_sub(status.last_applied.0))
    }
}

/// Returns the size of the state, beside the quota if there is one.
fn size(status: &ServerStatus) -> Option<String> {
    let details = status.details.as_ref()?;
    let size = HumanBytes(details.state_bytes?);
    Some(details.quota_bytes.map_or_else(|| size.to_string(), |quota| format!("{size} of {}", HumanBytes(quota))))
}

/// Returns the time that a write to the disk of the server takes.
fn sync_time(status: &ServerStatus) -> Option<String> {
    let ms = sync_ms(status)?;
    Some(if ms < 10.0 { format!("{ms:.1} ms") } else { format!("{ms:.0} ms") })
}

const COLUMNS: [&str; 7] = ["server", "address", "role", "release", "lag", "size and quota", "sync"];
