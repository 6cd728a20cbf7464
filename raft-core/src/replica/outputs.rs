//! The outputs of a replica.

use super::request::Reply;
use super::request::StateAccess;
use super::stop::StopStep;
use crate::types::notice::Notice;

/// A result of [`Replica::next_output`](super::Replica::next_output).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// An event for operators, such as a role change or a halt. Only the last 100 are kept.
    Notice(Notice),
    /// The [access](super::Replica::access) to the state has changed.
    Access(StateAccess),
    /// The end of a request.
    Reply(Reply),
    /// A stop has reached this step.
    Stop(StopStep),
}
