//! The decisions of a *host*, which runs the replicas of several groups in one process.
//!
//! A *group* is one instance of Raft, with its own members, log and state. Groups share only the resources of their
//! hosts, so a [`Node`](crate::Node) is independent of all other groups. Like the rest of this crate, this module does
//! no I/O: the event loop of the host calls it, and carries out its decisions.
//!
//! * [`Groups`] decides which group receives a message, and which groups may be opened and deleted.
//! * [`Scheduler`] divides the host's limits of memory between the groups, and decides which of them may work on a
//!   snapshot or a leadership transfer now.
//! * [`StopProbe`] asks whether another host runs a group, before this one restores it.

mod groups;
mod permits;
mod scheduler;
mod stop_probe;

pub use groups::{GroupError, Groups, OpenMode, Route, cannot_greet, is_unused};
pub use scheduler::Scheduler;
pub use stop_probe::StopProbe;

/// The longest rest with the default options. A group has no poll during its rest, so the scheduler remembers its demands
/// for this long.
const REST_TICKS: u32 = 6;
