//! Invalid and malicious messages of peers. No message causes a panic or violates the node's invariants, which debug
//! builds check after each step.

use std::collections::VecDeque;

use bytes::Bytes;
use proptest::prelude::*;
use raft_core::config::{MembershipChange, SharedSettings};
use raft_core::error::InitRefusal;
use raft_core::internals::{EmptyServer, Greeting, Proposal, StateDigest, StateReport, StateSource};
use raft_core::message::{
    AppendEntries, AppendEntriesResponse, Body, Heartbeat, HeartbeatResponse, InstallSnapshotResponse, PreVote,
    PreVoteResponse, ReadId, RequestVote, RequestVoteResponse,
};
use raft_core::storage::{HardState, Incarnation, LineageId, SnapshotChunk, SnapshotMeta};
use raft_core::{
    Action, Config, Configuration, Digest, Entry, Event, LogIndex, Message, Node, NodeId, Payload, Storage, Term,
};
use raft_suite::internals::BufferedStorage;
use raft_typed::codec;

use crate::support::cluster::storage_on;

fn index() -> impl Strategy<Value = LogIndex> {
    prop_oneof![20 => 0_u64..9, 1 => Just(u64::MAX), 1 => Just(u64::MAX - 1)].prop_map(LogIndex)
}

fn term() -> impl Strategy<Value = Term> {
    prop_oneof![20 => 0_u64..6, 1 => Just(u64::MAX), 1 => Just(u64::MAX - 1)].prop_map(Term)
}

fn digest() -> impl Strategy<Value = Option<Digest>> {
    prop::option::of((0_u8..3).prop_map(|byte| Digest([byte; 32])))
}

fn configuration() -> impl Strategy<Value = Configuration> {
    let ids = || prop::collection::vec((0_u64..5).prop_map(NodeId), 0..4);
    let incarnations = prop::collection::vec((0_u64..5, incarnation()), 0..4);
    (ids(), ids(), ids(), incarnations).prop_map(|(voters, outgoing, learners, incarnations)| {
        let members = Configuration::joint(voters, outgoing, learners);
        incarnations
            .into_iter()
            .fold(members, |members, (id, incarnation)| members.with_incarnation(NodeId(id), incarnation))
    })
}

fn payload() -> impl Strategy<Value = Payload> {
    prop_oneof![
        Just(Payload::Noop),
        Just(Payload::Command(Bytes::from_static(b"x"))),
        configuration().prop_map(|configuration| Payload::Configuration(configuration.to_bytes().into())),
        prop::collection::vec(any::<u8>(), 0..9).prop_map(|bytes| Payload::Configuration(bytes.into())),
    ]
}

/// Mostly consecutive entries, as a correct peer sends them.
fn entry_list() -> impl Strategy<Value = Vec<Entry>> {
    let entry = (index(), term(), payload()).prop_map(|(index, term, payload)| Entry { index, term, payload });
    let consecutive =
        (0_u64..6, 0_u64..4, prop::collection::vec(payload(), 0..4)).prop_map(|(prev, term, payloads)| {
            let entry = |(payload, index)| Entry { index: LogIndex(index), term: Term(term), payload };
            payloads.into_iter().zip(prev + 1..).map(entry).collect()
        });
    prop_oneof![3 => consecutive, 1 => prop::collection::vec(entry, 0..4)]
}

fn append() -> impl Strategy<Value = Body> {
    (index(), term(), digest(), index(), entry_list()).prop_map(
        |(prev, prev_log_term, hash, leader_commit, entries)| {
            let before = entries.first().map_or(prev, |entry| LogIndex(entry.index.0.saturating_sub(1)));
            Body::AppendEntries(AppendEntries {
                prev_log_index: before,
                prev_log_term,
                prev_log_hash: hash.map(Into::into),
                leader_commit,
                entries: entries.into(),
            })
        },
    )
}

fn chunk() -> impl Strategy<Value = Body> {
    let meta = (index(), term(), digest(), configuration(), digest());
    (meta, prop_oneof![0_u64..9, Just(u64::MAX)], prop::collection::vec(any::<u8>(), 0..4), any::<bool>()).prop_map(
        |((last_included_index, last_included_term, digest, configuration, state), offset, data, done)| {
            let meta = SnapshotMeta {
                last_included_index,
                last_included_term,
                digest,
                configuration,
                state,
                apply_state: Default::default(),
            };
            Body::InstallSnapshot(SnapshotChunk { meta, offset, data: data.into(), done }.into())
        },
    )
}

