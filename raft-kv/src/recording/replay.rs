//! Replays a recording and compares the actions.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;
use std::io::Read;

use raft_core::{
    Action, Bytes, Configuration, Digest, Entry, Event, HardState, Incarnation, LogIndex, Node, SnapshotMeta,
    StartError, Storage, StorageError, Term, Write, WriteId,
};

use super::format::fingerprint;
use super::reader::{Recording, RecordingError, RecordingTail};
use super::{Fingerprint, StorageAnswer, StorageQuery};
use crate::block::link;

/// A replay in progress.
#[derive(Debug)]
pub struct Replay<R> {
    recording: Recording<R>,
    node: Node<RecordedStorage>,
    actions: Vec<Action>,
    scratch: Vec<u8>,
}

/// A replayed step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplayedStep<'a> {
    /// Number of the step, from 1.
    pub number: u64,
    /// Milliseconds since the start.
    pub millis: u64,
    /// Input of the step.
    pub event: Event,
    /// Actions of the replayed node.
    pub actions: &'a [Action],
    /// Set if the actions differ from the recorded ones.
    pub difference: Option<Difference>,
}

/// A step whose actions differ from the recorded ones. From then on the replayed node has another state than the
/// recorded one, so later steps show nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The recorded actions.
    pub recorded: Fingerprint,
    /// The replayed actions.
    pub replayed: Fingerprint,
    /// A read that was not recorded.
    pub unanswered: Option<StorageQuery>,
}

/// A recording that was replayed with equal actions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifiedRecording {
    /// Number of steps.
    pub steps: u64,
    /// How the recording ends.
    pub tail: RecordingTail,
}

/// Why a recording was not replayed to its end.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    /// The recording cannot be read to its end.
    #[error("{0}")]
    Recording(#[from] RecordingError),
    /// The node did not start.
    #[error("the node does not start with the recorded configuration: {0}")]
    Start(#[from] StartError),
    /// A step has different actions.
    #[error("step {step}: {difference}")]
    Differs {
        /// Number of the step.
        step: u64,
        /// The difference.
        difference: Difference,
    },
}

/// Replays a whole recording.
///
/// # Errors
/// The recording cannot be read, or a step has different actions.
pub fn verify<R: Read>(recording: Recording<R>) -> Result<VerifiedRecording, ReplayError> {
    let mut replay = Replay::new(recording)?;
    let mut steps = 0;
    while let Some(ReplayedStep { number, difference, .. }) = replay.step()? {
        steps = number;
        if let Some(difference) = difference {
            return Err(ReplayError::Differs { step: number, difference });
        }
    }
    Ok(VerifiedRecording { steps, tail: replay.recording.tail().cloned().unwrap_or(RecordingTail::Killed) })
}

impl<R: Read> Replay<R> {
    /// Starts a node with the recorded configuration.
    ///
    /// # Errors
    /// The node does not start: the recording is probably from another release.
    pub fn new(recording: Recording<R>) -> Result<Self, ReplayError> {
        let start = recording.start();
        let storage =
            RecordedStorage { is_chain: start.is_chain, answers: start.answers.clone(), unanswered: Cell::new(None) };
        let node = Node::new(start.config.clone(), storage)?;
        Ok(Self { recording, node, actions: Vec::new(), scratch: Vec::new() })
    }

    /// Replays the next step. Returns `None` at the end.
    ///
    /// # Errors
    /// The recording cannot be read any further.
    pub fn step(&mut self) -> Result<Option<ReplayedStep<'_>>, RecordingError> {
        let Some(step) = self.recording.next_step()? else { return Ok(None) };
        let storage = self.node.storage_mut();
        storage.answers = step.answers;
        storage.unanswered.set(None);
        self.actions.clear();
        self.node.step_into(step.event.clone(), &mut self.actions);
        let (recorded, replayed) = (step.actions, fingerprint(&self.actions, &mut self.scratch));
        let unanswered = self.node.storage().unanswered.get();
        let differs = recorded != replayed || unanswered.is_some();
        let difference = differs.then_some(Difference { recorded, replayed, unanswered });
        let (number, millis, event) = (step.number, step.millis, step.event);
        Ok(Some(ReplayedStep { number, millis, event, actions: &self.actions, difference }))
    }

    /// The replayed node.
    pub const fn node(&self) -> &Node<RecordedStorage> {
        &self.node
    }

    /// The recording.
    pub const fn recording(&self) -> &Recording<R> {
        &self.recording
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "recorded actions differ: recorded {}, replayed {}", self.recorded, self.replayed)?;
        match &self.unanswered {
            Some(query) => write!(f, "; the node read {query}, which was not recorded"),
            None => Ok(()),
        }
    }
}

