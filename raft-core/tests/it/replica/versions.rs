//! Rolling upgrades of a state machine (faults V1 to V3).

use raft_core::config::MembershipChange;
use raft_core::error::{
    DecodeError, Fault, Obstacle, Refusal, RejoinDelay, RestoreError, StartError, UnsupportedVersion,
};
use raft_core::machine::{CommandNeeds, FrozenState, Position, SnapshotReader, Versions};
use raft_core::message::Body;
use raft_core::replica::{ClusterRequest, Outcome};
use raft_core::status::Notice;
use raft_core::{Bytes, Digest, LogIndex, MemStorage, NodeId, StateMachine};
use raft_typed::{Application, Typed, decode, encode};
use serde::{Deserialize, Serialize};

use crate::support::cluster::digest;
use crate::support::servers::{Servers, add, address};

/// The time that a connection may take: eight election timeouts.
const CONNECTING_TICKS: u32 = 120;

/// A command is the version that it needs. The state lists all commands and migrations.
struct Release {
    versions: Versions,
    events: Vec<String>,
}

impl StateMachine for Release {
    fn apply(&mut self, _: &Position, command: &[u8]) -> Bytes {
        self.events.push(format!("command {}", command[0]));
        Bytes::new()
    }
    fn query(&self, _: &[u8]) -> Bytes {
        Bytes::new()
    }
    fn snapshot(&self) -> FrozenState {
        let bytes = encode(&self.events).unwrap();
        FrozenState::stream(move |out| out.append(&bytes))
    }
    fn restore(&mut self, snapshot: &mut SnapshotReader) -> Result<(), RestoreError> {
        self.events = decode(snapshot.remaining()?).unwrap();
        Ok(())
    }
    fn digest(&self) -> Digest {
        digest(self.events.concat())
    }
    fn check_command(command: &[u8]) -> Result<CommandNeeds, DecodeError> {
        Ok(CommandNeeds::of_version(command[0].into()))
    }
    fn versions(&self) -> Versions {
        self.versions
    }
    fn migrate(&mut self, version: u32) {
        self.events.push(format!("migration {version}"));
    }
}

fn release(oldest: u32, newest: u32) -> Release {
    Release { versions: Versions { oldest, newest }, events: Vec::new() }
}

/// A cluster that has applied one command under version 1. Then these servers got a release with version 2.
fn upgraded(ids: &[u64]) -> Servers<Release> {
    let mut servers = Servers::stopped(|_| release(1, 1));
    servers.configure = Box::new(|config, _| {
        config.tail_entries = 0;
        config.discovery_ticks = CONNECTING_TICKS;
    });
    let mut servers = servers.started();
    assert!(is_applied(&servers.write(1, &[1])));
    servers.machine = Box::new(|_| release(1, 2));
    ids.iter().for_each(|id| servers.restart(*id));
    servers.converge();
    servers
}

fn activated() -> Servers<Release> {
    let mut servers = upgraded(&[1, 2, 3]);
    assert_eq!(servers.call(2, ACTIVATE), Outcome::Done);
    servers.converge();
    servers
}

const ACTIVATE: ClusterRequest = ClusterRequest::Activate { version: 2 };

fn is_applied(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Applied { .. })
}

#[track_caller]
fn assert_events(servers: &mut Servers<Release>, version: u32, events: &[&str]) {
    servers.converge();
    for (id, server) in &servers.running {
        assert_eq!(server.machine().unwrap().events, events, "server {id}");
        assert_eq!(server.status().version, version, "server {id}");
    }
}

fn start_error(servers: &mut Servers<Release>, storage: &MemStorage, release: Release) -> Option<StartError> {
    servers.try_start(3, Some(storage.clone()), release, |_| ()).err()
}

