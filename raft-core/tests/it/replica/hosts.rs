//! The decisions of a host with several groups.

use raft_core::error::{GroupError, Refusal};
use raft_core::internals::{Groups, OpenMode, Route, Scheduler};
use raft_core::message::Body;
use raft_core::replica::{ClusterRequest, Input, Outcome};
use raft_core::status::Notice;
use raft_core::{Config, Event, GroupId, LogIndex, NodeId, StateMachine as _};

use crate::support::servers::{Servers, empty_storage, poll_and_apply};
use crate::support::sum::Sum;

const GROUP: GroupId = GroupId(7);

/// Runs for longer than the discovery. Server 3 is a host on which the group is not open. Returns whether server 1 has a leader.
fn elects_beside(servers: &mut Servers, host: &mut Groups<()>) -> bool {
    servers.cut = Some(3);
    for _ in 0..300 {
        servers.run(1);
        while let Some(message) = servers.undelivered.pop_front() {
            if let Route::Respond(response) = host.route(GROUP, &message) {
                servers.deliver(response);
            }
        }
    }
    servers[1].node().leader().is_some()
}

fn two_empty_servers(ids: [u64; 2]) -> Servers {
    let mut servers = Servers::stopped(|_| Sum::default());
    ids.into_iter().for_each(|id| servers.start(id, None, |_| ()));
    servers
}

#[test]
fn m12_empty_servers_create_no_group_that_a_member_has_closed_or_deleted() {
    for mut host in [Groups::new(NodeId(3), [GROUP], []), Groups::new(NodeId(3), [], [GROUP])] {
        let mut servers = two_empty_servers([1, 2]);
        assert!(!elects_beside(&mut servers, &mut host));
        assert_eq!(servers.take_notices(1), [Notice::PeerClosed { peer: NodeId(3) }]);
    }
}

#[test]
fn a_closed_member_does_not_keep_a_late_one_from_voting() {
    let mut servers = Servers::new();
    servers.stop(3);
    servers.restart(1);
    // Server 2 has the recorded disk, but no entry has reached it yet.
    let late = empty_storage(servers[2].status().incarnation.0);
    servers.start(2, Some(late), |_| ());
    assert!(elects_beside(&mut servers, &mut Groups::new(NodeId(3), [GROUP], [])));
}

#[test]
fn no_message_creates_a_group() {
    let mut host = Groups::new(NodeId(3), [], []);
    let mut servers = two_empty_servers([1, 2]);
    assert!(!elects_beside(&mut servers, &mut host));
    assert_eq!(servers.take_notices(1), [Notice::MemberAwaited { peer: NodeId(3) }]);
    assert_eq!(host.stored().count(), 0);
    assert_eq!(host.begin_delete(GROUP, true), Err(GroupError::NotFound { group: GROUP }));
}

#[test]
fn m12_a_deleted_group_can_only_be_joined() {
    let mut host = Groups::new(NodeId(3), [GROUP], []);
    assert_eq!(host.begin_delete(GROUP, true), Ok(()));
    assert_eq!(host.open(GROUP, OpenMode::Open, ()), Err(GroupError::Deleting { group: GROUP }));
    host.finish_delete(GROUP, true);
    let deleted = GroupError::Deleted { group: GROUP };
    let returned = (Groups::new(NodeId(3), [GROUP], [GROUP]), GroupError::Exists { group: GROUP });
    for (mut host, refusal) in [(host, deleted), (Groups::new(NodeId(3), [], [GROUP]), deleted), returned] {
        assert_eq!(host.open(GROUP, OpenMode::Create, ()), Err(refusal));
        assert_eq!(host.open(GROUP, OpenMode::Open, ()), Ok(()));
        assert_eq!(host.open(GROUP, OpenMode::Open, ()), Err(GroupError::AlreadyOpen { group: GROUP }));
    }
}

