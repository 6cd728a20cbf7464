//! A voter that has lost its disk keeps its seat (fault M10). Server 1 leads, and server 3 gets a new disk.

use raft_core::error::{Refusal, RejoinDelay};
use raft_core::message::Body;
use raft_core::replica::{Input, Outcome};
use raft_core::status::{MemberRole, Notice, Readiness};
use raft_core::storage::{FormerMembership, Incarnation};
use raft_core::{NodeId, Storage as _};

use crate::support::cluster::ELECTION_TIMEOUT;
use crate::support::servers::{Servers, transfer};

/// Long enough for a whole rejoin, and for the report of a delay.
const LONG_WAIT: u32 = 20 * ELECTION_TIMEOUT;

/// Three voters whose transports confirm addresses.
fn voters() -> Servers {
    let mut servers = Servers::new();
    (1..=3).for_each(|id| servers[id].transport_mut().confirms_addresses = true);
    servers
}

fn disk_of_3(servers: &Servers) -> Incarnation {
    servers[3].status().incarnation
}

/// Whether member 3 votes, and its disk, in each configuration of a server's log.
fn seats(servers: &Servers, on: u64) -> Vec<(bool, Incarnation)> {
    let configurations = servers[on].node().storage().configurations().unwrap();
    configurations.iter().map(|(_, it)| (it.is_voter(NodeId(3)), it.incarnation(NodeId(3)))).collect()
}

fn is_vacant(servers: &Servers, on: u64) -> bool {
    seats(servers, on).last().is_some_and(|(is_voter, disk)| *is_voter && disk.is_vacant())
}

fn run_until_rejoined(servers: &mut Servers) {
    servers.run_until(|servers| {
        let is_recorded = seats(servers, 3).last() == Some(&(true, disk_of_3(servers)));
        is_recorded && !servers[3].is_rejoining()
    });
}

/// Runs until the leader has vacated the seat, and then cuts off server 3.
fn vacated() -> Servers {
    let mut servers = voters();
    servers.join(3);
    servers.run_until(|servers| is_vacant(servers, 1));
    servers.cut = Some(3);
    servers
}

#[test]
fn m10_a_voter_gets_its_new_disk_by_way_of_a_vacant_seat() {
    let losses: [fn(&mut Servers); 3] =
        [|servers| servers.join(3), |servers| servers.start(3, None, |_| ()), |servers| servers.reset(3, true)];
    for lose_disk in losses {
        let mut servers = voters();
        let old = disk_of_3(&servers);
        lose_disk(&mut servers);
        run_until_rejoined(&mut servers);
        assert_eq!(seats(&servers, 1), [(true, old), (true, old.vacated()), (true, disk_of_3(&servers))]);
        servers.stop(2);
        assert_eq!(servers.increment(1, 1), 1);
    }
}

#[test]
fn m10_a_vacant_seat_is_reported_as_a_replaced_disk() {
    let servers = vacated();
    assert_eq!([1, 2].map(|on| servers.role(on, 3)), [Some(MemberRole::Replaced); 2]);
    assert_ne!(servers[3].status().readiness, Readiness::Ready);
}

#[test]
fn m10_a_second_wipe_at_any_moment_leaves_a_voter() {
    let mut ticks = 0;
    loop {
        let mut servers = voters();
        servers.join(3);
        servers.run(ticks);
        let had_rejoined = servers.count(3, &Notice::Rejoined) == 1;
        servers.join(3);
        run_until_rejoined(&mut servers);
        assert!(seats(&servers, 1).iter().all(|(is_voter, _)| *is_voter), "after {ticks} ticks");
        servers.stop(2);
        assert_eq!(servers.increment(1, 1), 1, "after {ticks} ticks");
        if had_rejoined {
            return;
        }
        ticks += 1;
    }
}

/// The leader still leads for a moment after its last other voter has crashed. The old disk of server 3 has been silent
/// for longer, so only the missing quorum is in the way.
#[test]
fn m10_a_seat_is_not_vacated_without_a_quorum_of_the_other_voters() {
    let mut servers = voters();
    let before = seats(&servers, 1);
    servers.cut = Some(3);
    servers.run(2 * ELECTION_TIMEOUT);
    servers.stop(2);
    servers[1].accept(Input::Unreachable(NodeId(2)));
    servers.cut = None;
    servers.reset(3, true);
    servers.run(LONG_WAIT);
    assert_eq!(seats(&servers, 1), before);
    let refusal = RejoinDelay::Refused(Refusal::VoterUnreachable { id: NodeId(2) });
    assert_eq!(servers.count(3, &Notice::RejoinDelayed(refusal)), 1);
}

#[test]
fn m10_a_new_leader_changes_no_seat_before_it_commits_an_entry_of_its_term() {
    let mut servers = vacated();
    servers.is_lost = |message| message.from == NodeId(2) && matches!(message.body, Body::AppendEntries(_));
    servers.request(1, transfer(Some(2)));
    servers.run_until(|servers| servers[1].node().leader() == Some(NodeId(2)));
    servers.cut = None;
    servers.run(LONG_WAIT);
    assert!(is_vacant(&servers, 2));
    assert_eq!(servers.count(3, &Notice::RejoinDelayed(RejoinDelay::Refused(Refusal::NoCommitInTerm))), 1);
    servers.is_lost = |_| false;
    run_until_rejoined(&mut servers);
}

#[test]
fn m10_a_reset_of_an_earlier_disk_does_not_fill_the_vacancy() {
    let mut servers = vacated();
    let lineage = servers[1].status().lineage;
    let former = FormerMembership { lineage, was_voter: true, disk: Incarnation(777), was_reset: true };
    servers.start(3, None, |config| config.rejoin = Some(former));
    servers.cut = None;
    servers.run(LONG_WAIT);
    assert!(is_vacant(&servers, 1));
    assert_eq!(servers.count(3, &Notice::RejoinDelayed(RejoinDelay::OtherDisk)), 1);
}

#[test]
fn m10_a_new_leader_fills_the_vacancy_of_its_predecessor() {
    let mut servers = vacated();
    let old = seats(&servers, 1)[0];
    for id in [1, 2] {
        servers.restart(id);
        servers[id].transport_mut().confirms_addresses = true;
    }
    servers.run_only(&[1], ELECTION_TIMEOUT);
    servers.run_only(&[2], 4 * ELECTION_TIMEOUT);
    assert_eq!(servers.call(2, transfer(Some(2))), Outcome::Done);
    servers.cut = None;
    run_until_rejoined(&mut servers);
    assert_eq!(seats(&servers, 2), [old, (true, old.1.vacated()), (true, disk_of_3(&servers))]);
}
