use std::path::{Path, PathBuf};
use std::sync::mpsc::channel;

use proptest::prelude::*;
use raft_core::suite::{Cluster, ClusterStorage, snapshot_chunks, state_digest};
use raft_core::{
    Action, Body, Bytes, Config, Configuration, Heartbeat, HeartbeatResponse, Incarnation, MemStorage,
    MembershipChange, Message, Node, NodeId, Notice, ReadId, RoleName, Snapshot, SnapshotChunk, StateDigest,
    StateReport, Storage, Write, WriteId, WriteOp,
};

use super::format::{FILE_HEADER_LEN, FRAME_HEADER_LEN, STEPS, VERSION, file_header, frame};
use super::writer::RecordingWriter;
use super::*;
use crate::block::ClusterId;
use crate::block_log::{BlockLog, LogOptions};
use crate::codec::encode_compact_into;
use crate::disk::MemDisk;

impl ClusterStorage for Recorder<BlockLog<MemDisk>> {
    fn sync(&mut self, _writes: usize) {
        self.inner_mut().disk_mut().sync();
    }
}

/// Four nodes, of which three are initial members. Each run of a node is recorded.
struct Group {
    cluster: Cluster<Recorder<BlockLog<MemDisk>>>,
    directory: tempfile::TempDir,
    seed: u64,
    window_bytes: usize,
}

#[derive(Clone, Debug)]
enum Op {
    Step(u32, Event),
    Tick { id: u32, times: u32 },
    Deliver { at: usize },
    Lose { at: usize },
    Repeat { at: usize },
    Sync { id: u32 },
    Fail { id: u32 },
    BadDisk { id: u32, bad: bool },
    Restart { id: u32 },
    Snapshot { id: u32, len: usize },
    Settle,
}

fn op() -> impl Strategy<Value = Op> {
    let event = prop_oneof![
        4 => (0..200_usize).prop_map(|len| Event::Propose(vec![vec![7; len].into(), Bytes::new()])),
        2 => any::<u64>().prop_map(|read| Event::Read(ReadId(read))),
        2 => Just(Event::Campaign),
        1 => Just(Event::Unreachable(NodeId(1))),
        3 => (1..16_u32, 0..16_u32, any::<bool>())
            .prop_map(|(voters, learners, catch_up)| Event::ChangeMembership(change(voters, learners, catch_up))),
        2 => IDS.prop_map(|to| Event::TransferLeadership(NodeId(to))),
        1 => Just(Event::ResignLeadership),
    ];
    prop_oneof![
        15 => (IDS, event).prop_map(|(id, event)| Op::Step(id, event)),
        6 => (IDS, 1..20_u32).prop_map(|(id, times)| Op::Tick { id, times }),
        20 => any::<usize>().prop_map(|at| Op::Deliver { at }),
        1 => any::<usize>().prop_map(|at| Op::Lose { at }),
        1 => any::<usize>().prop_map(|at| Op::Repeat { at }),
        10 => IDS.prop_map(|id| Op::Sync { id }),
        1 => (IDS, any::<bool>()).prop_map(|(id, bad)| Op::BadDisk { id, bad }),
        1 => Just(Op::Fail { id: 3 }),
        1 => IDS.prop_map(|id| Op::Restart { id }),
        3 => (IDS, 0..900_usize).prop_map(|(id, len)| Op::Snapshot { id, len }),
        3 => Just(Op::Settle),
    ]
}

const IDS: std::ops::RangeInclusive<u32> = 1..=4;

