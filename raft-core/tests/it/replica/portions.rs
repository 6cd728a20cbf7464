//! A poll appends or forwards only a portion of many large commands, so that heartbeats can leave in between (fault P4).

use std::time::Duration;

use raft_core::message::Body;
use raft_core::replica::{Outcome, RequestId};

use crate::support::servers::{Servers, transfer};

/// Each command fills a batch, and two batches fill a portion.
const COMMAND_BYTES: usize = 1_000_000;

fn cluster() -> Servers {
    let mut servers = Servers::plain_with(3, |_, limits| *limits = Default::default());
    servers.increment(2, 1);
    servers
}

impl Servers {
    fn submit_large(&mut self, on: u64, count: usize) -> Vec<RequestId> {
        (0..count).map(|_| self.submit(on, &vec![1; COMMAND_BYTES])).collect()
    }

    /// Polls a server once, and returns the number of entries that it appends.
    fn append_once(&mut self, id: u64) -> u64 {
        let before = self[id].status().last_index.0;
        self[id].poll();
        self[id].status().last_index.0 - before
    }

    #[track_caller]
    fn assert_applied(&mut self, requests: &[RequestId]) {
        for request in requests {
            assert!(matches!(self.outcome(*request), Outcome::Applied { .. }));
        }
    }
}

#[test]
fn p4_a_leader_appends_a_backlog_in_several_polls() {
    let mut servers = cluster();
    let requests = servers.submit_large(1, 5);
    let polls = [(); 3].map(|()| (servers.append_once(1), servers[1].next_poll()));
    assert_eq!(polls, [(2, Some(Duration::ZERO)), (2, Some(Duration::ZERO)), (1, None)]);
    servers.assert_applied(&requests);
}

#[test]
fn only_a_backlog_that_can_continue_needs_a_poll_at_once() {
    let mut servers = cluster();
    servers.submit(1, &[1]);
    assert_eq!(servers[1].next_poll(), None, "no poll has left this command");

    servers.submit_large(1, 5);
    servers[1].poll();
    assert_eq!(servers[1].next_poll(), Some(Duration::ZERO));
    servers[1].storage_mut().is_full = true;
    assert_eq!(servers[1].next_poll(), None, "the caller would poll in a busy loop");
}

#[test]
fn only_a_backlog_does_not_wait_for_a_slow_disk() {
    let mut servers = cluster();
    servers[1].storage_mut().hangs = true;
    servers.submit(1, &[1]);
    assert_eq!(servers.append_once(1), 1);

    servers.submit_large(1, 2);
    assert_eq!(servers.append_once(1), 0, "group commit");
    servers.submit_large(1, 3);
    assert_eq!([(); 3].map(|()| servers.append_once(1)), [2, 2, 1]);
    servers.submit(1, &[1]);
    assert_eq!(servers.append_once(1), 0, "group commit again");
}

#[test]
fn forwarded_batches_and_those_of_the_leader_do_not_starve_each_other() {
    let mut servers = cluster();
    let mut requests = servers.submit_large(2, 6);
    servers[2].poll();
    assert_eq!(servers[2].transport_mut().len(), 2, "a follower also sends a portion per poll");
    // The last batch waits for further commands.
    for forward in servers.withhold(|message| matches!(message.body, Body::Forward(_))) {
        servers.deliver(forward);
    }
    requests.extend(servers.submit_large(1, 3));
    assert_eq!([(); 3].map(|()| servers.append_once(1)), [2 + 2, 2 + 1, 1]);
    servers.assert_applied(&requests);
}

#[test]
fn c8_a_new_leader_appends_all_batches_that_it_had_forwarded() {
    let mut servers = cluster();
    servers.is_lost = |message| matches!(message.body, Body::Forward(_));
    let requests = servers.submit_large(2, 5);
    servers.settle();
    assert_eq!(servers.undelivered.len(), 4, "more than a portion");
    assert_eq!(servers.call(1, transfer(Some(2))), Outcome::Done);
    servers.assert_applied(&requests);
}
