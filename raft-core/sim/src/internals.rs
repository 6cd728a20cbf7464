//! The items that only the other crates of this repository need.
//! They are not a part of the API: any release may change them.

pub use crate::network::{Arrivals, FaultId, Network, Outbox, wire_bytes};
pub use crate::plan::hosting::Hosting;
pub use crate::plan::shape::{DiskProfile, ServerLimits, SteadyLoad};
pub use crate::time::{between, chance, exponential, rng};
pub use crate::trace::event::{TraceEntry, TraceEvent};

pub mod linearizability {
    pub use crate::linearizability::*;
}