fn append_response() -> impl Strategy<Value = AppendEntriesResponse> {
    prop_oneof![
        index().prop_map(|match_index| AppendEntriesResponse::Accepted { match_index }),
        (index(), index(), term()).prop_map(|(prev_log_index, hint_index, hint_term)| {
            AppendEntriesResponse::Rejected { prev_log_index, hint_index, hint_term }
        }),
        index().prop_map(|prev_log_index| AppendEntriesResponse::Diverged { prev_log_index }),
        index().prop_map(|last_log_index| AppendEntriesResponse::EntriesLost { last_log_index }),
        index().prop_map(|last_included_index| AppendEntriesResponse::SnapshotRejected { last_included_index }),
    ]
}

/// The server itself has incarnation 1.
fn incarnation() -> impl Strategy<Value = Incarnation> {
    (0_u64..3).prop_map(Incarnation)
}

fn install_response() -> impl Strategy<Value = InstallSnapshotResponse> {
    (index(), 0_u64..9, any::<u64>()).prop_map(|(last_included_index, offset, next_offset)| InstallSnapshotResponse {
        last_included_index,
        offset,
        next_offset,
    })
}

fn state_report() -> impl Strategy<Value = StateReport> {
    let source = prop::sample::select(&[StateSource::Live, StateSource::Replayed, StateSource::Restored][..]);
    (index(), 0_u8..3, source, any::<bool>()).prop_map(|(index, state, source, is_disputed)| {
        let digest = StateDigest { index, state: Digest([state; 32]) };
        StateReport { digest, source, is_disputed }
    })
}

fn body() -> impl Strategy<Value = Body> {
    prop_oneof![
        1 => (term(), index(), term()).prop_map(|(next_term, last_log_index, last_log_term)| {
            Body::PreVote(PreVote { next_term, last_log_index, last_log_term })
        }),
        1 => (term(), any::<bool>()).prop_map(|(next_term, vote_granted)| {
            Body::PreVoteResponse(PreVoteResponse { next_term, vote_granted })
        }),
        1 => (index(), term(), any::<bool>()).prop_map(|(last_log_index, last_log_term, leadership_transfer)| {
            Body::RequestVote(RequestVote { last_log_index, last_log_term, leadership_transfer })
        }),
        1 => any::<bool>().prop_map(|vote_granted| {
            Body::RequestVoteResponse(RequestVoteResponse { vote_granted })
        }),
        4 => append(),
        4 => append_response().prop_map(Body::AppendEntriesResponse),
        1 => (index(), any::<u64>()).prop_map(|(leader_commit, round)| Body::Heartbeat(Heartbeat { leader_commit, round })),
        1 => any::<u64>().prop_map(|round| {
            Body::HeartbeatResponse(HeartbeatResponse { round, is_watched: true })
        }),
        3 => chunk(),
        1 => install_response().prop_map(Body::InstallSnapshotResponse),
        1 => Just(Body::TimeoutNow),
        2 => state_report().prop_map(|report| Body::StateDigest(report.into())),
    ]
}

fn message() -> impl Strategy<Value = Event> {
    (
        0_u64..5,
        prop_oneof![9 => Just(1_u64), 1 => 0_u64..5],
        term(),
        body(),
        incarnation(),
        prop_oneof![9 => Just(Incarnation::UNKNOWN), 1 => incarnation()],
    )
        .prop_map(|(from, to, term, body, from_incarnation, to_incarnation)| {
            Event::Message(Message {
                from_incarnation,
                to_incarnation,
                ..Message::new(NodeId(from), NodeId(to), term, body)
            })
        })
}

/// Mostly the servers 1 to 3 with the disks 1 to 3. A peer chooses every field, so this decodes them like a transport.
fn proposal() -> impl Strategy<Value = Option<Proposal>> {
    let disks = |members: Configuration, id: u64| members.with_incarnation(NodeId(id), Incarnation(id));
    let plausible = (1..=3).fold(Configuration::new([1, 2, 3].map(NodeId)), disks);
    let members = prop_oneof![
        2 => Just(plausible.clone()),
        1 => Just(plausible.clone().with_incarnation(NodeId(2), Incarnation(2).vacated())),
        1 => Just(plausible.with_address(NodeId(2), "x".repeat(70_000))),
        3 => configuration(),
    ];
    let promised = prop_oneof![0_u64..5, Just(u64::MAX)];
    (members, 0_u32..3, promised).prop_map(|fields| codec::decode(&codec::encode(&fields)).ok())
}

fn report(from: u64) -> impl Strategy<Value = Result<EmptyServer, InitRefusal>> {
    let id = prop_oneof![9 => Just(from), 1 => 0_u64..5];
    let listed = prop_oneof![3 => Just(vec![1, 2, 3]), 1 => prop::collection::vec(0_u64..5, 0..4)];
    (id, 0_u64..4, 0_u64..2, 0_u64..2, any::<bool>(), listed).prop_map(
        |(id, disk, term, lineage, has_joined, listed)| {
            let stored =
                HardState { current_term: Term(term), voted_for: None, lineage: LineageId(lineage), has_joined };
            EmptyServer::new(NodeId(id), Incarnation(disk), stored, listed.into_iter().map(NodeId).collect())
        },
    )
}

