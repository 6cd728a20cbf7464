//! Plans: the complete input of a run, as data.
//!
//! A plan is drawn from a seed ([`RunPlan::draw`]), written by hand ([`RunPlan::calm`]), or read from a JSON file.
//! Equal plans give equal runs.

use serde::{Deserialize, Serialize};

use crate::time::Time;

mod applications;
mod calm;
mod draw;
mod fault;
mod first_start;
pub(crate) mod hosting;
mod incidents;
mod old_copies;
mod scenarios;
pub(crate) mod shape;
mod steady;

pub(crate) use fault::FaultCategory;
pub use fault::{FaultTarget, InjectedFault};
pub(crate) use hosting::Hosting;
pub(crate) use shape::number_of;
pub use shape::{ClusterShape, FirstStart, NetworkProfile};
pub(crate) use shape::{DiskProfile, ServerLimits, SteadyLoad};

/// Everything that a run depends on.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RunPlan {
    /// The seed for all random choices during the run.
    pub seed: u64,
    /// The cluster and its environment.
    pub shape: ClusterShape,
    /// The faults, sorted by time.
    pub faults: Vec<ScheduledFault>,
}

/// A fault and its time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ScheduledFault {
    /// When the fault begins.
    pub at: Time,
    /// The fault.
    pub fault: InjectedFault,
}

impl ScheduledFault {
    const fn is_request(&self) -> bool {
        matches!(self.fault, InjectedFault::Request { .. } | InjectedFault::Snapshot { .. })
    }

    pub(crate) fn end(&self) -> Time {
        self.at + self.fault.duration().unwrap_or(Time::ZERO)
    }
}
