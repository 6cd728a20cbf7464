//! Translates the errors of the server and the store to statuses of gRPC, with which a call fails.
//!
//! Clients recognize the errors of etcd by their exact text, so the texts that pass through the function `etcd` must
//! not change. Clients also conclude from an error whether a write may have happened: `timed_out` means that the
//! outcome is unknown, and most others mean that nothing was done.

use std::sync::Arc;

use raft_core::error::Refusal;
use raft_core::status::Readiness;
use raft_kv::store::StoreError;
use raft_kv::users::UserError;
use raft_net_tcp::{Error, Rejection};
use tonic::{Code, Status};

use crate::local::LocalError;
use crate::monitor::lacks_space;

impl From<LocalError> for Status {
    fn from(error: LocalError) -> Self {
        match error {
            LocalError::Store(error) => of_store(error),
            LocalError::Server(Error::OutcomeUnknown | Error::ReplyLost) => timed_out(),
            // This request can no longer take effect, but etcd's "request timed out" would mean that it still may.
            LocalError::Server(Error::NotApplied(Rejection::Timeout)) => no_leader(),
            LocalError::Server(Error::NotApplied(Rejection::Refused(refusal))) => of_refusal(&refusal),
            LocalError::Server(Error::NotApplied(Rejection::Invalid { what })) => Self::invalid_argument(what),
            LocalError::Server(error) => Self::unavailable(error.redacted_message()),
        }
    }
}

/// Translates an error with which the store has refused an operation or a query.
pub(super) fn of_store(error: StoreError) -> Status {
    match error {
        StoreError::Compacted { .. } => etcd(Code::OutOfRange, "mvcc: required revision has been compacted"),
        StoreError::FutureRevision { .. } => etcd(Code::OutOfRange, "mvcc: required revision is a future revision"),
        StoreError::KeyNotFound => invalid("key not found"),
        StoreError::LeaseNotFound(_) => etcd(Code::NotFound, "requested lease not found"),
        StoreError::LeaseExists(_) => etcd(Code::FailedPrecondition, "lease already exists"),
        StoreError::User(error) => of_user(error),
        StoreError::TooMuchWork => Status::resource_exhausted(error.to_string()),
        // Clients do not repeat a call that fails with this code.
        _ => Status::failed_precondition(error.to_string()),
    }
}

/// Translates a denied request, or a failed change of users and roles.
pub(super) fn of_user(error: UserError) -> Status {
    let precondition = |text| etcd(Code::FailedPrecondition, text);
    let mut status = match error {
        UserError::NoUser | UserError::InvalidUserName => invalid("user name is empty"),
        UserError::InvalidRoleName => invalid("role name is empty"),
        UserError::InvalidToken => etcd(Code::Unauthenticated, "invalid auth token"),
        UserError::PermissionDenied => etcd(Code::PermissionDenied, "permission denied"),
        UserError::WrongPassword => invalid("authentication failed, invalid user ID or password"),
        UserError::NotEnabled => precondition("authentication is not enabled"),
        UserError::UserExists => precondition("user name already exists"),
        UserError::UserNotFound => precondition("user name not found"),
        UserError::RoleExists => precondition("role name already exists"),
        UserError::RoleNotFound => precondition("role name not found"),
        UserError::RoleNotGranted => precondition("role is not granted to the user"),
        UserError::PermissionNotGranted => precondition("permission is not granted to the role"),
        UserError::NoRootUser => precondition("root user does not exist"),
        UserError::NoRootRole => precondition("root user does not have root role"),
        UserError::RootIsNeeded | UserError::EmptyRange => invalid("invalid auth management"),
        UserError::TooManyUsers => Status::resource_exhausted(error.to_string()),
        _ => Status::failed_precondition(error.to_string()),
    };
    // The cause is only for the log. The client does not receive it.
    status.set_source(Arc::new(error));
    status
}

