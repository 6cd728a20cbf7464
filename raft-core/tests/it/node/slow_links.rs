//! Large messages that need longer than an election timeout (fault N12).

use raft_core::message::{Body, ReadId};
use raft_core::replica::Input;
use raft_core::status::RoleName;
use raft_core::{Action, Event, NodeId, Term};

use crate::support::cluster::{Cluster, ELECTION_TIMEOUT, elected};
use crate::support::messages::{heartbeat_response, message, pre_vote_response, sent_to};
use crate::support::servers::Servers;

/// Ticks a server that receives parts of a message from `peer`. Returns its actions.
fn receive_slowly(cluster: &mut Cluster, id: u64, peer: u64, ticks: u32) -> Vec<Action> {
    let events = (0..ticks).flat_map(|_| [Event::Receiving(NodeId(peer)), Event::Tick]);
    events.flat_map(|event| cluster.step(id, event)).collect()
}

fn propose_large(cluster: &mut Cluster) {
    cluster.step(1, Event::Propose(vec![vec![7; 100_000].into()]));
    cluster.network.clear();
}

#[test]
fn n12_only_bytes_from_its_leader_keep_a_follower_from_an_election() {
    let mut cluster = elected(3);
    let actions = receive_slowly(&mut cluster, 2, 1, 2 * ELECTION_TIMEOUT);
    assert_eq!(sent_to(&actions, 1), vec![Body::Receiving; 2 * ELECTION_TIMEOUT as usize]);
    assert_eq!(cluster.node(2).leader(), Some(NodeId(1)));
    receive_slowly(&mut cluster, 2, 3, 5 * ELECTION_TIMEOUT);
    assert_eq!(cluster.node(2).role(), RoleName::PreCandidate);
}

#[test]
fn n12_bytes_from_a_leader_that_has_stepped_down_do_not_prevent_an_election() {
    let mut cluster = elected(3);
    let campaign = (0..5 * ELECTION_TIMEOUT).flat_map(|_| cluster.step(1, Event::Tick)).collect::<Vec<_>>();
    let request = sent_to(&campaign, 2).into_iter().find(|body| matches!(body, Body::PreVote(_))).unwrap();
    let Body::PreVote(mut old_request) = request.clone() else { panic!("{request:?}") };
    old_request.next_term = Term(1);

    receive_slowly(&mut cluster, 2, 1, 2 * ELECTION_TIMEOUT);
    cluster.step(2, message(1, 2, 0, Body::PreVote(old_request)));
    assert_eq!(cluster.node(2).leader(), Some(NodeId(1)));
    assert_eq!(sent_to(&cluster.step(2, message(1, 2, 1, request)), 1), [pre_vote_response(2, true)]);
    assert_eq!(cluster.node(2).leader(), None);
}

#[test]
fn n12_bytes_from_a_follower_keep_a_leader_but_confirm_no_read() {
    let mut cluster = elected(3);
    cluster.step(1, Event::Read(ReadId(1)));
    let mut actions = receive_slowly(&mut cluster, 1, 2, 2 * ELECTION_TIMEOUT);
    actions.extend(cluster.step(1, message(2, 1, 1, Body::Receiving)));
    assert!(actions.iter().all(|action| matches!(action, Action::Send(_))), "{actions:?}");
    assert!(cluster.node(1).is_transferring());
    cluster.tick(1, ELECTION_TIMEOUT);
    assert_eq!((cluster.node(1).role(), cluster.node(1).is_transferring()), (RoleName::Leader, false));
    cluster.tick(1, 3 * ELECTION_TIMEOUT);
    assert_eq!(cluster.node(1).role(), RoleName::Follower);
}

#[test]
fn n12_a_follower_tolerates_a_longer_silence_only_for_some_time_after_a_slow_transfer() {
    for (transfer_ticks, timeouts_since, role) in [
        (2, 0, RoleName::PreCandidate),
        (ELECTION_TIMEOUT, 0, RoleName::Follower),
        (ELECTION_TIMEOUT, 100, RoleName::PreCandidate),
    ] {
        let mut cluster = elected(3);
        receive_slowly(&mut cluster, 2, 1, transfer_ticks);
        for _ in 0..timeouts_since * ELECTION_TIMEOUT {
            (1..=3).for_each(|id| cluster.tick(id, 1));
            cluster.settle();
        }
        cluster.tick(2, 3 * ELECTION_TIMEOUT);
        assert_eq!(cluster.node(2).role(), role, "{transfer_ticks} ticks, {timeouts_since} timeouts ago");
    }
}

#[test]
fn n12_a_probe_has_no_large_entry() {
    let mut cluster = elected(3);
    propose_large(&mut cluster);
    cluster.step(1, Event::Unreachable(NodeId(2)));
    let sent = sent_to(&cluster.step(1, message(2, 1, 1, heartbeat_response(0))), 2);
    assert!(matches!(&sent[..], [Body::AppendEntries(probe)] if probe.entries.is_empty()), "{sent:?}");
    cluster.settle();
    assert_eq!(cluster.log(2), cluster.log(1));
}

#[test]
fn n12_a_leadership_transfer_waits_for_a_limited_time_while_entries_reach_its_target() {
    let mut cluster = elected(3);
    propose_large(&mut cluster);
    cluster.step(1, Event::TransferLeadership(NodeId(2)));
    let ticks = (1..=20 * ELECTION_TIMEOUT).find(|_| {
        cluster.step(1, message(2, 1, 1, Body::Receiving));
        cluster.tick(1, 1);
        cluster.node(1).status().transfer.is_none()
    });
    assert_eq!(ticks, Some(8 * ELECTION_TIMEOUT));
}

#[test]
fn n12_a_read_on_a_follower_waits_while_its_entries_arrive() {
    let mut cluster = elected(3);
    cluster.isolate(2);
    cluster.step(1, Event::Propose(vec![vec![7; 100_000].into()]));
    cluster.settle();
    cluster.reconnect();
    cluster.step(2, Event::Read(ReadId(1)));
    while !cluster.network.is_empty() {
        cluster.deliver(0);
        cluster.network.retain(|message| !message.carries_data());
    }
    let fails = |actions: &[Action]| actions.iter().any(|action| matches!(action, Action::ReadFailed { .. }));
    assert!(!fails(&receive_slowly(&mut cluster, 2, 1, 3 * ELECTION_TIMEOUT)));
    assert!(fails(&receive_slowly(&mut cluster, 2, 3, ELECTION_TIMEOUT)));
}

#[test]
fn n12_a_follower_that_drops_entries_for_lack_of_space_reports_no_progress() {
    let mut servers = Servers::plain(3);
    let reports = [true, false].map(|is_full| {
        servers[2].storage_mut().is_full = is_full;
        servers.submit(1, &[1]);
        servers.settle();
        servers.run(ELECTION_TIMEOUT);
        servers[2].accept(Input::Receiving(NodeId(1)));
        servers[2].tick();
        servers[2].transport_mut().iter().any(|message| matches!(message.body, Body::Receiving))
    });
    assert_eq!(reports, [false, true]);
}
