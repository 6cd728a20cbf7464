//! Creating snapshots in the background, in chunks (§7).

use std::cell::Cell;
use std::sync::Arc;

use raft_core::error::{Fault, Refusal, RestoreError, SnapshotError, StorageError};
use raft_core::machine::{FrozenState, Position, SnapshotReader};
use raft_core::message::Body;
use raft_core::replica::{Limits, Outcome, Reply, RequestId};
use raft_core::status::{Notice, SnapshotProgress};
use raft_core::storage::{Incarnation, SnapshotMeta, WriteOp};
use raft_core::{
    Action, Bytes, Config, Configuration, Digest, Entry, Event, LogIndex, MemStorage, Message, NodeId, Payload,
    Replica, StateMachine, Storage, Term,
};

use crate::support::cluster::{digest, snapshot_chunks};
use crate::support::messages::{append_entries, message, receive};
use crate::support::server::Server;
use crate::support::servers::{Servers, poll_and_apply, poll_and_run};
use crate::support::single_node::{SingleNode, chunk, install, meta, noops, write};

// On a single node.

/// A follower that has applied four of its five entries, and a snapshot of them in three chunks.
fn three_chunks() -> (SingleNode, [Event; 3]) {
    let solo = SingleNode::follower(&[1, 1, 2, 2, 2], 4);
    let three = snapshot_chunks(solo.describe("123456789"), 4).collect::<Vec<_>>().try_into().unwrap();
    (solo, three)
}

#[test]
fn entries_are_appended_between_the_chunks_of_a_snapshot() {
    let (mut solo, [first, second, last]) = three_chunks();
    let meta = SnapshotMeta { state: Some(digest("123456789")), ..meta(4, 2) };
    let chunk_write =
        |id, offset, data, done| write(id, WriteOp::SnapshotChunk(chunk(&meta, offset, data, done).into()));
    assert_eq!(solo.step(first), [chunk_write(1, 0, "1234", false)]);
    let append = |prev, commit| message(2, 1, 2, append_entries((2, prev), noops(prev + 1..=prev + 1, 2), commit));
    solo.step(append(5, 6));
    assert_eq!(solo.step(second), [chunk_write(3, 4, "5678", false)]);
    solo.step(append(6, 7));
    assert_eq!(solo.node.last_applied(), LogIndex(7));
    let installed = [
        chunk_write(5, 8, "9", true),
        write(6, WriteOp::InstallSnapshot { index: LogIndex(4), keep_from: Some(LogIndex(5)) }),
        Action::Notice(Notice::SnapshotInstalled { index: LogIndex(4), first_index: LogIndex(5) }),
    ];
    assert_eq!(solo.step(last), installed);
    assert_eq!(solo.node.storage().snapshot_meta(), Ok(meta));
}

#[test]
fn a_snapshot_of_the_leader_replaces_the_one_that_is_being_created() {
    let (mut solo, [first, second, _]) = three_chunks();
    solo.step(first);
    let unneeded = solo.step(install(&meta(2, 1), 0, "old", true));
    assert!(
        !unneeded.iter().any(|action| matches!(action, Action::Notice(Notice::SnapshotRefused(_)))),
        "{unneeded:?}"
    );
    assert_eq!(solo.step(second.clone()).len(), 1, "the local snapshot continues");
    let actions = solo.step(install(&meta(9, 2), 0, "1234", false));
    assert_eq!(actions[0], Action::Notice(Notice::SnapshotRefused(Refusal::SnapshotInProgress)));
    assert_eq!(solo.step(second), [Action::Notice(Notice::SnapshotRefused(Refusal::OutOfOrder))]);
    assert_eq!(solo.create_snapshot("mine"), [Action::Notice(Notice::SnapshotRefused(Refusal::SnapshotInProgress))]);
    let actions = solo.step(install(&meta(9, 2), 4, "5", true));
    assert!(
        actions.contains(&Action::Notice(Notice::SnapshotInstalled { index: LogIndex(9), first_index: LogIndex(10) }))
    );
    assert_eq!(solo.node.storage().snapshot_chunk(LogIndex(9), 0, 100).unwrap(), "12345");
}

