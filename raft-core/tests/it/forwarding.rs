//! Writes on any server apply exactly once and in the order of the calls.

use raft_core::{
    Body, Config, ConfigError, Limits, MemStorage, Message, NodeId, Notice, Outcome, PeerFault, Refusal, Replica,
    RequestId, RoleName, StartError,
};

use crate::cluster::storage;
use crate::replica_cluster::{ReplicaCluster, Sum, add, compacting_cluster, notices};

impl ReplicaCluster {
    /// Like `settle`, but returns these messages instead of delivering them.
    fn withhold(&mut self, is_withheld: impl Fn(&Message) -> bool) -> Vec<Message> {
        let mut withheld = Vec::new();
        loop {
            self.servers.iter_mut().for_each(Replica::poll);
            (1..=3).for_each(|id| self.collect(id));
            match self.network.pop_front() {
                Some(message) if is_withheld(&message) => withheld.push(message),
                Some(message) => self.deliver(message),
                None => return withheld,
            }
        }
    }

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
        self.ticks(&[1, 2, 3], 30);
        self.servers.iter().map(|server| server.machine().sum).collect()
    }
}

fn is_forward(message: &Message) -> bool {
    matches!(message.body, Body::Forward(_))
}

fn cluster() -> ReplicaCluster {
    ReplicaCluster::with(3, |config, _| config.announce_commits = false)
}

#[test]
fn a_replica_needs_a_boot_id() {
    let storage: MemStorage = storage(1, &[], 0);
    let started = Replica::new(Config::new(NodeId(1)), Limits::default(), storage, Vec::new(), Sum::default());
    assert_eq!(started.err(), Some(StartError::Config(ConfigError::NoBootId)));
}

#[test]
fn a_follower_replies_to_writes_without_waiting_for_a_tick() {
    let mut cluster = cluster();
    // Server 3 acknowledges each entry after the quorum.
    for (server, sums) in [(2, ["1", "3"]), (3, ["4", "6"])] {
        let requests = [1, 2].map(|command| cluster.submit(server, &[command]));
        cluster.settle();
        assert_eq!(requests.map(|request| cluster.reply(request)), sums);
    }
}

