//! Records a node through hooks in its [`Storage`].

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use raft_core::{
    Action, Bytes, Config, Configuration, Digest, Entry, Event, HardState, Incarnation, LogIndex, Payload,
    SnapshotMeta, Storage, StorageError, Term, Write, WriteId,
};

use super::format::{START, STEPS, fingerprint};
use super::writer::{self, RecordingWriter};
use super::{RecordingEnd, RecordingStart, StorageAnswer, StorageQuery};
use crate::block::link;
use crate::codec::{ENCODED_BYTES_MAX, encode_compact_into};

/// A storage that records its node.
///
/// Create the node with the same [`Config`]. It must be the first to read from this storage.
pub struct Recorder<S> {
    inner: S,
    active: Option<Box<ActiveRecording>>,
}

/// Why recording could not start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecordError {
    /// The file could not be created.
    #[error("cannot record in {directory}: {what}")]
    Io {
        /// Directory of the recordings.
        directory: PathBuf,
        /// The system's message.
        what: String,
    },
    /// The storage links entries differently from [`link`].
    #[error("cannot record: the storage computes other hashes than this program")]
    OtherLink,
}

struct ActiveRecording {
    path: PathBuf,
    start: Option<RecordingStart>,
    started: Instant,
    /// `None` between steps, when other code may read.
    answers: RefCell<Option<BTreeMap<StorageQuery, StorageAnswer>>>,
    writer: RecordingWriter,
    body: Vec<u8>,
    step_at: usize,
    is_tick: bool,
    scratch: Vec<u8>,
}

impl<S: Storage> Recorder<S> {
    /// Starts recording to a new file `node-<id>-<n>.rec` in `directory`, of at most about `max_bytes`.
    ///
    /// If the recording ends early, another thread calls `on_end` with the reason, and the server continues.
    ///
    /// # Errors
    /// As in [`RecordError`].
    pub fn start(
        inner: S,
        config: &Config,
        directory: &Path,
        max_bytes: u64,
        on_end: impl FnOnce(String) + Send + 'static,
    ) -> Result<Self, RecordError> {
        let zero = Digest([0; 32]);
        let probe = Entry { index: LogIndex(1), term: Term(1), payload: Payload::Noop };
        let is_chain = match inner.link(&zero, &probe) {
            None => false,
            Some(digest) if digest == link(&zero, &probe) => true,
            Some(_) => return Err(RecordError::OtherLink),
        };
        let failed = |error: std::io::Error| RecordError::Io { directory: directory.into(), what: error.to_string() };
        let (path, file) = writer::create(directory, config.id).map_err(failed)?;
        let writer = RecordingWriter::new(file, max_bytes, Box::new(on_end)).map_err(failed)?;
        let unix_millis = millis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default());
        let start = RecordingStart { config: config.clone(), unix_millis, is_chain, answers: BTreeMap::new() };
        let active = ActiveRecording {
            path,
            start: Some(start),
            started: Instant::now(),
            answers: RefCell::new(Some(BTreeMap::new())),
            writer,
            body: Vec::new(),
            step_at: 0,
            is_tick: false,
            scratch: Vec::new(),
        };
        Ok(Self { inner, active: Some(Box::new(active)) })
    }
}

impl<S> Recorder<S> {
    /// Wraps a storage without recording.
    pub const fn off(inner: S) -> Self {
        Self { inner, active: None }
    }

    /// Path of the file, if there is a recording.
    #[must_use]
    pub fn path(&self) -> Option<&Path> {
        self.active.as_ref().map(|active| active.path.as_path())
    }

    /// The wrapped storage.
    pub const fn inner(&self) -> &S {
        &self.inner
    }

    /// The wrapped storage.
    pub const fn inner_mut(&mut self) -> &mut S {
        &mut self.inner
    }

    /// Ends the recording and returns the storage.
    pub fn into_inner(self) -> S {
        self.inner
    }

    fn note<T: Clone>(
        &self,
        query: StorageQuery,
        result: Result<T, StorageError>,
        answer: impl FnOnce(T) -> StorageAnswer,
    ) -> Result<T, StorageError> {
        self.note_value(query, result, |result| result.map_or_else(StorageAnswer::Error, answer))
    }

    /// Records the answer to a read during a step, and returns `value`.
    fn note_value<T: Clone>(&self, query: StorageQuery, value: T, answer: impl FnOnce(T) -> StorageAnswer) -> T {
        if let Some(active) = &self.active
            && let Ok(mut answers) = active.answers.try_borrow_mut()
            && let Some(answers) = answers.as_mut()
        {
            answers.entry(query).or_insert_with(|| answer(value.clone()));
        }
        value
    }
}

impl<S: Storage> Storage for Recorder<S> {
    fn hard_state(&self) -> Result<HardState, StorageError> {
        self.note(StorageQuery::HardState, self.inner.hard_state(), StorageAnswer::HardState)
    }

