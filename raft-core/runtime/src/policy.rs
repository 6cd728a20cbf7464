//! The rules of the runtime, each as a type without threads, locks or a clock. The time is an argument, or is counted
//! in ticks, so a test can try any order of events. `inbox/` and `group/` apply the rules.
//!
//! | module | decides |
//! |---|---|
//! | `message_queue` | which received messages are kept, and how many one pass takes |
//! | `read_scheduler` | how reads share the state machine with commands, and with each other |
//! | `availability` | when a server refuses its remote clients |
//! | `commit_timer` | which entries are timed for the metrics |

pub(crate) mod availability;
pub(crate) mod commit_timer;
pub(crate) mod message_queue;
pub(crate) mod read_scheduler;
