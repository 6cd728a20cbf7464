//! The election after a report that the leader has stopped (fault E16).

use std::collections::BTreeSet;

use proptest::prelude::*;
use raft_core::config::LeaderLease;
use raft_core::replica::Input;
use raft_core::status::RoleName;
use raft_core::{Config, Event, GroupId, NodeId, Term};

use crate::support::cluster::{Cluster, ELECTION_TIMEOUT, elected};
use crate::support::servers::Servers;

const REPORT: Event = Event::PeerStopped(NodeId(1));

/// A cluster whose leader, server 1, has stopped. No server knows that yet.
fn orphaned(voters: u64, modify: impl Fn(&mut Config)) -> Cluster {
    let mut cluster = Cluster::with_config(voters, modify);
    cluster.elect(1);
    cluster.isolate(1);
    cluster
}

fn report_to(cluster: &mut Cluster, ids: &[u64]) {
    for id in ids {
        cluster.step(*id, REPORT);
    }
    cluster.settle();
}

fn successor(cluster: &Cluster) -> Option<u64> {
    cluster.ids().find(|id| *id != 1 && cluster.node(*id).role() == RoleName::Leader)
}

fn ticks_until_successor(cluster: &mut Cluster) -> u32 {
    let mut ticks = 1..10 * ELECTION_TIMEOUT;
    ticks
        .find(|_| {
            cluster.run(1);
            successor(cluster).is_some()
        })
        .unwrap()
}

#[test]
fn e16_the_survivors_elect_a_leader_without_a_tick() {
    for survivors in [&[2, 3][..], &[3, 2], &[5, 4, 3, 2], &[2, 3, 4, 5]] {
        let mut cluster = orphaned(survivors.len() as u64 + 1, |_| ());
        report_to(&mut cluster, survivors);
        assert_eq!((successor(&cluster), cluster.node(2).current_term()), (Some(2), Term(2)), "{survivors:?}");
    }
}

#[test]
fn e16_a_request_that_came_before_the_report_is_repeated() {
    for (first, second) in [(2, 3), (3, 2)] {
        let mut cluster = orphaned(3, |_| ());
        report_to(&mut cluster, &[first]);
        assert_eq!(successor(&cluster), None);
        report_to(&mut cluster, &[second]);
        assert_eq!(successor(&cluster), Some(2));
    }
}

#[test]
fn e16_the_longer_log_wins_whatever_the_ids() {
    let mut cluster = elected(3);
    cluster.isolate(2);
    cluster.propose(1, "x");
    cluster.settle();
    cluster.reconnect();
    cluster.isolate(1);
    report_to(&mut cluster, &[2, 3]);
    assert_eq!(successor(&cluster), Some(3));
}

#[test]
fn e16_the_groups_of_a_stopped_host_spread_over_the_others() {
    for (voters, stride) in [(3, 1), (3, 3), (3, 10), (5, 4), (5, 5)] {
        let survivors: Vec<u64> = (2..=voters).collect();
        let successors = (1..=24).map(|number| {
            let mut cluster = orphaned(voters, |config| config.group = GroupId(number * stride));
            report_to(&mut cluster, &survivors);
            successor(&cluster).unwrap()
        });
        assert!(successors.collect::<BTreeSet<_>>().iter().eq(&survivors), "{voters} voters, stride {stride}");
    }
}

#[test]
fn e16_a_false_report_deposes_no_leader_that_the_others_hear() {
    for voters in 2..=5 {
        let mut cluster = elected(voters);
        for _ in 0..3 * ELECTION_TIMEOUT {
            cluster.step(1, REPORT);
            report_to(&mut cluster, &[2]);
            cluster.run(1);
        }
        cluster.run(ELECTION_TIMEOUT);
        let leader = |id| (cluster.node(id).leader(), cluster.node(id).current_term());
        assert!(cluster.ids().all(|id| leader(id) == (Some(NodeId(1)), Term(1))));
    }
}

#[test]
fn e16_a_report_about_a_follower_changes_nothing() {
    let mut cluster = elected(3);
    for id in [1, 2] {
        assert_eq!(cluster.step(id, Event::PeerStopped(NodeId(3))), []);
    }
}

#[test]
fn e16_a_report_does_not_end_the_promise_for_a_lease() {
    let mut cluster = orphaned(3, |config| config.lease = Some(LeaderLease::new(1)));
    for id in [2, 3] {
        assert_eq!(cluster.step(id, REPORT), []);
    }
}

/// Servers of an earlier release get no report either.
#[test]
fn e16_a_report_to_a_minority_does_not_delay_the_election() {
    for seed in 0..20 {
        for (voters, reported) in [(3, &[2][..]), (3, &[3]), (5, &[2, 5])] {
            let [without, with] = [&[][..], reported].map(|ids| {
                let mut cluster = orphaned(voters, |config| config.seed = 10 * seed + config.id.0);
                cluster.run(ELECTION_TIMEOUT / 2);
                report_to(&mut cluster, ids);
                ticks_until_successor(&mut cluster)
            });
            assert!(with <= without, "seed {seed}, reports to {reported:?}: {with} ticks instead of {without}");
        }
    }
}

#[test]
fn e16_the_timers_take_over_if_the_best_survivor_cannot_win() {
    for seed in 0..20 {
        let [without, with] = [&[][..], &[2, 3, 4, 5]].map(|ids| {
            let mut cluster = orphaned(5, |config| config.seed = 10 * seed + config.id.0);
            // Server 2 sends, but receives nothing.
            cluster.cut.extend([(3, 2), (4, 2), (5, 2)]);
            report_to(&mut cluster, ids);
            assert_eq!(successor(&cluster), None);
            ticks_until_successor(&mut cluster)
        });
        assert!(with <= without, "seed {seed}: {with} ticks instead of {without}");
    }
}

#[test]
fn e16_writes_and_reads_continue_without_a_tick() {
    for origin in [2, 3] {
        let mut servers = Servers::plain(3);
        servers.increment(origin, 1);
        servers.stop(1);
        let requests = [servers.submit(origin, &[1]), servers.query(origin)];
        for id in [3, 2] {
            servers.settle();
            servers[id].accept(Input::PeerStopped(NodeId(1)));
        }
        servers.settle();
        assert!(requests.iter().all(|request| servers.outcomes.contains_key(request)), "on server {origin}");
        assert_eq!(servers.reply(requests[0]), "2");
    }
}

proptest! {
    /// Each link keeps its order, as a connection does.
    #[test]
    fn e16_one_of_two_survivors_wins_in_any_order_of_reports_and_messages(choices in prop::collection::vec(0..4_u64, 0..30)) {
        let mut cluster = orphaned(3, |_| ());
        for choice in choices {
            let id = 2 + choice % 2;
            if choice < 2 {
                cluster.step(id, REPORT);
            } else if let Some(at) = cluster.network.iter().position(|message| message.to.0 == id) {
                cluster.deliver(at);
            }
        }
        report_to(&mut cluster, &[2, 3]);
        prop_assert_eq!((successor(&cluster), cluster.node(2).current_term()), (Some(2), Term(2)));
    }
}