#[test]
fn v2_a_new_cluster_begins_with_the_newest_version_that_all_members_support() {
    let mut servers = Servers::stopped(|_| release(1, 3)).started();
    servers.write(2, &[3]);
    assert_events(&mut servers, 3, &["migration 2", "migration 3", "command 3"]);

    let mut mixed = Servers::stopped(|id| release(1, if id == 3 { 2 } else { 3 })).started();
    assert_eq!(mixed.write(2, &[3]), Outcome::Refused(Refusal::InactiveVersion { version: 3 }));
    assert_events(&mut mixed, 2, &["migration 2"]);
}

#[test]
fn v2_a_command_is_refused_until_its_version_is_active() {
    let mut servers = upgraded(&[2]);
    assert_eq!(servers.write(1, &[2]), Outcome::Refused(Refusal::Undecodable), "on an old server");
    let requests = [1, 2, 1].map(|version| servers.submit(2, &[version]));
    let outcomes = requests.map(|request| servers.outcome(request));
    assert!(is_applied(&outcomes[0]) && is_applied(&outcomes[2]), "{outcomes:?}");
    assert_eq!(outcomes[1], Outcome::Refused(Refusal::InactiveVersion { version: 2 }));
    assert_events(&mut servers, 1, &["command 1"; 3]);

    [1, 3].into_iter().for_each(|id| servers.restart(id));
    assert_eq!(servers.call(3, ACTIVATE), Outcome::Done);
    assert!(is_applied(&servers.write(2, &[2])));
    assert_events(&mut servers, 2, &["command 1", "command 1", "command 1", "migration 2", "command 2"]);
}

#[test]
fn a3_a_write_waits_for_its_trial_but_not_for_an_old_server_that_is_down() {
    let mut servers = upgraded(&[1, 2]);
    servers.is_lost = |message| matches!(message.body, Body::Cluster(_)) && message.carries_data();
    servers.restart(2);
    let request = servers.submit(2, &[1]);
    servers.run(100);
    assert!(!servers.outcomes.contains_key(&request));
    servers.is_lost = |_| false;
    assert!(is_applied(&servers.outcome(request)));
    servers.stop(3);
    assert!(is_applied(&servers.write(2, &[1])));
}

#[test]
fn v2_the_migration_happens_once_at_its_entry_also_on_replay_and_after_a_restore() {
    let mut servers = upgraded(&[1, 2, 3]);
    assert_eq!(servers.call(1, ACTIVATE), Outcome::Done);
    assert_eq!(servers.call(2, ACTIVATE), Outcome::Done, "a repeated request has no effect");
    servers.write(1, &[2]);
    let events = ["command 1", "migration 2", "command 2"];
    (1..=3).for_each(|id| servers.restart(id));
    assert_events(&mut servers, 2, &events);

    servers.running.values_mut().for_each(|server| server.create_snapshot());
    servers.settle();
    servers.restart(2);
    servers.join(4);
    assert_eq!(servers.call(4, add(4)), Outcome::Done);
    assert_events(&mut servers, 2, &events);
    assert!(servers[4].status().snapshot_index > LogIndex(0));
}

#[test]
fn v2_the_status_names_the_members_that_block_an_activation() {
    let mut servers = upgraded(&[1, 2]);
    let blocked_by = |servers: &mut Servers<Release>, ids: &[u64]| {
        servers.run(60);
        for id in [1, 2] {
            let pending = servers[id].status().upgrade.unwrap();
            assert_eq!((pending.version, pending.blocked_by), (2, ids.iter().copied().map(NodeId).collect()));
        }
    };
    let request = servers.request(2, ACTIVATE);
    blocked_by(&mut servers, &[3]);
    assert_eq!(servers[3].status().upgrade, None, "an old release has no newer version");
    servers[2].cancel(|_| true);
    assert_eq!(servers.outcome(request), Outcome::Refused(Refusal::UnsupportedVersion { id: NodeId(3), version: 2 }));

    servers.restart(3);
    blocked_by(&mut servers, &[]);
    let storage = servers.stop(3);
    blocked_by(&mut servers, &[3]);
    let request = servers.request(2, ACTIVATE);
    servers.run(60);
    assert_eq!(servers[1].status().version, 1, "a stopped member may return with the old release");
    servers.start(3, Some(storage), |_| ());
    assert_eq!(servers.outcome(request), Outcome::Done);
    assert_eq!(servers[2].status().upgrade, None);
}

