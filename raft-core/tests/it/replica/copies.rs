//! A server whose storage knows that it is a copy (fault D10).

use raft_core::message::Body;
use raft_core::replica::{ClusterRequest, Outcome};
use raft_core::status::Notice;
use raft_core::{MemStorage, NodeId};

use crate::support::cluster::ELECTION_TIMEOUT;
use crate::support::servers::{Servers, add};
use crate::support::sum::Sum;

const LONG_WAIT: u32 = 30 * ELECTION_TIMEOUT;

/// Servers 1 and 2 have acknowledged a second increment, which server 3 and the copy of server 2 lack. All servers are
/// stopped. Returns the storages of server 1, of the copy and of server 3.
fn stopped() -> (Servers, [MemStorage; 3]) {
    let mut servers = Servers::new();
    servers.increment(1, 1);
    let copy = servers.stop(2);
    servers.start(2, Some(copy.clone()), |_| ());
    let third = servers.stop(3);
    assert_eq!(servers.increment(1, 1), 2);
    servers.run(ELECTION_TIMEOUT);
    servers.stop(2);
    let first = servers.stop(1);
    (servers, [first, copy, third])
}

/// Like [`stopped`], but only server 1 has stopped, and it's returned. The others have just started.
fn restored(assume_stopped: &[u64]) -> (Servers, MemStorage) {
    let (mut servers, [first, copy, third]) = stopped();
    start_copy(&mut servers, 2, copy, assume_stopped);
    servers.start(3, Some(third), |_| ());
    (servers, first)
}

fn start_copy(servers: &mut Servers, id: u64, copy: MemStorage, assume_stopped: &[u64]) {
    servers
        .start(id, Some(copy), |config| config.assume_stopped = assume_stopped.iter().copied().map(NodeId).collect());
    servers[id].storage_mut().is_copy = true;
}

fn is_copy(servers: &Servers, id: u64) -> bool {
    servers[id].node().storage().is_copy
}

#[test]
fn d10_a_copy_waits_for_the_voter_that_is_down_and_names_it() {
    let (mut servers, first) = restored(&[]);
    servers.run(LONG_WAIT);
    assert_eq!([2, 3].map(|id| servers[id].status().leader), [None; 2]);
    assert_eq!(servers.count(2, &Notice::CopyAwaitsVoters { voters: vec![NodeId(1)] }), 1);

    servers.start(1, Some(first), |_| ());
    servers.run(LONG_WAIT);
    assert_eq!((servers.increment(2, 1), is_copy(&servers, 2)), (3, false));
}

#[test]
fn d10_the_operator_can_give_up_a_voter_and_its_write() {
    let (mut servers, _) = restored(&[1]);
    servers.run(LONG_WAIT);
    assert_eq!((servers.increment(2, 1), is_copy(&servers, 2)), (2, false));
}

#[test]
fn d10_a_leader_brings_a_copy_up_to_date_while_a_voter_is_down() {
    let mut servers = Servers::new();
    servers.join(4);
    servers.join(5);
    for id in [4, 5] {
        servers.call(1, add(id));
    }
    let copy = servers.stop(2);
    servers.stop(3);
    servers.increment(1, 1);

    servers.is_lost = |message| message.to == NodeId(2) && matches!(message.body, Body::AppendEntries(_));
    start_copy(&mut servers, 2, copy, &[]);
    servers.run(LONG_WAIT);
    assert_eq!((servers[2].status().leader, is_copy(&servers, 2)), (Some(NodeId(1)), true));
    servers.is_lost = |_| false;
    servers.run_until(|servers| !is_copy(servers, 2));

    // The quorum needs its vote now.
    servers.stop(1);
    servers.run(LONG_WAIT);
    assert_eq!(servers.increment(2, 1), 2);
}

#[test]
fn d10_a_copy_stays_one_until_it_has_stored_what_the_voters_have_reported() {
    let mut servers = Servers::new();
    let copy = servers.stop(2);
    servers.increment(1, 1);
    start_copy(&mut servers, 2, copy, &[]);
    servers[2].storage_mut().hangs = true;
    servers.run(ELECTION_TIMEOUT);
    assert!(is_copy(&servers, 2));
    servers[2].storage_mut().hangs = false;
    servers.run_until(|servers| !is_copy(servers, 2));
}

#[test]
fn a_cluster_starts_after_all_of_its_servers_have_moved_to_other_disks() {
    let mut servers = Servers::new();
    servers.increment(1, 1);
    for (id, copy) in [1, 2, 3].map(|id| (id, servers.stop(id))) {
        start_copy(&mut servers, id, copy, &[]);
    }
    servers.run(4 * ELECTION_TIMEOUT);
    assert_eq!((servers.increment(1, 1), [1, 2, 3].map(|id| is_copy(&servers, id))), (2, [false; 3]));
}

#[test]
fn d10_an_empty_disk_does_not_stand_for_the_voter_that_a_copy_awaits() {
    let (mut servers, first) = restored(&[]);
    servers.start(1, None, |_| ());
    servers.run(LONG_WAIT);
    assert_eq!([2, 3].map(|id| servers[id].status().leader), [None; 2]);

    servers.start(1, Some(first), |_| ());
    servers.run(LONG_WAIT);
    assert_eq!(servers.increment(2, 1), 3);
}

#[test]
fn d10_a_disk_of_another_cluster_does_not_stand_for_the_voter_that_a_copy_awaits() {
    let mut other = Servers { counter: 100, ..Servers::stopped(|_| Sum::default()) }.started();
    let (mut servers, _) = restored(&[]);
    servers.start(1, Some(other.stop(1)), |_| ());
    servers.run(LONG_WAIT);
    assert_eq!([2, 3].map(|id| servers[id].status().leader), [None; 2]);
}

#[test]
fn d10_a_copy_of_the_only_voter_waits_for_the_servers_on_its_list() {
    let mut servers = Servers::new();
    for id in [2, 3] {
        assert_eq!(servers.call(1, ClusterRequest::Remove { id: NodeId(id) }), Outcome::Done);
        servers.stop(id);
    }
    servers.increment(1, 1);
    let copy = servers.stop(1);
    servers.start(1, Some(copy.clone()), |_| ());
    for id in [2, 3] {
        servers.join(id);
        assert_eq!(servers.call(1, add(id)), Outcome::Done);
    }
    servers.increment(1, 1);
    servers.run(ELECTION_TIMEOUT);
    let others = [2, 3].map(|id| (id, servers.stop(id)));

    start_copy(&mut servers, 1, copy, &[]);
    servers.run(LONG_WAIT);
    assert_eq!(servers.count(1, &Notice::CopyAwaitsVoters { voters: vec![NodeId(2), NodeId(3)] }), 1);
    assert_eq!(servers[1].status().leader, None);
    others.into_iter().for_each(|(id, storage)| servers.start(id, Some(storage), |_| ()));
    servers.run(LONG_WAIT);
    assert_eq!(servers.increment(1, 1), 3);
}
