//! The additions of the dissertation: reads on followers, leader leases, and leadership transfer.

pub(crate) mod follower_read;
pub(crate) mod lease;
pub(crate) mod transfer;
