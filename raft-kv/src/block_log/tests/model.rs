//! A model of a log's contents, computed from the writes alone, and operations that generate valid writes.

use super::*;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LogModel {
    pub hard_state: HardState,
    pub(super) before: BlockRef,
    pub blocks: Vec<(Entry, Digest)>,
    pub snapshot: SnapshotMeta,
    pub state: Vec<u8>,
}

impl LogModel {
    pub(super) fn new() -> Self {
        let snapshot = SnapshotMeta { digest: Some(genesis().block().hash), ..SnapshotMeta::genesis(servers()) };
        let before = BlockRef::last_in(&snapshot);
        Self { hard_state: HardState::default(), before, blocks: Vec::new(), snapshot, state: Vec::new() }
    }

    /// Reads the whole log, and recomputes its hashes.
    pub(crate) fn read(log: &Log<impl Disk>) -> Result<Self, StorageError> {
        assert_eq!(log.incarnation(), DISK);
        let block_at = |height| -> Result<_, StorageError> {
            Ok(BlockRef { height, term: log.term(height)?, hash: log.digest(height)?.unwrap() })
        };
        let before = block_at(log.first_index().prev())?;
        let snapshot = log.snapshot_meta()?;
        let index = snapshot.last_included_index;
        let state = if index.0 > 0 { log.snapshot_chunk(index, 0, usize::MAX)?.to_vec() } else { Vec::new() };
        for (offset, part) in (0..).step_by(333).zip(state.chunks(333)) {
            assert_eq!(log.snapshot_chunk(index, offset, 333)?, part, "one snapshot, read in two ways");
        }
        let mut model = Self { hard_state: log.hard_state()?, before, blocks: Vec::new(), snapshot, state };
        for entry in log.entries(log.first_index(), log.last_index(), usize::MAX)? {
            model.push(&entry);
            assert_eq!(model.last(), block_at(entry.index)?, "one block, read in two ways");
        }
        assert_eq!(log.last_index().0, before.height.0 + model.blocks.len() as u64);
        assert_eq!(log.configurations()?, model.configurations());
        Ok(model)
    }

    pub(in super::super) fn last(&self) -> BlockRef {
        let last = self.blocks.last();
        last.map_or(self.before, |(entry, hash)| BlockRef { height: entry.index, term: entry.term, hash: *hash })
    }

    pub(super) fn configurations(&self) -> Vec<(LogIndex, Configuration)> {
        let after = self.blocks.iter().filter(|(entry, _)| entry.index > self.snapshot.last_included_index);
        let read = |(entry, _): &(Entry, Digest)| match &entry.payload {
            Payload::Configuration(bytes) => Some((entry.index, Configuration::from_bytes(bytes).unwrap())),
            _ => None,
        };
        after.filter_map(read).collect()
    }

    /// Removes all blocks that the snapshot covers.
    pub(crate) fn compacted(mut self) -> Self {
        self.blocks.retain(|(entry, _)| entry.index > self.snapshot.last_included_index);
        Self { before: BlockRef::last_in(&self.snapshot), ..self }
    }

    fn push(&mut self, entry: &Entry) {
        self.blocks.push((entry.clone(), link(&self.last().hash, entry)));
    }
}

/// Like [`LogModel::read`], and also checks the other ways to read blocks.
pub(crate) fn read(log: &Log<impl Disk>) -> LogModel {
    let model = LogModel::read(log).unwrap();
    let last = log.last_index();
    let blocks: Vec<_> = log.blocks(log.first_index()).map(Result::unwrap).collect();
    assert_eq!((blocks.len(), log.blocks(LogIndex(0)).next()), (model.blocks.len(), Some(Ok(genesis().block()))));
    if log.first_index() == LogIndex(1) {
        assert_eq!(log.blocks(LogIndex(0)).skip(1).collect::<Result<Vec<_>, _>>().as_ref(), Ok(&blocks));
    }
    for ((entry, hash), block) in model.blocks.iter().zip(blocks) {
        assert!(block.is_intact() && block.hash == *hash, "{block}");
        assert_eq!(log.entries(entry.index, last, 1).unwrap(), std::slice::from_ref(entry));
    }
    assert_eq!(log.term(last.next()), Err(StorageError::OutOfRange { index: last.next(), last }));
    assert!(log.digest(last.next()).is_err() && log.entries(last, last.next(), 9).is_err());
    model
}

/// The snapshot that is being received is lost at a restart.
pub(super) struct WriterModel {
    pub model: LogModel,
    received: Option<(SnapshotMeta, Vec<u8>)>,
}

impl WriterModel {
    pub(super) const fn of(model: LogModel) -> Self {
        Self { model, received: None }
    }

    /// Writes to both the log and the model. Returns the expected contents.
    pub(super) fn write(&mut self, log: &mut Log<impl Disk>, op: WriteOp) -> &LogModel {
        self.apply(&op);
        write(log, op).unwrap();
        &self.model
    }