#[test]
fn v2_an_activation_is_not_done_before_its_origin_has_migrated() {
    let mut servers = upgraded(&[1, 2, 3]);
    assert_eq!(servers.call(1, ClusterRequest::TransferLeadership { target: Some(1.into()) }), Outcome::Done);
    servers.run(20);
    servers.is_lost = |message| message.to.0 == 3 && message.carries_data();
    let request = servers.request(3, ACTIVATE);
    servers.run(200);
    assert_eq!([1, 3].map(|id| servers[id].status().version), [2, 1]);
    servers[3].cancel(|_| true);
    assert_eq!(servers.outcome(request), Outcome::Blocked(Obstacle::Migrating { id: NodeId(3), version: 2 }.into()));
}

#[test]
fn v2_late_messages_from_before_a_rollback_allow_no_activation() {
    let mut servers = upgraded(&[1, 2, 3]);
    servers.run(30);
    let leader = servers.leader();
    let member = leader % 3 + 1;
    let mut reports = servers.sent.iter().filter(|it| it.from == NodeId(member) && it.to == NodeId(leader));
    let late = reports.rfind(|it| matches!(it.body, Body::Cluster(_))).unwrap().clone();
    servers.machine = Box::new(|_| release(1, 1));
    servers.restart(member);

    servers.request(leader, ACTIVATE);
    for _ in 0..200 {
        servers.deliver(late.clone());
        servers.run(1);
    }
    assert_eq!(servers[leader].status().version, 1);
}

#[test]
fn v2_a_server_that_is_too_old_cannot_join() {
    let mut servers = activated();
    servers.try_start(4, None, release(1, 1), |config| config.is_initial_member = false).unwrap();
    for on in [4, 2] {
        let refusal = Refusal::UnsupportedVersion { id: NodeId(4), version: 2 };
        assert_eq!(servers.call(on, add(4)), Outcome::Refused(refusal), "asked on server {on}");
    }
    let voters = [1, 2, 4].map(NodeId).into();
    let change =
        MembershipChange { voters, learners: vec![], catch_up: true, addresses: vec![(NodeId(4), address(4))] };
    let refusal = Refusal::UnsupportedVersion { id: NodeId(4), version: 2 };
    assert_eq!(servers.call(2, ClusterRequest::SetMembers(change)), Outcome::Refused(refusal));
    assert_eq!(servers.role(1, 4), None);
    servers.join(4);
    assert_eq!(servers.call(2, add(4)), Outcome::Done);
}

#[test]
fn v2_a_server_that_is_too_old_cannot_rejoin() {
    let mut servers = activated();
    let members = servers[servers.leader()].node().configuration().clone();
    let follower = servers.leader() % 3 + 1;
    servers.machine = Box::new(|_| release(1, 1));
    servers.reset(follower, true);
    let refusal = Refusal::UnsupportedVersion { id: NodeId(follower), version: 2 };
    servers.run_until(|servers| servers.count(follower, &Notice::RejoinDelayed(RejoinDelay::Refused(refusal))) == 1);
    assert_eq!(*servers[servers.leader()].node().configuration(), members);
}

#[test]
fn v2_a_server_that_is_too_old_cannot_join_although_its_connection_takes_a_while() {
    let mut servers = activated();
    let request = servers.request(2, add(4));
    servers.run(CONNECTING_TICKS - 10);
    assert_eq!(servers.role(1, 4), None);
    servers.try_start(4, None, release(1, 1), |config| config.is_initial_member = false).unwrap();
    assert_eq!(servers.outcome(request), Outcome::Refused(Refusal::UnsupportedVersion { id: NodeId(4), version: 2 }));
}

