//! Random operations, crashes and restarts, compared with a simple model.

use std::collections::BTreeMap;

use raft_core::SnapshotChunk;

use super::*;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LogContents {
    hard_state: HardState,
    before: BlockRef,
    blocks: Vec<(Entry, Digest)>,
    snapshot: SnapshotMeta,
    state: Vec<u8>,
}

impl LogContents {
    pub(super) fn read(log: &Log) -> Self {
        let (first, last) = (log.first_index(), log.last_index());
        let point =
            |height| BlockRef { height, term: log.term(height).unwrap(), hash: log.digest(height).unwrap().unwrap() };
        let blocks = log.entries(first, last, usize::MAX).unwrap();
        let mut prev = point(first.prev()).hash;
        let linked = blocks.into_iter().map(|entry| {
            prev = link(&prev, &entry);
            assert_eq!((point(entry.index).hash, point(entry.index).term), (prev, entry.term));
            (entry, prev)
        });
        let snapshot = log.snapshot_meta().unwrap();
        let index = snapshot.last_included_index;
        let state = if index.0 > 0 { log.snapshot_chunk(index, 0, usize::MAX).unwrap().to_vec() } else { Vec::new() };
        let held = Self {
            hard_state: log.hard_state().unwrap(),
            before: point(first.prev()),
            blocks: linked.collect(),
            snapshot,
            state,
        };
        assert_eq!(log.configurations().unwrap(), held.configurations());
        held
    }

    fn configurations(&self) -> Vec<(LogIndex, Configuration)> {
        let after = self.blocks.iter().filter(|(entry, _)| entry.index > self.snapshot.last_included_index);
        let read = |(entry, _): &(Entry, Digest)| match &entry.payload {
            Payload::Configuration(bytes) => Some((entry.index, Configuration::from_bytes(bytes).unwrap())),
            _ => None,
        };
        after.filter_map(read).collect()
    }
}

#[derive(Clone, Debug)]
pub(super) enum Operation {
    /// Term increments and payload lengths. Every seventh height is a membership block.
    Append(Vec<(u64, usize)>),
    Truncate(u64),
    HardState(u64, u32),
    /// Covers all but the last `back` blocks, and keeps `tail` of the covered ones. If `beyond`, the snapshot is beyond
    /// the last block and none is kept.
    Snapshot {
        back: u64,
        len: usize,
        chunks: usize,
        tail: u64,
        beyond: bool,
    },
    GivenUp,
    /// Makes some quarters of the submitted operations durable.
    Sync(u64),
    Poll,
    /// Keeps some 64ths of the submitted data, and of that the sectors in this mask.
    Crash(u64, u64),
}

fn step() -> impl Strategy<Value = Operation> {
    let length = prop_oneof![4 => 0_usize..40, 1 => 300_usize..1500];
    let snapshot = (0_u64..4, 0_usize..900, 1_usize..4, 0_u64..5, prop::bool::weighted(0.2));
    prop_oneof![
        6 => prop::collection::vec((0_u64..2, length), 1..4).prop_map(Operation::Append),
        2 => (1_u64..5).prop_map(Operation::Truncate),
        2 => (0_u64..99, 0_u32..4).prop_map(|(term, id)| Operation::HardState(term, id)),
        2 => snapshot.prop_map(|(back, len, chunks, tail, beyond)| Operation::Snapshot { back, len, chunks, tail, beyond }),
        1 => Just(Operation::GivenUp),
        4 => (1_u64..5).prop_map(Operation::Sync),
        3 => Just(Operation::Poll),
        2 => (0_u64..65, prop_oneof![Just(u64::MAX), any::<u64>()]).prop_map(|(share, mask)| Operation::Crash(share, mask)),
    ]
}

pub(super) fn writes(log: &Log, step: &Operation) -> Vec<WriteOp> {
    let (last, snapshot) = (log.last_index(), log.snapshot_meta().unwrap().last_included_index);
    match step {
        Operation::Append(blocks) => {
            let mut term = log.term(last).unwrap().0.max(1);
            let entry = |((above, len), index): (&(u64, usize), u64)| {
                term += above;
                let bytes = Bytes::from(vec![(index * 31 + term) as u8; *len]);
                let members = || Configuration::new([NodeId(index as u32), NodeId(2)]).to_bytes().into();
                let payload = match *len {
                    _ if index % 7 == 0 => Payload::Configuration(members()),
                    0 => Payload::Noop,
                    _ => Payload::Command(bytes),
                };
                Entry { index: LogIndex(index), term: Term(term), payload }
            };
            let entries = blocks.iter().zip(last.0 + 1..).map(entry).collect();
            vec![WriteOp::Append { entries, digests: None }]
        }
        Operation::Truncate(count) => {
            let from = LogIndex(last.0.saturating_sub(count - 1)).max(snapshot.next());
            if from <= last { vec![WriteOp::Truncate(from)] } else { Vec::new() }
        }
        Operation::HardState(term, id) => vec![vote(*term, *id)],
        Operation::Snapshot { back, len, chunks, tail, beyond } => {
            let index = if *beyond { LogIndex(last.0 + 3) } else { LogIndex(last.0.saturating_sub(*back)) };
            if index <= snapshot {
                return Vec::new();
            }
            let meta = describe(log, index);
            let size = len.div_ceil(*chunks).max(1);
            let state: Vec<u8> = (0..*len).map(|at| (at as u64 * 7 + index.0) as u8).collect();
            let parts: Vec<&[u8]> = if state.is_empty() { vec![&[]] } else { state.chunks(size).collect() };
            let chunk = |(number, part): (usize, &&[u8])| {
                let (offset, data) = ((number * size) as u64, Bytes::copy_from_slice(part));
                let done = number + 1 == parts.len();
                WriteOp::SnapshotChunk(SnapshotChunk { meta: meta.clone(), offset, data, done }.into())
            };
            let mut writes: Vec<WriteOp> = parts.iter().enumerate().map(chunk).collect();
            let kept = LogIndex((index.0 + 1).saturating_sub(*tail)).max(log.first_index());
            writes.push(WriteOp::InstallSnapshot { index, keep_from: (!beyond).then_some(kept) });
            writes
        }
        Operation::GivenUp => {
            let meta = describe(log, last.next());
            let data = Bytes::from_static(b"given up");
            vec![WriteOp::SnapshotChunk(SnapshotChunk { meta, offset: 0, data, done: false }.into())]
        }
        Operation::Sync(_) | Operation::Poll | Operation::Crash(..) => Vec::new(),
    }
}

