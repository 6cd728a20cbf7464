//! A server may have an id above `u32::MAX`.

use raft_core::error::Refusal;
use raft_core::replica::{ApplyState, ClusterRequest, Limits, Outcome};
use raft_core::storage::Incarnation;
use raft_core::{Config, Configuration, Entry, LogIndex, MemStorage, NodeId, Payload, Term};
use raft_typed::{Application, Typed, codec, encode};
use serde::{Deserialize, Serialize};

use crate::support::servers::{Servers, add, address, transfer};
use crate::support::sum::Sum;

/// Its lower half is the id of server 1.
const LARGE: u64 = (1 << 32) + 1;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Counter(u64);

impl Application for Counter {
    type Command = u64;
    type Reply = ();

    fn apply(&mut self, amount: u64) {
        self.0 += amount;
    }
}

type Counters = Servers<Typed<Counter>>;

fn stopped() -> Counters {
    Servers::stopped(|_| Typed::new(Counter::default()))
}

fn write(servers: &mut Counters, on: u64) {
    let outcome = servers.write(on, &encode(&1_u64).unwrap());
    assert!(matches!(outcome, Outcome::Applied { .. }), "{outcome:?}");
}

fn compact_and_restart(servers: &mut Counters) {
    servers.converge();
    for id in 1..=3 {
        servers[id].create_snapshot();
        servers.run(5);
        assert!(servers[id].status().first_index > LogIndex(2));
        servers.restart(id);
    }
    servers.converge();
}

#[test]
fn founders_with_large_ids_write_compact_and_grow() {
    let ids = [1, LARGE, u64::MAX];
    let list = move |config: &mut Config, _: &mut Limits| {
        config.addresses = ids.into_iter().chain([config.id.0]).map(|id| (NodeId(id), address(id))).collect();
        config.tail_entries = 0;
    };
    let mut servers = Servers { configure: Box::new(list), ..Servers::stopped(|_| Sum::default()) };
    for (disk, id) in (100..).zip(ids) {
        servers.start(id, Some(MemStorage::new(Configuration::new(ids.map(NodeId)), Incarnation(disk))), |_| ());
    }
    servers.converge();
    for (sum, id) in (1..).zip(ids) {
        assert_eq!(servers.increment(id, 1), sum);
    }

    let leader = servers.leader();
    servers[leader].create_snapshot();
    servers.join(2 << 32);
    assert_eq!(servers.call(1, add(2 << 32)), Outcome::Done);
    servers.converge();
    assert_eq!(servers.increment(2 << 32, 1), 4);
}

#[test]
fn a_new_cluster_with_small_ids_accepts_a_large_one_at_any_time() {
    for has_history in [false, true] {
        let configure = Box::new(|config: &mut Config, _: &mut Limits| config.tail_entries = 0);
        let mut servers = Servers { configure, ..stopped() }.started();
        if has_history {
            write(&mut servers, 1);
            compact_and_restart(&mut servers);
        }
        servers.join(LARGE);
        assert_eq!(servers.call(2, add(LARGE)), Outcome::Done);
        write(&mut servers, LARGE);
    }
}

#[test]
fn a_server_with_a_large_id_can_ask_to_be_added() {
    let mut servers = stopped().started();
    servers.join(LARGE);
    assert_eq!(servers.call(LARGE, add(LARGE)), Outcome::Done);
}

#[test]
fn no_request_may_name_the_id_zero() {
    let mut servers = Servers::new();
    for change in [add(0), ClusterRequest::Remove { id: NodeId(0) }, transfer(Some(0))] {
        assert_eq!(servers.call(2, change), Outcome::Refused(Refusal::ZeroId));
    }
}

#[test]
fn serde_encodes_a_32_bit_id_like_a_u32() {
    for id in [1, u32::MAX] {
        assert_eq!(codec::encode(&NodeId::from(id)), codec::encode(&id));
        assert_eq!(encode(&NodeId::from(id)).unwrap(), encode(&id).unwrap());
    }
}

#[test]
fn serde_decodes_any_id_in_binary_and_text_formats() {
    for id in [1, u32::MAX.into(), LARGE, u64::MAX].map(NodeId) {
        let mut bytes = Vec::new();
        id.encode_into(&mut bytes);
        assert_eq!(codec::encode(&id), bytes);
        assert_eq!(codec::decode(&codec::encode(&(id, 7_u8))), Ok((id, 7_u8)));
        assert_eq!(raft_typed::decode::<NodeId>(&encode(&id).unwrap()).unwrap(), id);

        let map = std::collections::BTreeMap::from([(id, id)]);
        let json = serde_json::to_string(&map).unwrap();
        assert_eq!(json, format!("{{\"{id}\":{id}}}"));
        assert_eq!(serde_json::from_str(&json).ok(), Some(map));
    }
    assert!(codec::decode::<NodeId>(&codec::encode(&(0_u32, 5_u64))).is_err(), "a 32-bit id in the long form");
}

/// Returns the state after a configuration, in which each member is an origin.
fn state_with(members: &Configuration) -> ApplyState {
    let mut state = ApplyState::default();
    state.admit(&Entry {
        index: LogIndex(1),
        term: Term(1),
        payload: Payload::Configuration(members.to_bytes().into()),
    });
    state
}

#[test]
fn a_member_that_release_0_4_has_added_with_the_id_zero_keeps_its_bytes() {
    let members = Configuration::joint([NodeId(1)], [], [0, 7].map(NodeId)).with_address(NodeId(0), "a");
    let words = [1_u32, 1, 0, 2, 0, 7, 1, 0, 0, 0, 0, 0, 1].map(u32::to_le_bytes);
    assert_eq!(members.to_bytes(), [words.as_flattened(), b"a"].concat());
    let fields = (vec![1_u32], vec![0_u32; 0], vec![0_u32, 7], vec![(0_u32, (0_u64, "a", 0_u64))]);
    assert_eq!(codec::encode(&members), codec::encode(&fields));

    let origins = [0_u32, 1, 7].map(|id| [&id.to_le_bytes()[..], &[0; 24]].concat()).concat();
    assert_eq!(state_with(&members).to_bytes(), [&[0; 28][..], &origins].concat());
    assert!(codec::encode(&state_with(&members)).windows(origins.len()).any(|bytes| bytes == origins));
}

#[test]
fn stored_lists_keep_the_id_zero_and_large_ids_apart() {
    for learners in [&[0][..], &[0, 7], &[1 << 32], &[0, 1 << 32], &[0, 7, LARGE, u64::MAX]] {
        let ids = || learners.iter().copied().map(NodeId);
        let members =
            ids().fold(Configuration::joint([NodeId(1)], [], ids()), |it, id| it.with_address(id, id.to_string()));
        assert_eq!(Configuration::from_bytes(&members.to_bytes()).as_ref(), Some(&members));
        let state = state_with(&members);
        assert_eq!(ApplyState::from_bytes(&state.to_bytes()).as_ref(), Some(&state));

        let both = (members, state);
        assert_eq!(codec::decode(&codec::encode(&both)).as_ref(), Ok(&both));
        assert_eq!(serde_json::from_str(&serde_json::to_string(&both).unwrap()).ok(), Some(both));
    }
}