#[test]
fn a_leader_that_announces_commits_lets_all_followers_apply_without_a_tick() {
    for (announces, expected) in [(false, [1, 0, 0]), (true, [1, 1, 1])] {
        let mut cluster = cluster();
        if announces {
            cluster.servers = cluster.servers.drain(..).map(Replica::announcing_commits).collect();
        }
        cluster.submit(1, &[1]);
        cluster.settle();
        assert_eq!(cluster.servers.iter().map(|server| server.machine().sum).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn c8_lost_repeated_and_reordered_batches_apply_once_and_in_order() {
    let mut cluster = cluster();
    let ((first, early), (second, late)) = (cluster.forward(1), cluster.forward(10));
    let last_index = cluster.servers[0].status().last_index.0;
    cluster.deliver_all(&[&late, &early, &early]);
    assert_eq!((cluster.reply(first), cluster.outcomes.get(&second)), ("1".into(), None));
    assert_eq!((cluster.sums(), cluster.reply(second)), (vec![11; 3], "11".into()));
    cluster.deliver_all(&[&late, &early]);
    assert_eq!(cluster.servers[0].status().last_index.0, last_index + 2, "copies do not enter the log");
}

#[test]
fn a_slow_leader_receives_few_copies_of_a_burst() {
    let mut cluster = cluster();
    add(&mut cluster, 2, 1);
    let requests = [(); 7].map(|()| cluster.submit(2, &[1; 60]));
    let mut forwards = cluster.withhold(is_forward);
    assert_eq!(forwards.len(), 6, "the last batch is not full");
    for _ in 0..50 {
        cluster.servers.iter_mut().for_each(Replica::tick);
        forwards.extend(cluster.withhold(is_forward));
    }
    assert_eq!(forwards.len(), 6 + 3);
    cluster.deliver_all(&forwards.iter().collect::<Vec<_>>());
    assert_eq!((cluster.reply(requests[6]), cluster.sums()), ("8".into(), vec![8; 3]));
}

#[test]
fn a_batch_is_sent_again_at_the_next_tick_if_the_transport_has_lost_it() {
    let mut cluster = cluster();
    let (request, _) = cluster.forward(1);
    cluster.servers[1].unreachable(NodeId(1));
    cluster.ticks(&[2], 1);
    assert_eq!(cluster.reply(request), "1");
}

#[test]
fn c8_writes_survive_a_failover_whether_or_not_their_entry_does() {
    for is_replicated in [false, true] {
        let mut cluster = cluster();
        let (first, forward) = cluster.forward(1);
        cluster.deliver(forward);
        cluster.withhold(|message| match message.body {
            Body::AppendEntries(_) => !is_replicated,
            Body::AppendEntriesResponse(..) => true,
            _ => false,
        });
        cluster.cut = Some(1);
        let second = cluster.submit(2, &[10]);
        cluster.ticks(&[2, 3], 60);
        assert_eq!([first, second].map(|request| cluster.reply(request)), ["1", "11"]);
        cluster.cut = None;
        assert_eq!(cluster.sums(), [11; 3]);
    }
}

#[test]
fn c10_a_batch_of_an_earlier_start_never_applies_after_a_write_of_the_next() {
    for (is_first, sum) in [(true, 11), (false, 10)] {
        let mut cluster = cluster();
        let (_, old) = cluster.forward(1);
        cluster.restart(2, Limits::default());
        cluster.ticks(&[1], 3);
        let (request, new) = cluster.forward(10);
        cluster.deliver_all(&if is_first { [&old, &new, &old] } else { [&new, &old, &new] });
        assert_eq!((cluster.sums(), cluster.reply(request)), (vec![sum; 3], sum.to_string()));
    }
}

#[test]
fn c9_a_cancelled_write_is_taken_back_or_has_an_unknown_outcome() {
    let mut cluster = cluster();
    let (sent, delayed) = cluster.forward(1);
    let [unsent, kept] = [10, 100].map(|command| cluster.submit(2, &[command]));
    cluster.servers[1].cancel(|request| request != kept);
    cluster.settle();
    assert_eq!(cluster.outcomes[&sent], Outcome::Unknown);
    assert_eq!(cluster.outcomes[&unsent], Outcome::Refused(Refusal::Cancelled));
    assert_eq!(cluster.reply(kept), "100");
    cluster.deliver_all(&[&delayed]);
    assert_eq!(cluster.sums(), [100; 3]);
}

#[test]
fn writes_wait_for_a_leader_within_the_budget() {
    let mut cluster = cluster();
    cluster.cut = Some(2);
    cluster.ticks(&[2], 40);
    assert_eq!(cluster.servers[1].status().role, RoleName::PreCandidate);
    assert!(cluster.servers[1].has_room(usize::MAX), "nothing waits");
    let requests = [(); 4].map(|()| cluster.submit(2, &[1; 100]));
    cluster.settle();
    let server = &cluster.servers[1];
    assert_eq!((server.is_idle(), server.has_room(80), server.has_room(81)), (true, true, false));
    cluster.cut = None;
    assert_eq!((cluster.sums(), cluster.reply(requests[3])), (vec![4; 3], "4".into()));
}

#[test]
fn s7_a_snapshot_that_covers_a_batch_loses_its_reply_and_skips_its_copies() {
    let mut cluster = compacting_cluster();
    let (request, forward) = cluster.forward(100);
    cluster.cut = Some(2);
    cluster.deliver_all(&[&forward]);
    assert_eq!(add(&mut cluster, 1, 40), 140);
    cluster.cut = None;
    assert_eq!((cluster.sums(), &cluster.outcomes[&request]), (vec![140; 3], &Outcome::ReplyLost));
    cluster.restart(3, Limits::default());
    // The leader has no record of the batch in a new term. Server 3 has it only from its snapshot.
    for target in [2, 1] {
        cluster.servers[2 - target as usize].transfer_leadership(NodeId(target));
        cluster.ticks(&[1, 2, 3], 6);
    }
    let status = cluster.servers[0].status();
    cluster.deliver_all(&[&Message { term: status.term, ..forward }]);
    assert_eq!(cluster.servers[0].status().last_index, status.last_index.next());
    assert_eq!(cluster.sums(), [140; 3]);
}

#[test]
fn a_leader_drops_batches_of_other_terms_settings_and_senders() {
    let mut cluster = cluster();
    let (_, good) = cluster.forward(1);
    let last_index = cluster.servers[0].status().last_index;
    let Body::Forward(mut cut_off) = good.body.clone() else { panic!() };
    cut_off.payload.truncate(cut_off.payload.len() - 1);
    cluster.deliver_all(&[
        &Message { term: raft_core::Term(0), ..good.clone() },
        &Message { settings: 1, ..good.clone() },
        &Message { from: NodeId(3), ..good.clone() },
        &Message { body: Body::Forward(cut_off), ..good.clone() },
    ]);
    assert_eq!(cluster.servers[0].status().last_index, last_index);
    let warning = Notice::MessageDropped { from: NodeId(2), reason: PeerFault::Undecodable };
    assert!(notices(&mut cluster.servers[0]).contains(&warning));
    cluster.deliver_all(&[&good]);
    assert_eq!(cluster.servers[0].status().last_index, last_index.next());
}