impl Group {
    fn new(seed: u64, window_bytes: usize) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut group = Self { cluster: Cluster::empty(), directory, seed, window_bytes };
        group.cluster.sync = false;
        group.cluster.steps_max = u32::MAX;
        IDS.for_each(|id| group.cluster.add(group.config(id), group.recorder(id, MemDisk::new())));
        IDS.for_each(|id| group.cluster.tick(id, 1));
        group
    }

    fn config(&self, id: u32) -> Config {
        Config {
            seed: self.seed.wrapping_add(u64::from(id) - 1),
            cache_bytes: self.window_bytes,
            max_append_bytes: 300,
            max_inflight: 2,
            max_uncommitted_bytes: 2_000,
            max_apply_bytes: 400,
            max_chunk_bytes: 200,
            tail_entries: 2,
            ..Config::new(NodeId(id))
        }
    }

    fn recorder(&self, id: u32, disk: MemDisk) -> Recorder<BlockLog<MemDisk>> {
        let (name, members) = (ClusterId::from_name("test"), Configuration::new([1, 2, 3].map(NodeId)));
        let log = BlockLog::open_or_create(disk, name, members, Incarnation::UNKNOWN, LogOptions::default()).unwrap();
        Recorder::start(log, &self.config(id), self.directory.path(), u64::MAX, |what| panic!("{what}")).unwrap()
    }

    fn run(&mut self, op: Op, number: u64) {
        let cluster = &mut self.cluster;
        let under_way = cluster.network.len();
        match op {
            Op::Step(id, event) => drop(cluster.step(id, event)),
            Op::Tick { id, times } => cluster.tick(id, times),
            Op::Deliver { at } if under_way > 0 => cluster.deliver(at % under_way),
            Op::Lose { at } if under_way > 0 => drop(cluster.network.remove(at % under_way)),
            Op::Repeat { at } if under_way > 0 => cluster.network.push(cluster.network[at % under_way].clone()),
            Op::Sync { id } => cluster.persist(id, usize::MAX),
            Op::BadDisk { id, bad } => cluster.node_mut(id).storage_mut().inner_mut().disk_mut().fail_reads(bad),
            Op::Fail { id } if number.is_multiple_of(3) => {
                cluster.step(id, Event::WriteFailed(StorageError::Io { what: "no space".into() }));
            }
            Op::Restart { id } => self.restart(id),
            Op::Snapshot { id, len } => self.create_snapshot(id, len, !number.is_multiple_of(5)),
            Op::Settle => self.settle(),
            Op::Deliver { .. } | Op::Lose { .. } | Op::Repeat { .. } | Op::Fail { .. } => {}
        }
    }

    fn create_snapshot(&mut self, id: u32, len: usize, is_valid: bool) {
        let state = Bytes::from(vec![9; len]);
        let digest = if is_valid { state_digest(&state) } else { Digest([0xbb; 32]) };
        if let Ok(meta) = self.cluster.node(id).describe_snapshot(digest) {
            snapshot_chunks(Snapshot { meta, state }, 200).for_each(|chunk| drop(self.cluster.step(id, chunk)));
        }
    }

    fn restart(&mut self, id: u32) {
        let disk = self.cluster.node(id).storage().inner().disk().crash(0, |_, _| true);
        self.cluster.restart(id, self.recorder(id, disk));
    }

    /// Server 1 is the leader, and server 3 has missed commands of these sizes.
    fn with_missed_commands(sizes: impl IntoIterator<Item = usize>) -> Self {
        let mut group = Self::new(1, 0);
        group.cluster.isolate(3);
        group.step_and_settle(1, Event::Campaign);
        for size in sizes {
            group.step_and_settle(1, Event::Propose(vec![vec![1; size].into()]));
        }
        group.cluster.reconnect();
        group
    }

    /// The leader must read old entries from its storage, because they are no longer cached.
    fn with_a_lagging_follower() -> Self {
        let mut group = Self::with_missed_commands((0..200).step_by(10));
        (0..5).for_each(|_| group.step_and_settle(1, Event::Tick));
        group
    }

    fn with_other_members() -> Self {
        let mut group = Self::new(1, 0);
        let change = Event::ChangeMembership(change(0b1011, 0b0100, true));
        let transfer = Event::TransferLeadership(NodeId(2));
        for event in [Event::Campaign, Event::Propose(vec![vec![1; 100].into()]), change, transfer] {
            group.step_and_settle(1, event);
            // The heartbeat tells the followers the commit index.
            group.cluster.tick(1, 4);
            group.settle();
        }
        assert_eq!(group.cluster.node(2).role(), RoleName::Leader);
        group
    }

    /// The follower lacks compacted entries.
    fn with_a_snapshot(len: usize, is_valid: bool) -> Self {
        let mut group = Self::with_missed_commands([50; 10]);
        group.create_snapshot(1, len, is_valid);
        group.cluster.persist(1, usize::MAX);
        group.cluster.step(1, Event::Propose(vec![vec![2; 50].into()]));
        (0..12).for_each(|_| group.step_and_settle(1, Event::Tick));
        group
    }

    fn step_and_settle(&mut self, id: u32, event: Event) {
        self.cluster.step(id, event);
        self.settle();
    }

    fn settle(&mut self) {
        for _ in 0..1000 {
            if self.cluster.network.is_empty() {
                return;
            }
            self.cluster.deliver(0);
            IDS.for_each(|id| self.cluster.persist(id, usize::MAX));
        }
    }

    fn end(self) -> tempfile::TempDir {
        self.directory
    }
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files
}

