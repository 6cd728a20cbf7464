//! What a server does after a fault, before its next run.

use raft_core::Fault;

use crate::error::ServerError;

#[derive(Debug, Default)]
pub(crate) struct Recovery {}

impl Recovery {
    /// Whether a new run can overcome this fault. Otherwise the server stays halted.
    pub(crate) const fn ends_run(&self, _fault: &Fault) -> bool {
        false
    }

    /// Whether another run follows.
    pub(crate) const fn overcomes(&mut self, _end: &ServerError) -> bool {
        false
    }
}
