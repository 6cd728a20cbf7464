//! A call does not wait for the round trip of earlier calls, and a burst of calls still shares its messages.

use std::time::Duration;

use raft_core::Message;
use raft_core::message::Body;
use raft_core::replica::{Outcome, RequestId};

use crate::support::servers::Servers;

const INTERVAL: Duration = Duration::from_millis(1);
const IN_FLIGHT_MAX: usize = 256;

/// A kind of call, and the message that it causes.
#[derive(Clone, Copy)]
struct Kind {
    call: fn(&mut Servers) -> RequestId,
    server: u64,
    is_its_message: fn(&Message) -> bool,
    /// The number of messages that begin without a clock.
    untimed: usize,
}

const KINDS: [Kind; 3] = [
    Kind {
        call: |servers| servers.query(1),
        server: 1,
        is_its_message: |message| matches!(message.body, Body::Heartbeat(_)) && message.to.0 == 2,
        untimed: 1,
    },
    Kind {
        call: |servers| servers.query(2),
        server: 2,
        is_its_message: |message| matches!(message.body, Body::ReadIndex(_)),
        untimed: 1,
    },
    Kind {
        call: |servers| servers.submit(2, &[1]),
        server: 2,
        is_its_message: |message| matches!(message.body, Body::Forward(_)),
        untimed: 2,
    },
];

/// Server 2 has caught up, and server 3 is cut off.
fn cluster() -> Servers {
    let mut servers = Servers::plain_with(3, |_, limits| limits.max_queued_bytes = 1 << 20);
    servers.increment(2, 1);
    servers.cut = Some(3);
    servers
}

#[test]
fn calls_within_a_millisecond_share_the_next_message() {
    for Kind { call, server, is_its_message, untimed } in KINDS {
        let mut servers = cluster();
        let mut requests = Vec::new();
        let mut in_flight = Vec::new();
        for _ in 0..10 {
            requests.push(call(&mut servers));
            in_flight.extend(servers.withhold(is_its_message));
        }
        assert_eq!((in_flight.len(), servers[server].next_poll()), (untimed, Some(INTERVAL)));

        servers.now += INTERVAL / 4;
        assert_eq!(servers.withhold(is_its_message), []);
        servers.now += servers[server].next_poll().unwrap();
        in_flight.extend(servers.withhold(is_its_message));
        assert_eq!((in_flight.len(), servers[server].next_poll()), (untimed + 1, None));

        servers.in_flight.extend(in_flight);
        servers.settle();
        for request in requests {
            assert!(matches!(servers.outcomes[&request], Outcome::Applied { .. } | Outcome::Readable { .. }));
        }
    }
}

#[test]
fn later_calls_get_their_own_messages_up_to_a_limit() {
    for Kind { call, server, is_its_message, .. } in KINDS {
        let mut servers = cluster();
        let mut in_flight = 0;
        for calls in 1..=IN_FLIGHT_MAX + 10 {
            call(&mut servers);
            in_flight += servers.withhold(is_its_message).len();
            assert_eq!(in_flight, calls.min(IN_FLIGHT_MAX));
            servers.now += INTERVAL;
        }
        assert_eq!(servers[server].next_poll(), None, "only a response can help");
    }
}

#[test]
fn a_poll_without_waiting_reads_causes_no_step() {
    let mut servers = cluster();
    servers.now += INTERVAL;
    servers[1].storage_mut().steps.clear();
    servers.settle();
    assert_eq!(servers[1].storage_mut().steps.len(), 0);
}