fn read(path: &Path) -> (RecordingStart, Vec<RecordedStep>, RecordingTail) {
    let mut recording = Recording::open(path).unwrap();
    let steps = std::iter::from_fn(|| recording.next_step().unwrap()).collect();
    (recording.start().clone(), steps, recording.tail().unwrap().clone())
}

fn verify_all(directory: &Path) {
    for path in files(directory) {
        verify(Recording::open(&path).unwrap()).unwrap();
    }
}

fn verify_bytes(bytes: &[u8]) -> Result<VerifiedRecording, ReplayError> {
    verify(Recording::new(bytes)?)
}

fn push_frame(bytes: &mut Vec<u8>, body: &[u8]) {
    bytes.extend(frame(bytes.len() as u64, body));
}

fn encoded(value: impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_compact_into(&value, &mut bytes);
    bytes
}

/// Replays a recording of these steps.
fn verify_steps(start: &RecordingStart, steps: &[RecordedStep]) -> Result<VerifiedRecording, ReplayError> {
    let mut bytes = file_header(VERSION);
    push_frame(&mut bytes, &encoded((format::START, start)));
    for step in steps {
        push_frame(&mut bytes, &encoded((STEPS, step.millis, &step.event, &step.answers, step.actions)));
    }
    verify_bytes(&bytes)
}

/// Bit 0 of `voters` and `learners` is server 1.
fn change(voters: u32, learners: u32, catch_up: bool) -> MembershipChange {
    let members = |bits: u32| IDS.filter(|id| bits & (1 << (id - 1)) != 0).map(NodeId).collect();
    MembershipChange { voters: members(voters), learners: members(learners), catch_up, addresses: Vec::new() }
}

fn boundaries(bytes: &[u8]) -> Vec<usize> {
    let mut at = FILE_HEADER_LEN;
    let mut found = vec![at];
    while at < bytes.len() {
        let len = u32::from_le_bytes(bytes[at..at + 4].try_into().unwrap());
        at += FRAME_HEADER_LEN + len as usize;
        found.push(at);
    }
    found
}

