//! A short description of all data, by which a backup, a snapshot of etcd and a running server can be compared.

use std::fmt;

use raft_typed::codec;
use serde::{Deserialize, Serialize};

use super::KeyRecord;
use crate::crc::crc32c_of_both;

/// The number and the hash of the keys at one revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataSummary {
    /// The revision. A restore changes it, but neither `keys` nor `hash`.
    pub revision: u64,
    /// The number of keys.
    pub keys: u64,
    /// Covers the keys with their values, revisions, versions and lifetimes, but not the history or the users. It
    /// detects accidents, not attacks.
    pub hash: u32,
}

impl DataSummary {
    /// The summary of no keys.
    #[must_use]
    pub const fn new(revision: u64) -> Self {
        Self { revision, keys: 0, hash: 0 }
    }

    /// Adds the next record, in the order of the keys.
    pub fn add(&mut self, record: &KeyRecord) {
        self.keys = self.keys.saturating_add(1);

        // Each hash covers the previous one, so the result depends on all records and on their order.
        self.hash = crc32c_of_both(&self.hash.to_le_bytes(), &codec::encode(record));
    }
}

/// For example `revision 12, 3 keys, hash 2741953617`. The hash is decimal, as in `etcdctl endpoint hashkv`.
impl fmt::Display for DataSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { revision, keys, hash } = self;
        write!(f, "revision {revision}, {keys} key{}, hash {hash}", if *keys == 1 { "" } else { "s" })
    }
}