#[test]
fn a_chunk_that_is_out_of_order_is_refused_without_an_effect() {
    let refused = [Action::Notice(Notice::SnapshotRefused(Refusal::OutOfOrder))];
    let (mut solo, [first, second, last]) = three_chunks();
    assert_eq!(solo.step(second.clone()), refused, "no snapshot has begun");
    solo.step(first.clone());
    assert_eq!(solo.step(last.clone()), refused, "a chunk is missing");
    let of_another = snapshot_chunks(solo.describe("abcdefghi"), 4).nth(1).unwrap();
    assert_eq!(solo.step(of_another), refused, "a chunk of another snapshot");
    solo.step(second.clone());
    assert_eq!(solo.step(second.clone()), refused, "a duplicated chunk");
    // The first chunk always starts a new snapshot.
    for piece in [first, second, last.clone()] {
        solo.step(piece);
    }
    assert_eq!(solo.node.storage().snapshot_chunk(LogIndex(4), 0, 100).unwrap(), "123456789");
    assert_eq!(solo.step(last), refused, "the snapshot is already installed");
}

#[test]
fn s3_an_unfinished_snapshot_is_lost_in_a_crash() {
    let (mut solo, [first, second, _]) = three_chunks();
    solo.step(first);
    solo.step(second);
    let storage = solo.node.storage().clone().reopen();
    assert_eq!((storage.snapshot_meta().unwrap().last_included_index, storage.first_index().0), (LogIndex(0), 1));
}

#[test]
fn a_node_that_halts_refuses_its_unfinished_snapshot() {
    let (mut solo, [first, second, _]) = three_chunks();
    solo.step(first);
    let gone = StorageError::Io { what: "gone".into() };
    let expected =
        [Action::Notice(Notice::SnapshotRefused(Refusal::Halted)), Action::Halt(Fault::Storage(gone.clone()))];
    assert_eq!(solo.step(Event::WriteFailed(gone)), expected);
    assert_eq!(solo.step(second), [Action::Notice(Notice::SnapshotRefused(Refusal::Halted))]);
}

// On a replica.

/// A single server that has counted to 3. Its state needs eight chunks of one byte.
fn single_server(every: Option<usize>) -> Servers {
    let mut servers = Servers::plain_with(1, move |config, limits| {
        config.tail_entries = 0;
        config.max_chunk_bytes = 1;
        limits.snapshot_every_bytes = every;
    });
    servers.increment(1, 3);
    servers.take_notices(1);
    servers
}

fn installed(index: u64) -> Notice {
    Notice::SnapshotInstalled { index: LogIndex(index), first_index: LogIndex(index + 1) }
}

/// Begins a snapshot on a disk that completes writes only in [`sync`].
fn begin_snapshot(servers: &mut Servers) {
    servers[1].storage_mut().hangs = true;
    servers[1].create_snapshot();
    servers.settle();
}

fn sync(servers: &mut Servers, times: u32) {
    for _ in 0..times {
        servers[1].storage_mut().sync();
        servers.settle();
    }
}

/// A command is waiting when the disk becomes idle.
fn sync_under_load(servers: &mut Servers) {
    servers.submit(1, &[1]);
    sync(servers, 1);
}

fn progress(servers: &Servers) -> Option<SnapshotProgress> {
    servers[1].status().snapshot_progress
}

#[test]
fn a_snapshot_contains_the_state_at_its_beginning_while_commands_continue() {
    let mut servers = single_server(None);
    begin_snapshot(&mut servers);
    for tick in 0..8 {
        assert_eq!(progress(&servers), Some(SnapshotProgress::Writing { done: 1 + tick }));
        sync_under_load(&mut servers);
        assert_eq!(servers[1].machine().unwrap().sum, 3 + tick);
        servers.run_only(&[1], 1);
    }
    assert_eq!(servers.take_notices(1).pop(), Some(installed(4)));
    servers.restart(1);
    let again = &servers[1];
    assert_eq!(again.node().storage().snapshot_chunk(LogIndex(4), 0, 100).unwrap(), 3_u64.to_le_bytes().as_slice());
    assert_eq!(
        (again.machine().unwrap().sum, again.status().last_index),
        (3, LogIndex(12)),
        "the later entries are in the log"
    );
}