fn describe(log: &Log, index: LogIndex) -> SnapshotMeta {
    let (term, digest) = match log.term(index) {
        Ok(term) => (term, log.digest(index).unwrap()),
        Err(_) => (log.term(log.last_index()).unwrap(), Some(Digest([index.0 as u8; 32]))),
    };
    SnapshotMeta {
        last_included_index: index,
        last_included_term: term,
        digest,
        configuration: Configuration::new([NodeId(index.0 as u32), NodeId(1)]),
        state: Some(Digest([3; 32])),
    }
}

/// Received chunks do not change a log's contents, so these may also be as before.
fn run_operations(steps: Vec<Operation>, options: LogOptions) -> Result<(), TestCaseError> {
    let mut log = create_with(DISK, options);
    // The contents after each write. Snapshots can be read only when they are durable, so the contents come from a copy
    // of the disk on which everything is.
    let mut states = vec![LogContents::read(&log)];
    let mut decided = BTreeMap::new();
    for step in steps {
        let before = states.last().unwrap().clone();
        match step {
            Operation::Sync(share) => {
                let durable = log.disk_mut().durable().unwrap();
                let to = durable + (log.disk().submitted() - durable) * share / 4;
                log.disk_mut().sync_to(to);
            }
            Operation::Poll => {
                log.persisted().unwrap();
                log.continue_search();
            }
            Operation::Crash(share, mask) => {
                let reported = log.persisted().unwrap().0 as usize;
                let kept = log.disk().unsynced() * share / 64;
                let crashed = log.disk().crash(kept, |_, sector| mask & (1 << (sector % 64)) != 0);
                log = Log::open(crashed, cluster(), servers(), options).unwrap();
                let found = LogContents::read(&log);
                prop_assert!(states[reported..].contains(&found), "{found:?} is none of {:?}", &states[reported..]);
                let again = log.disk().crash(0, |_, _| false);
                prop_assert_eq!(&LogContents::read(&Log::open(again, cluster(), servers(), options).unwrap()), &found);
                decided.retain(|height, _| *height <= found.snapshot.last_included_index);
                states = vec![found];
            }
            step => {
                for op in writes(&log, &step) {
                    write(&mut log, op).unwrap();
                    let mut disk = log.disk().clone();
                    disk.sync();
                    let whole = disk.crash(0, |_, _| true);
                    states.push(LogContents::read(&Log::open(whole, cluster(), servers(), options).unwrap()));
                }
            }
        }
        let last = states.last().unwrap();
        prop_assert_eq!((log.last_index(), log.first_index()), (last.before.height.max(last.last()), last.first()));
        prop_assert_eq!(log.hard_state().unwrap(), last.hard_state);
        prop_assert_eq!(log.configurations().unwrap(), last.configurations());
        let covered = last.snapshot.last_included_index;
        if covered <= before.last() {
            let blocks = before.blocks.iter().filter(|(entry, _)| entry.index <= covered);
            decided.extend(blocks.map(|(entry, hash)| (entry.index, *hash)));
        }
    }
    log.disk_mut().sync();
    log.persisted().unwrap();
    check_archive(&mut log, &decided)
}

/// The archive has all blocks that snapshots covered, except those that this server never received.
fn check_archive(log: &mut Log, decided: &BTreeMap<LogIndex, Digest>) -> Result<(), TestCaseError> {
    while log.continue_search() {}
    let (first, mut is_whole) = (log.first_index(), true);
    for height in (1..first.0).map(LogIndex) {
        match log.hash(height) {
            Ok(hash) => {
                prop_assert!(decided.get(&height).is_none_or(|decided| *decided == hash), "block {height}");
                if height < first.prev() {
                    let block = ChainSource::block(log, height).unwrap();
                    prop_assert!(block.is_intact() && block.hash == hash && block.height == height);
                }
            }
            Err(StorageError::Compacted { .. }) => is_whole = false,
            Err(other) => prop_assert!(false, "{other}"),
        }
    }
    let came = (1..first.0).all(|height| decided.contains_key(&LogIndex(height)));
    prop_assert!(is_whole || !came || !log.options.archive, "blocks that snapshots covered are gone");
    Ok(())
}

impl LogContents {
    pub(super) fn first(&self) -> LogIndex {
        self.before.height.next()
    }

    fn last(&self) -> LogIndex {
        self.blocks.last().map_or(self.before.height, |(entry, _)| entry.index)
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: ProptestConfig::default().cases.div_ceil(4), ..ProptestConfig::default() })]

    /// The log has the contents after some write since the last reported one.
    #[test]
    fn random_operations_survive_crashes(
        steps in prop::collection::vec(step(), 1..60), segment_bytes in 0_u64..4096, archive in any::<bool>(),
    ) {
        run_operations(steps, LogOptions { segment_bytes, archive })?;
    }
}
