//! The single steps of a rejoin (fault M10). Server 1 leads, and server 3 gets a new disk.

use raft_core::error::RejoinDelay;
use raft_core::message::Body;
use raft_core::replica::{ClusterRequest, Outcome};
use raft_core::status::{MemberRole, Notice};
use raft_core::storage::{FormerMembership, Incarnation};
use raft_core::{Bytes, Configuration, MemStorage, Message, NodeId, Storage as _};

use crate::support::cluster::{ELECTION_TIMEOUT, HEARTBEAT_INTERVAL};
use crate::support::founders::promised_disk;
use crate::support::servers::{Servers, add, address, transfer};

/// Long enough for a whole rejoin, and for the report of a delay.
const LONG_WAIT: u32 = 20 * ELECTION_TIMEOUT;

const DEMOTE: ClusterRequest = ClusterRequest::AddLearner { id: NodeId(3), address: String::new() };
const REMOVE: ClusterRequest = ClusterRequest::Remove { id: NodeId(3) };

fn add_learner(id: u64) -> ClusterRequest {
    ClusterRequest::AddLearner { id: NodeId(id), address: address(id) }
}

/// Three voters. The leader's transport confirms addresses.
fn voters() -> Servers {
    let mut servers = Servers::new();
    servers[1].transport_mut().confirms_addresses = true;
    servers
}

/// Like [`voters`], but server 3 is a learner. A leader of release 0.5.0 may make it one after it has lost its disk.
fn with_learner() -> Servers {
    let mut servers = voters();
    assert_eq!(servers.call(1, DEMOTE), Outcome::Done);
    servers
}

/// Starts server 3 with an empty disk, and runs until the leader has accepted its first request.
fn lose_disk(servers: &mut Servers) -> FormerMembership {
    servers.join(3);
    servers.run_until(|servers| servers[3].former_membership().is_some());
    servers[3].former_membership().unwrap()
}

/// Adds server 3 again with a third disk, and stops it.
fn replace_by_silent_disk(servers: &mut Servers) {
    assert_eq!(servers.call(1, REMOVE), Outcome::Done);
    servers.join(3);
    assert_eq!(servers.call(1, add(3)), Outcome::Done);
    servers.stop(3);
}

#[track_caller]
fn assert_rejoins_as(servers: &mut Servers, role: MemberRole) {
    servers.run_until(|servers| servers.count(3, &Notice::Rejoined) == 1);
    assert_eq!(servers[1].node().configuration().incarnation(NodeId(3)), servers[3].status().incarnation);
    assert_eq!(servers.role(1, 3), Some(role));
}

#[track_caller]
fn assert_leader_appends_nothing(servers: &mut Servers, ticks: u32) {
    let before = servers[1].status().last_index;
    servers.run(ticks);
    assert_eq!(servers[1].status().last_index, before, "{}", servers.members(1));
}

/// Whether this is a cluster message with this text in its summary.
fn mentions(message: &Message, text: &str) -> bool {
    matches!(&message.body, Body::Cluster(body) if body.to_string().contains(text))
}

fn count_sent(servers: &Servers, text: &str) -> usize {
    servers.sent.iter().filter(|message| mentions(message, text)).count()
}

fn is_append_to(message: &Message, id: u64) -> bool {
    message.to == NodeId(id) && matches!(message.body, Body::AppendEntries(_))
}

#[test]
fn m10_an_empty_disk_cannot_confirm_an_address_that_it_has_sent_itself() {
    let mut servers = voters();
    servers.stop(3);
    servers.configure = Box::new(|config, _| {
        if config.id != NodeId(3) {
            config.addresses.remove(&NodeId(3));
        }
    });
    // The address book keeps a member that has left the list, so these servers lose theirs.
    for id in [1, 2] {
        servers[id].storage_mut().store_address_book(Bytes::new());
        servers.restart(id);
        servers[id].transport_mut().confirms_addresses = true;
    }
    servers.converge();

    // Unlike a server that joins, an initial member contacts the others first.
    let members = Configuration::new([1, 2, 3].map(NodeId));
    servers.start(3, Some(MemStorage::new(members, Incarnation(33))), |_| ());
    servers.run(LONG_WAIT);
    assert_eq!(servers.count(3, &Notice::RejoinDelayed(RejoinDelay::AddressUnconfirmed)), 1);
    assert_eq!(servers.count(3, &Notice::Rejoined), 0);
}