#[test]
fn only_one_snapshot_is_created_at_a_time() {
    let mut servers = single_server(None);
    begin_snapshot(&mut servers);
    sync_under_load(&mut servers);
    sync(&mut servers, 1);
    servers[1].create_snapshot();
    assert_eq!(servers.take_notices(1).pop(), Some(Notice::SnapshotRefused(Refusal::SnapshotInProgress)));
    servers[1].storage_mut().hangs = false;
    servers.run_only(&[1], 1);
    assert_eq!(servers.take_notices(1).pop(), Some(installed(4)), "the first snapshot continued");
    servers[1].create_snapshot();
    servers.settle();
    assert_eq!(servers.take_notices(1).pop(), Some(installed(5)));
}

#[test]
fn under_load_the_next_chunk_is_written_after_a_tick_and_after_the_previous_one_is_durable() {
    let mut servers = single_server(None);
    let written = |done| Some(SnapshotProgress::Writing { done });
    begin_snapshot(&mut servers);
    servers.run_only(&[1], 5);
    assert_eq!(progress(&servers), written(1), "the first chunk is not durable");
    (0..3).for_each(|_| sync_under_load(&mut servers));
    assert_eq!(progress(&servers), written(2), "one chunk, although several ticks have passed");
    servers.run_only(&[1], 1);
    assert_eq!(progress(&servers), written(3));
}

#[test]
fn s13_an_idle_server_writes_ever_more_chunks_without_waiting_for_a_tick() {
    let mut servers = single_server(None);
    begin_snapshot(&mut servers);
    for done in [1, 3, 7, 8] {
        assert_eq!(progress(&servers), Some(SnapshotProgress::Writing { done }));
        sync(&mut servers, 1);
    }
    assert_eq!((progress(&servers), servers.take_notices(1).pop()), (None, Some(installed(4))));
}

/// Otherwise, a log that grows faster than the snapshot is written would grow without limit.
#[test]
fn a_snapshot_does_not_wait_for_ticks_if_the_next_one_is_due() {
    let mut servers = single_server(Some(860));
    servers[1].storage_mut().hangs = true;
    // An entry costs 86 bytes: after ten commands a snapshot is due, and after twenty the next one.
    (0..15).for_each(|_| sync_under_load(&mut servers));
    assert_eq!(progress(&servers), Some(SnapshotProgress::Writing { done: 1 }), "no tick has passed");
    (0..5).for_each(|_| sync_under_load(&mut servers));
    assert_eq!(servers[1].status().snapshot_index, LogIndex(11));
}

#[test]
fn a_write_error_ends_the_snapshot_with_a_notice() {
    let mut servers = single_server(None);
    servers[1].create_snapshot();
    servers[1].storage_mut().fail = true;
    servers.run_only(&[1], 1);
    let notices = servers.take_notices(1);
    assert!(matches!(notices[..], [Notice::SnapshotRefused(Refusal::Halted), Notice::Halted(_), ..]), "{notices:?}");
}

/// An unfinished snapshot would occupy space that other writes need.
#[test]
fn d6_a_snapshot_is_discarded_when_the_disk_is_full() {
    let mut servers = single_server(None);
    begin_snapshot(&mut servers);
    sync(&mut servers, 1);
    assert_eq!(snapshot_content(&mut servers, 4).unwrap().len(), 3);
    servers[1].storage_mut().free_bytes = 0;
    sync(&mut servers, 1);
    assert_eq!(servers.take_notices(1).pop(), Some(Notice::SnapshotRefused(Refusal::DiskFull)));
    assert_eq!(snapshot_content(&mut servers, 4), Err(StorageError::NoSnapshot { index: LogIndex(4), offset: 0 }));
    servers[1].storage_mut().free_bytes = 1;
    begin_snapshot(&mut servers);
    sync(&mut servers, 4);
    assert_eq!(servers.take_notices(1).pop(), Some(installed(4)));
}

