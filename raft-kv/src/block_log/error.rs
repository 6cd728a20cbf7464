//! The errors of creating, opening, inspecting, repairing and restoring a log. A log that is open reports a
//! `StorageError` instead.

use raft_core::GroupId;
use raft_core::error::StorageError;

use crate::block::Genesis;
use crate::disk::DiskError;

/// Why a log could not be opened. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The log belongs to another cluster (fault N3).
    #[error(
        "{place} was created for {found}, but this server was started for {expected}: use the cluster name of the first start"
    )]
    OtherGenesis {
        /// The directory.
        place: String,
        /// Genesis of the log.
        found: Box<Genesis>,
        /// Requested genesis.
        expected: Box<Genesis>,
    },
    /// The directory belongs to another group (fault N3).
    #[error(
        "{place} contains the log of group {found}, not of group {expected}: move it back to the directory of its group"
    )]
    OtherGroup {
        /// The directory.
        place: String,
        /// Group of the log.
        found: GroupId,
        /// Requested group.
        expected: GroupId,
    },
    /// There is no log.
    #[error("{place} contains no log: check that this is the directory of one server, such as data/server-1")]
    Missing {
        /// The directory.
        place: String,
    },
    /// A log already exists.
    #[error("{place} already contains a log: open it, or choose another directory")]
    Exists {
        /// The directory.
        place: String,
    },
    /// A restore needs an empty directory.
    #[error(
        "{place} is not empty, it contains {file}. If an earlier import or restore was complete, start the server. \
         Otherwise move its files away, or choose another directory"
    )]
    NotEmpty {
        /// The directory.
        place: String,
        /// One of its files.
        file: String,
    },
    /// The directory has only a part of a backup (fault D16).
    #[error("{place} is incomplete, because an import or a restore was interrupted: repeat it")]
    RestoreInterrupted {
        /// The directory.
        place: String,
    },
    /// The log has another format version.
    #[error(
        "{place} has format version {found}, but this program supports version {known}: use the release that wrote it"
    )]
    Version {
        /// The file.
        place: String,
        /// Version of the file.
        found: u32,
        /// Supported version.
        known: u32,
    },
    /// A file is damaged or cannot be read.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// A file cannot be read or written.
    #[error(transparent)]
    Disk(DiskError),
}

impl OpenError {
    /// The error for a log with another block 0. It names the group if that differs, and otherwise the cluster.
    pub(super) fn other_genesis(place: String, found: &Genesis, expected: &Genesis) -> Self {
        if found.group != expected.group {
            return Self::OtherGroup { place, found: found.group, expected: expected.group };
        }
        Self::OtherGenesis { place, found: Box::new(found.clone()), expected: Box::new(expected.clone()) }
    }
}

impl From<DiskError> for OpenError {
    fn from(error: DiskError) -> Self {
        match error {
            // A missing file or missing bytes are damage, which the caller may repair.
            DiskError::PastEnd { .. } | DiskError::NoFile { .. } | DiskError::JournalLost { .. } => {
                Self::Storage(error.into())
            }
            other => Self::Disk(other),
        }
    }
}