#[test]
fn only_a_removed_replica_may_be_deleted() {
    let mut servers = Servers::new();
    servers.cut = Some(3);
    assert_eq!(servers.call(1, ClusterRequest::Remove { id: NodeId(3) }), Outcome::Done);
    servers.run(200);
    assert!(!servers[3].loop_status().may_be_deleted, "no leader has confirmed the removal");
    servers.cut = None;
    servers.run_until(|servers| servers[3].loop_status().may_be_deleted);

    let mut host = Groups::<()>::new(NodeId(3), [GROUP], []);
    assert_eq!(host.begin_delete(GROUP, false), Err(GroupError::StillMember { group: GROUP }));
    host.record_removal(GROUP);
    assert_eq!(host.begin_delete(GROUP, false), Ok(()));
}

/// Runs groups whose servers with this id share a host.
fn run_host(scheduler: &mut Scheduler, id: u64, groups: &mut [Servers], ticks: u32) {
    for _ in 0..ticks {
        scheduler.tick(groups.len());
        for (servers, group) in groups.iter_mut().zip(0..) {
            scheduler.poll(GroupId(group), &mut servers[id]);
            servers.run(1);
        }
    }
}

#[test]
fn a_third_snapshot_waits_until_a_stalled_one_loses_its_permit() {
    for is_received in [false, true] {
        let scheduler = &mut Scheduler::default();
        let mut groups = [(); 3].map(|()| Servers::compacting());
        run_host(scheduler, 3, &mut groups, 3);
        for stalled in &mut groups[..2] {
            stalled.run_tasks = poll_and_apply;
            stalled[3].create_snapshot();
        }
        groups[2].cut = is_received.then_some(3);
        groups[2].increment(1, 30);
        groups[2].cut = None;
        run_host(scheduler, 3, &mut groups, 100);
        assert!(groups[..2].iter().all(|stalled| stalled[3].status().snapshot_progress.is_some()));
        assert_eq!(groups[2][3].status().snapshot_index, LogIndex(0));
        run_host(scheduler, 3, &mut groups, 100);
        assert!(groups[2][3].status().snapshot_index > LogIndex(0));
    }
}

#[test]
fn a_requested_or_received_snapshot_passes_routine_ones() {
    for is_received in [false, true] {
        let scheduler = &mut Scheduler::default();
        let mut groups = [(); 7].map(|()| Servers::compacting());
        run_host(scheduler, 3, &mut groups, 3);
        for stalled in &mut groups[..6] {
            stalled.run_tasks = poll_and_apply;
            stalled.increment(1, 30);
        }
        groups[6].cut = is_received.then_some(3);
        groups[6].increment(1, 30);
        groups[6].cut = None;
        if !is_received {
            groups[6][3].create_snapshot();
        }
        run_host(scheduler, 3, &mut groups, 200);
        assert!(groups[6][3].status().snapshot_index > LogIndex(0));
        assert_eq!(groups[5][3].status().snapshot_progress, None);
    }
}

#[test]
fn d15_a_seal_waits_for_a_limited_time_while_several_other_groups_write() {
    let seals = [0, 1, 2].map(|writing| {
        let scheduler = &mut Scheduler::default();
        let mut groups = [(); 3].map(|()| Servers::plain(1));
        for servers in &mut groups[..writing] {
            servers[1].storage_mut().hangs = true;
            servers.submit(1, &[1]);
        }
        run_host(scheduler, 1, &mut groups, 2);
        groups[2][1].storage_mut().seals = 0;
        for _ in 0..40 {
            groups[2].submit(1, &[1]);
            groups[2].settle();
            run_host(scheduler, 1, &mut groups, 1);
        }
        groups[2][1].storage_mut().seals
    });
    assert_eq!(seals, [10, 10, 1]);
}

#[test]
fn sixteen_preferred_leaders_ask_at_once() {
    let scheduler = &mut Scheduler::default();
    let mut groups = [(); 20].map(|()| {
        let mut servers = Servers::plain(2);
        servers[2].accept(Input::Prefer(Some(5)));
        servers
    });
    let mut counts = Vec::new();
    for _ in 0..20 {
        run_host(scheduler, 2, &mut groups, 1);
        counts.push(groups.iter().filter(|servers| servers.leader() == 2).count());
    }
    counts.dedup();
    assert_eq!(counts, [0, 16, 20]);
}