#[test]
fn m10_a_voter_with_an_empty_disk_keeps_its_vote_until_it_can_have_stored_its_role() {
    let mut servers = voters();
    assert!(lose_disk(&mut servers).was_voter);
    assert_leader_appends_nothing(&mut servers, ELECTION_TIMEOUT - 1);
    assert_rejoins_as(&mut servers, MemberRole::Voter);
}

#[test]
fn m10_a_server_rejoins_after_a_reset_although_damage_has_hidden_its_old_disk() {
    let mut servers = voters();
    let lineage = servers[3].status().lineage;
    let former = FormerMembership { lineage, was_voter: true, disk: Incarnation::UNKNOWN, was_reset: true };
    servers.start(3, None, |config| config.rejoin = Some(former));
    assert_rejoins_as(&mut servers, MemberRole::Voter);
}

#[test]
fn m10_a_learner_with_an_empty_disk_becomes_a_voter_only_if_it_awaited_its_vote() {
    for (promoted, was_voter) in [(3, true), (4, false)] {
        let mut servers = with_learner();
        servers.stop(3);
        servers.request(1, add(promoted));
        servers.run(ELECTION_TIMEOUT);
        assert_eq!(servers.role(1, promoted), Some(MemberRole::CatchingUp));
        assert_eq!(lose_disk(&mut servers).was_voter, was_voter);
    }
}

#[test]
fn m10_a_server_whose_storage_was_deleted_does_not_rejoin() {
    let mut servers = voters();
    servers.supervision.was_deleted = true;
    servers.start(3, None, |_| ());
    assert_leader_appends_nothing(&mut servers, LONG_WAIT);
    assert!(!servers[3].is_rejoining());
}

#[test]
fn m10_an_empty_disk_needs_a_confirmed_address_also_after_its_first_request() {
    let mut servers = voters();
    lose_disk(&mut servers);
    servers[1].transport_mut().confirms_addresses = false;
    assert_leader_appends_nothing(&mut servers, LONG_WAIT);
}

#[test]
fn m10_an_empty_disk_names_the_old_one_only_soon_after_a_response() {
    let mut servers = voters();
    lose_disk(&mut servers);
    servers.cut = Some(3);
    servers.run(2 * ELECTION_TIMEOUT);
    // The requests arrive again, but their responses do not.
    servers.cut = None;
    servers.deaf.push(3);
    assert_leader_appends_nothing(&mut servers, LONG_WAIT);
    servers.deaf.clear();
    assert_rejoins_as(&mut servers, MemberRole::Voter);
}

#[test]
fn m10_an_interrupted_rejoin_does_not_displace_a_silent_replacement() {
    let mut servers = voters();
    let former = lose_disk(&mut servers);
    let disk = servers.stop(3);
    replace_by_silent_disk(&mut servers);
    servers.start(3, Some(disk), |config| config.rejoin = Some(former));
    assert_leader_appends_nothing(&mut servers, LONG_WAIT);
    assert_eq!(servers.count(3, &Notice::RejoinDelayed(RejoinDelay::OtherDisk)), 1);
}

#[test]
fn m10_the_leader_refuses_a_discarded_disk_that_it_does_not_record() {
    let mut servers = voters();
    servers.reset(3, true);
    let former = servers[3].former_membership();
    let disk = servers.stop(3);
    replace_by_silent_disk(&mut servers);
    servers.start(3, Some(disk), |config| config.rejoin = former);
    servers.run_until(|servers| count_sent(servers, "Err(OtherDisk)") > 0);
}

