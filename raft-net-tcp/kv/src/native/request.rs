//! The messages that the store adds to our protocol, for requests that are neither commands nor queries.
//!
//! A [`KvClient`](crate::KvClient) sends them with `Client::ask`, and `extension.rs` answers them. An error of the
//! store is part of the response. An error of the server travels outside of it, so that the client can try another
//! server.

use raft_kv::internals::DataSummary;
use raft_kv::store::{EventDetail, EventPage, KeyRange, StoreError};
use serde::{Deserialize, Serialize};

/// A request to one particular server, which does not pass through the log. It has no `Debug`, which would show a
/// password.
#[derive(Serialize, Deserialize)]
pub enum StoreRequest {
    /// Asks for the next events of a watch. The response is a `PollResponse`.
    Poll(PollRequest),
    /// Asks for a token. The response is a `LoginResponse`.
    LogIn {
        /// The user.
        name: String,
        /// The password, as the user has typed it.
        password: Vec<u8>,
    },
    /// Another server asks for the URLs at which this one serves etcd clients. The response is a list of strings.
    EtcdUrls,
    /// Asks for the number and the hash of this server's keys. The response is a `SummaryResponse`.
    Summary {
        /// The revision at which the keys are read. By default the newest one.
        revision: Option<u64>,
    },
}

/// A watch, and its position in the history.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PollRequest {
    /// The watched keys.
    pub keys: KeyRange,
    /// The content of each event.
    pub detail: EventDetail,
    /// The first revision whose events the client still needs.
    pub from: u64,
    /// The number of changes of the revision `from` that earlier pages have covered. It is 0 unless that revision is
    /// too large for one page.
    pub skip: u32,
    /// Whether the server waits for events, up to `POLL_WAIT`.
    pub waits: bool,
}

/// The next events of a watch, with the position for the next request.
pub(crate) type PollResponse = Result<EventPage, StoreError>;

/// The token with which the client sends its later requests.
pub(crate) type LoginResponse = Result<String, StoreError>;

/// The number and the hash of a server's keys.
pub(crate) type SummaryResponse = Result<DataSummary, StoreError>;