fn sample() -> Vec<u8> {
    let directory = Group::with_a_lagging_follower().end();
    std::fs::read(directory.path().join("node-1-1.rec")).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: ProptestConfig::default().cases.div_ceil(8), ..ProptestConfig::default() })]

    #[test]
    fn a_recording_replays_with_equal_actions(
        seed in any::<u64>(), window_bytes in 0_usize..300, ops in prop::collection::vec(op(), 1..300),
    ) {
        let mut group = Group::new(seed, window_bytes);
        for (op, number) in ops.into_iter().zip(0..) {
            group.run(op, number);
        }
        IDS.for_each(|id| group.cluster.tick(id, 1));
        let directory = group.end();
        for path in files(directory.path()) {
            match Recording::open(&path).map(verify) {
                Ok(verified) => prop_assert_eq!(verified.unwrap().tail, RecordingTail::Ended(RecordingEnd::Stopped)),
                Err(error) => prop_assert!(matches!(error, RecordingError::Empty), "{error}"),
            }
        }
    }

    #[test]
    fn a_torn_recording_is_replayed_up_to_the_torn_frame(cut in any::<prop::sample::Index>()) {
        let bytes = sample();
        let whole = verify_bytes(&bytes).unwrap();
        let start_end = boundaries(&bytes)[1];
        let cut = start_end + cut.index(bytes.len() - start_end);
        let torn = verify_bytes(&bytes[..cut]).unwrap();
        prop_assert!(torn.steps <= whole.steps);
        let before = *boundaries(&bytes).iter().rev().find(|at| **at <= cut).unwrap();
        let tail = if before == cut { RecordingTail::Killed } else { RecordingTail::Torn { bytes: (cut - before) as u64 } };
        prop_assert_eq!(torn.tail, tail);
    }

    #[test]
    fn a_damaged_byte_is_never_replayed(at in any::<prop::sample::Index>(), bits in 1_u8..) {
        let good = sample();
        let mut bytes = good.clone();
        let at = at.index(good.len());
        bytes[at] ^= bits;
        let frames = boundaries(&good);
        let is_last = at >= frames[frames.len() - 2];
        match verify_bytes(&bytes) {
            Ok(verified) => {
                let is_torn = matches!(verified.tail, RecordingTail::Torn { .. });
                prop_assert!(is_last && is_torn, "{verified:?}");
            }
            Err(ReplayError::Recording(_)) => {}
            Err(error) => prop_assert!(false, "{}", error),
        }
    }

    #[test]
    fn n2_garbage_in_a_valid_frame_never_panics(body in prop::collection::vec(any::<u8>(), 0..200)) {
        let bytes = sample();
        let mut bytes = bytes[..boundaries(&bytes)[1]].to_vec();
        let mut start_alone = file_header(VERSION);
        push_frame(&mut start_alone, &body);
        let _ = verify_bytes(&start_alone);
        push_frame(&mut bytes, &[&[STEPS][..], &body].concat());
        let _ = verify_bytes(&bytes);
    }
}

#[test]
fn reads_of_old_entries_are_recorded() {
    let directory = Group::with_a_lagging_follower().end();
    let (start, steps, tail) = read(&directory.path().join("node-1-1.rec"));
    assert!(start.is_chain && start.answers.contains_key(&StorageQuery::HardState));
    assert_eq!(tail, RecordingTail::Ended(RecordingEnd::Stopped));
    let asked = |wanted: fn(&StorageQuery) -> bool| steps.iter().flat_map(|step| step.answers.keys()).any(wanted);
    assert!(asked(|query| matches!(query, StorageQuery::Entries(..))), "the leader has read what it sent");
    assert!(asked(|query| matches!(query, StorageQuery::Digest(_))));
    verify_all(directory.path());
}

#[test]
fn membership_changes_and_transfers_are_replayed_also_after_a_restart() {
    let mut group = Group::with_other_members();
    IDS.for_each(|id| group.restart(id));
    group.step_and_settle(4, Event::Campaign);
    assert_eq!(group.cluster.node(4).role(), RoleName::Leader, "after a restart it still knows that it votes");
    group.step_and_settle(4, Event::ResignLeadership);
    assert_ne!(group.cluster.node(4).role(), RoleName::Leader);
    let members: Vec<_> = group.cluster.nodes.iter().map(|node| node.status().configuration).collect();
    assert_eq!(members[0], Configuration::joint([1, 2, 4].map(NodeId), [], [NodeId(3)]));
    let directory = group.end();
    verify_all(directory.path());
    for (id, members) in (1..).zip(members) {
        let path = directory.path().join(format!("node-{id}-2.rec"));
        let mut replay = Replay::new(Recording::open(&path).unwrap()).unwrap();
        while replay.step().unwrap().is_some() {}
        assert_eq!(replay.node().status().configuration, members, "server {id}");
        let (mut start, steps, _) = read(&path);
        let Some(StorageAnswer::Configurations(held)) = start.answers.get(&StorageQuery::Configurations) else {
            panic!("the start holds the membership entries: {start:?}");
        };
        assert!(held.len() >= 3 && held.last().is_some_and(|(_, last)| *last == members), "{held:?}");
        let reads_entries = |query: &StorageQuery| matches!(query, StorageQuery::Entries(..));
        assert!(!start.answers.keys().any(reads_entries), "the log is not recorded for them: {start:?}");
        start.answers.insert(StorageQuery::Configurations, StorageAnswer::Configurations(Vec::new()));
        if id == 4 {
            // An initial member would campaign nevertheless.
            assert!(matches!(verify_steps(&start, &steps), Err(ReplayError::Differs { .. })));
        }
        start.answers.remove(&StorageQuery::Configurations);
        assert!(matches!(verify_steps(&start, &steps), Err(ReplayError::Start(_))));
    }
}

