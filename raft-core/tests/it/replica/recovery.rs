//! A [`Recovery`] with a storage in memory, among running replicas.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use raft_core::config::{AddressSource, PeerAddress};
use raft_core::error::StorageError;
use raft_core::internals::{Recovery, RecoveryOutcome};
use raft_core::message::Body;
use raft_core::replica::{ClusterRequest, Limits, RequestId};
use raft_core::status::{Notice, RoleName};
use raft_core::storage::{Damage, DamagedStorage, FormerMembership, GapState, HardState, Incarnation, LineageId};
use raft_core::{Config, Configuration, Entry, LogIndex, MemStorage, NodeId, Payload, Term};

use crate::support::cluster::storage_on;
use crate::support::servers::{Server, Servers, address, replica, transfer};
use crate::support::sum::Sum;

/// The election timeout, in ticks.
const T: u32 = 15;

/// A log that lacks a range of entries. Like a hash chain, it detects wrong entries only at the end of the gap.
#[derive(Default)]
struct Files {
    log: Vec<Entry>,
    gap: Option<(u64, u64)>,
    added: Vec<Entry>,
    reset_ages: Vec<Duration>,
    /// This number of diagnoses fail for lack of resources.
    shortages: u32,
    is_reset_interrupted: bool,
    former: Option<FormerMembership>,
    incarnation: Incarnation,
}

struct Damaged(Rc<RefCell<Files>>);

impl DamagedStorage for Damaged {
    fn place(&self) -> String {
        "the directory".into()
    }
    fn reset(&mut self, former: FormerMembership) -> Result<String, StorageError> {
        self.0.borrow_mut().reset_ages.push(Duration::ZERO);
        Ok(if former.was_voter { "the attic" } else { "the attic of a learner" }.into())
    }
    fn former_membership(&self) -> Option<FormerMembership> {
        self.0.borrow().former
    }
    fn incarnation(&self) -> Incarnation {
        self.0.borrow().incarnation
    }
    fn reset_ages(&self) -> Vec<Duration> {
        self.0.borrow().reset_ages.clone()
    }
    fn diagnose(&mut self) -> Result<Damage, StorageError> {
        let mut files = self.0.borrow_mut();
        if let Some(fewer) = files.shortages.checked_sub(1) {
            files.shortages = fewer;
            return Err(StorageError::Exhausted { what: "too many open files".into() });
        }
        let repairable = Damage::Repairable { findings: vec!["damage: a sector".into()] };
        let former = FormerMembership { lineage: LineageId(7), was_voter: true, disk: Incarnation(3), was_reset: true };
        Ok(if files.is_reset_interrupted { Damage::ResetInterrupted(former) } else { repairable })
    }
    fn missing(&self) -> Option<(LogIndex, LogIndex)> {
        let files = self.0.borrow();
        files.gap.map(|(first, last)| (LogIndex(first + files.added.len() as u64), LogIndex(last)))
    }
    fn add_entries(&mut self, entries: &[Entry]) -> Result<GapState, StorageError> {
        let files = &mut *self.0.borrow_mut();
        files.added.extend_from_slice(entries);
        let (first, last) = files.gap.unwrap();
        let lost = &files.log[first as usize - 1..last as usize];
        if files.added.len() < lost.len() {
            return Ok(GapState::Open);
        }
        if std::mem::take(&mut files.added) != lost {
            return Ok(GapState::Mismatch);
        }
        files.gap = None;
        Ok(GapState::Filled)
    }
    fn discard_entries(&mut self) -> Result<(), StorageError> {
        self.0.borrow_mut().added.clear();
        Ok(())
    }
    fn intact_entry(&mut self, index: LogIndex) -> Result<Option<Entry>, StorageError> {
        let files = self.0.borrow();
        let is_lost = files.gap.is_some_and(|(first, last)| (first..=last).contains(&index.0));
        Ok(files.log.get(index.0 as usize - 1).filter(|_| !is_lost).cloned())
    }
}

fn entries(terms: &[u64]) -> Vec<Entry> {
    crate::support::cluster::entries(terms).into_iter().map(|entry| Entry { payload: Payload::Noop, ..entry }).collect()
}

fn files(gap: (u64, u64)) -> Files {
    Files { log: entries(&[1; 9]), gap: Some(gap), ..Files::default() }
}

/// Each response has one entry.
fn config(id: u64) -> Config {
    let mut config = Config::new(NodeId(id));
    config.max_append_bytes = 1;
    config
}

fn peer(id: u64) -> (NodeId, PeerAddress) {
    (NodeId(id), PeerAddress { address: String::new(), source: AddressSource::List })
}

fn recovery(id: u64, size: u64, files: Files) -> Recovery {
    let peers = (1..=size).map(peer).collect();
    Recovery::new(config(id), peers, Box::new(Damaged(Rc::new(files.into()))))
}

