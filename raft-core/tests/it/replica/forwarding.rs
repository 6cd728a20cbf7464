//! Writes on any server apply exactly once and in the order of the calls.

use raft_core::error::{ConfigError, PeerFault, Refusal, StartError};
use raft_core::message::{Body, ForwardResponse};
use raft_core::replica::{Clients, Input, Limits, Outcome, RequestId};
use raft_core::status::{Notice, RoleName};
use raft_core::{Action, Config, LogIndex, MemStorage, Message, NodeId, Replica};

use crate::support::cluster::storage;
use crate::support::messages::message;
use crate::support::server::Server;
use crate::support::servers::{Servers, transfer};
use crate::support::single_node::{SingleNode, config};
use crate::support::sum::Sum;

impl Servers {
    /// Submits a command on server 2, and returns the message that forwards it.
    fn forward(&mut self, command: u8) -> (RequestId, Message) {
        let request = self.submit(2, &[command]);
        let [message] = self.withhold(is_forward).try_into().unwrap();
        (request, message)
    }

    fn deliver_all(&mut self, messages: &[&Message]) {
        for message in messages {
            self.deliver((*message).clone());
            self.settle();
        }
    }

    fn sums(&mut self) -> Vec<u64> {
        self.run(30);
        self.running.values().map(|server| server.machine().unwrap().sum).collect()
    }
}

fn is_forward(message: &Message) -> bool {
    matches!(message.body, Body::Forward(_))
}

/// No server has a watcher, so the leader announces only the commits that a follower has asked for.
fn cluster() -> Servers {
    let mut servers = Servers::plain(3);
    servers.running.values_mut().for_each(|server| server.accept(Input::Clients(Clients::default())));
    servers.run(2 * Config::new(NodeId(1)).election_timeout_ticks);
    servers
}

#[test]
fn a_replica_needs_a_boot_id() {
    let storage: MemStorage = storage(1, &[], 0);
    let started = Replica::new(Config::new(NodeId(1)), Limits::default(), storage, Vec::new(), Sum::default());
    assert_eq!(started.err(), Some(StartError::Config(ConfigError::NoBootId)));
}

#[test]
fn a_follower_replies_to_writes_without_waiting_for_a_tick() {
    let mut servers = cluster();
    // Server 3 acknowledges each entry after the quorum.
    for (server, sums) in [(2, ["1", "3"]), (3, ["4", "6"])] {
        let requests = [1, 2].map(|command| servers.submit(server, &[command]));
        servers.settle();
        assert_eq!(requests.map(|request| servers.reply(request)), sums);
    }
}

#[test]
fn c8_lost_repeated_and_reordered_batches_apply_once_and_in_order() {
    let mut servers = cluster();
    let (first, early) = servers.forward(1);
    let (second, late) = servers.forward(10);
    let last_index = servers[1].status().last_index.0;
    servers.deliver_all(&[&late, &early, &early]);
    assert_eq!((servers.reply(first), servers.outcomes.get(&second)), ("1".into(), None));
    assert_eq!((servers.sums(), servers.reply(second)), (vec![11; 3], "11".into()));
    servers.deliver_all(&[&late, &early]);
    assert_eq!(servers[1].status().last_index.0, last_index + 2, "copies do not enter the log");
}

#[test]
fn a_slow_leader_receives_few_copies_of_a_burst() {
    let mut servers = cluster();
    servers.increment(2, 1);
    let requests = [(); 7].map(|()| servers.submit(2, &[1; 60]));
    let mut forwards = servers.withhold(is_forward);
    assert_eq!(forwards.len(), 6, "the last batch is not full");
    for _ in 0..50 {
        servers.running.values_mut().for_each(Server::tick);
        forwards.extend(servers.withhold(is_forward));
    }
    assert_eq!(forwards.len(), 6 + 3);
    servers.deliver_all(&forwards.iter().collect::<Vec<_>>());
    assert_eq!((servers.reply(requests[6]), servers.sums()), ("8".into(), vec![8; 3]));
}

#[test]
fn a_batch_is_sent_again_at_the_next_tick_if_the_transport_has_lost_it() {
    let mut servers = cluster();
    let (request, _) = servers.forward(1);
    servers[2].accept(Input::Unreachable(NodeId(1)));
    servers.run_only(&[2], 1);
    assert_eq!(servers.reply(request), "1");
}

#[test]
fn c8_writes_survive_a_failover_whether_or_not_their_entry_does() {
    for is_replicated in [false, true] {
        let mut servers = cluster();
        let (first, forward) = servers.forward(1);
        servers.deliver(forward);
        servers.withhold(|message| match message.body {
            Body::AppendEntries(_) => !is_replicated,
            Body::AppendEntriesResponse(..) => true,
            _ => false,
        });
        servers.cut = Some(1);
        let second = servers.submit(2, &[10]);
        servers.run_only(&[2, 3], 60);
        assert_eq!([first, second].map(|request| servers.reply(request)), ["1", "11"]);
        servers.cut = None;
        assert_eq!(servers.sums(), [11; 3]);
    }
}

#[test]
fn c10_a_batch_of_an_earlier_start_never_applies_after_a_write_of_the_next() {
    for (is_first, sum) in [(true, 11), (false, 10)] {
        let mut servers = cluster();
        let (_, old) = servers.forward(1);
        servers.restart(2);
        servers.run_only(&[1], 3);
        let (request, new) = servers.forward(10);
        servers.deliver_all(&if is_first { [&old, &new, &old] } else { [&new, &old, &new] });
        assert_eq!((servers.sums(), servers.reply(request)), (vec![sum; 3], sum.to_string()));
    }
}

