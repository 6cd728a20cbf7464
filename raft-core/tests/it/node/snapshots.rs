//! Snapshots and log compaction (§7) on a single node. The tests compare all its actions.

use bytes::Bytes;
use raft_core::error::{Fault, PeerFault, Refusal, StorageError};
use raft_core::message::{AppendEntries, AppendEntriesResponse, Body, InstallSnapshotResponse};
use raft_core::status::{Notice, ProgressState};
use raft_core::storage::{Incarnation, Snapshot, SnapshotMeta, Write, WriteId, WriteOp};
use raft_core::{
    Action, Config, Configuration, Digest, Entry, Event, LogIndex, MemStorage, Message, Node, NodeId, Payload, Storage,
    Term,
};
use raft_suite::internals::{BufferedStorage, short_hash};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::support::cluster::{change, digest, entries, snapshot_chunks, storage};
use crate::support::messages::{
    accepted, append_entries, diverged, from_disk, heartbeat_response, message, pre_vote_response, rejected, send, vote,
};
use crate::support::single_node::{SingleNode, chunk, config, install, meta, noops, three, write};

/// The response to the chunk at `offset`.
fn received(index: u64, offset: u64, next_offset: u64) -> Body {
    let response = InstallSnapshotResponse { last_included_index: LogIndex(index), offset, next_offset };
    Body::InstallSnapshotResponse(response)
}

/// Short descriptions of the chunks and appends that are sent to a follower.
fn sent(actions: &[Action], to: u64) -> Vec<String> {
    let describe = |action: &Action| match action {
        Action::Send(Message { to: receiver, body, .. }) if receiver.0 == to => Some(match body {
            Body::InstallSnapshot(chunk) => {
                let end = if chunk.done { " done" } else { "" };
                format!("snapshot {} from {}: {:?}{end}", chunk.meta.last_included_index, chunk.offset, chunk.data)
            }
            Body::AppendEntries(AppendEntries { prev_log_index, entries, .. }) => {
                format!("append after {prev_log_index}: {}", entries.len())
            }
            other => format!("{other:?}"),
        }),
        _ => None,
    };
    actions.iter().filter_map(describe).collect()
}

// Creating a snapshot.

#[test]
fn a_snapshot_is_written_in_chunks_and_installed_over_the_log() {
    let mut solo = SingleNode::follower(&[1, 1, 2, 2, 2], 4);
    solo.node.step(Event::Tick);
    let meta = SnapshotMeta { state: Some(digest("123456789")), ..meta(4, 2) };
    assert_eq!(solo.describe("123456789").meta, meta);
    let actions = solo.create_snapshot("123456789");
    let write_chunk =
        |id, offset, data, done| write(id, WriteOp::SnapshotChunk(chunk(&meta, offset, data, done).into()));
    let installed = [
        write_chunk(1, 0, "1234", false),
        write_chunk(2, 4, "5678", false),
        write_chunk(3, 8, "9", true),
        write(4, WriteOp::InstallSnapshot { index: LogIndex(4), keep_from: Some(LogIndex(5)) }),
        Action::Notice(Notice::SnapshotInstalled { index: LogIndex(4), first_index: LogIndex(5) }),
    ];
    assert_eq!(actions, installed);
    assert_eq!(solo.node.storage().snapshot_meta(), Ok(meta));
    assert_eq!(solo.terms(), [2]);
    let status = solo.node.status();
    assert_eq!((status.snapshot_index, status.first_index, status.last_index), (LogIndex(4), LogIndex(5), LogIndex(5)));
}