#[test]
fn v2_a_learner_can_be_added_before_it_runs() {
    let mut servers = activated();
    assert_eq!(servers.call(2, ClusterRequest::AddLearner { id: NodeId(4), address: address(4) }), Outcome::Done);
    servers.join(4);
    assert_events(&mut servers, 2, &["command 1", "migration 2"]);
}

#[test]
fn v2_many_learners_can_be_added_together_before_they_run_and_each_is_asked() {
    let mut servers = activated();
    let learners: [u64; 20] = std::array::from_fn(|number| number as u64 + 4);
    let change = MembershipChange {
        voters: [1, 2, 3].map(NodeId).into(),
        learners: learners.map(NodeId).into(),
        catch_up: true,
        addresses: learners.map(|id| (NodeId(id), address(id))).into(),
    };
    let request = servers.request(2, ClusterRequest::SetMembers(change));
    servers.run(CONNECTING_TICKS / 2);
    let peers = servers[servers.leader()].peers();
    assert!(learners.iter().all(|id| peers.contains_key(&NodeId(*id))), "the transport can't connect: {peers:?}");
    assert_eq!(servers.outcome(request), Outcome::Done);
}

#[test]
fn v1_an_old_release_does_not_start_after_the_activation_and_names_the_version() {
    let mut servers = activated();
    for has_snapshot in [false, true] {
        if has_snapshot {
            servers[3].create_snapshot();
            servers.settle();
        }
        let index = servers[3].status().last_index;
        let storage = servers.stop(3);
        let refusal = start_error(&mut servers, &storage, release(1, 1));
        let Some(StartError::Version(error)) = refusal else { panic!("{refusal:?}") };
        assert_eq!((error.index, error.version, error.supported), (index, 2, Versions::FIRST));
        assert!(error.to_string().contains("start a release that supports version 2"));
        servers.start(3, Some(storage), |_| ());
        assert_events(&mut servers, 2, &["command 1", "migration 2"]);
    }
}

#[test]
fn v1_an_old_release_that_receives_the_activation_stops_and_keeps_its_files() {
    for has_snapshot in [false, true] {
        let mut servers = upgraded(&[1, 2, 3]);
        assert_eq!(servers.call(1, ClusterRequest::TransferLeadership { target: Some(1.into()) }), Outcome::Done);
        servers.run(20);
        servers.is_lost = |message| message.to.0 == 3 && message.carries_data();
        assert_eq!(servers.call(1, ACTIVATE), Outcome::Done);
        let storage = servers.stop(3);
        servers.is_lost = |_| false;
        servers.write(1, &[2]);
        if has_snapshot {
            servers.running.values_mut().for_each(|server| server.create_snapshot());
        }
        servers.settle();
        assert_eq!(start_error(&mut servers, &storage, release(1, 1)), None);
        servers.run_until(|servers| servers[3].is_halted());
        let old = &mut servers[3];
        assert!(matches!(old.status().fault, Some(Fault::Version(UnsupportedVersion { version: 2, .. }))));
        assert!(old.machine().unwrap().events.iter().all(|event| event == "command 1"));
        assert_eq!((old.status().snapshot_index, old.status().first_index), (LogIndex(0), LogIndex(1)));
        servers.restart(3);
        assert_events(&mut servers, 2, &["command 1", "migration 2", "command 2"]);
    }
}

#[test]
fn v1_a_release_may_drop_a_version_once_a_snapshot_covers_its_entries() {
    let mut servers = upgraded(&[]);
    servers.configure = Box::new(|config, limits| {
        config.tail_entries = 0;
        limits.snapshot_every_bytes = Some(1 << 20);
    });
    (1..=3).for_each(|id| servers.restart(id));
    let storage = servers[3].storage_mut().inner.clone().reopen();
    let error = start_error(&mut servers, &storage, release(2, 2));
    assert!(matches!(error, Some(StartError::Version(UnsupportedVersion { version: 1, .. }))), "{error:?}");

    assert_eq!(servers.call(3, ACTIVATE), Outcome::Done);
    servers.run(10);
    servers.machine = Box::new(|_| release(2, 2));
    (1..=3).for_each(|id| servers.restart(id));
    assert_events(&mut servers, 2, &["command 1", "migration 2"]);
}