#[test]
fn c9_a_cancelled_write_is_taken_back_or_has_an_unknown_outcome() {
    let mut servers = cluster();
    let (sent, delayed) = servers.forward(1);
    let [unsent, kept] = [10, 100].map(|command| servers.submit(2, &[command]));
    servers[2].cancel(|request| request != kept);
    servers.settle();
    assert_eq!(servers.outcomes[&sent], Outcome::Unknown);
    assert_eq!(servers.outcomes[&unsent], Outcome::Refused(Refusal::Cancelled));
    assert_eq!(servers.reply(kept), "100");
    servers.deliver_all(&[&delayed]);
    assert_eq!(servers.sums(), [100; 3]);
}

#[test]
fn writes_wait_for_a_leader_within_the_budget() {
    let mut servers = cluster();
    servers.cut = Some(2);
    servers.run_only(&[2], 40);
    assert_eq!(servers[2].status().role, RoleName::PreCandidate);
    // The window for bulk loads doesn't apply to an urgent command.
    let mut needs = raft_core::machine::CommandNeeds::of_version(1);
    needs.is_urgent = true;
    let needs = &needs;
    assert!(servers[2].has_room(usize::MAX, needs), "nothing waits");
    let requests = [(); 4].map(|()| servers.submit(2, &[1; 100]));
    servers.settle();
    let server = &servers[2];
    assert_eq!((server.is_idle(), server.has_room(80, needs), server.has_room(81, needs)), (true, true, false));
    servers.cut = None;
    assert_eq!((servers.sums(), servers.reply(requests[3])), (vec![4; 3], "4".into()));
}

#[test]
fn s7_a_snapshot_that_covers_a_batch_loses_its_reply_and_skips_its_copies() {
    let mut servers = Servers::compacting();
    let (request, forward) = servers.forward(100);
    servers.cut = Some(2);
    servers.deliver_all(&[&forward]);
    assert_eq!(servers.increment(1, 40), 140);
    servers.cut = None;
    assert_eq!((servers.sums(), &servers.outcomes[&request]), (vec![140; 3], &Outcome::ReplyLost));
    servers.restart(3);
    // The leader does not remember the batch in a new term. Server 3 has it only from its snapshot.
    for target in [2, 1] {
        servers.request(3 - target, transfer(Some(target)));
        servers.run(6);
    }
    let status = servers[1].status();
    servers.deliver_all(&[&Message { term: status.term, ..forward }]);
    assert_eq!(servers[1].status().last_index, status.last_index.next());
    assert_eq!(servers.sums(), [140; 3]);
}

#[test]
fn a_leader_drops_batches_of_other_terms_settings_and_senders() {
    let mut servers = cluster();
    let (_, good) = servers.forward(1);
    let last_index = servers[1].status().last_index;
    let Body::Forward(mut cut_off) = good.body.clone() else { panic!() };
    cut_off.payload.truncate(cut_off.payload.len() - 1);
    servers.deliver_all(&[
        &Message { term: raft_core::Term(0), ..good.clone() },
        &Message { settings: 1, ..good.clone() },
        &Message { from: NodeId(3), ..good.clone() },
        &Message { body: Body::Forward(cut_off), ..good.clone() },
    ]);
    assert_eq!(servers[1].status().last_index, last_index);
    let warning = Notice::MessageDropped { from: NodeId(2), reason: PeerFault::Undecodable };
    assert!(servers.take_notices(1).contains(&warning));
    servers.deliver_all(&[&good]);
    assert_eq!(servers[1].status().last_index, last_index.next());
}

#[test]
fn a_node_passes_a_batch_on_only_if_it_leads_and_the_sender_is_a_member() {
    let (_, batch) = cluster().forward(1);
    let passes = |mut solo: SingleNode, from| {
        let actions = solo.step(message(from, 1, solo.node.current_term().0, batch.body.clone()));
        actions.iter().any(|action| matches!(action, Action::Forwarded { .. }))
    };
    assert_eq!([2, 9].map(|from| passes(SingleNode::leader(config(1), &[]), from)), [true, false]);
    assert!(!passes(SingleNode::follower(&[1], 1), 3));
}

#[test]
fn a_node_passes_on_only_the_confirmations_of_its_leader() {
    let mut solo = SingleNode::follower(&[1], 1);
    let response = ForwardResponse { boot_id: 1, since: LogIndex(0), number: 1 };
    let mut confirm = |from| solo.step(message(from, 1, 2, Body::ForwardResponse(response.into())));
    assert_eq!((confirm(2), confirm(3)), (vec![Action::ForwardConfirmed(response)], vec![]));
}

#[test]
fn p9_a_task_decodes_a_forwarded_batch() {
    let mut servers = cluster();
    let (_, batch) = servers.forward(1);
    let leader = &mut servers[1];
    let last_index = leader.status().last_index;
    leader.accept(Input::Message(batch));
    leader.poll();
    assert_eq!(leader.status().last_index, last_index);
    assert!(leader.run_next_task());
    leader.poll();
    assert_eq!(leader.status().last_index, last_index.next());
}
