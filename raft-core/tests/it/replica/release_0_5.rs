//! The openings with which release 0.5.0 begins its exchanges. `rejoin.rs` tests the promotion that its leaders need.

use raft_core::config::SharedSettings;
use raft_core::error::StorageError;
use raft_core::internals::OpeningGreeting;
use raft_core::message::Body;
use raft_core::storage::{Incarnation, LineageId};
use raft_core::{Event, Message, NodeId};
use raft_typed::codec;

use crate::support::founders::with_data;
use crate::support::messages::message;
use crate::support::servers::Servers;

const MARK: u64 = 29;

#[test]
fn an_opening_greeting_gets_a_complete_one_that_asks_back_even_from_a_halted_server() {
    for is_halted in [false, true] {
        let mut cluster = with_data();
        if is_halted {
            cluster.step(1, Event::WriteFailed(StorageError::Io { what: "gone".into() }));
        }
        cluster.network.clear();
        cluster
            .step(1, Message { settings: MARK, ..message(3, 1, 0, Body::OpeningGreeting(sample_greeting().into())) });
        let [Message { body: Body::Greeting(response), .. }] = &cluster.network[..] else {
            panic!("{:?}", cluster.network)
        };
        assert_eq!((response.is_response, response.is_empty, response.receiver), (false, false, Some(Incarnation(3))));
    }
}

#[test]
fn a_marked_question_about_versions_gets_a_question_about_the_clock() {
    let mut servers = Servers::new();
    // No contact, the versions from 1 to 1, and the variant `AskVersions`.
    let ask_versions = codec::decode(&codec::encode(&(0_u8, 1_u32, 1_u32, 3_u32))).unwrap();
    servers.sent.clear();
    servers.deliver(Message { settings: MARK, ..message(3, 1, 0, Body::Cluster(ask_versions)) });
    servers.settle();
    let first = &servers.sent[0];
    assert!(first.to == NodeId(3) && first.to_string().contains("clock?"), "{first}");
}

fn sample_greeting() -> OpeningGreeting {
    let mut settings = SharedSettings::default();
    settings.set("a", "b");
    let initial_members = vec![NodeId(1), NodeId(2)];
    OpeningGreeting { is_response: false, is_empty: true, initial_members, receiver: Some(Incarnation(9)), settings }
}

#[test]
fn an_opening_greeting_has_the_bytes_of_release_0_5_0() {
    let greeting = Message {
        lineage: LineageId(5),
        settings: 6,
        from_incarnation: Incarnation(7),
        to_incarnation: Incarnation(8),
        ..message(1, 2, 0, Body::OpeningGreeting(Box::new(sample_greeting())))
    };
    let expected = [
        "01000000 02000000 0000000000000000", // From, to, term.
        "0500000000000000 0600000000000000 0700000000000000 0800000000000000", // Lineage, settings, disks.
        "0e000000 00 01",                     // Variant, is_response, is_empty.
        "0200000000000000 01000000 02000000", // Initial members.
        "01 0900000000000000",                // Receiver.
        "0100000000000000 0100000000000000 61 0100000000000000 62", // Settings.
    ];
    let bytes = codec::encode(&greeting);
    assert_eq!(bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>(), expected.concat().replace(' ', ""));
    assert_eq!(codec::decode(&bytes), Ok(greeting));

    // The later variants keep their numbers too.
    assert_eq!(codec::encode(&Body::Receiving), [19, 0, 0, 0]);
}
