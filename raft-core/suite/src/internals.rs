//! The items that only the tests of this repository need, such as a cluster of nodes in memory.
//! They are not a part of the API: any release may change them.

pub use crate::buffered::{BufferedStorage, short_hash};
pub use crate::cluster::{
    Cluster, ClusterStep, ClusterStorage, StepObserver, all_entries, entries_between, snapshot_chunks, state_digest,
};
pub use crate::file_trace::FileTrace;

/// A test with many seeds or inputs can take every n-th one, and this is n. It is 1, unless the environment variable
/// `PROPTEST_CASES` asks for fewer cases than the 256 of `proptest`. It is odd, so that a sample has all alignments.
#[must_use]
pub fn stride() -> usize {
    let cases = std::env::var("PROPTEST_CASES").ok().and_then(|cases| cases.parse().ok());
    cases.and_then(|cases| 256_usize.checked_div(cases)).unwrap_or(1) | 1
}