fn greeting() -> impl Strategy<Value = Event> {
    let sender = (0_u64..5).prop_flat_map(|from| (Just(from), report(from)));
    let lineage = prop_oneof![9 => Just(0_u64), 1 => 1_u64..3];
    (sender, lineage, any::<(bool, bool)>(), prop::option::of(incarnation()), (term(), index()), proposal()).prop_map(
        |((from, report), lineage, (is_response, is_empty), receiver, committed, proposal)| {
            let mut settings = SharedSettings::default();
            settings.set("incarnations", "on");
            let initial_state_hash = 0;
            let greeting =
                Greeting { is_response, is_empty, receiver, settings, committed, report, initial_state_hash, proposal };
            let message = Message::new(NodeId(from), NodeId(1), Term(0), Body::Greeting(Box::new(greeting)));
            Event::Message(Message { lineage: LineageId(lineage), from_incarnation: Incarnation(from), ..message })
        },
    )
}

fn event() -> impl Strategy<Value = Event> {
    let change = (0_u32..32, any::<bool>()).prop_map(|(mask, catch_up)| {
        let voters = (0..5).filter(|id| mask & (1 << id) != 0).map(NodeId).collect();
        Event::ChangeMembership(MembershipChange { voters, learners: Vec::new(), catch_up, addresses: Vec::new() })
    });
    prop_oneof![
        12 => message(),
        2 => Just(Event::Tick),
        1 => Just(Event::Campaign),
        1 => Just(Event::Propose(vec![Bytes::from_static(b"y")])),
        1 => (0_u64..9).prop_map(|read| Event::Read(ReadId(read))),
        1 => state_report().prop_map(Event::StateDigested),
        1 => change,
        1 => (0_u64..5).prop_map(|id| Event::TransferLeadership(NodeId(id))),
        1 => Just(Event::ResignLeadership),
        1 => (0_u64..5).prop_map(|id| Event::Unreachable(NodeId(id))),
        1 => (0_u64..5).prop_map(|id| Event::PeerStopped(NodeId(id))),
    ]
}

/// Passes events to a node whose writes are durable immediately. Every other snapshot fails to restore.
fn run_events<S: Storage>(mut node: Node<S>, input: Vec<Event>) {
    let mut refuse = false;
    for mut event in input {
        // A message with other settings or another lineage would only cause a greeting.
        if let Event::Message(message) = &mut event
            && !message.body.is_greeting()
        {
            let awaits_lineage = node.storage().incarnation().is_known() && !node.lineage().is_known();
            message.settings = node.settings_digest();
            message.lineage = if awaits_lineage { LineageId(1) } else { node.lineage() };
        }
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            for action in node.step(event) {
                match action {
                    Action::Persist(write) => {
                        let id = write.id;
                        node.storage_mut().write(write).expect("the node writes in order");
                        events.push_back(Event::Persisted(id));
                    }
                    Action::Apply { last, .. } => events.push_back(Event::Applied(last)),
                    Action::Restore(meta) => {
                        refuse = !refuse;
                        let index = meta.last_included_index;
                        events.push_back(if refuse { Event::RestoreFailed(index) } else { Event::Restored(index) });
                    }
                    _ => {}
                }
            }
        }
        if node.is_halted() {
            return;
        }
    }
}

proptest! {
    #[test]
    fn n2_no_greeting_or_proposal_causes_a_panic(
        events in prop::collection::vec(prop_oneof![3 => greeting(), 1 => event()], 1..40),
        is_initial_member: bool,
    ) {
        let mut config = Config::new(NodeId(1));
        config.is_initial_member = is_initial_member;
        run_events(Node::new(config, storage_on(Incarnation(1), 3, &[], 0)).unwrap(), events);
    }

    #[test]
    fn n2_no_message_of_a_peer_causes_a_panic(terms in prop::collection::vec(1_u64..4, 0..6), events in prop::collection::vec(event(), 1..60), linked: bool, has_incarnation: bool) {
        let mut terms = terms;
        terms.sort_unstable();
        let storage = storage_on(Incarnation(has_incarnation.into()), 3, &terms, 0);
        let mut config = Config::new(NodeId(1));
        config.tail_entries = 1;
        config.max_chunk_bytes = 2;
        config.max_inflight = 2;
        if linked {
            run_events(Node::new(config, BufferedStorage::from(storage)).unwrap(), events);
        } else {
            run_events(Node::new(config, storage).unwrap(), events);
        }
    }
}