    fn incarnation(&self) -> Incarnation {
        self.note_value(StorageQuery::Incarnation, self.inner.incarnation(), StorageAnswer::Incarnation)
    }

    fn snapshot_meta(&self) -> Result<SnapshotMeta, StorageError> {
        self.note(StorageQuery::SnapshotMeta, self.inner.snapshot_meta(), StorageAnswer::SnapshotMeta)
    }

    fn first_index(&self) -> LogIndex {
        self.note_value(StorageQuery::FirstIndex, self.inner.first_index(), StorageAnswer::FirstIndex)
    }

    fn last_index(&self) -> LogIndex {
        self.note_value(StorageQuery::LastIndex, self.inner.last_index(), StorageAnswer::LastIndex)
    }

    fn snapshot_chunk(&self, index: LogIndex, offset: u64, max_bytes: usize) -> Result<Bytes, StorageError> {
        let query = StorageQuery::SnapshotChunk(index, offset, u64::try_from(max_bytes).unwrap_or(u64::MAX));
        self.note(query, self.inner.snapshot_chunk(index, offset, max_bytes), StorageAnswer::SnapshotChunk)
    }

    fn term(&self, index: LogIndex) -> Result<Term, StorageError> {
        self.note(StorageQuery::Term(index), self.inner.term(index), StorageAnswer::Term)
    }

    fn digest(&self, index: LogIndex) -> Result<Option<Digest>, StorageError> {
        self.note(StorageQuery::Digest(index), self.inner.digest(index), StorageAnswer::Digest)
    }

    fn entries(&self, first: LogIndex, last: LogIndex, max_bytes: usize) -> Result<Vec<Entry>, StorageError> {
        let query = StorageQuery::Entries(first, last, u64::try_from(max_bytes).unwrap_or(u64::MAX));
        self.note(query, self.inner.entries(first, last, max_bytes), StorageAnswer::Entries)
    }

    /// Recorded as one query, because `inner` may read the whole log to answer it.
    fn configurations(&self) -> Result<Vec<(LogIndex, Configuration)>, StorageError> {
        self.note(StorageQuery::Configurations, self.inner.configurations(), StorageAnswer::Configurations)
    }

    fn link(&self, prev: &Digest, entry: &Entry) -> Option<Digest> {
        self.inner.link(prev, entry)
    }

    fn step_begins(&mut self, event: &Event) {
        self.inner.step_begins(event);
        if let Some(active) = &mut self.active {
            active.begin(event);
        }
    }

    fn step_ends(&mut self, actions: &[Action]) {
        self.inner.step_ends(actions);
        if self.active.as_mut().is_some_and(|active| !active.end(actions)) {
            self.active = None;
        }
    }

    fn write(&mut self, write: Write) -> Result<(), StorageError> {
        self.inner.write(write)
    }

    fn persisted(&mut self) -> Result<WriteId, StorageError> {
        self.inner.persisted()
    }

    fn has_free_space(&self) -> bool {
        self.inner.has_free_space()
    }

    fn has_space_for_snapshot(&self, bytes: u64) -> bool {
        self.inner.has_space_for_snapshot(bytes)
    }

    fn seal(&mut self, commit_index: LogIndex) {
        self.inner.seal(commit_index);
    }

    fn commit_index(&self) -> LogIndex {
        self.note_value(StorageQuery::CommitIndex, self.inner.commit_index(), StorageAnswer::CommitIndex)
    }
}

impl ActiveRecording {
    fn begin(&mut self, event: &Event) {
        if let Some(mut start) = self.start.take() {
            start.answers = self.answers.take().unwrap_or_default();
            let mut body = vec![START];
            encode_compact_into(&start, &mut body);
            self.writer.push(body);
        }
        if self.body.is_empty() {
            self.body.push(STEPS);
            encode_compact_into(&millis(self.started.elapsed()), &mut self.body);
        }
        self.step_at = self.body.len();
        self.is_tick = *event == Event::Tick;
        encode_compact_into(event, &mut self.body);
        self.answers.replace(Some(BTreeMap::new()));
    }

    /// Returns `false` if the recording has ended.
    fn end(&mut self, actions: &[Action]) -> bool {
        let answers = self.answers.take().unwrap_or_default();
        let fingerprint = fingerprint(actions, &mut self.scratch);
        encode_compact_into(&(answers, fingerprint), &mut self.body);
        if self.body.len().saturating_sub(self.step_at) > ENCODED_BYTES_MAX {
            self.body.truncate(self.step_at);
            self.flush();
            self.writer.end(RecordingEnd::TooLong);
            return false;
        }
        let is_due = self.is_tick || self.body.len() >= FRAME_BYTES;
        !is_due || self.flush()
    }

    fn flush(&mut self) -> bool {
        self.body.is_empty() || self.writer.push(std::mem::take(&mut self.body))
    }
}

impl Drop for ActiveRecording {
    fn drop(&mut self) {
        self.flush();
    }
}

const FRAME_BYTES: usize = 32 << 10;

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