/// It restarts only when there is enough space for all of it. Otherwise, the server would receive and discard it again
/// and again.
#[test]
fn d6_a_received_snapshot_is_discarded_when_the_disk_is_full() {
    let mut servers = single_server(None);
    add_server_2(&mut servers[1]);
    let meta = SnapshotMeta { state: Some(digest([7])), ..meta(9, 2) };
    let send = |servers: &mut Servers, offset, data: &'static str, done, free_bytes| {
        servers[1].storage_mut().free_bytes = free_bytes;
        receive(&mut servers[1], install(&meta, offset, data, done));
        poll_and_run(&mut servers[1]);
        let sent = servers[1].transport_mut().drain(..).next_back();
        let Some(Body::InstallSnapshotResponse(answer)) = sent.map(|message| message.body) else { return None };
        Some(answer.next_offset)
    };
    assert_eq!(send(&mut servers, 0, "\u{7}\0\0\0", false, 8), Some(4));
    assert_eq!(send(&mut servers, 4, "\0\0\0\0", true, 3), None);
    assert_eq!(servers.take_notices(1).pop(), Some(Notice::SnapshotRefused(Refusal::DiskFull)));
    assert_eq!(snapshot_content(&mut servers, 9), Err(StorageError::NoSnapshot { index: LogIndex(9), offset: 0 }));
    assert_eq!(send(&mut servers, 4, "\0\0\0\0", true, 4), Some(0), "the transfer must restart");
    assert_eq!(send(&mut servers, 0, "\u{7}\0\0\0", false, 7), None, "not enough space for the whole snapshot");
    assert_eq!(send(&mut servers, 0, "\u{7}\0\0\0", false, 8), Some(4));
    send(&mut servers, 4, "\0\0\0\0", true, 8);
    assert_eq!((servers[1].machine().unwrap().sum, servers[1].status().snapshot_index), (7, LogIndex(9)));
}

/// An entry that replaces another one needs space.
#[test]
fn d6_a_full_disk_accepts_only_commands_that_it_already_has() {
    let mut servers = Servers::plain_with(3, |_, _| ());
    let last = servers[2].status().last_index.0;
    let send = |servers: &mut Servers, term: u64| {
        let payload = Payload::Command(Bytes::from_static(b"one"));
        let entry = Entry { index: LogIndex(last + 1), term: Term(term), payload };
        let body = append_entries((1, last), vec![entry], last);
        receive(&mut servers[2], message(if term == 1 { 1 } else { 3 }, 2, term, body));
        servers[2].poll();
        let status = servers[2].status();
        let answers = servers[2].transport_mut().drain(..).filter(|sent| !sent.compares_clocks()).count();
        (status.last_index.0, servers[2].node().storage().term(status.last_index).unwrap().0, answers)
    };
    assert_eq!(send(&mut servers, 1), (last + 1, 1, 1));
    servers[2].storage_mut().is_full = true;
    assert_eq!(send(&mut servers, 1), (last + 1, 1, 1), "an existing entry is acknowledged");
    assert_eq!(send(&mut servers, 2), (last + 1, 1, 0), "no space for a new entry");
    servers[2].storage_mut().is_full = false;
    assert_eq!(send(&mut servers, 2), (last + 1, 2, 1));
}

/// After a response, the leader would send the dropped entry again at once.
#[test]
fn d6_a_full_disk_ignores_probes_although_a_later_entry_needs_no_space() {
    let mut servers = Servers::plain_with(3, |_, _| ());
    let last = servers[2].status().last_index.0;
    let responses = |servers: &mut Servers, previous: u64, payload: Option<Payload>| {
        let entry = payload.map(|payload| Entry { index: LogIndex(previous + 1), term: Term(1), payload });
        receive(&mut servers[2], message(1, 2, 1, append_entries((1, previous), Vec::from_iter(entry), last)));
        servers[2].poll();
        servers[2].transport_mut().drain(..).count()
    };
    servers[2].storage_mut().is_full = true;
    assert_eq!(responses(&mut servers, last, Some(Payload::Command(Bytes::from_static(b"one")))), 0);
    assert_eq!(responses(&mut servers, last + 1, Some(Payload::Noop)), 1);
    assert_eq!(responses(&mut servers, last, None), 0);
    servers[2].storage_mut().is_full = false;
    assert_eq!(responses(&mut servers, last, None), 1);
}

/// The part of the snapshot that the storage has.
fn snapshot_content(servers: &mut Servers, index: u64) -> Result<Bytes, StorageError> {
    servers[1].storage_mut().snapshot_chunk(LogIndex(index), 0, 100)
}

/// Its state is the concatenation of all commands. It streams two bytes of a snapshot at a time.
#[derive(Default)]
struct ChunkedMachine {
    /// Shared with each frozen state.
    state: Arc<Vec<u8>>,
    /// Whether its snapshots find that the memory is damaged.
    corrupts: Cell<bool>,
}

