//! Servers compare the digests of their states (invariant 12). A server whose state differs from that of a majority
//! halts.

use bytes::Bytes;
use raft_core::error::{Fault, Refusal};
use raft_core::internals::{StateDigest, StateReport, StateSource};
use raft_core::message::Body;
use raft_core::replica::Outcome;
use raft_core::status::{Notice, RoleName};
use raft_core::storage::{Write, WriteOp};
use raft_core::{Action, Config, Digest, Event, LogIndex, MemStorage, Node, NodeId, Payload, Storage, Term};
use raft_suite::internals::Cluster;

use crate::support::cluster::{all_entries, digest, storage};
use crate::support::messages::{append_entries, message};
use crate::support::servers::{Server, Servers, poll_and_run};

/// A cluster whose servers compare their states after every fourth entry.
fn cluster(size: u64) -> Servers {
    Servers::plain_with(size, |_, limits| limits.state_digest_every = Some(4))
}

/// Like [`cluster`], after one command. From now on, server `wrong` computes wrong states.
fn diverging_cluster(size: u64, wrong: u64) -> Servers {
    let mut servers = cluster(size);
    submit_all(&mut servers, 1, 1);
    servers[wrong].machine().unwrap().miscounts.set(true);
    servers
}

/// Submits this number of commands, one after the other.
fn submit_all(servers: &mut Servers, leader: u64, count: u64) {
    for _ in 0..count {
        servers.submit(leader, &[1]);
        servers.settle();
    }
}

/// The digests in the log of a server, with their indexes.
fn decided_digests(server: &Server) -> Vec<(u64, StateDigest)> {
    let digest = |entry: &raft_core::Entry| match &entry.payload {
        Payload::StateDigest(bytes) => Some((entry.index.0, StateDigest::from_bytes(bytes).unwrap())),
        _ => None,
    };
    all_entries(server.node()).iter().filter_map(digest).filter(|(_, digest)| !digest.is_dispute()).collect()
}

fn fault(server: &Server) -> Option<Fault> {
    server.status().fault
}

#[test]
fn i12_the_leader_regularly_appends_the_digest_of_the_majority() {
    let mut servers = cluster(3);
    // Entry 1 is the no-op. Entry 5 is the digest of the state after entry 4, which includes three commands.
    submit_all(&mut servers, 1, 5);
    let decided = (5, StateDigest { index: LogIndex(4), state: digest([3]) });
    assert_eq!(decided_digests(&servers[1]), [decided]);
    submit_all(&mut servers, 1, 3);
    let indexes = decided_digests(&servers[1]).into_iter().map(|(at, digest)| (at, digest.index.0));
    assert_eq!(Vec::from_iter(indexes), [(5, 4), (9, 8)]);
    // One more covers the last commands. Digest entries alone do not cause further digests.
    let last = servers[1].status().last_index;
    servers.run(100);
    assert_eq!(servers[1].status().last_index, last.next());
    assert!(servers.running.values().all(|server| fault(server).is_none()));
}

#[test]
fn i12_state_digests_can_be_disabled() {
    for every in [None, Some(0)] {
        let mut servers = Servers::plain_with(3, move |_, limits| limits.state_digest_every = every);
        submit_all(&mut servers, 1, 20);
        assert_eq!(decided_digests(&servers[1]), []);
    }
}

#[test]
fn i12_a_follower_with_another_state_halts_and_recovers_after_a_restart() {
    let mut servers = diverging_cluster(3, 3);
    submit_all(&mut servers, 1, 4);
    let expected = Fault::StateDiverged { index: LogIndex(4) };
    assert_eq!(fault(&servers[3]), Some(expected.clone()));
    assert!(servers.take_notices(3).contains(&Notice::Halted(expected)));
    assert_eq!([1, 2].map(|id| fault(&servers[id])), [None, None]);
    let differs = Notice::StateDiffers { peer: NodeId(3), index: LogIndex(4) };
    assert_eq!(servers.take_notices(1).iter().filter(|notice| **notice == differs).count(), 1);
    // It neither writes, nor answers requests, nor acknowledges entries.
    let applied = servers[3].status().last_applied;
    let written = servers[3].storage_mut().inner.last_index();
    submit_all(&mut servers, 1, 6);
    let write = servers.submit(3, &[1]);
    let read = servers.query(3);
    servers.settle();
    servers.run_only(&[3], 100);
    assert_eq!(servers.outcomes[&write], Outcome::Refused(Refusal::Halted));
    assert_eq!(servers.outcomes[&read], Outcome::Refused(Refusal::Halted));
    assert_eq!(servers[3].status().last_applied, applied);
    assert_eq!(servers[3].storage_mut().inner.last_index(), written);
    // Only its memory was wrong. After a restart, it computes its state from the log again.
    servers.restart(3);
    servers.run(10);
    assert_eq!(fault(&servers[3]), None);
    assert_eq!(servers[3].machine().unwrap().sum, servers[1].machine().unwrap().sum);
}