    pub(super) fn apply(&mut self, op: &WriteOp) {
        let model = &mut self.model;
        match op {
            WriteOp::HardState(hard_state) => model.hard_state = *hard_state,
            WriteOp::Truncate(from) => model.blocks.retain(|(entry, _)| entry.index < *from),
            WriteOp::Append { entries, .. } => entries.iter().for_each(|entry| model.push(entry)),
            WriteOp::SnapshotChunk(chunk) if chunk.offset == 0 => {
                self.received = Some((chunk.meta.clone(), chunk.data.to_vec()));
            }
            WriteOp::SnapshotChunk(chunk) => self.received.as_mut().unwrap().1.extend_from_slice(&chunk.data),
            WriteOp::DiscardSnapshot => self.received = None,
            WriteOp::InstallSnapshot { keep_from, .. } => {
                (model.snapshot, model.state) = self.received.take().unwrap();
                let is_removed = |(entry, _): &(Entry, Digest)| keep_from.is_none_or(|first| entry.index < first);
                let kept = model.blocks.split_off(model.blocks.partition_point(is_removed));
                model.before = if keep_from.is_some() { model.last() } else { BlockRef::last_in(&model.snapshot) };
                model.blocks = kept;
            }
        }
    }
}

#[derive(Clone, Debug)]
pub(super) enum LogOperation {
    /// Term increments and payload lengths. Every seventh height is a membership block.
    Append(Vec<(u64, usize)>),
    /// Truncates this number of blocks, or as many as possible.
    Truncate(u64),
    /// The arguments of [`vote`].
    HardState(u64, u64),
    /// Covers all but the last `back` blocks, and keeps `tail` of the covered ones.
    Snapshot { back: u64, len: usize, chunks: usize, tail: u64 },
    /// A snapshot beyond the last block, whose term is higher by `terms`. No block is kept.
    Beyond { len: usize, chunks: usize, terms: u64 },
    /// Only the first chunk of a snapshot.
    Incomplete,
}

pub(super) const fn snapshot(back: u64, len: usize, chunks: usize, tail: u64) -> LogOperation {
    LogOperation::Snapshot { back, len, chunks, tail }
}

pub(super) fn appends(lens: &[usize]) -> Vec<LogOperation> {
    lens.iter().map(|len| LogOperation::Append(vec![(0, *len)])).collect()
}

pub(super) fn writes(log: &impl Storage, step: &LogOperation) -> Vec<WriteOp> {
    let last = log.last_index().0;
    let snapshot = log.snapshot_meta().unwrap().last_included_index.0;
    let mut term = log.term(LogIndex(last)).unwrap().0;
    match *step {
        LogOperation::Append(ref blocks) => {
            let next = |(&(above, len), index): (&(u64, usize), u64)| {
                term = (term + above).max(1);
                entry(index, term, len)
            };
            vec![WriteOp::Append { entries: blocks.iter().zip(last + 1..).map(next).collect(), digests: None }]
        }
        LogOperation::Truncate(count) => {
            let from = last.saturating_sub(count).max(snapshot) + 1;
            if from <= last { vec![WriteOp::Truncate(LogIndex(from))] } else { Vec::new() }
        }
        LogOperation::HardState(term, id) => vec![vote(term, id)],
        LogOperation::Snapshot { back, .. } if last <= snapshot + back => Vec::new(),
        LogOperation::Snapshot { back, len, chunks, tail } => {
            let kept = (last - back + 1).saturating_sub(tail).max(log.first_index().0);
            snapshot_writes(&describe(log, last - back), len, chunks, Some(kept))
        }
        LogOperation::Beyond { len, chunks, terms } => {
            let meta = SnapshotMeta { last_included_term: Term(term + terms), ..describe(log, last + 3) };
            snapshot_writes(&meta, len, chunks, None)
        }
        LogOperation::Incomplete => vec![chunk(&describe(log, last + 1), 0, b"given up", false)],
    }
}

fn entry(index: u64, term: u64, len: usize) -> Entry {
    let members = Configuration::new([NodeId(index), NodeId(2)]);
    let payload = match len {
        _ if index.is_multiple_of(7) => Payload::Configuration(members.to_bytes().into()),
        0 => Payload::Noop,
        _ => Payload::Command(vec![(index * 31 + term) as u8; len].into()),
    };
    Entry { index: LogIndex(index), term: Term(term), payload }
}

/// Receives and installs a snapshot of `len` bytes. No two snapshots have the same state.
pub(crate) fn snapshot_writes(meta: &SnapshotMeta, len: usize, chunks: usize, keep_from: Option<u64>) -> Vec<WriteOp> {
    let index = meta.last_included_index.0;
    let state: Vec<u8> = (0..len as u64).map(|at| (at * 7 + at / 256 + index) as u8).collect();
    let size = len.div_ceil(chunks).max(1);
    let part = |at| chunk(meta, at, &state[at..len.min(at + size)], at + size >= len);
    (0..len.max(1)).step_by(size).map(part).chain([install(index, keep_from)]).collect()
}
