//! The result of a run: its counters, its trace, and the rule that it broke, if any.

use std::collections::BTreeMap;

use crate::plan::RunPlan;
use crate::time::Time;
use crate::trace::TraceEntry;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The plan that was run.
    pub plan: RunPlan,
    /// Simulated time.
    pub simulated: Time,
    /// The number of injected faults of each kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// Inputs that the servers processed.
    pub steps: u64,
    /// Operations of clients that received a response.
    pub operations: u64,
    /// Committed log entries.
    pub committed: u64,
    /// A hash of all events. Equal plans give equal fingerprints.
    pub fingerprint: u64,
    /// The first broken rule, if any. The run ends there.
    pub failure: Option<Failure>,
    /// All events of the group that has failed, or else of group 0, if they were requested.
    #[doc(hidden)]
    pub trace: Vec<TraceEntry>,
}

/// A broken rule.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{at} s: {rule}: {details}")]
#[non_exhaustive]
pub struct Failure {
    /// Simulated time.
    pub at: Time,
    /// A short name of the rule, such as "election safety".
    pub rule: &'static str,
    /// The servers and values that break it.
    pub details: String,
}

impl Failure {
    /// Creates a failure. The simulation fills in the time.
    #[must_use]
    pub const fn new(rule: &'static str, details: String) -> Self {
        Self { at: Time::ZERO, rule, details }
    }
}
