//! Executes an operator's request to create the cluster.
//!
//! The checks are in `handle/init.rs` of `raft-runtime`, and are the same for every transport. This file fetches the
//! other servers' reports over TCP.

use std::time::Duration;

use raft_core::NodeId;
use raft_runtime::{Cause, Error, InitError, InitReport};

use super::GroupEndpoint;
use crate::client::{Client, ClientError, ClientOptions};
use crate::wire::protocol::ResponseBody;

impl GroupEndpoint {
    /// Begins a new cluster, if all listed servers respond and are empty. The client waits for the rest.
    pub(super) async fn init(self) -> Result<ResponseBody, Error> {
        match self.inbox.begin_init(|id, address| self.fetch_report(id, address)).await {
            Ok(()) => Ok(ResponseBody::Done),
            Err(InitError::Request(error)) => Err(error),
            Err(error) => Ok(ResponseBody::Denied(error.to_string())),
        }
    }

    /// Connects to another server as an operator, and returns its report.
    async fn fetch_report(&self, id: NodeId, address: String) -> Result<InitReport, Cause> {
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
        match client.report_empty(id).await {
            Ok(empty) => Ok(self.inbox.report_of(id, Ok(empty))),
            Err(ClientError::Denied { reason } | ClientError::Unreachable { reason }) => Err(reason.into()),
            Err(error) => Err(error.into()),
        }
    }
}

/// The wait for a report. It is below the default deadline of a client, which thus receives the id of a silent server.
const REPORT_TIME_MAX: Duration = Duration::from_secs(3);