#[test]
fn i12_a_replica_whose_state_machine_is_wrong_halts_again_after_a_restart() {
    let mut servers = cluster(3);
    submit_all(&mut servers, 1, 5);
    servers.restart(3);
    servers[3].machine().unwrap().miscounts.set(true);
    servers.run(10);
    assert_eq!(fault(&servers[3]), Some(Fault::ReplayDiffers { index: LogIndex(4) }));
}

#[test]
fn i12_a_leader_with_another_state_halts() {
    let mut servers = diverging_cluster(3, 1);
    let read = servers.query(1);
    submit_all(&mut servers, 1, 3);
    assert_eq!(fault(&servers[1]), Some(Fault::StateDiverged { index: LogIndex(4) }));
    assert!(servers.outcomes.contains_key(&read));
    servers.run_only(&[2, 3], 60);
    let leader = (2..=3).find(|id| servers[*id].status().role == RoleName::Leader).unwrap();
    submit_all(&mut servers, leader, 8);
    assert_eq!([2, 3].map(|id| fault(&servers[id])), [None, None]);
    assert!(!decided_digests(&servers[leader]).is_empty());
}

#[test]
fn i12_a_confirmed_read_is_refused_if_the_state_has_diverged_meanwhile() {
    let mut servers = diverging_cluster(3, 1);
    submit_all(&mut servers, 1, 1);
    // The read is confirmed, but its reply is not taken before the others report their digests.
    let read = servers.query(1);
    servers.submit(1, &[1]);
    // The second follower learns of the commit with the next heartbeat.
    for _ in 0..Config::new(NodeId(1)).heartbeat_ticks {
        servers[1].tick();
        loop {
            for server in servers.running.values_mut() {
                poll_and_run(server);
                servers.in_flight.extend(server.transport_mut().drain(..));
            }
            let Some(message) = servers.in_flight.pop_front() else { break };
            servers.deliver(message);
        }
    }
    assert_eq!(fault(&servers[1]), Some(Fault::StateDiverged { index: LogIndex(4) }));
    servers.settle();
    assert_eq!(servers.outcomes[&read], Outcome::Refused(Refusal::Halted));
}

#[test]
fn i12_without_a_majority_the_leader_records_a_dispute() {
    for wrong in [1, 2] {
        let mut servers = diverging_cluster(2, wrong);
        submit_all(&mut servers, 1, 6);
        assert!(servers.running.values().all(|server| fault(server).is_none()));
        assert_eq!(decided_digests(&servers[1]), []);
        assert_eq!(servers[1].dispute(), Some(Refusal::StatesDiffer { index: LogIndex(4) }));
        let differs = Notice::StateDiffers { peer: NodeId(2), index: LogIndex(4) };
        assert!(servers.take_notices(1).contains(&differs), "server {wrong} is wrong");
    }
}

/// Like [`cluster`], but without trailing entries, so that a lagging follower needs a snapshot.
fn cluster_without_tail(every: u64) -> Servers {
    Servers::plain_with(3, move |config, limits| {
        config.tail_entries = 0;
        limits.state_digest_every = Some(every);
    })
}

/// Submits commands while a follower is isolated, and then sends it a snapshot.
fn catch_up_by_snapshot(servers: &mut Servers, leader: u64, follower: u64, count: u64) {
    servers.cut = Some(follower);
    submit_all(servers, leader, count);
    servers[leader].create_snapshot();
    servers.settle();
    servers.cut = None;
    servers.run_only(&[leader], 10);
    let statuses = [leader, follower].map(|id| servers[id].status());
    assert_eq!(statuses[0].snapshot_index, statuses[1].snapshot_index);
    assert_eq!(statuses[0].last_applied, statuses[1].last_applied);
}