#[test]
fn v1_a_release_that_has_dropped_a_version_can_join_although_the_log_is_short() {
    let mut servers = upgraded(&[]);
    servers.configure = Box::new(|config, limits| {
        config.tail_entries = 1000;
        limits.snapshot_every_bytes = Some(1 << 20);
    });
    (1..=3).for_each(|id| servers.restart(id));
    assert_eq!(servers.call(3, ACTIVATE), Outcome::Done);
    servers.run(10);
    servers.machine = Box::new(|_| release(2, 2));
    servers.join(4);
    assert_eq!(servers.call(4, add(4)), Outcome::Done);
    assert_events(&mut servers, 2, &["command 1", "migration 2"]);
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct OldCounter {
    count: u64,
}

/// Has a new field, which is used from version 2 on.
#[derive(Clone, Default, Serialize, Deserialize)]
struct NewCounter {
    count: u64,
    #[serde(default)]
    count_at_upgrade: u64,
}

impl Application for OldCounter {
    type Command = u64;
    type Reply = u64;
    fn apply(&mut self, amount: u64) -> u64 {
        self.count += amount;
        self.count
    }
}

impl Application for NewCounter {
    type Command = u64;
    type Reply = u64;
    const VERSION: u32 = 2;
    fn apply(&mut self, amount: u64) -> u64 {
        self.count += amount;
        self.count
    }
    fn version_of(_: &u64) -> u32 {
        1
    }
    fn migrate(&mut self, _version: u32) {
        self.count_at_upgrade = self.count;
    }
}

/// The servers compare their states after every other entry.
fn counters<A: Application + Default>() -> Servers<Typed<A>> {
    let mut servers = Servers::stopped(|_| Typed::new(A::default()));
    servers.configure = Box::new(|_, limits| limits.state_digest_every = Some(2));
    servers
}

/// Adds 5, and takes a snapshot on each server.
fn count<A: Application>(servers: &mut Servers<Typed<A>>) {
    (0..5).for_each(|_| assert!(is_applied(&servers.write(2, &encode(&1).unwrap()))));
    servers.converge();
    for server in servers.running.values_mut() {
        server.create_snapshot();
        server.poll();
        server.run_tasks();
        assert_eq!((server.status().fault, server.status().snapshot_index), (None, server.status().last_applied));
    }
}

fn change_release<A: Application, B: Application + Default>(mut from: Servers<Typed<A>>) -> Servers<Typed<B>> {
    let mut to = Servers { counter: from.counter, ..counters() };
    (1..=3).for_each(|id| to.start(id, Some(from.stop(id)), |_| ()));
    to
}

#[test]
fn v2_a_rollback_works_after_the_new_release_has_taken_a_snapshot() {
    let mut old = counters::<OldCounter>().started();
    count(&mut old);
    let mut new = change_release::<_, NewCounter>(old);
    count(&mut new);
    let mut old = change_release::<_, OldCounter>(new);
    count(&mut old);
    assert_eq!(old[3].machine().unwrap().application().count, 15);
}

#[test]
fn v3_a_new_field_is_not_damage() {
    let mut old = counters::<OldCounter>().started();
    count(&mut old);
    // The new release replays these entries, with the digests that the old one has agreed on.
    (0..5).for_each(|_| drop(old.write(1, &encode(&1).unwrap())));
    let mut new = change_release::<_, NewCounter>(old);
    assert_eq!(new.call(1, ACTIVATE), Outcome::Done);
    count(&mut new);
    new.restart(3);
    count(&mut new);
    let machine = new[3].machine().unwrap();
    assert_eq!((machine.application().count, machine.application().count_at_upgrade), (20, 10));
}
