//! Describes the finished calls of the etcd port for the log (`local/request_log.rs`), in gRPC and in JSON alike.

use std::cell::Cell;
use std::error::Error as _;
use std::time::Duration;

use raft_kv::users::UserError;
use tonic::{Code, Status};

use super::Handler;
use crate::local::request_log::{Request, SHOWN_KEY_BYTES};

/// The facts that the services collect during one call.
pub(super) struct CallFacts {
    /// The start of the first key. One byte more than a line shows reveals that it is shortened. A reference would
    /// keep the whole request in memory, and a complete copy would cost each call an allocation.
    key: [Cell<u8>; SHOWN_KEY_BYTES + 1],
    key_length: Cell<usize>,
    pub(super) request_bytes: Cell<usize>,
    /// The memory of the records that the call has read.
    pub(super) read_bytes: Cell<usize>,
}

impl CallFacts {
    pub(super) fn new() -> Self {
        Self { key: [const { Cell::new(0) }; _], key_length: 0.into(), request_bytes: 0.into(), read_bytes: 0.into() }
    }

    /// Records a canonical key, if it is the first one of the call.
    pub(super) fn add_key(&self, key: &[u8]) {
        if self.key_length.get() == 0 {
            self.key.iter().zip(key).for_each(|(copy, byte)| copy.set(*byte));
            self.key_length.set(key.len().min(self.key.len()));
        }
    }
}

impl Handler {
    /// Logs a call that has ended, unless it is ordinary. `sent_bytes` is the size of its responses in protobuf.
    pub(super) fn log_call(&self, method: &'static str, error: Option<&Status>, sent_bytes: usize, duration: Duration) {
        // A huge range costs the server just as much if it fails, or if a limit applies only after its sorting.
        let response_bytes = sent_bytes.max(self.facts.read_bytes.get());
        let bytes = self.facts.request_bytes.get().saturating_add(response_bytes);
        let denial = error.and_then(denial);
        if method == "/etcdserverpb.Maintenance/Snapshot" && sent_bytes > 0 {
            return self.store.log_backup(bytes, duration);
        }
        let request = Request { bytes, duration, denial, ..Request::default() };
        if request.is_ordinary() {
            return;
        }

        let name = method.rsplit('/').next().unwrap_or(method);
        let key: Vec<u8> = self.facts.key.iter().take(self.facts.key_length.get()).map(Cell::get).collect();
        match name {
            // These streams have no end of their own, and `LocalStore::watch` logs their denials.
            "Watch" | "Observe" => {}
            // These wait on purpose: for the client, for another client, for another server, or for a password hash.
            "LeaseKeepAlive" | "Lock" | "Campaign" | "MemberAdd" | "MemberPromote" | "MemberRemove" | "MoveLeader"
            | "Authenticate" => self.store.log_request(Request { name, key: &key, denial, ..Request::default() }),
            _ => self.store.log_request(Request { name, key: &key, ..request }),
        }
    }
}

/// Returns the reason if a call was refused because of who sent it.
fn denial(error: &Status) -> Option<UserError> {
    if error.code() == Code::PermissionDenied {
        return Some(UserError::PermissionDenied);
    }
    // etcd has one status for a missing login and for an invalid name, so only the cause tells them apart.
    error.source()?.downcast_ref::<UserError>().copied().filter(|cause| cause.is_denial())
}