/// A server that gets no ticks, and so stays a follower.
fn follower(id: u64, terms: &[u64]) -> Server {
    let hard_state = HardState { current_term: Term(2), ..HardState::default() };
    let storage = MemStorage::new(Configuration::new([1, 2, 3].map(NodeId)), Incarnation::UNKNOWN)
        .with_log(hard_state, entries(terms));
    replica(config(id), Limits::default(), storage.unwrap()).unwrap()
}

impl Servers {
    /// These servers, and server 3 with a damaged storage.
    fn with_damaged(running: impl IntoIterator<Item = Server>, recovery: Recovery) -> Self {
        let running = running.into_iter().map(|server| (server.status().id.0, server)).collect();
        Self { running, damaged: [(3, recovery)].into(), has_addresses: false, ..Self::stopped(|_| Sum::default()) }
    }

    /// Servers 1 and 2 of a cluster that server 1 leads, and the damaged server 3.
    fn with_leader(recovery: Recovery) -> Self {
        let mut servers = Self::new();
        servers.stop(3);
        servers.damaged.insert(3, recovery);
        servers
    }

    /// Returns the outcome of server 3, as soon as it has one. Of the running servers, only `ids` get ticks.
    fn recover(&mut self, ids: &[u64], ticks: u32) -> Option<String> {
        let outcome = (0..ticks).find_map(|_| {
            self.run_only(ids, 1);
            self.damaged.get_mut(&3)?.take_outcome()
        });
        Some(outcome?.as_ref().map_or_else(ToString::to_string, ToString::to_string))
    }

    fn logged(&self, text: &str) -> usize {
        self.recovery_notices.iter().filter(|line| line.contains(text)).count()
    }
}

const FROM_2: &str = "repaired: damage in 1 place; 3 blocks from server 2";
const RESET: &str = "reset: a test; the old files are in the attic";

#[test]
fn d2_a_gap_is_fetched_from_one_server_even_if_it_does_not_know_what_is_committed() {
    let mut servers = Servers::with_damaged([follower(2, &[1; 9])], recovery(3, 3, files((4, 6))));
    assert_eq!(servers.recover(&[], 1).as_deref(), Some(FROM_2));
    assert_eq!(servers.recovery_notices, ["damage: a sector"]);
}

#[test]
fn d2_entries_that_do_not_fit_are_fetched_again_from_another_server() {
    let running = [follower(1, &[1, 1, 1, 1, 1, 2]), follower(2, &[1; 9])];
    assert_eq!(
        Servers::with_damaged(running, recovery(3, 3, files((4, 6)))).recover(&[], 2 * T).as_deref(),
        Some(FROM_2)
    );
}

#[test]
fn d2_another_server_takes_over_if_the_source_fails_within_a_gap() {
    let mut servers =
        Servers::with_damaged([follower(1, &[1; 9]), follower(2, &[1; 9])], recovery(3, 3, files((4, 6))));
    servers.is_lost = |message| {
        let is_later = |entry: &Entry| entry.index > LogIndex(4);
        message.from == NodeId(1) && matches!(&message.body, Body::Recovery(it) if it.entries().iter().any(is_later))
    };
    assert_eq!(servers.recover(&[], 1), None);
    servers.stop(1);
    assert_eq!(servers.recover(&[], 6 * T).as_deref(), Some(FROM_2));
}

#[test]
fn n12_a_server_whose_response_arrives_slowly_is_not_asked_again() {
    let mut recovery = recovery(3, 3, files((4, 6)));
    for _ in 0..10 * T {
        recovery.tick();
        recovery.receiving(NodeId(1));
    }
    let asked: Vec<u64> = std::iter::from_fn(|| recovery.next_message()).map(|message| message.to.0).collect();
    assert_eq!([1, 2].map(|id| asked.iter().filter(|to| **to == id).count()), [1, 10]);
}

#[test]
fn d2_a_repair_waits_without_a_limit_while_a_server_is_down() {
    let mut servers = Servers::with_damaged([follower(1, &[1; 3])], recovery(3, 3, files((4, 6))));
    assert_eq!(servers.recover(&[], 300 * T), None);
    let waiting = "blocks 4 to 6 are damaged: waiting for a server that has them";
    assert_eq!(servers.logged(&format!("{waiting} (server 1: its log does not reach them yet)")), 1);
    assert_eq!(servers.logged(&format!("{waiting} (server 2: it does not respond)")), 1);
    assert_eq!(servers.logged("must be reset"), 0);
    servers.running.insert(2, follower(2, &[1; 9]));
    assert_eq!(servers.recover(&[], T).as_deref(), Some(FROM_2));
}