#[test]
fn i12_a_state_from_a_snapshot_of_the_leader_does_not_confirm_the_state_of_the_leader() {
    let mut servers = cluster_without_tail(4);
    servers.cut = Some(2);
    submit_all(&mut servers, 1, 1);
    servers[1].machine().unwrap().miscounts.set(true);
    submit_all(&mut servers, 1, 1);
    servers[1].machine().unwrap().miscounts.set(false);
    catch_up_by_snapshot(&mut servers, 1, 2, 5);
    assert_eq!(servers[2].machine().unwrap().sum, servers[1].machine().unwrap().sum);
    submit_all(&mut servers, 1, 8);
    assert!(servers.running.values().all(|server| fault(server).is_none()), "there is no majority");
    assert_eq!(decided_digests(&servers[3]), []);
    let notices = servers.take_notices(1);
    assert!(notices.contains(&Notice::StateDiffers { peer: NodeId(3), index: LogIndex(4) }), "{notices:?}");
    servers.run(100);
    assert!(servers.running.values().all(|server| fault(server).is_none() && server.dispute().is_some()));
}

#[test]
fn i12_a_restored_state_counts_after_a_majority_has_confirmed_it() {
    let mut servers = cluster_without_tail(4);
    catch_up_by_snapshot(&mut servers, 1, 2, 5);
    submit_all(&mut servers, 1, 4);
    assert!(!decided_digests(&servers[2]).is_empty(), "all servers agree");
    servers[1].machine().unwrap().miscounts.set(true);
    // The third server is isolated, so the restored state must count.
    servers.cut = Some(3);
    submit_all(&mut servers, 1, 8);
    assert_eq!([1, 2].map(|id| fault(&servers[id])), [None, None], "one against one");
    servers.cut = None;
    servers.run_only(&[1], 60);
    assert!(matches!(fault(&servers[1]), Some(Fault::StateDiverged { .. })));
}

#[test]
fn i12_if_all_voters_agree_states_of_a_common_origin_count_again() {
    let mut servers = cluster_without_tail(32);
    catch_up_by_snapshot(&mut servers, 1, 2, 3);
    catch_up_by_snapshot(&mut servers, 1, 3, 3);
    let last = servers[1].status().last_index.0;
    servers.cut = Some(3);
    submit_all(&mut servers, 1, 32 - last);
    assert_eq!(decided_digests(&servers[1]), [], "one independent state of three, and a copy of it");
    servers.cut = None;
    servers.run_only(&[1], 10);
    assert_eq!(decided_digests(&servers[1]).iter().map(|(_, digest)| digest.index.0).collect::<Vec<_>>(), [32]);
    // From now on, two of three are enough.
    servers.cut = Some(3);
    submit_all(&mut servers, 1, 32);
    assert_eq!(decided_digests(&servers[1]).last().map(|(_, digest)| digest.index.0), Some(64));
}

#[test]
fn i12_a_restored_state_is_compared_even_without_new_commands() {
    let mut servers = cluster_without_tail(4);
    submit_all(&mut servers, 1, 2);
    servers.run_only(&[1], 10);
    for server in servers.running.values_mut() {
        server.create_snapshot();
    }
    servers.settle();
    for id in 1..=3 {
        assert_eq!(servers[id].status().snapshot_index, LogIndex(3));
        servers.restart(id);
    }
    servers[1].campaign();
    servers.settle();
    servers.run_only(&[1], 10);
    assert_eq!(servers[1].status().role, RoleName::Leader);
    let decided = StateDigest { index: LogIndex(4), state: digest([2]) };
    assert_eq!(decided_digests(&servers[1]).iter().map(|(_, digest)| *digest).collect::<Vec<_>>(), [decided]);
}

/// The leader of a cluster of three that has committed two entries, and then received these reports.
fn leader_after(reports: impl IntoIterator<Item = Event>) -> Node<MemStorage> {
    let mut cluster: Cluster<MemStorage> = Cluster::new(3);
    cluster.elect(1);
    cluster.propose(1, "x");
    cluster.settle();
    assert_eq!(cluster.commit(1), 2);
    let mut node = cluster.nodes.swap_remove(0);
    reports.into_iter().for_each(|report| _ = node.step(report));
    node
}

fn report(from: u64, index: u64, state: u8) -> Event {
    state_event(from, index, state, StateSource::Live)
}

/// The same for a state that was restored from the snapshot of a peer.
fn restored_report(from: u64, index: u64, state: u8) -> Event {
    state_event(from, index, state, StateSource::Restored)
}

fn state_event(from: u64, index: u64, state: u8, source: StateSource) -> Event {
    let digest = StateDigest { index: LogIndex(index), state: Digest([state; 32]) };
    let report = StateReport { digest, source, is_disputed: false };
    match from {
        1 => Event::StateDigested(report),
        _ => message(from, 1, 1, Body::StateDigest(report.into())).into(),
    }
}