#[test]
fn a_snapshot_transfer_is_replayed_on_both_sides_and_after_a_restart() {
    let mut group = Group::with_a_snapshot(700, true);
    let follower = group.cluster.node(3).storage();
    assert_eq!(follower.snapshot_meta().unwrap().last_included_index, LogIndex(11));
    assert_eq!(follower.first_index(), LogIndex(12));
    assert_eq!(follower.last_index(), LogIndex(12), "and what follows it");
    assert_eq!(follower.snapshot_chunk(LogIndex(11), 0, 701).unwrap(), vec![9; 700]);
    IDS.for_each(|id| group.restart(id));
    IDS.for_each(|id| group.cluster.tick(id, 1));
    let directory = group.end();
    assert_eq!(files(directory.path()).len(), 8);
    verify_all(directory.path());
    let (_, leader, _) = read(&directory.path().join("node-1-1.rec"));
    let chunks = leader.iter().flat_map(|step| &step.answers).filter_map(|(query, answer)| match (query, answer) {
        (StorageQuery::SnapshotChunk(LogIndex(11), offset, 200), StorageAnswer::SnapshotChunk(bytes)) => {
            Some((*offset, bytes.len()))
        }
        _ => None,
    });
    let chunks: Vec<_> = chunks.filter(|(_, len)| *len > 0).collect();
    assert_eq!(chunks, [(0, 200), (200, 200), (400, 200), (600, 100)]);
    let (_, steps, _) = read(&directory.path().join("node-3-1.rec"));
    assert!(steps.iter().any(|step| step.event == Event::Restored(LogIndex(11))));
    let (start, ..) = read(&directory.path().join("node-3-2.rec"));
    assert_eq!(start.answers.get(&StorageQuery::FirstIndex), Some(&StorageAnswer::FirstIndex(LogIndex(12))));
    for other in [None, Some(StorageAnswer::SnapshotChunk(Bytes::from_static(b"another")))] {
        let (start, mut leader, _) = read(&directory.path().join("node-1-1.rec"));
        let query = StorageQuery::SnapshotChunk(LogIndex(11), 200, 200);
        let step = leader.iter_mut().find(|step| step.answers.contains_key(&query)).unwrap();
        step.answers.remove(&query);
        step.answers.extend(other.map(|other| (query, other)));
        let error = verify_steps(&start, &leader).unwrap_err();
        assert!(matches!(error, ReplayError::Differs { .. }), "{error}");
    }
}

#[test]
fn a_snapshot_that_cannot_be_restored_is_replayed() {
    let group = Group::with_a_snapshot(300, false);
    assert_eq!(group.cluster.node(3).storage().snapshot_meta().unwrap().last_included_index, LogIndex(0));
    let directory = group.end();
    let (_, steps, _) = read(&directory.path().join("node-3-1.rec"));
    assert!(steps.iter().any(|step| step.event == Event::RestoreFailed(LogIndex(11))));
    verify_all(directory.path());
}

#[test]
fn every_changed_event_is_detected_at_its_step() {
    let (start, steps, _) = read(&Group::with_a_lagging_follower().end().path().join("node-1-1.rec"));
    assert!(verify_steps(&start, &steps).is_ok());
    let mut tampered = 0;
    for (at, step) in steps.iter().enumerate() {
        let other = match &step.event {
            Event::Propose(_) => Event::Propose(vec![Bytes::from_static(b"another")]),
            Event::Campaign => Event::Tick,
            _ => continue,
        };
        let mut steps = steps.clone();
        steps[at].event = other;
        let error = verify_steps(&start, &steps).unwrap_err();
        assert!(matches!(&error, ReplayError::Differs { step: differs, .. } if *differs == step.number), "{error}");
        assert!(error.to_string().starts_with(&format!("step {}: recorded actions differ: recorded ", step.number)));
        tampered += 1;
    }
    assert_eq!(tampered, 21);
}