#[test]
fn d8_a_server_is_reset_if_no_peer_receives_the_missing_entries_for_long() {
    let mut servers = Servers::with_leader(recovery(3, 3, files((7, 8))));
    assert_eq!(servers.recover(&[1, 2], 100 * T), None);
    assert!(servers.recover(&[1, 2], 4 * T).unwrap().starts_with("reset: no other server has blocks 7 to 8 any more"));
}

#[test]
fn d8_a_server_is_reset_if_every_peer_has_compacted_the_missing_entries() {
    let mut servers = Servers::plain_with(3, |config, _| config.tail_entries = 0);
    servers.submit(1, &[1]);
    servers.settle();
    servers.running.values_mut().for_each(|server| server.create_snapshot());
    servers.settle();
    let files = Files { incarnation: Incarnation(3), ..files((1, 1)) };
    let mut servers = Servers::with_damaged(servers.running.into_values().take(2), recovery(3, 3, files));
    assert!(servers.recover(&[1, 2], 4 * T).unwrap().starts_with("reset: no other server has blocks 1 to 1 any more"));
    assert_eq!(servers.logged("its log begins with block"), 2);
}

#[test]
fn d14_damaged_servers_serve_their_intact_entries() {
    let mut servers = Servers::with_damaged([], recovery(3, 3, files((4, 6))));
    servers.damaged.extend([(1, recovery(1, 3, files((5, 5)))), (2, recovery(2, 3, files((8, 9))))]);
    // Server 2 must not end first: it would then open its storage, and answer as a replica.
    servers.is_lost =
        |message| message.to == NodeId(2) && matches!(&message.body, Body::Recovery(it) if !it.entries().is_empty());
    assert_eq!(servers.recover(&[], 6 * T).as_deref(), Some(FROM_2));
    assert!(matches!(servers.damaged.get_mut(&1).unwrap().take_outcome(), Some(Ok(RecoveryOutcome::Repaired { .. }))));
}

#[test]
fn d8_a_reset_waits_until_a_leader_has_led_for_two_election_timeouts() {
    let mut servers = Servers::with_leader(recovery(3, 3, files((4, 6))).with_reset("a test".into()));
    assert_eq!(servers.recover(&[1, 2], 2 * T), None);
    assert_eq!(servers.recover(&[1, 2], T).as_deref(), Some(RESET));
}

#[test]
fn m10_a_cluster_without_incarnations_permits_no_reset() {
    let running = Servers::plain(3).running.into_values().take(2);
    let mut servers = Servers::with_damaged(running, recovery(3, 3, files((4, 6))).with_reset("a test".into()));
    let outcome = servers.recover(&[1, 2], 4 * T).unwrap();
    assert!(outcome.contains("no incarnations: remove this server"), "{outcome}");
}

#[test]
fn d8_a_leader_that_depends_on_the_damaged_server_permits_no_reset() {
    let mut servers = Servers::with_leader(recovery(3, 3, files((4, 6))).with_reset("a test".into()));
    let second = servers.running.remove(&2).unwrap();
    assert_eq!(servers.recover(&[1], 50 * T), None);
    servers.running.insert(2, second);
    assert_eq!(servers.recover(&[1, 2], 8 * T).as_deref(), Some(RESET));
}

#[test]
fn d8_the_time_of_a_leader_counts_from_its_last_election() {
    let mut servers = Servers::with_leader(recovery(3, 3, files((4, 6))).with_reset("a test".into()));
    for transfers in 0..10 {
        assert_eq!(servers.recover(&[1, 2], T), None);
        assert_eq!(servers[1 + transfers % 2].status().role, RoleName::Leader);
        servers.request(1 + transfers % 2, transfer(Some(2 - transfers % 2)));
    }
}

#[test]
fn d8_a_follower_names_a_leader_that_the_damaged_server_does_not_know() {
    let storage = Box::new(Damaged(Rc::default()));
    let recovery: Recovery = Recovery::new(config(3), [peer(2)].into(), storage);
    assert_eq!(
        Servers::with_leader(recovery.with_reset("a test".into())).recover(&[1, 2], 4 * T).as_deref(),
        Some(RESET)
    );
}

#[test]
fn m10_a_second_reset_within_a_day_is_delayed() {
    let files = Files { reset_ages: vec![Duration::from_secs(20)], ..files((4, 6)) };
    let mut servers = Servers::with_leader(recovery(3, 3, files).with_reset("a test".into()));
    assert_eq!(servers.recover(&[1, 2], 500), None);
    assert_eq!(servers.logged("waiting for 10 s, because this is reset 2 within a day"), 1);
    assert!(servers.recover(&[1, 2], 3 * T).unwrap().contains("2 resets within a day"));
}