fn disputes(actions: &[Action]) -> bool {
    actions.iter().any(|action| {
        let Action::Persist(Write { op: WriteOp::Append { entries, .. }, .. }) = action else { return false };
        StateDigest::from_bytes(entries[0].payload.bytes()).unwrap().is_dispute()
    })
}

fn appends(actions: &[Action]) -> bool {
    actions.iter().any(|action| matches!(action, Action::Persist(_)))
}

#[test]
fn i12_a_leader_decides_once_and_only_after_it_has_its_own_digest() {
    let mut node = leader_after([]);
    assert_eq!(node.step(report(2, 2, 7)), [], "the leader has no digest of its own");
    assert!(appends(&node.step(report(1, 2, 7))));
    assert_eq!(node.step(report(3, 2, 7)), [], "the digest is already decided");
    let mut node = leader_after([report(1, 2, 7)]);
    assert_eq!(
        node.step(report(2, 2, 8)),
        [Action::Notice(Notice::StateDiffers { peer: NodeId(2), index: LogIndex(2) })]
    );
    assert_eq!(node.step(report(2, 2, 8)), [], "a server counts once");
    let actions = node.step(report(3, 2, 8));
    assert!(actions.contains(&Action::Halt(Fault::StateDiverged { index: LogIndex(2) })), "{actions:?}");
    let mut node = leader_after([report(2, 2, 8)]);
    let differs = Action::Notice(Notice::StateDiffers { peer: NodeId(2), index: LogIndex(2) });
    assert_eq!(node.step(report(1, 2, 7)), [differs], "the other report arrived first");
}

#[test]
fn i12_the_leader_records_a_dispute_if_all_voters_have_different_states() {
    let mut node = leader_after([report(1, 2, 7), report(2, 2, 8)]);
    assert!(disputes(&node.step(report(3, 2, 9))));
}

#[test]
fn i12_restored_states_do_not_count_for_a_majority_but_for_agreement_of_all_voters() {
    let mut node = leader_after([report(1, 2, 7)]);
    assert_eq!(node.step(restored_report(2, 2, 7)), [], "one independent state, and a copy of it");
    assert!(appends(&node.step(restored_report(3, 2, 7))), "all voters agree");
    let mut node = leader_after([report(1, 2, 7), restored_report(2, 2, 7)]);
    assert!(appends(&node.step(report(3, 2, 7))), "two independent states");
    let mut node = leader_after([restored_report(1, 2, 7), report(2, 2, 7)]);
    assert!(appends(&node.step(report(3, 2, 7))), "the state of the leader may be restored");
    // Restored states cannot prove that another state is wrong.
    let mut node = leader_after([report(1, 2, 7)]);
    let differs = |peer| [Action::Notice(Notice::StateDiffers { peer: NodeId(peer), index: LogIndex(2) })];
    assert_eq!(node.step(restored_report(2, 2, 8)), differs(2));
    assert!(disputes(&node.step(report(3, 2, 8))) && !node.is_halted());
}

#[test]
fn i12_digests_of_uncommitted_entries_and_of_non_members_are_ignored() {
    let mut node = leader_after([]);
    assert_eq!(node.step(report(1, 3, 7)), []);
    assert_eq!([node.step(report(2, 3, 7)), node.step(report(9, 3, 7))], [[], []]);
    node.step(report(1, 2, 7));
    assert_eq!([node.step(report(9, 2, 7)), node.step(report(9, 2, 8))], [[], []]);
    assert_eq!(node.step(report(8, 2, 8)), []);
    assert!(appends(&node.step(report(2, 2, 7))));
}

#[test]
fn e13_no_digest_is_appended_during_a_leadership_transfer() {
    let mut node = leader_after([report(1, 2, 7)]);
    node.step(Event::TransferLeadership(NodeId(3)));
    assert!(!appends(&node.step(report(2, 2, 7))));
}

#[test]
fn n2_an_entry_with_an_invalid_state_digest_is_rejected() {
    let mut node = Node::new(Config::new(NodeId(1)), storage(3, &[], 0)).unwrap();
    let entry = |payload| raft_core::Entry { index: LogIndex(1), term: Term(1), payload };
    let append = |payload| message(2, 1, 1, append_entries((0, 0), vec![entry(payload)], 0));
    let actions = node.step(append(Payload::StateDigest(Bytes::from_static(b"short"))));
    let dropped = |action: &Action| matches!(action, Action::Notice(Notice::MessageDropped { .. }));
    assert!(actions.iter().any(dropped), "{actions:?}");
    let whole = StateDigest { index: LogIndex(0), state: Digest([7; 32]) };
    assert!(appends(&node.step(append(Payload::StateDigest(whole.to_bytes())))));
}