/// Answers each read with the result that was recorded in the current step, and ignores writes: their completion is a
/// recorded event.
#[derive(Clone, Debug)]
pub struct RecordedStorage {
    /// Whether the recorded storage linked its entries by digests.
    is_chain: bool,
    answers: BTreeMap<StorageQuery, StorageAnswer>,
    /// The latest read without a recorded result.
    unanswered: Cell<Option<StorageQuery>>,
}

impl RecordedStorage {
    fn miss(&self, query: StorageQuery) -> StorageError {
        self.unanswered.set(Some(query));
        StorageError::Io { what: format!("the recording does not contain {query}") }
    }
}

/// The recorded result of a query, whose answer must be this variant of [`StorageAnswer`].
macro_rules! recorded {
    ($storage:expr, $query:expr, $variant:path) => {
        match $storage.answers.get(&$query).cloned() {
            Some($variant(value)) => Ok(value),
            Some(StorageAnswer::Error(error)) => Err(error),
            _ => Err($storage.miss($query)),
        }
    };
}

impl Storage for RecordedStorage {
    fn hard_state(&self) -> Result<HardState, StorageError> {
        recorded!(self, StorageQuery::HardState, StorageAnswer::HardState)
    }

    fn incarnation(&self) -> Incarnation {
        recorded!(self, StorageQuery::Incarnation, StorageAnswer::Incarnation).unwrap_or_default()
    }

    fn snapshot_meta(&self) -> Result<SnapshotMeta, StorageError> {
        recorded!(self, StorageQuery::SnapshotMeta, StorageAnswer::SnapshotMeta)
    }

    fn first_index(&self) -> LogIndex {
        recorded!(self, StorageQuery::FirstIndex, StorageAnswer::FirstIndex).unwrap_or_default()
    }

    fn last_index(&self) -> LogIndex {
        recorded!(self, StorageQuery::LastIndex, StorageAnswer::LastIndex).unwrap_or_default()
    }

    fn commit_index(&self) -> LogIndex {
        recorded!(self, StorageQuery::CommitIndex, StorageAnswer::CommitIndex).unwrap_or_default()
    }

    fn snapshot_chunk(&self, index: LogIndex, offset: u64, max_bytes: usize) -> Result<Bytes, StorageError> {
        let query = StorageQuery::SnapshotChunk(index, offset, u64::try_from(max_bytes).unwrap_or(u64::MAX));
        recorded!(self, query, StorageAnswer::SnapshotChunk)
    }

    fn term(&self, index: LogIndex) -> Result<Term, StorageError> {
        recorded!(self, StorageQuery::Term(index), StorageAnswer::Term)
    }

    fn digest(&self, index: LogIndex) -> Result<Option<Digest>, StorageError> {
        recorded!(self, StorageQuery::Digest(index), StorageAnswer::Digest)
    }

    fn entries(&self, first: LogIndex, last: LogIndex, max_bytes: usize) -> Result<Vec<Entry>, StorageError> {
        let query = StorageQuery::Entries(first, last, u64::try_from(max_bytes).unwrap_or(u64::MAX));
        recorded!(self, query, StorageAnswer::Entries)
    }

    fn configurations(&self) -> Result<Vec<(LogIndex, Configuration)>, StorageError> {
        recorded!(self, StorageQuery::Configurations, StorageAnswer::Configurations)
    }

    fn link(&self, prev: &Digest, entry: &Entry) -> Option<Digest> {
        self.is_chain.then(|| link(prev, entry))
    }

    fn write(&mut self, _: Write) -> Result<(), StorageError> {
        Ok(())
    }

    fn persisted(&mut self) -> Result<WriteId, StorageError> {
        Ok(WriteId(0))
    }
}
