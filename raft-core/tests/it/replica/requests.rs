//! Replicas: each request gets exactly one reply with the right outcome.

use std::collections::BTreeMap;

use proptest::prelude::*;
use raft_core::config::MembershipChange;
use raft_core::error::Refusal;
use raft_core::message::Body;
use raft_core::replica::{ClusterRequest, Input, Outcome, RequestId};
use raft_core::status::{Notice, ProgressState, ReadKind, RoleName};
use raft_core::{LogIndex, Message, NodeId, StateMachine, Term};

use crate::support::fewer_cases;
use crate::support::servers::{Servers, poll_and_run, transfer};

#[test]
fn commands_that_arrive_together_share_an_entry() {
    let mut servers = Servers::plain(3);
    let requests: Vec<RequestId> = (1..=5).map(|n| servers.submit(1, &[n])).collect();
    servers.settle();
    let replies: Vec<String> = requests.iter().map(|request| servers.reply(*request)).collect();
    assert_eq!(replies, ["1", "3", "6", "10", "15"]);
    let positions: Vec<(u64, u32)> = requests
        .iter()
        .map(|request| match &servers.outcomes[request] {
            Outcome::Applied { position, .. } => (position.index.0, position.number),
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(positions, [(2, 0), (2, 1), (2, 2), (2, 3), (2, 4)]);
    assert_eq!(servers[1].status().last_index, LogIndex(2), "the no-op and one batch");
}

#[test]
fn commands_are_queued_while_the_disk_is_busy() {
    let mut servers = Servers::plain(1);
    servers[1].storage_mut().hangs = true;
    let first = servers.submit(1, &[1]);
    servers.settle();
    let rest: Vec<RequestId> = (0..3).map(|_| servers.submit(1, &[1])).collect();
    servers.settle();
    assert_eq!(servers[1].queued_commands().count(), 3, "the disk is writing the first command");
    assert!(servers.outcomes.is_empty());
    servers[1].storage_mut().hangs = false;
    servers.settle();
    assert_eq!(servers.reply(first), "1");
    assert_eq!(servers.reply(rest[2]), "4");
    assert_eq!(servers[1].status().last_index, LogIndex(3));
}

#[test]
fn a_query_sees_all_writes_that_were_answered_before_it() {
    let mut servers = Servers::plain(3);
    let write = servers.submit(1, &[7]);
    servers.settle();
    assert_eq!(servers.reply(write), "7");
    let read = servers.query(1);
    servers.settle();
    assert_eq!(servers.reply(read), "7");
}

#[test]
fn a_confirmed_read_is_refused_if_the_server_halts_before_the_reply_is_taken() {
    let mut servers = Servers::plain(1);
    servers.increment(1, 1);
    let [_, second] = [(); 2].map(|()| servers.query(1));
    servers[1].poll();
    let first = servers[1].next_reply().unwrap();
    assert_eq!(first.outcome, Outcome::Readable { index: LogIndex(2), kind: ReadKind::Quorum });
    servers[1].storage_mut().fail = true;
    servers.write(1, &[1]);
    assert_eq!(servers.outcomes[&second], Outcome::Refused(Refusal::Halted));
}

#[test]
fn a_halt_does_not_revoke_the_reply_to_a_write() {
    let mut servers = Servers::plain(1);
    let write = servers.submit(1, &[7]);
    poll_and_run(&mut servers[1]);
    servers[1].storage_mut().fail = true;
    servers.write(1, &[1]);
    assert_eq!((servers[1].is_halted(), servers.reply(write).as_str()), (true, "7"));
}

#[test]
fn requests_above_a_limit_are_refused_with_a_reason() {
    let mut servers = Servers::plain(3);
    let large = servers.submit(1, &[0; 101]);
    servers[1].storage_mut().hangs = true;
    let many: Vec<RequestId> = (0..8).map(|_| servers.submit(1, &[1; 60])).collect();
    servers.settle();
    assert_eq!(servers.outcomes[&large], Outcome::Refused(Refusal::TooLarge { limit: 100 }));
    assert_eq!(servers.outcomes[&many[7]], Outcome::Refused(Refusal::Overloaded));
    servers[1].storage_mut().hangs = false;
    servers.settle();
    assert_eq!(servers.reply(many[6]), "7");
    assert_eq!(servers[1].status().last_index, LogIndex(8), "batches of at most 64 bytes");
}

#[test]
fn requests_that_reach_a_limit_exactly_are_accepted() {
    let mut servers = Servers::plain(1);
    servers[1].storage_mut().hangs = true;
    // A command costs its size plus four bytes, and the queue is limited to 500 bytes.
    let largest = servers.submit(1, &[1; 100]);
    let four: Vec<RequestId> = (0..4).map(|_| servers.submit(1, &[1; 95])).collect();
    let over = servers.submit(1, &[]);
    assert_eq!(servers[1].queued_commands().map(|command| command.len() + 4).sum::<usize>(), 500);
    servers.settle();
    assert_eq!(servers.outcomes.get(&over), Some(&Outcome::Refused(Refusal::Overloaded)));
    servers[1].storage_mut().hangs = false;
    servers.settle();
    assert_eq!((servers.reply(largest), servers.reply(four[3])), ("1".to_owned(), "5".to_owned()));
}

#[test]
fn operator_requests_reach_the_node() {
    let mut servers = Servers::plain(3);
    servers.run(5);
    let state = |servers: &Servers, peer: u64| {
        let followers = servers[1].status().followers;
        followers.into_iter().find(|(id, _)| *id == NodeId(peer)).map(|(_, progress)| progress.state())
    };
    assert_eq!(state(&servers, 2), Some(ProgressState::Replicate));
    servers[1].accept(Input::Unreachable(NodeId(2)));
    assert_eq!(state(&servers, 2), Some(ProgressState::Probe));
    servers.settle();
    servers.request(1, transfer(Some(2)));
    servers.settle();
    let roles = |servers: &Servers| servers.running.values().map(|server| server.status().role).collect::<Vec<_>>();
    assert_eq!(roles(&servers), [RoleName::Follower, RoleName::Leader, RoleName::Follower]);
    servers.request(2, transfer(None));
    servers.settle();
    assert_eq!(roles(&servers)[1], RoleName::Follower);
    let leader = servers.leader();
    let voters = vec![NodeId(leader), NodeId(2)];
    let change = MembershipChange { voters, learners: vec![], catch_up: false, addresses: vec![] };
    servers.request(leader, ClusterRequest::SetMembers(change.clone()));
    servers.settle();
    assert_eq!(servers[leader].status().configuration.voters(), change.configuration().voters());
}

#[test]
fn a_replica_is_idle_when_all_writes_are_durable() {
    let mut servers = Servers::plain(1);
    assert!(servers[1].is_idle());
    servers.submit(1, &[1]);
    assert!(!servers[1].is_idle(), "the command is queued");
    servers[1].storage_mut().hangs = true;
    servers.settle();
    assert_eq!(servers[1].queued_commands().count(), 0);
    assert!(!servers[1].is_idle(), "the command is being written");
    servers[1].storage_mut().hangs = false;
    servers.settle();
    assert!(servers[1].is_idle());
}

#[test]
fn the_last_hundred_notices_are_kept() {
    let mut servers = Servers::plain(1);
    servers.take_notices(1);
    for from in 2..200 {
        servers[1].receive(Message::new(NodeId(from), NodeId(1), Term(u64::MAX), Body::TimeoutNow));
    }
    let notices = servers.take_notices(1);
    assert_eq!(notices.len(), 100);
    assert!(matches!(notices.first(), Some(Notice::MessageDropped { from: NodeId(100), .. })), "{notices:?}");
}

#[test]
fn waiting_queries_are_limited() {
    const READS_MAX: usize = 16_384;
    let query_one_by_one = |servers: &mut Servers| {
        let query = |_| {
            let request = servers.query(1);
            servers[1].poll();
            request
        };
        Vec::from_iter((0..=READS_MAX).map(query))
    };
    let mut servers = Servers::plain(3);
    // The leader is isolated, so no query is confirmed.
    servers.cut = Some(1);
    let many = query_one_by_one(&mut servers);
    servers.settle();
    let answered: Vec<_> = many.iter().filter_map(|request| servers.outcomes.get(request)).collect();
    assert_eq!(answered, [&Outcome::Refused(Refusal::Overloaded)]);
    assert_eq!(servers.outcomes[&many[READS_MAX]], Outcome::Refused(Refusal::Overloaded));
    // Failed and answered queries no longer count.
    servers.run_only(&[1], 15);
    assert!(matches!(servers.outcomes[&many[0]], Outcome::Refused(Refusal::LeadershipLost)));
    let last = servers.query(1);
    servers.settle();
    assert_eq!(servers.outcomes[&last], Outcome::Refused(Refusal::NotLeader { leader: None }));
    let mut servers = Servers::plain(1);
    let many = query_one_by_one(&mut servers);
    servers.settle();
    assert_eq!(servers.reply(many[READS_MAX]), "0");
}

#[test]
fn a_deposed_leader_forwards_its_writes_to_the_next() {
    let mut servers = Servers::plain(3);
    servers.cut = Some(1);
    let lost = servers.submit(1, &[100]);
    servers.settle();
    servers.run_only(&[2, 3], 60);
    let leader = (2..=3).find(|id| servers[*id].status().role == RoleName::Leader).unwrap();
    let kept = servers.submit(leader, &[5]);
    servers.settle();
    assert_eq!(servers.reply(kept), "5");
    assert!(!servers.outcomes.contains_key(&lost));
    servers.cut = None;
    servers.run(10);
    assert_eq!(servers.reply(lost), "105");
    assert_eq!(servers[1].machine().unwrap().digest(), servers[2].machine().unwrap().digest());
}

#[test]
fn a_failing_disk_halts_the_replica_and_all_requests_are_answered() {
    let mut servers = Servers::plain(3);
    servers[1].storage_mut().fail = true;
    let write = servers.submit(1, &[1]);
    let read = servers.query(1);
    servers.settle();
    assert!(servers[1].is_halted());
    assert_eq!(servers.outcomes[&write], Outcome::Unknown);
    assert!(servers.outcomes.contains_key(&read));
    let late = servers.submit(1, &[1]);
    servers.settle();
    assert_eq!(servers.outcomes[&late], Outcome::Refused(Refusal::Halted));
    servers.run_only(&[2, 3], 60);
    assert!((2..=3).any(|id| servers[id].status().role == RoleName::Leader), "the other replicas elect a leader");
}

/// The write itself has succeeded, and its sync fails later.
#[test]
fn d3_a_failed_sync_halts_the_replica_and_all_requests_are_answered() {
    let mut servers = Servers::plain(3);
    servers[1].storage_mut().hangs = true;
    let write = servers.submit(1, &[1]);
    servers[1].poll();
    let behind = servers.submit(1, &[1]);
    servers[1].storage_mut().poisoned = true;
    servers.settle();
    assert!(servers[1].is_halted());
    assert_eq!(servers.outcomes[&write], Outcome::Unknown);
    assert_eq!(servers.outcomes[&behind], Outcome::Refused(Refusal::Halted));
}

#[test]
fn a_restarted_server_applies_its_log_again() {
    let mut servers = Servers::plain(1);
    servers.submit(1, &[3]);
    servers.submit(1, &[4]);
    servers.settle();
    servers.restart(1);
    servers[1].campaign();
    let read = servers.query(1);
    servers.settle();
    assert!(matches!(servers.outcomes[&read], Outcome::Refused(_)), "the replica is not the leader yet");
    let read = servers.query(1);
    servers.settle();
    assert_eq!(servers.reply(read), "7");
}

#[derive(Clone, Debug)]
enum Op {
    Submit { server: u64, command: u8 },
    Cancel { server: u64, every: u64 },
    Query { server: u64 },
    Tick { server: u64, times: u32 },
    Deliver { at: usize },
    Lose { at: usize },
    Hang { server: u64, hangs: bool },
    Fail { server: u64 },
    Campaign { server: u64 },
    Poll { server: u64 },
}

fn op() -> impl Strategy<Value = Op> {
    let server = || 1_u64..=3;
    prop_oneof![
        8 => (server(), 1_u8..4).prop_map(|(server, command)| Op::Submit { server, command }),
        2 => (server(), 1_u64..4).prop_map(|(server, every)| Op::Cancel { server, every }),
        4 => server().prop_map(|server| Op::Query { server }),
        8 => (server(), 1_u32..8).prop_map(|(server, times)| Op::Tick { server, times }),
        30 => any::<usize>().prop_map(|at| Op::Deliver { at }),
        2 => any::<usize>().prop_map(|at| Op::Lose { at }),
        4 => (server(), any::<bool>()).prop_map(|(server, hangs)| Op::Hang { server, hangs }),
        1 => Just(Op::Fail { server: 3 }),
        2 => server().prop_map(|server| Op::Campaign { server }),
        12 => server().prop_map(|server| Op::Poll { server }),
    ]
}

impl Servers {
    fn perform(&mut self, op: &Op) {
        let in_flight = self.in_flight.len();
        match *op {
            Op::Submit { server, command } => drop(self.submit(server, &[command])),
            Op::Cancel { server, every } => self[server].cancel(|request| request.0 % every == 0),
            Op::Query { server } => drop(self.query(server)),
            Op::Tick { server, times } => (0..times).for_each(|_| self[server].tick()),
            Op::Deliver { at } if in_flight > 0 => {
                let message = self.in_flight.remove(at % in_flight).unwrap();
                self.deliver(message);
            }
            Op::Lose { at } if in_flight > 0 => drop(self.in_flight.remove(at % in_flight)),
            Op::Hang { server, hangs } => self[server].storage_mut().hangs = hangs,
            Op::Fail { server } => self[server].storage_mut().fail = true,
            Op::Campaign { server } => self[server].campaign(),
            Op::Poll { server } => poll_and_run(&mut self[server]),
            Op::Deliver { .. } | Op::Lose { .. } => {}
        }
        self.collect();
    }
}

proptest! {
    #![proptest_config(fewer_cases(4))]

    /// Every applied command is in the sum exactly once, and no refused command is.
    #[test]
    fn every_request_is_answered_exactly_once_and_correctly(ops in prop::collection::vec(op(), 1..250)) {
        let mut servers = Servers::plain(3);
        let first_request = servers.counter + 1;
        let mut commands = BTreeMap::new();
        for op in &ops {
            servers.perform(op);
            if let Op::Submit { command, .. } = op {
                commands.insert(RequestId(servers.counter), u64::from(*command));
            }
        }
        for server in servers.running.values_mut() {
            server.storage_mut().hangs = false;
        }
        servers.settle();
        servers.run(90);
        let requests: Vec<RequestId> = (first_request..=servers.counter).map(RequestId).collect();
        prop_assert!(requests.iter().all(|request| servers.outcomes.contains_key(request)), "{:?}", servers.outcomes);
        let (mut applied, mut unknown) = (0, 0);
        for (request, command) in &commands {
            match &servers.outcomes[request] {
                Outcome::Applied { .. } => applied += command,
                Outcome::Unknown => unknown += command,
                _ => {}
            }
        }
        let sum = servers[1].machine().unwrap().sum;
        prop_assert_eq!(sum, servers[2].machine().unwrap().sum);
        prop_assert!((applied..=applied + unknown).contains(&sum), "{} of {}..{}", sum, applied, applied + unknown);
    }
}