#[test]
fn another_seed_and_a_missing_answer_are_detected() {
    let (start, mut steps, _) = read(&Group::with_a_lagging_follower().end().path().join("node-1-1.rec"));
    let mut other = start.clone();
    other.config.max_append_bytes = 100;
    assert!(matches!(verify_steps(&other, &steps), Err(ReplayError::Differs { .. })));
    let step = steps.iter_mut().find(|step| !step.answers.is_empty()).unwrap();
    step.answers.clear();
    let error = verify_steps(&start, &steps).unwrap_err().to_string();
    assert!(error.contains("the node read "), "{error}");
    let mut empty = start;
    empty.answers.clear();
    assert!(matches!(verify_steps(&empty, &steps), Err(ReplayError::Start(_))));
}

#[test]
fn the_seed_determines_the_elections() {
    let directory = tempfile::tempdir().unwrap();
    let config = Config { seed: 7, ..Config::new(NodeId(1)) };
    let storage = MemStorage::new(Configuration::new([1, 2].map(NodeId)));
    let recorder = Recorder::start(storage, &config, directory.path(), u64::MAX, |_| ()).unwrap();
    let path = recorder.path().unwrap().to_owned();
    let mut node = Node::new(config, recorder).unwrap();
    (0..200).for_each(|_| drop(node.step(Event::Tick)));
    drop(node);
    let (mut start, steps, _) = read(&path);
    assert!(!start.is_chain);
    assert!(verify_steps(&start, &steps).is_ok());
    start.config.seed = 8;
    assert!(matches!(verify_steps(&start, &steps), Err(ReplayError::Differs { .. })));
}

#[test]
fn another_version_and_other_files_are_refused() {
    let mut bytes = sample();
    assert!(matches!(verify_bytes(b"raft"), Err(ReplayError::Recording(RecordingError::NotARecording))));
    let mut other = bytes.clone();
    other[0] ^= 1;
    assert!(matches!(verify_bytes(&other), Err(ReplayError::Recording(RecordingError::NotARecording))));
    bytes[..FILE_HEADER_LEN].copy_from_slice(&file_header(99));
    let error = verify_bytes(&bytes).unwrap_err();
    assert!(matches!(error, ReplayError::Recording(RecordingError::OtherVersion { found: 99 })));
    assert!(error.to_string().contains("version 99"), "{error}");
    assert!(matches!(verify_bytes(&file_header(VERSION)), Err(ReplayError::Recording(RecordingError::Empty))));
}

#[test]
fn damage_before_valid_frames_is_reported_with_its_offset() {
    let mut bytes = sample();
    let frames = boundaries(&bytes);
    let at = frames[3];
    bytes[at + FRAME_HEADER_LEN + 2] ^= 1;
    let error = verify_bytes(&bytes).unwrap_err().to_string();
    assert!(error.starts_with(&format!("damaged at byte {at}, after step ")), "{error}");
}

#[test]
fn zeros_after_a_power_failure_are_a_torn_write() {
    let bytes = sample();
    let frames = boundaries(&bytes);
    for zeros in [1, 12, 13, 10_000] {
        let mut torn = bytes[..frames[3]].to_vec();
        torn.resize(frames[3] + zeros, 0);
        assert_eq!(verify_bytes(&torn).unwrap().tail, RecordingTail::Torn { bytes: zeros as u64 });
    }
}

#[test]
fn a_full_recording_ends_with_a_message() {
    let directory = tempfile::tempdir().unwrap();
    let (sender, messages) = channel();
    let config = Config::new(NodeId(4));
    let storage = MemStorage::new(Configuration::new([NodeId(4)]));
    let complain = move |what| drop(sender.send(what));
    let recorder = Recorder::start(storage, &config, directory.path(), 2_000, complain).unwrap();
    let mut node = Node::new(config, recorder).unwrap();
    let mut ticks = 0;
    while node.storage().path().is_some() {
        node.step(Event::Tick);
        ticks += 1;
    }
    assert_eq!(messages.recv().unwrap(), "recording ends: the recording reached 2000 bytes");
    let path = directory.path().join("node-4-1.rec");
    assert!(std::fs::metadata(&path).unwrap().len() < 2_100);
    let verified = verify(Recording::open(&path).unwrap()).unwrap();
    assert_eq!(verified.tail, RecordingTail::Ended(RecordingEnd::Full { max_bytes: 2_000 }));
    assert!(verified.steps > 30 && verified.steps < ticks, "{verified:?}");
}

