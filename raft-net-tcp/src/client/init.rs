//! Asks the servers to create their cluster. They make all checks themselves (`handle/init.rs` in `raft-runtime`).

use std::time::Instant;

use raft_core::LogIndex;

use super::{Client, ClientError};
use crate::wire::handshake::HandshakeRefusal;
use crate::wire::protocol::{RequestBody, ResponseBody};

impl Client {
    /// Creates a cluster of the listed servers, and waits until all of them have its first entries. Only servers that
    /// were started to [join](crate::RaftOptions::join) need this. Returns `false` if the cluster exists already, so it
    /// is safe to repeat. Requires an [`operator`](Self::operator).
    ///
    /// The members are the [list of the servers](crate::RaftOptions::members), not that of this client.
    ///
    /// # Errors
    /// [`ClientError::Denied`] names a listed server that has not responded until the deadline, is not empty, or has
    /// another list.
    pub async fn init(&mut self) -> Result<bool, ClientError> {
        self.check_operator()?;
        let mut search = self.search(self.deadline());
        loop {
            match self.begin_init().await {
                Ok(true) => return self.wait_for_first_entries().await.map(|()| true),
                Ok(false) => return Ok(false),
                Err(
                    error @ ClientError::Rejected {
                        refusal: HandshakeRefusal::NotCertified | HandshakeRefusal::OtherUser,
                        ..
                    },
                ) => {
                    return Err(error);
                }
                // A server may still be starting, or a concurrent request may have created the cluster.
                Err(error) => {
                    search.outcome_unknown |= error.is_unknown();
                    search.last_error = error;
                }
            }
            if Instant::now() >= search.deadline {
                return Err(search.final_error());
            }
            search.pause().await;
        }
    }

    /// Sends the request to the first server that responds. Returns `false` instead if the cluster exists.
    async fn begin_init(&mut self) -> Result<bool, ClientError> {
        let statuses = self.statuses().await;
        match statuses.iter().flat_map(|(_, status)| status).map(|status| status.persisted_index.0).max() {
            None | Some(0) => {}
            // An earlier request has written the first entry, but no leader has followed yet.
            Some(1) if statuses.iter().flat_map(|(_, status)| status).all(|status| status.leader.is_none()) => {
                return Ok(true);
            }
            Some(_) => return Ok(false),
        }

        let first = statuses.into_iter().map(|(_, status)| status).reduce(Result::or);
        let status =
            first.ok_or_else(|| ClientError::Unreachable { reason: "the list of servers is empty".into() })??;
        match self.ask_server(status.id, RequestBody::Init).await? {
            ResponseBody::Done => Ok(true),
            _ => Err(ClientError::UnexpectedReply),
        }
    }

    /// Waits until there is a leader, and all its followers have acknowledged entries.
    async fn wait_for_first_entries(&mut self) -> Result<(), ClientError> {
        let mut search = self.search(self.deadline());
        while Instant::now() < search.deadline {
            if let Ok(status) = self.members().await
                && status.leader == Some(status.id)
                && status.followers.iter().all(|(_, match_index)| *match_index > Some(LogIndex(0)))
            {
                return Ok(());
            }
            search.pause().await;
        }
        Err(ClientError::Timeout { unknown: true })
    }
}