#[test]
fn d8_a_reset_keeps_the_role_and_does_not_undo_a_removal() {
    let learner = ClusterRequest::AddLearner { id: NodeId(3), address: address(3) };
    for (change, expected) in
        [(learner, "the attic of a learner"), (ClusterRequest::Remove { id: NodeId(3) }, "no longer a member")]
    {
        let mut servers = Servers::with_leader(recovery(3, 3, Files::default()).with_reset("damage".into()));
        servers[1].request(RequestId(1), change);
        let outcome = servers.recover(&[1, 2], 10 * T).unwrap();
        assert!(outcome.contains(expected), "{outcome}");
    }
}

#[test]
fn m10_the_damaged_old_machine_of_a_replaced_server_keeps_its_files() {
    for (is_member, expected) in [(true, "the attic"), (false, "no longer a member")] {
        let mut servers = Servers::new();
        let recorded = servers[3].status().incarnation;
        servers.stop(3);
        let files = Files { incarnation: if is_member { recorded } else { Incarnation(99) }, ..Files::default() };
        servers.damaged.insert(3, recovery(3, 3, files).with_reset("damage".into()));
        let outcome = servers.recover(&[1, 2], 10 * T).unwrap();
        assert!(outcome.contains(expected), "{outcome}");
    }
}

#[test]
fn d8_a_voter_that_is_reset_again_while_it_rejoins_stays_a_voter() {
    let former =
        Some(FormerMembership { lineage: LineageId::UNKNOWN, was_voter: true, disk: Incarnation(3), was_reset: true });
    let mut servers =
        Servers::with_leader(recovery(3, 3, Files { former, ..Files::default() }).with_reset("damage".into()));
    servers[1].request(RequestId(1), ClusterRequest::Remove { id: NodeId(3) });
    assert_eq!(servers.recover(&[1, 2], 10 * T).unwrap(), "reset: damage; the old files are in the attic");
}

#[test]
fn d8_an_interrupted_reset_is_repeated_at_once() {
    let mut servers =
        Servers::with_damaged([], recovery(3, 3, Files { is_reset_interrupted: true, ..Files::default() }));
    assert!(servers.recover(&[], 1).unwrap().starts_with("reset: an earlier reset was interrupted"));
}

#[test]
fn d13_a_repair_begins_again_after_a_lack_of_resources() {
    let mut servers =
        Servers::with_damaged([follower(2, &[1; 9])], recovery(3, 3, Files { shortages: 2, ..files((4, 6)) }));
    assert_eq!(servers.recover(&[], 5 * T).as_deref(), Some(FROM_2));
    assert_eq!(servers.logged("too many open files; trying again"), 2);
}

#[test]
fn d2_the_only_server_of_a_cluster_needs_its_backup() {
    let mut servers = Servers::with_damaged([], recovery(3, 0, files((4, 6))));
    let error = "blocks 4 to 6 are damaged, and there is no other server to repair it from: move the directory away";
    assert!(servers.recover(&[], 1).unwrap().starts_with(error));
}

#[test]
fn m13_a_server_of_another_lineage_provides_no_entries() {
    let mut servers = Servers::with_damaged([], recovery(3, 3, files((4, 6))).with_lineage(LineageId(7)));
    servers.damaged.insert(2, recovery(2, 3, files((9, 9))).with_lineage(LineageId(8)));
    assert_eq!(servers.recover(&[], 200 * T), None);
    assert_eq!((servers.logged("belongs to another lineage"), servers.logged("must be reset")), (2, 0));
}

#[test]
fn m13_a_leader_of_another_lineage_permits_no_reset() {
    let recovery = recovery(3, 3, files((4, 6))).with_lineage(LineageId(7)).with_reset("a test".into());
    assert_eq!(Servers::with_leader(recovery).recover(&[1, 2], 20 * T), None);
}

#[test]
fn m12_empty_servers_create_no_cluster_while_a_damaged_one_waits() {
    let disk = |id: u64| storage_on(Incarnation(id), 3, &[], 0);
    let empty = |id| replica(config(id), Limits::default(), disk(id)).unwrap();
    let mut servers = Servers::with_damaged([empty(1), empty(2)], recovery(3, 3, files((4, 6))));
    let may_stand_in = |servers: &Servers| servers[1].node().stalled_founding().is_some();
    servers.run(30 * T);
    assert!(!may_stand_in(&servers));
    assert_eq!(servers.take_notices(1), [Notice::PeerRepairing { peer: NodeId(3) }]);
    servers.is_lost = |message| message.to == NodeId(3);
    servers.run(30 * T);
    assert!(!may_stand_in(&servers), "its own requests also show that it may have data");
    servers.damaged.clear();
    servers.run(30 * T);
    assert!(may_stand_in(&servers), "only a server that does not respond at all counts as absent");
    assert_eq!([1, 2].map(|id| servers[id].status().last_index.0), [0; 2]);
}
