//! Keeps the disk usable: watches its free space, limits the growth of the state, and seals the log.
//!
//! * `growth` refuses writes that add data while deletes and a snapshot still fit, and enforces the quota.
//! * `free_space` refuses or drops all data once the disk is full, so that no write fails.
//! * `seal_timer` decides when to record the end of the log, so that damage there is not taken for an interrupted
//!   write.

pub(crate) mod free_space;
pub(crate) mod growth;