/// Returns the `cancel_reason` of a watch that is denied. As in etcd, it has the form in which Go prints an error.
pub(super) fn cancel_reason(denial: UserError) -> String {
    let error = of_user(denial);
    format!("rpc error: code = {:?} desc = {}", error.code(), error.message())
}

/// Translates the reason for which the server has refused a request without executing it.
fn of_refusal(refusal: &Refusal) -> Status {
    match refusal {
        _ if lacks_space(refusal) => etcd(Code::ResourceExhausted, "mvcc: database space exceeded"),
        Refusal::Overloaded => etcd(Code::ResourceExhausted, "too many requests"),
        Refusal::Unavailable(Readiness::NoLeader) => no_leader(),
        Refusal::TooLarge { .. } => too_large(),
        Refusal::TooMuchWork => Status::resource_exhausted(refusal.to_string()),
        Refusal::InactiveVersion { .. } => Status::failed_precondition(refusal.to_string()),
        _ => Status::unavailable(refusal.to_string()),
    }
}

/// Returns the error for a call that has failed after a write that is applied, or may still be.
///
/// Clients take most errors to mean that nothing was done, so these become "request timed out" (fault C9).
pub(super) fn after_write(error: Status) -> Status {
    match error.code() {
        // Unknown reports the result of a lock or an election. An exceeded deadline does not deny the write.
        Code::Unknown | Code::DeadlineExceeded => error,
        _ => timed_out(),
    }
}

/// Returns the error for a stream that its client should resume.
///
/// Go's client gives a watch up for good after "no leader", because etcd sends that only to streams with `hasleader`.
pub(super) fn resumable(error: Status) -> Status {
    if error.message() == no_leader().message() {
        Status::unavailable(Refusal::Unavailable(Readiness::NoLeader).to_string())
    } else {
        error
    }
}

/// Whether a call has failed because of the state of this server, rather than because of the request or the load.
pub(super) fn blames_server(error: &Status) -> bool {
    error.code() == Code::Unavailable && error.message() != out_of_memory().message()
}

/// The error for a call that exceeds the memory budget of all clients.
pub(super) fn out_of_memory() -> Status {
    Status::unavailable(
        "the requests, responses and watches of all clients need too much memory: read large ranges with a limit, or retry later",
    )
}

/// The error for a write that is refused because its results exceed the memory budget (`large_results.rs`).
pub(super) fn results_too_large() -> Status {
    Status::resource_exhausted(
        "the results of this write need too much memory, so it was not applied: split it, or leave out prev_kv",
    )
}

/// The error of etcd for a write that may be applied.
pub(super) fn timed_out() -> Status {
    etcd(Code::Unavailable, "request timed out")
}

pub(super) fn stopped() -> Status {
    etcd(Code::Unavailable, "server stopped")
}

pub(super) fn no_leader() -> Status {
    etcd(Code::Unavailable, "no leader")
}

pub(super) fn too_large() -> Status {
    invalid("request is too large")
}

pub(super) fn too_many_operations() -> Status {
    invalid("too many operations in txn request")
}

pub(super) fn incomplete() -> Status {
    Status::invalid_argument("the request is incomplete")
}

pub(super) fn cancelled() -> Status {
    Status::cancelled("the client has cancelled the call")
}

pub(super) fn unimplemented(what: &str) -> Status {
    Status::unimplemented(format!("this server does not implement {what}"))
}

/// The error for MemberAdd and MemberUpdate. In etcd, the cluster chooses the id of a new member. Our servers get
/// theirs at their start, and etcd's request has no field for it.
pub(super) fn needs_our_client() -> Status {
    unimplemented(
        "this call: to add a member or change its address, run `raftkv client add ID HOST:PORT`. A new server needs --join",
    )
}

/// An error of etcd with the code InvalidArgument.
pub(super) fn invalid(text: &str) -> Status {
    etcd(Code::InvalidArgument, text)
}

/// An error of etcd: `text` with the prefix that all of them have.
pub(super) fn etcd(code: Code, text: &str) -> Status {
    Status::new(code, format!("etcdserver: {text}"))
}
