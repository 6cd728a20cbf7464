//! Executes an operator's request to create the cluster.
//!
//! This server asks the others in its own list for their reports, so a client with a shorter list cannot leave one out,
//! and a delayed request is checked when it arrives. The replica then decides. `node/extensions/init.rs` of `raft-core`
//! explains why that never creates a second cluster.

use std::time::Duration;

use futures_util::future::try_join_all;
use raft_core::NodeId;
use raft_core::internals::EmptyServer;
use raft_runtime::Error;

use super::GroupEndpoint;
use crate::client::{Client, ClientError, ClientOptions};
use crate::wire::protocol::ResponseBody;

impl GroupEndpoint {
    /// Begins a new cluster, if all listed servers respond and are empty.
    pub(super) async fn init(self) -> Result<ResponseBody, Error> {
        let this = self.policy.this;
        let listed = &self.inbox.options().members;
        // A server that waits for an `add` needs no list, and must not become a cluster of its own.
        if listed.iter().all(|(id, _)| *id != this) {
            return Ok(ResponseBody::Denied(format!("server {this} is not in its own list of servers")));
        }

        let others = listed.iter().filter(|(id, _)| *id != this);
        let reports = match try_join_all(others.map(|(id, address)| self.ask_for_report(*id, address))).await {
            Ok(reports) => reports,
            Err(reason) => return Ok(ResponseBody::Denied(reason)),
        };
        let begun = self.inbox.inspect(move |server| server.init(reports)).await?;
        Ok(begun.map_or_else(|error| ResponseBody::Denied(error.to_string()), |()| ResponseBody::Done))
    }

    /// Connects to another server as an operator. Returns its report, or the reason to send to the client.
    async fn ask_for_report(&self, id: NodeId, address: &str) -> Result<EmptyServer, String> {
        let raft = self.inbox.options();
        let options = ClientOptions {
            cluster: raft.cluster.clone(),
            group: raft.group,
            id: Some(raft.id.0.into()),
            tls: self.tcp.options.tls.clone(),
            deadline: REPORT_TIME_MAX,
            ..ClientOptions::default()
        };
        let mut client = Client::new([(id, address)], options).operator();
        client.report_empty(id).await.map_err(|error| {
            let reason = match error {
                ClientError::Denied { reason } | ClientError::Unreachable { reason } => reason,
                error => error.to_string(),
            };
            format!("all listed servers must respond and be empty; server {id} at {address} prevents that: {reason}")
        })
    }
}

/// The wait for a report. It is below the default deadline of a client, which thus receives the id of a silent server.
const REPORT_TIME_MAX: Duration = Duration::from_secs(3);
