//! The items that only the other crates of this repository need.
//! They are not a part of the API: any release may change them.

pub use crate::host::{Groups, OpenMode, Route, Scheduler, StopProbe, cannot_greet, is_unused};
pub use crate::intake::{FairQueue, InitialState, InitialStep, Intake, Lane, WaitingWrite};
pub use crate::recovery::{Recovery, RecoveryError, RecoveryOutcome, RecoveryPolicy, RecoveryStep, force_new_cluster};
pub use crate::replica::decoding::check_entry;
pub use crate::replica::hosting::{Rest, share};
pub use crate::replica::machine::backup::BackupReceiver;
pub use crate::replica::machine::import::Import;
pub use crate::replica::machine::replay::Replay;
pub use crate::replica::outputs::LoopStatus;
pub use crate::replica::request::STALL_MAX;
pub use crate::replica::supervision::Supervision;
pub use crate::replica::writes::open_batch::PAUSE;
pub use crate::replica::writes::portion::PORTION_BYTES_MAX;
pub use crate::traits::state_machine::CheckCommand;
pub use crate::types::entry::batch::{Batch, Commands};
pub use crate::types::entry::skip::SkipDecision;
pub use crate::types::founding::{EmptyServer, ListSource, Proposal};
pub use crate::types::message::cluster_request::ClusterMessage;
pub use crate::types::message::recovery::RecoveryMessage;
pub use crate::types::message::{Forward, Greeting, OpeningGreeting, StateDigest, StateReport, StateSource};
pub use crate::types::stand_in::{DiskVisit, StalledFounding, StandInError};

#[cfg(feature = "marks")]
pub mod marks {
    pub use crate::marks::{Mark, all, hit, reset};
}