#[test]
fn m10_the_leader_refuses_a_new_disk_during_a_leadership_transfer() {
    let mut servers = with_learner();
    servers.reset(3, false);
    servers.cut = Some(3);
    servers.run(ELECTION_TIMEOUT);
    servers.cut = None;
    servers.is_lost = |message| matches!(message.body, Body::TimeoutNow);
    servers.request(1, transfer(Some(2)));
    assert_leader_appends_nothing(&mut servers, ELECTION_TIMEOUT - 1);
    assert_ne!(count_sent(&servers, "replace disk: Err(Refused(TransferInProgress"), 0);
}

#[test]
fn m10_a_server_that_catches_up_slowly_reports_no_delay_and_asks_for_no_vote() {
    let mut servers = with_learner();
    servers.is_lost = |message| is_append_to(message, 3);
    servers.reset(3, true);
    servers.run(LONG_WAIT);
    assert_eq!(servers.role(1, 3), Some(MemberRole::Learner));
    servers.is_lost = |_| false;
    assert_rejoins_as(&mut servers, MemberRole::Voter);
    let notices = servers.take_notices(3);
    assert!(!notices.iter().any(|notice| matches!(notice, Notice::RejoinDelayed(_))), "{notices:?}");
}

#[test]
fn m10_a_rejoin_ends_only_when_the_new_disk_is_committed() {
    let mut servers = with_learner();
    servers.is_lost = |message| is_append_to(message, 2);
    servers.reset(3, false);
    servers.run(LONG_WAIT);
    assert_eq!(servers[3].node().configuration().incarnation(NodeId(3)), servers[3].status().incarnation);
    assert!(servers[3].is_rejoining());
    servers.is_lost = |_| false;
    assert_rejoins_as(&mut servers, MemberRole::Learner);
}

#[test]
fn m10_only_a_committed_removal_cancels_a_rejoin() {
    let mut servers = with_learner();
    servers.is_lost = |message| is_append_to(message, 2);
    servers.reset(3, false);
    servers.request(1, REMOVE);
    servers.run(LONG_WAIT);
    assert_eq!((servers.role(1, 3), servers[3].is_rejoining()), (None, true));
    servers.is_lost = |_| false;
    servers.run_until(|servers| servers.count(3, &Notice::RejoinCancelled) == 1);
}

#[test]
fn m10_a_removal_cancels_no_rejoin_that_the_leader_has_never_accepted() {
    let mut servers = Servers::new();
    servers.join(3);
    servers.run_until(|servers| servers[3].is_rejoining());
    assert_eq!(servers.call(1, REMOVE), Outcome::Done);
    servers.run(LONG_WAIT);
    assert_eq!(servers.count(3, &Notice::RejoinCancelled), 0);
}

/// Resets server 3, and runs until it only lacks its vote. Its membership requests are lost.
fn awaiting_promotion() -> Servers {
    let mut servers = with_learner();
    servers.is_lost = |message| message.from == NodeId(3) && mentions(message, "request");
    servers.reset(3, true);
    servers.run(LONG_WAIT);
    assert_eq!(servers.role(3, 3), Some(MemberRole::Learner));
    servers
}

#[test]
fn a_rejoin_sends_each_request_once_per_heartbeat() {
    let mut servers = awaiting_promotion();
    servers.sent.clear();
    servers.run(10 * HEARTBEAT_INTERVAL);
    assert_eq!(["replace disk: Discarded", "promote 3"].map(|text| count_sent(&servers, text)), [10, 10]);
}

#[test]
fn the_end_of_a_rejoin_drops_its_own_request_and_no_other() {
    let mut servers = awaiting_promotion();
    let request = servers.request(3, add_learner(4));
    assert_eq!(servers.call(1, add(3)), Outcome::Done);
    assert_rejoins_as(&mut servers, MemberRole::Voter);
    assert_eq!(servers.call(1, DEMOTE), Outcome::Done);
    servers.is_lost = |_| false;
    assert_eq!(servers.outcome(request), Outcome::Done);
    servers.run(LONG_WAIT);
    assert_eq!(servers.members(1), "1,2, learners 3,4");
}

