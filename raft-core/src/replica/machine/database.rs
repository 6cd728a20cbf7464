//! Loads the state at the start of a server: from its snapshot, or from the database of its state machine.
//!
//! A state in memory is rebuilt from the snapshot and the log. A database survives a restart, so the server must know
//! which entries it has. Otherwise it would apply some twice, or lose them (fault S12).
//!
//! A database stores its [`StoredPosition`] in the transaction of each batch. The start compares it with the log:
//!
//! | the position is | because | the server |
//! |---|---|---|
//! | in the log | this is a normal restart | applies the entries after it |
//! | after the log | a crash came between restoring a snapshot and installing it | skips the entries up to it |
//! | before the snapshot | a crash has undone a restore | restores the snapshot |
//! | before the compacted entries | flushed data is lost | does not start |
//! | of another log | the server was reset | clears the database |
//! | | an operator has mixed up the files, or two groups share a database | does not start |
//! | missing | the database is new | stores position 0, so that no other log can use the database |
//! | | it has data from before the replication | does not start: they need an import (`import.rs`) |

use alloc::vec::Vec;

use bytes::{Buf, BufMut, Bytes};

use super::applier::{Applier, RestoreFault};
use crate::node::Node;
use crate::replica::decoding::check_version;
use crate::replica::request::length_of;
use crate::traits::snapshot_stream::CHUNK_BYTES;
use crate::traits::state_machine::{DatabaseContent, StateMachine};
use crate::traits::storage::Storage;
use crate::types::entry::apply_state::ApplyState;
use crate::types::error::{Fault, RestoreError, StartError};
use crate::types::message::SnapshotMeta;
use crate::types::{Incarnation, LineageId, LogIndex, Term};

/// The last entry that a state includes, and the log that it came from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct StoredPosition {
    pub(super) index: LogIndex,
    pub(super) term: Term,
    /// The random id of the disk that has the log.
    incarnation: Incarnation,
    /// The random id that all logs of one cluster share.
    lineage: LineageId,
    /// The size of the entries since the last compaction. It is stored, because a server that restarts often would
    /// otherwise never compact its log.
    pub(super) applied_bytes: usize,
    pub(super) apply_state: ApplyState,
}

impl StoredPosition {
    pub(super) fn new<S: Storage>(node: &Node<S>, index: LogIndex, term: Term, apply_state: &ApplyState) -> Self {
        let incarnation = node.incarnation();
        let lineage = node.lineage();
        Self { index, term, incarnation, lineage, applied_bytes: 0, apply_state: apply_state.clone() }
    }

    pub(super) fn of_snapshot<S: Storage>(node: &Node<S>, meta: &SnapshotMeta) -> Self {
        Self::new(node, meta.last_included_index, meta.last_included_term, &meta.apply_state)
    }

    /// Returns the position of an imported state. Its log gets a lineage only at the end of the import.
    pub(super) fn of_import(meta: &SnapshotMeta, incarnation: Incarnation) -> Self {
        Self {
            index: meta.last_included_index,
            term: meta.last_included_term,
            incarnation,
            lineage: LineageId::UNKNOWN,
            applied_bytes: 0,
            apply_state: meta.apply_state.clone(),
        }
    }

    /// Whether an import has stored this position, and no server has applied an entry since. A server with an
    /// incarnation applies none before it has a lineage.
    pub(super) fn is_of_import(&self) -> bool {
        self.index > LogIndex(0) && self.incarnation.is_known() && !self.lineage.is_known()
    }

    /// Whether a database with this position is left from the log that `node` has discarded in a reset. The cluster
    /// that it rejoins then has all its data. A wrong path may lead to the database of another cluster instead.
    fn precedes_reset<S: Storage>(&self, node: &Node<S>) -> bool {
        let Some(former) = node.config().rejoin else { return false };
        let is_in_cluster = self.lineage == former.lineage || self.index == LogIndex(0);
        node.config().was_reset() && is_in_cluster && self.incarnation != node.incarnation()
    }

    /// Whether a database with this position was built from the log of `node`.
    fn belongs_to<S: Storage>(&self, node: &Node<S>) -> bool {
        // This ignores the lineage, because a forced recovery keeps the log, but changes the lineage. The term of a
        // compacted entry cannot be checked.
        let is_in_log = node.storage().term(self.index) == Ok(self.term) || self.index < node.log().snapshot_index();
        // The database is ahead of the log if a crash came between restoring a snapshot and installing it.
        let may_follow_log = self.lineage == node.lineage() && self.term <= node.current_term();
        self.incarnation == node.incarnation() && (is_in_log || may_follow_log)
    }

    /// Encodes the position: `FORMAT`, five little-endian numbers of 8 bytes, and the apply state.
    pub(super) fn to_bytes(&self) -> Bytes {
        let mut bytes = Vec::from([FORMAT]);
        for field in [self.index.0, self.term.0, self.incarnation.0, self.lineage.0] {
            bytes.put_u64_le(field);
        }
        bytes.put_u64_le(length_of(self.applied_bytes));
        bytes.extend(self.apply_state.to_bytes());
        bytes.into()
    }

