//! The leader announces a commit only to the followers whose clients wait for it.

use raft_core::config::LeaderLease;
use raft_core::message::{Body, ForwardResponse, ReadId};
use raft_core::{Config, Event, LogIndex, Message, NodeId};

use crate::support::cluster::Cluster;

/// Server 1 leads, and no server has a watcher. All have committed entry 1.
fn unwatched(configure: fn(&mut Config)) -> Cluster {
    let mut cluster = Cluster::with_config(3, configure);
    cluster.elect(1);
    for id in 1..=3 {
        cluster.step(id, Event::SetWatched(false));
    }
    cluster.run(election_timeout() + heartbeat_interval());
    cluster
}

fn election_timeout() -> u32 {
    Config::new(NodeId(1)).election_timeout_ticks
}

fn heartbeat_interval() -> u32 {
    Config::new(NodeId(1)).heartbeat_ticks
}

fn commits(cluster: &Cluster) -> [u64; 3] {
    [1, 2, 3].map(|id| cluster.commit(id))
}

/// Returns the commit indexes after a write, without a tick.
fn write(cluster: &mut Cluster) -> [u64; 3] {
    cluster.propose(1, "x");
    cluster.settle();
    commits(cluster)
}

#[test]
fn a_follower_without_clients_receives_a_commit_with_the_next_append_or_heartbeat() {
    let mut cluster = unwatched(|_| {});
    assert_eq!(write(&mut cluster), [2, 1, 1]);
    assert_eq!(write(&mut cluster), [3, 2, 2]);
    cluster.run(heartbeat_interval());
    assert_eq!(commits(&cluster), [3, 3, 3]);
}

#[test]
fn a_watched_follower_receives_each_commit_at_once_also_between_two_watches() {
    let mut cluster = unwatched(|_| {});
    cluster.step(3, Event::SetWatched(true));
    cluster.run(heartbeat_interval());
    assert_eq!(write(&mut cluster), [2, 1, 2]);
    cluster.step(3, Event::SetWatched(false));
    cluster.run(heartbeat_interval());
    assert_eq!(write(&mut cluster), [3, 2, 3]);
    cluster.run(election_timeout());
    assert_eq!(write(&mut cluster), [4, 3, 3]);
}

#[test]
fn only_the_commit_of_a_forwarded_proposal_is_announced_to_its_origin() {
    let mut cluster = unwatched(|_| {});
    cluster.propose(1, "forwarded");
    let response = ForwardResponse { boot_id: 1, since: LogIndex(0), number: 1 };
    cluster.step(1, Event::ConfirmForward(NodeId(3), response));
    cluster.settle();
    assert_eq!(commits(&cluster), [2, 1, 2]);
    assert_eq!(write(&mut cluster), [3, 2, 2]);
}

#[test]
fn a_read_on_a_follower_waits_for_no_heartbeat() {
    // With a lease, the leader answers without a round of heartbeats, which would carry the commit index.
    let mut cluster = unwatched(|config| config.lease = Some(LeaderLease::new(1)));
    assert_eq!(write(&mut cluster), [2, 1, 1]);
    cluster.step(3, Event::Read(ReadId(1)));
    cluster.settle();
    assert_eq!(commits(&cluster), [2, 1, 2]);
}

/// Delivers all messages, except the acknowledgements of server 3: it is far away, so they are still on their way.
fn settle_without_acknowledgements_of_3(cluster: &mut Cluster) {
    let is_late = |sent: &Message| sent.from == NodeId(3) && matches!(sent.body, Body::AppendEntriesResponse(_));
    while let Some(at) = cluster.network.iter().position(|sent| !is_late(sent)) {
        cluster.deliver(at);
    }
}

#[test]
fn the_clients_of_a_distant_follower_do_not_wait_for_its_acknowledgement() {
    let mut cluster = unwatched(|_| {});
    cluster.propose(1, "x");
    settle_without_acknowledgements_of_3(&mut cluster);
    assert_eq!(commits(&cluster), [2, 1, 1], "no client of server 3 waits");

    cluster.step(3, Event::Read(ReadId(1)));
    settle_without_acknowledgements_of_3(&mut cluster);
    assert_eq!(commits(&cluster), [2, 1, 2]);

    cluster.propose(1, "forwarded");
    let response = ForwardResponse { boot_id: 1, since: LogIndex(0), number: 1 };
    cluster.step(1, Event::ConfirmForward(NodeId(3), response));
    settle_without_acknowledgements_of_3(&mut cluster);
    assert_eq!(commits(&cluster), [3, 2, 3]);
}

#[test]
fn an_older_read_index_does_not_cancel_the_announcement_of_a_forwarded_proposal() {
    let mut cluster = unwatched(|_| {});
    cluster.step(3, Event::Read(ReadId(1)));
    cluster.propose(1, "forwarded");
    let response = ForwardResponse { boot_id: 1, since: LogIndex(0), number: 1 };
    cluster.step(1, Event::ConfirmForward(NodeId(3), response));
    cluster.settle();
    assert_eq!(commits(&cluster), [2, 1, 2]);
}
