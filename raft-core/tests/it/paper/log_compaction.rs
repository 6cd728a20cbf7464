//! §7 Log compaction, and Figure 13, "InstallSnapshot RPC". `node/snapshots.rs` checks every message.

use super::*;

/// "Each server takes snapshots independently, covering just the committed entries in its log."
#[test]
fn s7_a_follower_creates_a_snapshot_of_its_applied_entries() {
    let mut solo = SingleNode::follower(&[1, 1, 2, 2], 3);
    solo.create_snapshot("state");
    assert_eq!((solo.node.status().snapshot_index, solo.node.status().last_index), (LogIndex(3), LogIndex(4)));
    assert_eq!(solo.node.role(), RoleName::Follower);
}

/// "The last included index […] and the last included term […] are preserved to support the AppendEntries consistency
/// check for the first log entry following the snapshot."
#[test]
fn s7_the_consistency_check_works_for_the_last_included_entry() {
    let mut solo = SingleNode::follower(&[1, 1, 2], 3);
    solo.create_snapshot("state");
    assert!(sent_to(&solo.step(message(2, 1, 2, append((2, 3), &[2], 3))), 2).contains(&accepted(4)));
    let mut solo = SingleNode::follower(&[1, 1, 2], 3);
    solo.create_snapshot("state");
    let answers = sent_to(&solo.step(message(2, 1, 2, append((1, 3), &[2], 3))), 2);
    assert_eq!(answers, [diverged(3)], "a committed entry cannot have another term");
}

/// "Once a server completes writing a snapshot, it may delete all log entries up through the last included index, as
/// well as any prior snapshot."
#[test]
fn s7_a_snapshot_replaces_the_log_prefix_and_the_previous_snapshot() {
    let mut solo = SingleNode::follower(&[1, 1, 2], 2);
    solo.create_snapshot("first");
    solo.step(message(2, 1, 2, heartbeat(3)));
    solo.create_snapshot("second");
    let storage = solo.node.storage();
    assert!(matches!(storage.entries(LogIndex(3), LogIndex(3), 1), Err(StorageError::Compacted { .. })));
    assert!(matches!(storage.snapshot_chunk(LogIndex(2), 0, 1), Err(StorageError::NoSnapshot { .. })));
    assert_eq!(storage.snapshot_chunk(LogIndex(3), 0, 100).unwrap(), "second");
}

/// "The leader must occasionally send snapshots to followers that lag behind. This happens when the leader has already
/// discarded the next log entry that it needs to send to a follower."
#[test]
fn s7_the_leader_sends_its_snapshot_when_the_next_entry_is_discarded() {
    let mut config = Config::new(NodeId(1));
    config.tail_entries = 0;
    let mut solo = SingleNode::leader(config, &[1, 2]);
    let rejected = |prev| message(3, 1, 3, rejected(prev, (0, 0)));
    let before = sent_to(&solo.step(rejected(2)), 3);
    assert!(matches!(&before[..], [Body::AppendEntries(_)]), "the log still contains the entry: {before:?}");
    solo.create_snapshot("state");
    solo.step(Event::Unreachable(NodeId(3)));
    for _ in 0..3 {
        solo.step(rejected(0));
    }
    let after = sent_to(&solo.step(message(3, 1, 3, heartbeat_response(0))), 3);
    assert!(matches!(&after[..], [Body::InstallSnapshot(_)]), "{after:?}");
}

/// "Usually the snapshot will contain new information not already in the recipient's log. In this case, the follower
/// discards its entire log; it is all superseded by the snapshot and may possibly have uncommitted entries that
/// conflict with the snapshot." Figure 13, receiver 5, 7 and 8.
#[test]
fn s7_figure_13_a_log_without_the_last_included_entry_is_discarded() {
    for log in [&[1, 1][..], &[1, 1, 1, 1, 1]] {
        let mut solo = SingleNode::follower(log, 1);
        solo.step(install(&meta(4, 2), 0, "state", true));
        assert_eq!(
            (solo.node.status().last_index, solo.node.last_applied(), solo.terms()),
            (LogIndex(4), LogIndex(4), vec![])
        );
        assert_eq!(solo.node.status().head, None);
    }
}

/// "If instead the follower receives a snapshot that describes a prefix of its log (due to retransmission or by
/// mistake), then log entries covered by the snapshot are deleted but entries following the snapshot are still valid
/// and must be retained." Figure 13, receiver 6. Here the covered entries stay too, until this server creates its own
/// snapshot.
#[test]
fn s7_figure_13_entries_after_the_last_included_entry_are_retained() {
    for done in [true, false] {
        let mut solo = SingleNode::follower(&[1, 1, 2, 2, 2], 1);
        let actions = solo.step(install(&meta(3, 2), 0, "state", done));
        assert!(sent_to(&actions, 2).contains(&accepted(3)), "{actions:?}");
        assert_eq!((solo.terms(), solo.node.commit_index()), (vec![1, 1, 2, 2, 2], LogIndex(3)));
        assert_eq!((solo.node.last_applied(), solo.node.status().receiving), (LogIndex(3), None));
    }
}

/// Figure 13, receiver 1: "Reply immediately if term < currentTerm."
#[test]
fn s7_figure_13_an_old_term_is_rejected() {
    let mut solo = SingleNode::follower(&[1], 1);
    let answers = solo.step(message(3, 1, 1, install(&meta(4, 1), 0, "state", true).body));
    let [Action::Send(answer)] = &answers[..] else { panic!("{answers:?}") };
    assert_eq!((answer.term, solo.node.status().receiving), (Term(2), None));
}

/// Figure 13, receiver 2 to 4: "Create new snapshot file if first chunk (offset is 0). Write data into snapshot file at
/// given offset. Reply and wait for more data chunks if done is false."
#[test]
fn s7_figure_13_the_snapshot_is_installed_after_its_last_chunk() {
    let mut solo = SingleNode::follower(&[1], 1);
    for (offset, data, done) in [(0, "abc", false), (3, "de", false), (5, "f", true)] {
        assert_eq!(solo.node.status().snapshot_index, LogIndex(0), "the snapshot is not complete");
        solo.step(install(&meta(4, 2), offset, data, done));
    }
    assert_eq!(solo.node.status().snapshot_index, LogIndex(4));
    assert_eq!(solo.node.storage().snapshot_chunk(LogIndex(4), 0, 100).unwrap(), "abcdef");
}

/// "This gives the follower a sign of life with each chunk, so it can reset its election timer."
#[test]
fn s7_figure_13_a_chunk_resets_the_election_timer() {
    let mut solo = SingleNode::follower(&[1], 1);
    for offset in 0..10 {
        for _ in 0..ELECTION_TIMEOUT - 1 {
            solo.step(Event::Tick);
        }
        solo.step(install(&meta(4, 2), offset, "x", false));
    }
    assert_eq!((solo.node.role(), solo.node.status().term), (RoleName::Follower, Term(2)));
}
