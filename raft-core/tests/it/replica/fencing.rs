//! Writes that apply only in the term of their leader.

use raft_core::Term;
use raft_core::error::Refusal;
use raft_core::message::Body;
use raft_core::replica::{Operation, Outcome, RequestId};

use crate::support::servers::Servers;

const LOST: Outcome = Outcome::Refused(Refusal::LeadershipLost);

fn submit(servers: &mut Servers, on: u64, amount: u8, term: Term) -> RequestId {
    let request = servers.next_request();
    servers[on].begin(request, Operation::Write { command: &[amount], term: Some(term) });
    servers.settle();
    request
}

fn sums(servers: &mut Servers) -> [u64; 3] {
    servers.converge();
    [1, 2, 3].map(|id| servers[id].machine().unwrap().sum)
}

#[test]
fn a_fenced_write_is_accepted_only_by_the_leader_of_its_term() {
    let mut servers = Servers::new();
    let term = servers[1].status().term;
    let requests = [(2, term), (1, Term(term.0 + 1)), (1, term)].map(|(on, term)| submit(&mut servers, on, 1, term));
    let outcomes = requests.map(|request| servers.outcome(request));
    assert!(
        matches!(outcomes, [LOST, LOST, Outcome::Applied { position, .. }] if position.term == term),
        "{outcomes:?}"
    );
    assert_eq!(sums(&mut servers), [1; 3]);
}

#[test]
fn the_fenced_write_of_a_deposed_leader_fails_and_its_other_writes_apply() {
    let mut servers = Servers::new();
    let term = servers[1].status().term;
    servers.is_lost = |message| message.from.0 == 1 || message.to.0 == 1;
    let before = servers.submit(1, &[1]);
    let fenced = submit(&mut servers, 1, 10, term);
    let after = servers.submit(1, &[1]);
    assert!(matches!(servers.write(2, &[100]), Outcome::Applied { .. }));
    servers.is_lost = |_| false;
    let outcomes = [before, fenced, after].map(|request| servers.outcome(request));
    assert!(matches!(outcomes, [Outcome::Applied { .. }, LOST, Outcome::Applied { .. }]), "{outcomes:?}");
    assert_eq!(sums(&mut servers), [102; 3]);
}

#[test]
fn a_fenced_write_applies_if_the_next_leader_commits_its_entry() {
    let mut servers = Servers::new();
    let term = servers[1].status().term;
    servers.is_lost = |message| matches!(message.body, Body::AppendEntriesResponse(..));
    let fenced = submit(&mut servers, 1, 10, term);
    servers.is_lost = |message| message.from.0 == 1 || message.to.0 == 1;
    servers.write(2, &[100]);
    servers.is_lost = |_| false;
    assert!(matches!(servers.outcome(fenced), Outcome::Applied { reply, .. } if reply == "10"));
    assert_eq!(sums(&mut servers), [110; 3]);
}

#[test]
fn a_fenced_write_that_a_snapshot_covers_is_not_reported_as_applied() {
    let mut servers = Servers::stopped(|_| crate::support::sum::Sum::default());
    servers.configure = Box::new(|config, _| config.tail_entries = 0);
    let mut servers = servers.started();
    let term = servers[1].status().term;
    servers.is_lost = |message| matches!(message.body, Body::AppendEntriesResponse(..));
    let fenced = submit(&mut servers, 1, 10, term);
    let plain = servers.submit(1, &[1]);
    servers.settle();
    servers.is_lost = |message| message.from.0 == 1 || message.to.0 == 1;
    servers.write(2, &[100]);
    servers.run(5);
    [2, 3].into_iter().for_each(|id| servers[id].create_snapshot());
    servers.settle();
    servers.is_lost = |_| false;
    assert_eq!([fenced, plain].map(|request| servers.outcome(request)), [Outcome::Unknown, Outcome::ReplyLost]);
}