#[test]
fn m10_a_late_response_begins_no_rejoin() {
    let mut servers = voters();
    lose_disk(&mut servers);
    let late = servers.sent.iter().find(|message| mentions(message, "replace disk: Ok")).unwrap().clone();
    assert_rejoins_as(&mut servers, MemberRole::Voter);
    servers.deliver(late.clone());
    assert_eq!(servers[3].former_membership(), None, "the rejoin has ended");

    servers.join(3);
    servers.run_until(|servers| servers[3].is_rejoining());
    servers.deliver(late);
    assert_eq!(servers[3].former_membership(), None, "the response is for the previous disk");
}

/// Adds server 3 again as a voter. Returns the messages that the leader has sent before it knew that disk.
fn record_introductions(servers: &mut Servers) -> Vec<Message> {
    assert_eq!(servers.call(1, REMOVE), Outcome::Done);
    servers.join(3);
    servers.is_lost = Message::introduces_member;
    let request = servers.request(1, add(3));
    servers.run(2 * HEARTBEAT_INTERVAL);
    servers.is_lost = |_| false;
    assert_eq!(servers.outcome(request), Outcome::Done);
    assert!(!servers.undelivered.is_empty());
    servers.undelivered.drain(..).collect()
}

#[test]
fn m10_a_late_introduction_of_the_old_disk_does_not_leave_a_voter_a_learner() {
    let delays = (0..3 * ELECTION_TIMEOUT).step_by(raft_suite::internals::stride());
    for (delay, is_demoted) in delays.flat_map(|delay| [(delay, false), (delay, true)]) {
        let mut servers = voters();
        let late = record_introductions(&mut servers);
        if is_demoted {
            assert_eq!(servers.call(1, DEMOTE), Outcome::Done);
            servers.reset(3, true);
        } else {
            servers.join(3);
        }
        servers.run(delay);
        late.into_iter().for_each(|message| servers.deliver(message));
        assert_rejoins_as(&mut servers, MemberRole::Voter);
    }
}

#[test]
fn m10_a_late_response_does_not_promote_a_server_that_was_added_again_as_a_learner() {
    let mut servers = voters();
    lose_disk(&mut servers);
    let late = servers.sent.iter().find(|message| mentions(message, "replace disk: Ok")).unwrap().clone();
    servers.cut = Some(3);
    assert_eq!(servers.call(1, REMOVE), Outcome::Done);
    assert_eq!(servers.call(1, add_learner(3)), Outcome::Done);
    servers.cut = None;
    for _ in 0..LONG_WAIT {
        servers.deliver(late.clone());
        servers.run(1);
    }
    assert_rejoins_as(&mut servers, MemberRole::Learner);
}

#[test]
fn m10_a_server_withdraws_the_request_for_its_vote_when_it_is_added_again_as_a_learner() {
    let mut servers = awaiting_promotion();
    servers.cut = Some(3);
    assert_eq!([REMOVE, add_learner(3)].map(|change| servers.call(1, change)), [Outcome::Done, Outcome::Done]);
    servers.cut = None;
    servers.is_lost = |_| false;
    servers.run(LONG_WAIT);
    assert_rejoins_as(&mut servers, MemberRole::Learner);
}

#[test]
fn m10_a_rejoining_voter_is_added_again_although_the_leader_gets_none_of_its_requests() {
    for (addition, role) in [(add(3), MemberRole::Voter), (add_learner(3), MemberRole::Learner)] {
        let mut servers = voters();
        servers.is_lost = |message| mentions(message, "replace disk");
        servers.reset(3, true);
        assert_eq!([REMOVE, addition].map(|change| servers.call(1, change)), [Outcome::Done, Outcome::Done]);
        servers.run(LONG_WAIT);
        assert_rejoins_as(&mut servers, role);
    }
}

#[test]
fn m12_a_promise_does_not_keep_a_server_from_rejoining() {
    let mut servers = voters();
    servers.start(3, Some(promised_disk(33)), |_| ());
    assert_rejoins_as(&mut servers, MemberRole::Voter);
}