impl StateMachine for ChunkedMachine {
    fn apply(&mut self, _: &Position, command: &[u8]) -> Bytes {
        Arc::make_mut(&mut self.state).extend(command);
        Bytes::new()
    }
    fn query(&self, _: &[u8]) -> Bytes {
        Bytes::new()
    }
    fn snapshot(&self) -> FrozenState {
        let state = self.state.clone();
        let is_corrupted = self.corrupts.get();
        FrozenState::stream(move |out| {
            state.chunks(2).try_for_each(|part| out.append(part))?;
            if is_corrupted { Err(SnapshotError::Corrupted) } else { Ok(()) }
        })
    }
    fn restore(&mut self, snapshot: &mut SnapshotReader) -> Result<(), RestoreError> {
        self.state = Arc::new(snapshot.remaining()?.into());
        Ok(())
    }
    fn digest(&self) -> Digest {
        digest(&*self.state)
    }
}

type ChunkedServer = Server<ChunkedMachine, MemStorage, Vec<Message>>;

/// A single server with this state.
fn server_with_state(bytes: &[u8], chunk: usize) -> ChunkedServer {
    let mut config = crate::support::servers::booted(Config::new(NodeId(1)));
    config.max_chunk_bytes = chunk;
    config.tail_entries = 0;
    let storage = MemStorage::new(Configuration::new([NodeId(1)]), Incarnation::UNKNOWN);
    let mut server =
        Server::of(Replica::new(config, Limits::default(), storage, Vec::new(), ChunkedMachine::default()).unwrap());
    server.campaign();
    poll_and_run(&mut server);
    server.submit(RequestId(1), bytes);
    poll_and_run(&mut server);
    assert!(matches!(server.next_reply(), Some(Reply { outcome: Outcome::Applied { .. }, .. })));
    server
}

#[test]
fn parts_of_a_state_machines_snapshot_are_combined_into_chunks() {
    // Chunk size, and the number of chunks for seven bytes. The rounds have 1, 2 and 4 chunks.
    for (chunk, count) in [(1, 7), (2, 4), (3, 3), (6, 2), (7, 1), (100, 1)] {
        let mut server = server_with_state(b"abcdefg", chunk);
        let before = server.storage_mut().persisted().unwrap().0;
        server.create_snapshot();
        poll_and_run(&mut server);
        // An empty last chunk and the installation follow.
        assert_eq!(server.storage_mut().persisted().unwrap().0, before + count + 2, "{chunk}");
        assert_eq!(server.node().storage().snapshot_chunk(LogIndex(2), 0, 100).unwrap(), "abcdefg");
    }
}

/// A bit flips while the snapshot is written. Its digest no longer matches the digest at its beginning.
#[test]
fn i12_a_state_that_was_corrupted_in_memory_is_not_written() {
    let mut server = server_with_state(b"abcdefg", 2);
    server.machine().unwrap().corrupts.set(true);
    server.create_snapshot();
    poll_and_run(&mut server);
    assert_eq!(server.status().snapshot_index, LogIndex(0));
    assert_eq!(server.status().fault, Some(Fault::StateCorrupted { index: LogIndex(2) }));
}

#[test]
fn s13_commands_are_applied_while_a_task_writes_and_verifies_the_frozen_state() {
    const MIB: u64 = 1 << 20;
    let mut server = server_with_state(&[7; MIB as usize / 2], MIB as usize);
    (2..6).for_each(|request| server.submit(RequestId(request), &[7; MIB as usize / 2]));
    poll_and_apply(&mut server);
    while server.next_reply().is_some() {}
    let state = server.machine().unwrap().state.clone();
    server.create_snapshot();
    poll_and_apply(&mut server);
    let mut progress = Vec::new();
    while let Some(task) = server.next_task() {
        let task = task.run(&mut |request| {
            let response = server.serve(request);
            server.submit(RequestId(9), b"later");
            server.tick();
            poll_and_apply(&mut server);
            assert!(matches!(server.next_reply(), Some(Reply { outcome: Outcome::Applied { .. }, .. })));
            progress.extend(server.status().snapshot_progress);
            response
        });
        server.finish_task(task);
        poll_and_apply(&mut server);
    }
    let total = 5 * MIB / 2;
    let written = [MIB, 2 * MIB, total].map(|done| SnapshotProgress::Writing { done });
    let verified = [0, MIB, 2 * MIB, total].map(|done| SnapshotProgress::Verifying { done, total });
    assert_eq!(progress, [&written[..], &verified].concat());
    let snapshot = server.snapshot_chunk(0, usize::MAX).unwrap().unwrap();
    assert!(snapshot.data == *state && server.machine().unwrap().state.ends_with(b"later"));
}