#[test]
fn a_full_or_slow_disk_ends_the_recording_with_a_message() {
    let (sender, messages) = channel();
    let complaint = || {
        let sender = sender.clone();
        Box::new(move |what| drop(sender.send(what)))
    };
    let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
    let mut sink = RecordingWriter::new(full, u64::MAX, complaint()).unwrap();
    assert!(sink.push(vec![STEPS]));
    let what = messages.recv().unwrap();
    assert!(what.starts_with("recording ends: it cannot be written: "), "{what}");
    while sink.push(vec![STEPS]) {}

    let slow = tempfile::tempfile().unwrap();
    let mut sink = RecordingWriter::new(slow, u64::MAX, complaint()).unwrap();
    assert!(!sink.push(vec![STEPS; 64 << 20]), "more than may wait");
    assert_eq!(messages.recv().unwrap(), "recording ends: the disk was too slow for the recording");
    assert!(!sink.push(vec![STEPS]));
}

#[test]
fn each_start_creates_a_file_that_only_its_owner_can_read() {
    use std::os::unix::fs::PermissionsExt as _;
    let mut group = Group::new(1, 0);
    group.cluster.tick(1, 1);
    group.restart(1);
    group.cluster.tick(1, 1);
    std::fs::write(group.directory.path().join("node-1-x.rec"), "").unwrap();
    std::fs::write(group.directory.path().join("node-1-9.rec"), "").unwrap();
    group.restart(1);
    assert!(group.cluster.node(1).storage().path().unwrap().ends_with("node-1-10.rec"));
    let directory = group.end();
    let file = directory.path().join("node-1-2.rec");
    assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(read(&file).1.len(), 1);
}

#[test]
fn reads_between_steps_are_not_recorded() {
    let directory = tempfile::tempdir().unwrap();
    let config = Config::new(NodeId(1));
    let storage = MemStorage::new(Configuration::new([NodeId(1)]));
    let recorder = Recorder::start(storage, &config, directory.path(), u64::MAX, |_| ()).unwrap();
    let mut node = Node::new(config, recorder).unwrap();
    node.step(Event::Tick);
    node.storage().hard_state().unwrap();
    node.step(Event::Tick);
    node.storage_mut().write(Write { id: WriteId(1), op: WriteOp::HardState(HardState::default()) }).unwrap();
    drop(node);
    let (_, steps, _) = read(&directory.path().join("node-1-1.rec"));
    assert!(steps.iter().all(|step| step.answers.is_empty()));
}

#[test]
fn a_storage_with_other_hashes_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let storage = MemStorage::new(Configuration::new([NodeId(1)])).with_hash_chain(|_, _| Digest([1; 32]));
    let refused = Recorder::start(storage, &Config::new(NodeId(1)), directory.path(), 0, |_| ()).err();
    assert_eq!(refused, Some(RecordError::OtherLink));
    assert!(files(directory.path()).is_empty());
}