#[test]
fn the_shares_of_the_budgets_follow_the_number_of_groups() {
    let mut servers = Servers::plain(1);
    let mut scheduler = Scheduler::default();
    let whole = Config::new(NodeId(1));
    for groups in [2, 4, 1] {
        scheduler.tick(groups);
        scheduler.poll(GROUP, &mut servers[1]);
        let limits = Event::SetLimits {
            max_uncommitted_bytes: whole.max_uncommitted_bytes / groups,
            cache_bytes: whole.cache_bytes / groups,
            tail_bytes: whole.tail_bytes / groups,
        };
        assert_eq!(servers[1].storage_mut().steps.last().unwrap().0, limits);
        let requests = [(); 5].map(|()| servers.submit(1, &[1; 100]));
        let outcomes = requests.map(|request| servers.outcome(request));
        let accepted = outcomes.iter().filter(|outcome| **outcome != Outcome::Refused(Refusal::Overloaded));
        assert_eq!(accepted.count(), 4 / groups);
    }
}

#[test]
fn a_few_heavy_groups_share_half_of_the_queued_bytes() {
    let scheduler = &mut Scheduler::default();
    let mut groups = [(); 5].map(|()| {
        Servers::plain_with(1, |_, limits| (limits.max_queued_bytes, limits.max_command_bytes) = (2200, 2200))
    });
    let needs = Sum::check_command(&[1]).unwrap();
    for servers in &mut groups {
        servers[1].storage_mut().hangs = true;
        servers.submit(1, &[1]);
    }
    // The free part of each share, in units of 100 bytes.
    for (heavy, expected) in [[9, 2, 2, 2, 2], [3, 3, 2, 2, 2], [2, 2, 2, 4, 4]].into_iter().enumerate() {
        groups[heavy].submit(1, &[1; 80]);
        groups[heavy].submit(1, &[1; 80]);
        run_host(scheduler, 1, &mut groups, 2);
        let room = |servers: &Servers| (1..22).filter(|units| servers[1].has_room(units * 100, &needs)).count();
        assert_eq!(groups.each_ref().map(room), expected);
    }
}

#[test]
fn the_missing_groups_are_bounded_and_expire() {
    let mut servers = Servers::new();
    servers.cut = Some(3);
    servers.run(10);
    let heartbeat = servers.undelivered.iter().find(|message| matches!(message.body, Body::Heartbeat(_))).unwrap();

    let mut other_host = Groups::<()>::new(NodeId(4), [], []);
    other_host.route(GROUP, heartbeat);
    assert_eq!(other_host.missing().count(), 0);

    let mut host = Groups::<()>::new(NodeId(3), [GroupId(0)], [GroupId(1)]);
    (0..5000).for_each(|group| drop(host.route(GroupId(group), heartbeat)));
    assert!(host.missing().eq((2..4098).map(GroupId)));
    for _ in 0..5 {
        host.route(GROUP, heartbeat);
        host.expire_missing();
    }
    assert!(host.missing().eq([GROUP]));
}

#[test]
fn the_groups_of_a_busy_host_rest_unless_they_need_each_tick() {
    let scheduler = &mut Scheduler::default();
    let mut groups = [(); 7].map(|()| Servers::new());
    run_host(scheduler, 3, &mut groups, 10);
    let rests = |scheduler: &Scheduler, groups: &[Servers]| -> Vec<_> {
        (0..).zip(groups).map(|(group, servers)| scheduler.rest(GroupId(group), &servers[3], 0).end > 0).collect()
    };
    for servers in &mut groups {
        servers.increment(1, 1);
    }
    run_host(scheduler, 3, &mut groups, 1);
    assert_eq!(rests(scheduler, &groups), [false; 7]);

    for writing in &mut groups[..2] {
        writing[3].storage_mut().hangs = true;
        writing.increment(1, 1);
    }
    run_host(scheduler, 3, &mut groups, 2);
    assert_eq!(rests(scheduler, &groups), [true; 7]);

    groups[2].run_tasks = poll_and_apply;
    groups[2][3].create_snapshot();
    run_host(scheduler, 3, &mut groups, 3);
    groups[3][3].accept(Input::PeerStopped(NodeId(1)));
    groups[4][3].accept(Input::Receiving(NodeId(1)));
    groups[5].submit(3, &[1]);
    assert_eq!(rests(scheduler, &groups), [true, true, false, false, false, false, true]);
}