    /// Decodes a position. Returns `None` if it has another format, or is incomplete.
    pub(super) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let mut bytes = bytes.strip_prefix(&[FORMAT])?;
        let mut field = || bytes.try_get_u64_le().ok();
        let index = LogIndex(field()?);
        let term = Term(field()?);
        let incarnation = Incarnation(field()?);
        let lineage = LineageId(field()?);
        let applied_bytes = usize::try_from(field()?).unwrap_or(usize::MAX);
        Some(Self { index, term, incarnation, lineage, applied_bytes, apply_state: ApplyState::from_bytes(bytes)? })
    }
}

impl DatabaseContent {
    /// Whether the data come from the log with this [incarnation](Storage::incarnation).
    #[must_use]
    pub fn is_from(&self, log: Incarnation) -> bool {
        let Self::Replicated(position) = self else { return false };
        StoredPosition::from_bytes(position).is_some_and(|position| position.incarnation == log)
    }
}

/// Brings the state machine to the newest state that this server has stored, and returns its position. Also returns the
/// size of the snapshot in bytes if that was restored, and otherwise 0.
pub(super) fn load_state<S: Storage, M: StateMachine>(
    node: &Node<S>,
    applier: &mut Applier<M>,
) -> Result<(StoredPosition, u64), StartError> {
    let stored = open_database(node, &mut applier.machine)?;
    let meta = node.storage().snapshot_meta()?;
    let index = meta.last_included_index;
    let wrong_digest =
        || StartError::Snapshot { index, error: RestoreError::new("the restored state has another digest") };
    let start_error = |fault| match fault {
        Fault::Storage(error) => error.into(),
        Fault::Version(error) => error.into(),
        Fault::Database(error) => error.into(),
        Fault::InspectionPanicked { index, what } => StartError::InspectionPanicked { index, what },
        _ => wrong_digest(),
    };

    // No restore is needed if a database has all that the snapshot covers, or if there is no snapshot.
    if stored.index >= index {
        check_version(stored.index, stored.apply_state.version(), applier.facts.versions)?;
        // The previous run may have restored this snapshot, and then refused its digest. A database keeps that state,
        // so the check is repeated (fault S5).
        if stored.index == index
            && meta.state.is_some_and(|state| !applier.has_digest(state, stored.apply_state.version()))
        {
            return Err(wrong_digest());
        }
        applier.state_loaded(stored.index, &stored.apply_state).map_err(start_error)?;
        return Ok((stored, 0));
    }

    // The snapshot is only a placeholder: it has no bytes, because the database had flushed these entries. Now the
    // database lacks them, and the log no longer has them.
    if meta.state.is_none() {
        return Err(StartError::DatabaseBehind { applied: stored.index, compacted: index });
    }

    let position = StoredPosition::of_snapshot(node, &meta);
    let mut bytes = 0;
    let mut read = |offset: u64| {
        let chunk = node.storage().snapshot_chunk(index, offset, CHUNK_BYTES)?;
        bytes = offset.saturating_add(length_of(chunk.len()));
        Ok(chunk)
    };
    applier.restore(&meta, &position.to_bytes(), &mut read).map_err(|fault| match fault {
        RestoreFault::Rejected(error) => StartError::Snapshot { index, error },
        RestoreFault::Fatal(fault) => start_error(fault),
    })?;
    Ok((position, bytes))
}

/// Opens the database, checks that it belongs to this server's log, and returns its position. A state in memory, and an
/// empty database, are at position 0.
fn open_database<S: Storage>(node: &Node<S>, machine: &mut impl StateMachine) -> Result<StoredPosition, StartError> {
    let Some(database) = machine.durable() else { return Ok(StoredPosition::default()) };
    match database.open()? {
        DatabaseContent::Empty => {}
        DatabaseContent::Unreplicated => return Err(StartError::UnreplicatedData),
        DatabaseContent::Replicated(bytes) => match StoredPosition::from_bytes(&bytes) {
            Some(position) if position.belongs_to(node) => return Ok(position),
            Some(position) if position.precedes_reset(node) => {
                database.clear()?;
                // Once the server has rejoined, it would refuse the old content that a power failure brings back.
                database.flush()?;
            }
            _ => return Err(StartError::ForeignDatabase),
        },
    }

    let position = StoredPosition::new(node, LogIndex(0), Term(0), &ApplyState::new());
    // Storing position 0 claims the empty database for this log. With a snapshot, either its restore stores a position,
    // or the start fails and must change nothing.
    if node.storage().snapshot_meta()?.last_included_index == LogIndex(0) {
        database.commit(&position.to_bytes())?;
    }
    Ok(position)
}

/// The version of the encoding of a [`StoredPosition`], in its first byte.
const FORMAT: u8 = 2;