/// If these bytes change, increase `VERSION`.
#[test]
fn the_format_of_a_recording_is_fixed() {
    assert_eq!(file_header(10), b"raftrec\n\x0a\0\0\0\x27\xed\x3f\x92");
    assert_eq!(frame(16, b"xy"), b"\x02\0\0\0\x2c\xef\x06\xda\x06\xc0\x34\xacxy");
    let message = |body| Message::new(NodeId(2), NodeId(1), Term(300), body);
    let ask = Event::Message(message(Body::Heartbeat(Heartbeat { leader_commit: LogIndex(9), round: 4 })));
    let messages = Action::Send(message(Body::HeartbeatResponse(Incarnation::UNKNOWN, HeartbeatResponse { round: 4 })));
    let addresses = vec![(NodeId(4), "d".into())];
    let change = MembershipChange { addresses, ..change(0b1001, 0b0100, true) };
    let configuration = change.configuration();
    assert_eq!(encoded((Event::Tick, ask)), [0, 1, 2, 1, 251, 44, 1, 0, 0, 6, 9, 4]);
    let transfer = Event::TransferLeadership(NodeId(2));
    let events = [Event::ChangeMembership(change), transfer, Event::ResignLeadership, Event::Persisted(WriteId(8))];
    let bytes = encoded((events, Event::Message(message(Body::TimeoutNow))));
    assert_eq!(bytes, [5, 2, 1, 4, 1, 3, 1, 1, 4, 1, 100, 6, 2, 7, 8, 8, 1, 2, 1, 251, 44, 1, 0, 0, 10]);
    let held = StorageAnswer::Configurations(vec![(LogIndex(5), configuration.clone())]);
    let bytes = encoded((StorageQuery::Configurations, held));
    assert_eq!(bytes, [8, 8, 1, 5, 2, 1, 4, 0, 1, 3, 1, 4, 0, 1, 100]);
    let changed = Action::Notice(Notice::MembershipChanged(Box::new(configuration)));
    assert_eq!(format::fingerprint(&[changed], &mut Vec::new()), Fingerprint { count: 1, crc: 3_315_413_762 });
    assert_eq!(format::fingerprint(&[messages], &mut Vec::new()), Fingerprint { count: 1, crc: 3_383_469_830 });
    let meta = SnapshotMeta {
        last_included_index: LogIndex(9),
        last_included_term: Term(3),
        digest: None,
        configuration: Configuration::new([NodeId(1)]),
        state: None,
    };
    let named = [9, 3, 0, 1, 1, 0, 0, 0, 0];
    let chunk = SnapshotChunk { meta: meta.clone(), offset: 5, data: Bytes::from_static(b"ab"), done: true };
    let piece = Event::SnapshotChunk(chunk.clone().into());
    let bytes = encoded((piece, Event::Restored(LogIndex(9)), Event::RestoreFailed(LogIndex(9))));
    assert_eq!(bytes, [&[11][..], &named, &[5, 2, b'a', b'b', 1, 12, 9, 13, 9]].concat());
    let bytes = encoded((Body::InstallSnapshot(chunk.clone().into()), WriteOp::SnapshotChunk(chunk.into())));
    let part = [&named[..], &[5, 2, b'a', b'b', 1]].concat();
    assert_eq!(bytes, [&[8], part.as_slice(), &[2], &part].concat());
    let install = |keep_from| WriteOp::InstallSnapshot { index: LogIndex(9), keep_from };
    let bytes = encoded((install(None), install(Some(LogIndex(7))), Action::Restore(meta.into())));
    assert_eq!(bytes, [&[3, 9, 0, 3, 9, 1, 7, 15][..], &named].concat());
    let digest = StateDigest { index: LogIndex(9), state: Digest([7; 32]) };
    let report = StateReport { digest, is_independent: true };
    let bytes =
        encoded((Event::StateDigested(report), Event::StateDiverged(LogIndex(9)), Body::StateDigest(report.into())));
    assert_eq!(bytes, [&[15, 9][..], &[7; 32], &[1, 16, 9, 13, 9], &[7; 32], &[1]].concat());
    let asked =
        (StorageQuery::SnapshotChunk(LogIndex(9), 5, 2), StorageAnswer::SnapshotChunk(Bytes::from_static(b"ab")));
    let bytes = encoded((asked, StorageQuery::FirstIndex, StorageAnswer::FirstIndex(LogIndex(7))));
    assert_eq!(bytes, [4, 9, 5, 2, 4, 2, b'a', b'b', 2, 2, 7]);
    let config = encoded(Config::new(NodeId(1)));
    let limits = [
        252, 0, 0, 8, 0, 32, 252, 0, 0, 128, 0, 252, 0, 0, 0, 16, 252, 0, 0, 0, 1, 252, 0, 0, 64, 0, 252, 0, 0, 4, 0,
        251, 0, 16, 252, 0, 0, 0, 4,
    ];
    assert_eq!(config, [&[1, 15, 3], limits.as_slice(), &[1, 1, 0, 1, 100, 0, 0]].concat());
}