#[test]
fn s13_a_task_waits_while_the_disk_is_behind() {
    let mut server = server_with_state(&[7; 1 << 20], 1 << 20);
    (2..7).for_each(|request| server.submit(RequestId(request), &[7; 1 << 20]));
    poll_and_apply(&mut server);
    server.create_snapshot();
    poll_and_apply(&mut server);
    let mut accepted = Vec::new();
    let _ = server.next_task().unwrap().run(&mut |request| {
        accepted.push(server.is_ready_for(&request));
        if !server.is_ready_for(&request) {
            poll_and_apply(&mut server);
        }
        server.serve(request)
    });
    assert_eq!(accepted, [true, true, true, true, false, true]);
}

#[test]
fn a_frozen_state_that_is_not_needed_is_released_and_its_task_has_no_effect() {
    let mut server = server_with_state(b"abcdefg", 3);
    add_server_2(&mut server);
    server.create_snapshot();
    poll_and_apply(&mut server);
    let state = Arc::downgrade(&server.machine().unwrap().state);
    let task = server.next_task().unwrap();
    // The leader of a later term sends a newer snapshot.
    receive(&mut server, install(&SnapshotMeta { state: Some(digest("xyz")), ..meta(9, 2) }, 0, "xyz", true));
    server.poll();
    let restore = server.take_task().unwrap().run(&mut |request| server.serve(request));
    server.finish_task(restore);
    let task = task.run(&mut |request| server.serve(request));
    server.finish_task(task);
    poll_and_apply(&mut server);
    assert_eq!(
        (server.machine().unwrap().state.as_slice(), server.status().snapshot_index),
        (&b"xyz"[..], LogIndex(9))
    );
    assert_eq!((state.upgrade(), server.status().snapshot_progress), (None, None));
    let discard = server.next_task().unwrap().run(&mut |request| panic!("{request:?}"));
    server.finish_task(discard);
    assert!(server.next_task().is_none() && !server.is_halted());
}

#[test]
fn p9_a_task_drops_the_state_of_a_cancelled_snapshot() {
    let mut server = server_with_state(b"abcdefg", 3);
    add_server_2(&mut server);
    server.create_snapshot();
    server.poll();
    // This only freezes the state. The task that writes it isn't taken before the other snapshot arrives.
    assert!(server.run_next_task());
    let state = Arc::downgrade(&server.machine().unwrap().state);
    receive(&mut server, install(&SnapshotMeta { state: Some(digest("xyz")), ..meta(9, 2) }, 0, "xyz", true));
    server.poll();
    let restore = server.take_task().unwrap().run(&mut |request| server.serve(request));
    server.finish_task(restore);
    assert!(state.upgrade().is_some());
    let _finished = server.next_task().unwrap().run(&mut |request| panic!("{request:?}"));
    assert_eq!(state.upgrade(), None);
}

#[test]
fn s13_the_status_shows_the_progress_of_a_transfer_and_of_its_restore() {
    let mut server = server_with_state(b"old", 3);
    add_server_2(&mut server);
    let meta = SnapshotMeta { state: Some(digest("12345")), ..meta(9, 2) };
    receive(&mut server, install(&meta, 0, "123", false));
    assert_eq!(server.status().snapshot_progress, Some(SnapshotProgress::Receiving { done: 3 }));
    receive(&mut server, install(&meta, 3, "45", true));
    server.poll();
    let mut progress = Vec::new();
    let restore = server.take_task().unwrap().run(&mut |request| {
        let response = server.serve(request);
        progress.extend(server.status().snapshot_progress);
        response
    });
    server.finish_task(restore);
    assert_eq!(progress, [0, 5].map(|done| SnapshotProgress::Restoring { done, total: 5 }));
    assert_eq!((server.status().snapshot_progress, server.status().snapshot_index), (None, LogIndex(9)));
}

/// A leader drops the messages of servers that are not members (fault N6).
fn add_server_2(server: &mut Server<impl StateMachine, impl Storage, impl raft_core::Transport>) {
    let request = raft_core::replica::RequestId(u64::MAX);
    server.request(
        request,
        raft_core::replica::ClusterRequest::AddLearner { id: raft_core::NodeId(2), address: String::new() },
    );
    poll_and_run(server);
}
