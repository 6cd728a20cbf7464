//! Tests of `Node` beyond the claims of the paper.

mod addresses;
mod announcements;
mod determinism;
mod founding;
mod hostile;
mod limits;
mod lineages;
mod lost_disks;
mod lost_entries;
mod new_voters;
mod old_copies;
mod random;
mod random_lost_disks;
mod reads;
mod regressions;
mod slow_links;
mod snapshots;
mod succession;
mod transfer;
mod unrecorded_disks;