#[test]
fn the_last_chunk_is_marked_for_every_size_of_the_state() {
    for (state, chunks) in
        [("", vec![("", true)]), ("1234", vec![("1234", true)]), ("12345678", vec![("1234", false), ("5678", true)])]
    {
        let mut solo = SingleNode::follower(&[1], 1);
        let written = solo.create_snapshot(state).into_iter().filter_map(|action| match action {
            Action::Persist(Write { op: WriteOp::SnapshotChunk(chunk), .. }) => Some((chunk.data, chunk.done)),
            _ => None,
        });
        let expected: Vec<(Bytes, bool)> = chunks.into_iter().map(|(data, done)| (data.into(), done)).collect();
        assert_eq!(written.collect::<Vec<_>>(), expected, "{state:?}");
        assert_eq!(solo.node.storage().snapshot_chunk(LogIndex(1), 0, 100).unwrap(), state);
    }
}

#[test]
fn compaction_keeps_tail_entries_for_followers_that_lag_slightly() {
    let mut config = config(1);
    config.tail_entries = 2;
    let mut solo = SingleNode::leader(config, &[1, 1, 1, 2, 2]);
    solo.create_snapshot("s");
    assert_eq!((solo.node.status().snapshot_index, solo.node.status().first_index), (LogIndex(6), LogIndex(5)));
    assert_eq!(solo.terms(), [2, 3]);
    // Node 3 has entries up to 4, so the trailing entries are enough. Without entry 4, it needs the snapshot.
    assert_eq!(sent(&solo.step(message(3, 1, 3, rejected(5, (2, 4)))), 3), ["append after 4: 1"]);
    let actions = solo.step(message(3, 1, 3, rejected(4, (1, 3))));
    assert_eq!(sent(&actions, 3), [r#"snapshot 6 from 0: b"s" done"#]);
    // A second snapshot moves the trailing entries.
    solo.step(Event::Propose(vec!["x".into()]));
    solo.step(message(2, 1, 3, accepted(7)));
    solo.create_snapshot("t");
    assert_eq!((solo.node.status().snapshot_index, solo.node.status().first_index), (LogIndex(7), LogIndex(6)));
    // More trailing entries do not bring deleted entries back.
    let mut config = self::config(1);
    config.tail_entries = 100;
    let kept = SingleNode::new(config, solo.node.storage().clone().reopen());
    assert_eq!(kept.node.status().first_index, LogIndex(6));
}

#[test]
fn s5_a_snapshot_that_does_not_match_an_applied_entry_is_refused() {
    let refused = |solo: &mut SingleNode, snapshot: Snapshot, refusal| {
        let before = solo.node.status();
        assert_eq!(solo.write_snapshot(snapshot), [Action::Notice(Notice::SnapshotRefused(refusal))]);
        assert_eq!(solo.node.status(), before);
    };
    let mut solo = SingleNode::follower(&[1, 1, 2, 2], 3);
    let right = solo.describe("s");
    let relabelled = |change: fn(&mut SnapshotMeta)| {
        let mut wrong = right.clone();
        change(&mut wrong.meta);
        wrong
    };
    refused(&mut solo, relabelled(|meta| meta.last_included_index = LogIndex(4)), Refusal::NotApplied);
    refused(&mut solo, relabelled(|meta| meta.last_included_term = Term(1)), Refusal::NotApplied);
    refused(&mut solo, relabelled(|meta| meta.digest = Some(Digest([1; 32]))), Refusal::NotApplied);
    refused(&mut solo, relabelled(|meta| meta.configuration = Configuration::new([NodeId(1)])), Refusal::NotApplied);
    solo.create_snapshot("s");
    refused(&mut solo, right.clone(), Refusal::Unchanged);
    // The state after an earlier entry is accepted, if there is no newer snapshot.
    let earlier = SingleNode::follower(&[1, 1, 2, 2], 2).describe("e");
    let mut solo = SingleNode::follower(&[1, 1, 2, 2], 3);
    solo.write_snapshot(earlier);
    assert_eq!((solo.node.status().snapshot_index, solo.terms()), (LogIndex(2), vec![2, 2]));
    // A node that halts because of the snapshot refuses it, and so does a halted node.
    let mut unreadable = SingleNode::follower(&[1, 1, 2, 2], 3);
    *unreadable.node.storage_mut() = MemStorage::new(three(), Incarnation::UNKNOWN);
    let actions = unreadable.write_snapshot(right.clone());
    assert!(
        matches!(actions[..], [Action::Notice(Notice::SnapshotRefused(Refusal::Halted)), Action::Halt(_)]),
        "{actions:?}"
    );
    solo.step(Event::WriteFailed(StorageError::Io { what: "gone".into() }));
    refused(&mut solo, right, Refusal::Halted);
}

#[test]
fn a_restarted_node_continues_from_its_snapshot() {
    let mut solo = SingleNode::follower(&[1, 1, 2, 2, 2], 4);
    solo.create_snapshot("s");
    let again = SingleNode::new(config(1), solo.node.storage().clone().reopen());
    let status = again.node.status();
    assert_eq!((status.commit_index, status.last_applied, status.last_index), (LogIndex(4), LogIndex(4), LogIndex(5)));
    assert_eq!(again.node.digest(LogIndex(4)), Ok(None));
    assert!(
        matches!(again.node.digest(LogIndex(3)), Err(StorageError::Compacted { .. })),
        "fault L7: an error, not a default value"
    );
}

// Sending a snapshot.

/// Node 1 is the leader of {1,2,3}, and its log is compacted up to entry 3. Node 3 has rejected an append because its
/// log is empty.
fn sender(state: &'static str) -> (SingleNode, Vec<Action>) {
    let mut solo = SingleNode::leader(config(1), &[1, 2]);
    solo.create_snapshot(state);
    let actions = solo.step(reject_without_entries(2));
    (solo, actions)
}

/// Node 3 has no entries, and rejects an append after `prev`.
fn reject_without_entries(prev: u64) -> Message {
    message(3, 1, 3, rejected(prev, (0, 0)))
}

#[test]
fn l11_a_follower_that_needs_compacted_entries_gets_the_snapshot_in_chunks() {
    let (mut solo, actions) = sender("123456789");
    assert_eq!(sent(&actions, 3), [r#"snapshot 3 from 0: b"1234""#]);
    let state = |solo: &SingleNode| solo.node.status().followers[1].1.state();
    assert_eq!(state(&solo), ProgressState::Snapshot { index: LogIndex(3) });
    assert_eq!(sent(&solo.step(message(3, 1, 3, received(3, 0, 4))), 3), [r#"snapshot 3 from 4: b"5678""#]);
    assert_eq!(sent(&solo.step(message(3, 1, 3, received(3, 4, 8))), 3), [r#"snapshot 3 from 8: b"9" done"#]);
    // New entries wait until the snapshot is installed.
    assert_eq!(sent(&solo.step(Event::Propose(vec!["x".into()])), 3), Vec::<String>::new());
    assert_eq!(sent(&solo.step(message(3, 1, 3, received(3, 8, 9))), 3), [r#"snapshot 3 from 9: b"" done"#]);
    assert_eq!(sent(&solo.step(message(3, 1, 3, accepted(3))), 3), ["append after 3: 1"]);
    assert_eq!(state(&solo), ProgressState::Replicate);
}

#[test]
fn a_long_transfer_has_up_to_8_mib_in_flight() {
    let mut config = Config::new(NodeId(1));
    config.tail_entries = 0;
    let mut solo = SingleNode::leader(config, &[1, 2]);
    let snapshot = Snapshot { state: vec![0; (25 << 20) - 1].into(), ..solo.describe("") };
    snapshot_chunks(snapshot, 256 << 10).for_each(|chunk| drop(solo.step(chunk)));
    let respond = |action| {
        let Action::Send(Message { body: Body::InstallSnapshot(chunk), .. }) = action else { return None };
        let end = chunk.offset + chunk.data.len() as u64;
        Some(message(3, 1, 3, if chunk.done { accepted(3) } else { received(3, chunk.offset, end) }))
    };
    let mut responses = vec![reject_without_entries(2)];
    let mut chunks_per_round_trip = Vec::new();
    while !responses.is_empty() {
        responses = responses.into_iter().flat_map(|response| solo.step(response)).filter_map(respond).collect();
        chunks_per_round_trip.push(responses.len());
    }
    assert_eq!(chunks_per_round_trip, [1, 1, 2, 4, 8, 16, 32, 32, 4, 0]);
}

#[test]
fn each_chunk_describes_its_snapshot_completely() {
    let (solo, actions) = sender("123");
    let described = SnapshotMeta { state: Some(digest("123")), ..meta(3, 3) };
    assert_eq!(solo.node.storage().snapshot_meta(), Ok(described.clone()));
    let expected = Body::InstallSnapshot(chunk(&described, 0, "123", true).into());
    assert_eq!(actions, [send(1, 3, 3, expected)]);
}

/// Found by simulation: a delayed response moved the transfer back, and the response to the latest chunk moved it
/// forward again. Each of them caused another chunk, until the links were full of chunks.
#[test]
fn duplicated_and_reordered_chunks_and_responses_do_not_multiply() {
    const STATE: &str = "0123456789abcdefghijklmnopqrstuvwxyz0123456789abcdefghijklmnopqrstuvwxyz";
    let messages = |actions: Vec<Action>| {
        actions.into_iter().filter_map(|action| match action {
            Action::Send(message) => Some(message),
            _ => None,
        })
    };
    for seed in 0..20 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let (mut leader, first) = sender(STATE);
        let mut config = Config::new(NodeId(3));
        config.max_chunk_bytes = 4;
        let mut follower = SingleNode::new(config, storage(3, &[], 2));
        let mut in_flight: Vec<Message> = messages(first).collect();
        let mut chunks = 0;
        while !in_flight.is_empty() {
            let message = in_flight.swap_remove(rng.random_range(0..in_flight.len()));
            chunks += usize::from(matches!(message.body, Body::InstallSnapshot(_)));
            assert!(chunks < 20 * STATE.len() / 4, "seed {seed}: too many chunks");
            let to = if message.to == NodeId(1) { &mut leader } else { &mut follower };
            for message in messages(to.step(message)) {
                in_flight.extend([message.clone(), message]);
            }
        }
    }
}

#[test]
fn a_follower_that_lost_chunks_gets_them_again_from_its_offset() {
    let (mut solo, _) = sender("123456789");
    solo.step(message(3, 1, 3, received(3, 0, 4)));
    assert_eq!(sent(&solo.step(message(3, 1, 3, received(3, 4, 0))), 3), [r#"snapshot 3 from 0: b"1234""#]);
    assert_eq!(sent(&solo.step(message(3, 1, 3, received(3, 0, 8))), 3), [r#"snapshot 3 from 8: b"9" done"#]);
    let beyond = solo.step(message(3, 1, 3, received(3, 8, 400)));
    assert_eq!(
        sent(&beyond, 3),
        [r#"snapshot 3 from 0: b"1234""#],
        "offset 400 is behind the end, so the transfer restarts"
    );
}

#[test]
fn a_lost_chunk_is_sent_again_after_two_heartbeats() {
    let (mut solo, _) = sender("123456789");
    for _ in 0..5 {
        solo.step(Event::Tick);
        assert_eq!(sent(&solo.step(message(3, 1, 3, heartbeat_response(0))), 3), Vec::<String>::new());
    }
    solo.step(Event::Tick);
    assert_eq!(sent(&solo.step(message(3, 1, 3, heartbeat_response(0))), 3), [r#"snapshot 3 from 0: b"1234""#]);
    assert_eq!(sent(&solo.step(message(3, 1, 3, heartbeat_response(0))), 3), Vec::<String>::new());
}

#[test]
fn a_newer_snapshot_replaces_the_one_in_transfer() {
    let (mut solo, _) = sender("123456789");
    solo.step(Event::Propose(vec!["x".into()]));
    solo.step(message(2, 1, 3, accepted(4)));
    solo.create_snapshot("new");
    assert_eq!(sent(&solo.step(message(3, 1, 3, received(3, 0, 4))), 3), [r#"snapshot 4 from 0: b"new" done"#]);
}

#[test]
fn responses_to_chunks_count_as_responses_of_the_follower() {
    let (mut solo, _) = sender("123456789");
    for tick in 0..40 {
        solo.step(Event::Tick);
        solo.step(message(3, 1, 3, received(3, 4 * ((tick + 1) % 2), 4 * (tick % 2))));
    }
    assert_eq!(
        solo.node.role(),
        raft_core::status::RoleName::Leader,
        "the leader and this follower are a quorum (fault E9)"
    );
}

// Receiving a snapshot.

/// A follower with two entries, whose state machine is restoring the snapshot of entry 9.
fn restoring() -> SingleNode {
    let mut solo = SingleNode::follower(&[1, 1], 1);
    solo.is_prompt = false;
    solo.step(install(&meta(9, 2), 0, "s", true));
    solo.step(Event::Persisted(WriteId(1)));
    solo
}

#[test]
fn a_received_snapshot_is_restored_installed_and_then_acknowledged() {
    let mut solo = SingleNode::follower(&[1], 1);
    solo.is_prompt = false;
    let meta = meta(9, 2);
    let write_chunk =
        |id, offset, data, done| write(id, WriteOp::SnapshotChunk(chunk(&meta, offset, data, done).into()));
    assert_eq!(solo.step(install(&meta, 0, "1234", false)), [write_chunk(1, 0, "1234", false)]);
    assert_eq!(solo.node.status().receiving, Some((LogIndex(9), 4)));
    assert_eq!(solo.step(Event::Persisted(WriteId(1))), [send(1, 2, 2, received(9, 0, 4))]);
    assert_eq!(solo.step(install(&meta, 4, "5", true)), [write_chunk(2, 4, "5", true)]);
    // A chunk after the last one is ignored.
    assert_eq!(solo.step(install(&meta, 5, "", true)), [send(1, 2, 2, received(9, 5, 5))]);
    let restore = [Action::Restore(meta.clone().into()), send(1, 2, 2, received(9, 4, 5))];
    assert_eq!(solo.step(Event::Persisted(WriteId(2))), restore);
    assert_eq!(solo.node.storage().snapshot_chunk(LogIndex(9), 0, 100).unwrap(), "12345");
    let installed = [
        write(3, WriteOp::InstallSnapshot { index: LogIndex(9), keep_from: None }),
        Action::Notice(Notice::SnapshotInstalled { index: LogIndex(9), first_index: LogIndex(10) }),
        Action::Notice(Notice::MembershipChanged(three().into())),
    ];
    assert_eq!(solo.step(Event::Restored(LogIndex(9))), installed);
    let status = solo.node.status();
    assert_eq!((status.commit_index, status.last_applied, status.last_index), (LogIndex(9), LogIndex(9), LogIndex(9)));
    assert_eq!((status.persisted_index, status.receiving), (LogIndex(1), None), "not durable yet");
    // An append is acknowledged only after the snapshot is durable.
    assert!(solo.step(message(2, 1, 2, append_entries((2, 8), vec![], 9))).is_empty());
    assert_eq!(solo.step(Event::Persisted(WriteId(3))), [send(1, 2, 2, accepted(9))]);
    assert_eq!(solo.node.status().persisted_index, LogIndex(9));
    // New entries are appended after the snapshot.
    solo.is_prompt = true;
    let entry = Entry { index: LogIndex(10), term: Term(2), payload: Payload::Noop };
    let actions = solo.step(message(2, 1, 2, append_entries((2, 9), vec![entry], 10)));
    assert!(actions.contains(&send(1, 2, 2, accepted(10))) && solo.terms() == [2], "{actions:?}");
    assert_eq!(solo.node.last_applied(), LogIndex(10));
}

#[test]
fn s13_a_repeated_chunk_is_not_confirmed_before_the_disk_has_it() {
    let mut solo = SingleNode::follower(&[1], 1);
    solo.is_prompt = false;
    solo.step(install(&meta(9, 2), 0, "1234", false));
    assert_eq!(solo.step(install(&meta(9, 2), 0, "1234", false)), []);
    assert_eq!(solo.step(Event::Persisted(WriteId(1))), [send(1, 2, 2, received(9, 0, 4))]);
}

#[test]
fn s1_an_older_snapshot_is_ignored() {
    let mut solo = SingleNode::follower(&[1, 1, 2, 2], 3);
    assert_eq!(solo.effects(install(&meta(2, 1), 0, "old", true)), [send(1, 2, 2, accepted(3))]);
    assert_eq!(solo.effects(install(&meta(3, 2), 0, "old", true)), [send(1, 2, 2, accepted(3))]);
    assert_eq!((solo.node.status().snapshot_index, solo.terms()), (LogIndex(0), vec![1, 1, 2, 2]));
    // The same after a local snapshot.
    solo.create_snapshot("s");
    assert_eq!(solo.effects(install(&meta(2, 1), 0, "old", true)), [send(1, 2, 2, accepted(3))]);
}

#[test]
fn s5_a_snapshot_that_the_state_machine_rejects_changes_nothing() {
    let mut solo = SingleNode::follower(&[1, 1], 1);
    solo.is_prompt = false;
    solo.step(install(&meta(9, 2), 0, "bad", true));
    solo.step(Event::Persisted(WriteId(1)));
    assert_eq!(solo.step(Event::Restored(LogIndex(8))), [], "no such snapshot is being restored");
    assert_eq!(solo.step(Event::RestoreFailed(LogIndex(8))), [], "no such snapshot is being restored");
    let dropped = Action::Notice(Notice::MessageDropped { from: NodeId(2), reason: PeerFault::InvalidSnapshot });
    let rejected = AppendEntriesResponse::SnapshotRejected { last_included_index: LogIndex(9) };
    let rejected = send(1, 2, 2, Body::AppendEntriesResponse(rejected));
    assert_eq!(solo.step(Event::RestoreFailed(LogIndex(9))), [dropped, rejected]);
    assert_eq!(solo.step(Event::Restored(LogIndex(9))), [], "the snapshot was discarded");
    assert_eq!((solo.node.status().receiving, solo.terms()), (None, vec![1, 1]));
    assert_eq!(
        solo.step(install(&meta(9, 2), 3, "", true)),
        [send(1, 2, 2, received(9, 3, 0))],
        "the transfer restarts"
    );
}

#[test]
fn an_unfinished_snapshot_is_discarded_when_the_log_has_passed_it() {
    let mut solo = SingleNode::follower(&[1, 1], 1);
    solo.is_prompt = false;
    solo.step(install(&meta(9, 2), 0, "1234", false));
    solo.step(Event::Persisted(WriteId(1)));
    solo.step(message(2, 1, 2, append_entries((1, 2), noops(3..=10, 2), 10)));
    solo.is_prompt = true;
    solo.step(Event::Persisted(WriteId(2)));
    assert_eq!(solo.node.last_applied(), LogIndex(10));
    // It does not prevent a local snapshot.
    solo.create_snapshot("mine");
    assert_eq!((solo.node.status().snapshot_index, solo.node.status().receiving), (LogIndex(10), None));
}

/// The node has received these entries, but does not know that they are committed.
#[test]
fn a_snapshot_keeps_the_log_if_its_last_entry_has_arrived_meanwhile() {
    let mut solo = SingleNode::follower(&[1, 1], 1);
    solo.is_prompt = false;
    solo.step(install(&meta(5, 2), 0, "state", true));
    solo.step(message(2, 1, 2, append_entries((1, 2), noops(3..=7, 2), 2)));
    assert!(solo.step(Event::Persisted(WriteId(1))).contains(&Action::Restore(meta(5, 2).into())));
    let install = WriteOp::InstallSnapshot { index: LogIndex(5), keep_from: Some(LogIndex(1)) };
    assert_eq!(solo.effects(Event::Restored(LogIndex(5)))[0], write(3, install));
    assert_eq!((solo.terms(), solo.node.status().commit_index), (vec![1, 1, 2, 2, 2, 2, 2], LogIndex(5)));
}

/// One of two leaders is wrong. Committed entries are never replaced.
#[test]
fn a_restored_snapshot_that_contradicts_committed_entries_halts_the_node() {
    let mut solo = restoring();
    solo.step(message(3, 1, 3, append_entries((1, 2), noops(3..=10, 3), 10)));
    assert_eq!(solo.node.commit_index(), LogIndex(10));
    assert_eq!(solo.step(Event::Restored(LogIndex(9))), [Action::Halt(Fault::Diverged { index: LogIndex(9) })]);
}

#[test]
fn a_snapshot_that_contradicts_committed_entries_is_rejected() {
    let mut solo = SingleNode::follower(&[1, 1, 2, 2], 3);
    let answer = send(1, 2, 2, diverged(2));
    assert_eq!(solo.effects(install(&meta(2, 2), 0, "other", true)), [answer]);
}

/// Only the configuration in the snapshot shows that node 2 has lost its disk. Its vote was counted before.
#[test]
fn m10_a_candidate_that_restores_a_snapshot_loses_its_votes() {
    let mut solo = SingleNode::follower(&[1], 1);
    let recorded = SnapshotMeta { configuration: three().with_incarnation(NodeId(2), Incarnation(20)), ..meta(9, 2) };
    solo.is_prompt = false;
    solo.step(install(&recorded, 0, "s", true));
    solo.step(Event::Persisted(WriteId(1)));
    solo.step(Event::Campaign);
    solo.step(from_disk(30, message(3, 1, 2, pre_vote_response(3, true))));
    solo.step(from_disk(21, message(2, 1, 3, vote(true))));
    assert_eq!(solo.node.role(), raft_core::status::RoleName::Candidate, "the vote for itself is not durable yet");
    solo.step(Event::Restored(LogIndex(9)));
    solo.step(Event::Persisted(WriteId(3)));
    assert_eq!(solo.node.role(), raft_core::status::RoleName::Follower);
    assert_eq!(solo.node.status().configuration, recorded.configuration);
}

#[test]
fn an_invalid_chunk_is_dropped() {
    let wrong = [
        meta(0, 0),
        meta(0, 1),
        meta(9, 0),
        meta(9, 3),
        SnapshotMeta { digest: Some(Digest([1; 32])), ..meta(9, 2) },
        SnapshotMeta { state: None, ..meta(9, 2) },
        SnapshotMeta { configuration: Configuration::new([]), ..meta(9, 2) },
    ];
    for meta in &wrong {
        let mut solo = SingleNode::follower(&[1], 1);
        let dropped = Action::Notice(Notice::MessageDropped { from: NodeId(2), reason: PeerFault::Malformed });
        assert_eq!(solo.step(install(meta, 0, "s", true)), [dropped], "{meta:?}");
    }
    let mut solo = SingleNode::follower(&[1], 1);
    let dropped = Action::Notice(Notice::MessageDropped { from: NodeId(2), reason: PeerFault::Malformed });
    assert_eq!(solo.step(install(&meta(9, 2), u64::MAX, "s", true)), [dropped]);
}

/// Later configurations may be committed already.
#[test]
fn m8_a_snapshot_contains_the_configuration_of_the_last_applied_entry() {
    let mut solo = SingleNode::leader(config(1), &[1, 2]);
    solo.step(change(&[1, 2], &[], false));
    let joint = solo.node.status().configuration;
    assert!(joint.is_joint());
    assert_eq!(solo.describe("s").meta.configuration, three(), "not committed");
    // The joint configuration is committed and the final one appended, but neither is applied.
    for action in solo.node.step(message(2, 1, 3, accepted(4))) {
        let Action::Persist(write @ Write { id, .. }) = action else { continue };
        solo.node.storage_mut().write(write).unwrap();
        solo.node.step(Event::Persisted(id));
    }
    solo.node.step(message(3, 1, 3, accepted(4)));
    assert!(!solo.node.status().configuration.is_joint(), "the final configuration is appended");
    assert_eq!(solo.describe("s").meta.configuration, three());
    solo.step(Event::Applied(LogIndex(4)));
    assert_eq!(solo.describe("s").meta.configuration, joint);
}

#[test]
fn a_snapshot_with_another_digest_is_rejected_as_diverged() {
    let mut node = Node::new(config(1), BufferedStorage::from(storage(3, &[1, 1], 2))).unwrap();
    let digest = entries(&[1, 1]).iter().fold(Digest([0; 32]), |prev, entry| short_hash(&prev, entry));
    let wrong = SnapshotMeta { digest: Some(Digest([7; 32])), ..meta(2, 1) };
    let actions = node.step(install(&wrong, 0, "s", true));
    let expected =
        [Action::Notice(Notice::PeerDiverged { peer: NodeId(2), index: LogIndex(2) }), send(1, 2, 2, diverged(2))];
    assert_eq!(actions[..2], expected);
    assert_eq!(node.commit_index(), LogIndex(0));
    let right = SnapshotMeta { digest: Some(digest), ..meta(2, 1) };
    assert!(node.step(install(&right, 0, "s", true)).contains(&send(1, 2, 2, accepted(2))));
    // A log with digests needs a snapshot with a digest.
    let unlinked = Action::Notice(Notice::MessageDropped { from: NodeId(2), reason: PeerFault::Malformed });
    assert_eq!(node.step(install(&meta(9, 2), 0, "s", true)), [unlinked]);
}

#[test]
fn a_leader_whose_log_lacks_a_restored_snapshot_halts() {
    // Correct servers cannot cause this: the last included entry is committed, so every later leader has it.
    let mut solo = restoring();
    solo.is_prompt = true;
    for _ in 0..30 {
        solo.step(Event::Tick);
    }
    let term = solo.node.status().term.0;
    solo.step(message(2, 1, term, pre_vote_response(term + 1, true)));
    solo.step(message(2, 1, term + 1, vote(true)));
    assert_eq!(solo.node.role(), raft_core::status::RoleName::Leader);
    let halt = Action::Halt(Fault::Diverged { index: LogIndex(9) });
    assert_eq!(solo.step(Event::Restored(LogIndex(9))).last(), Some(&halt));
}

/// The wait limits the memory, and one sync serves all chunks in flight.
#[test]
fn s13_a_large_snapshot_waits_for_the_disk_once_per_window() {
    let mut solo = SingleNode::follower(&[1], 1);
    solo.is_prompt = false;
    let offsets = [0, 4, 8];
    for (id, offset) in (1..).zip(offsets) {
        let op = WriteOp::SnapshotChunk(chunk(&meta(9, 2), offset, "1234", false).into());
        assert_eq!(solo.step(install(&meta(9, 2), offset, "1234", false)), [write(id, op)]);
    }
    let responses = offsets.map(|offset| send(1, 2, 2, received(9, offset, offset + 4)));
    assert_eq!(solo.step(Event::Persisted(WriteId(3))), responses);
}
