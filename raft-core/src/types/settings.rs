//! Settings that must be equal on all servers of a cluster (fault N10).
//!
//! Each message carries a digest of its sender's settings. If that differs from the receiver's, the two servers
//! exchange the names and values, report the first difference, and refuse each other (`node/extensions/greeting.rs`).
//! An application can add settings of its own to those of the library:
//!
//! | setting | if it differed |
//! |---|---|
//! | initial members, until the cluster exists | no cluster could be founded |
//! | leader leases | a voter could elect another leader during a leader lease |
//! | incarnations | a log could have commands before it has a lineage (`lineage.rs`) |
//! | hash chain | a server would refuse the snapshots of the others |
//! | state digest interval | the states would not be compared |
//! | initial state | the same log would give different states |

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use core::fmt::Display;

use serde::{Deserialize, Serialize};

use crate::types::error::Mismatch;
use crate::types::mix;

/// Names and values of the settings that must be equal on all servers. Servers that differ in one of them refuse each
/// other ([`Notice::PeerRefused`](crate::status::Notice::PeerRefused)).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SharedSettings(BTreeMap<String, String>);

/// The settings of this server, with their digest. The digest is computed once, because every message carries it.
#[derive(Clone, Debug)]
pub(crate) struct OwnSettings {
    values: SharedSettings,
    digest: u64,
}

impl SharedSettings {
    /// The name under which servers report different initial members. Only servers that create a cluster compare them.
    pub const INITIAL_MEMBERS: &str = "initial members";

    /// Name of the setting that describes [`Config::lease`](crate::Config::lease).
    pub const LEASES: &str = "leases";

    /// Adds or replaces a setting. Operators read the name and the value in errors.
    pub fn set(&mut self, name: &str, value: impl Display) {
        self.0.insert(name.into(), value.to_string());
    }

    /// Returns a hash of all names and values, or 0 without settings.
    fn digest(&self) -> u64 {
        // A byte that UTF-8 never contains ends each text. Without it, `ab = c` and `a = bc` would have the same hash.
        let texts = self.0.iter().flat_map(|(name, value)| [name, value]);
        texts.flat_map(|text| text.bytes().chain([u8::MAX])).map(u64::from).fold(0, mix)
    }

    /// Returns the value to show in an error. A missing setting is shown as `off`.
    fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("off", String::as_str)
    }
}

impl OwnSettings {
    pub(crate) fn new(values: SharedSettings) -> Self {
        Self { digest: values.digest(), values }
    }

    pub(crate) const fn values(&self) -> &SharedSettings {
        &self.values
    }

    pub(crate) const fn digest(&self) -> u64 {
        self.digest
    }

    /// Returns the first setting that differs from `other`, or that only one of the two servers has.
    pub(crate) fn mismatch(&self, other: &SharedSettings) -> Option<Mismatch> {
        let own = &self.values;
        let mut names = own.0.keys().chain(other.0.keys());
        let name = names.find(|name| own.0.get(*name) != other.0.get(*name))?;
        Some(Mismatch::Setting { name: name.clone(), own: own.get(name).into(), other: other.get(name).into() })
    }
}
