//! The hash of a state has no false alarms, and misses no difference (fault A2).

use std::collections::{BTreeMap, BTreeSet, BinaryHeap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use raft_core::StateMachine as _;
use serde::{Deserialize, Serialize, Serializer};

use crate::value::order::Order;
use crate::{Application, Typed, encode_initial_state};

mod lists;
mod rollbacks;
mod upgrades;

#[derive(Clone, Serialize, Deserialize)]
struct Field<T> {
    value: T,
}

impl Application for Field<u64> {
    type Command = ();
    type Reply = ();
    fn apply(&mut self, (): ()) {}
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Wrapped<T> {
    Tagged(Field<T>),
    Flat {
        #[serde(flatten)]
        inner: Field<T>,
    },
    #[serde(untagged)]
    Untagged(T),
}

#[derive(Clone, Serialize, Deserialize)]
struct Sets {
    nested: HashMap<u8, Vec<Wrapped<Arc<HashSet<u8>>>>>,
    heap: BinaryHeap<u8>,
    #[serde(serialize_with = "as_vector")]
    collected: HashSet<u8>,
    not_a_number: f64,
    #[serde(skip)]
    _cache: u8,
}

fn as_vector<S: Serializer>(set: &HashSet<u8>, serializer: S) -> Result<S::Ok, S::Error> {
    Vec::from_iter(set).serialize(serializer)
}

impl Application for Sets {
    type Command = ();
    type Reply = ();
    fn apply(&mut self, (): ()) {}
}

fn sets(seed: u8) -> Sets {
    let numbers = || (0..32).map(|number| number ^ seed);
    let field = || Field { value: Arc::new(numbers().collect()) };
    let wrapped = || vec![Wrapped::Tagged(field()), Wrapped::Flat { inner: field() }, Wrapped::Untagged(field().value)];
    Sets {
        nested: numbers().map(|key| (key, wrapped())).collect(),
        heap: numbers().collect(),
        collected: numbers().collect(),
        not_a_number: f64::from_bits(f64::NAN.to_bits() | u64::from(seed).rotate_right(1)),
        _cache: seed,
    }
}

fn value_hash(value: &impl Serialize) -> u64 {
    crate::value::hash::value_hash(value, Order::Compared)
}

fn order_counts<T: Serialize>(state: impl Fn(Vec<u8>) -> T) -> bool {
    assert_ne!(value_hash(&state(vec![1, 2, 3])), value_hash(&state(vec![1, 2, 4])));
    value_hash(&state(vec![1, 2, 3])) != value_hash(&state(vec![2, 1, 3]))
}

#[test]
fn a2_the_order_of_a_set_the_bits_of_nan_and_a_snapshot_change_no_hash() {
    let mut stored = Vec::new();
    super::write(&sets(7), Order::Compared, super::state_hash(&sets(7), Order::Compared), &mut stored).unwrap();
    super::check_copy::<Sets>(&mut &stored[..]).unwrap();
    for state in [sets(7), super::read(&mut &stored[..], 1).unwrap().0] {
        assert_eq!(value_hash(&state), value_hash(&sets(0)));
    }
}

#[test]
fn a2_texts_and_bytes_keep_their_order_and_keys_their_values() {
    assert!(order_counts(|bytes| bytes));
    assert!(order_counts(bytes::Bytes::from));
    assert!(order_counts(|bytes| String::from_utf8(bytes).unwrap()));
    assert!(order_counts(|bytes| <[u8; 3]>::try_from(bytes).unwrap()));
    assert!(order_counts(|bytes| Some(Arc::<[u8]>::from(bytes))));
    assert!(order_counts(|value| HashMap::from([(1, vec![Box::new(Field { value })])])));
    assert!(order_counts(|value| Wrapped::Tagged(Field { value })));
    assert!(order_counts(|value| Wrapped::Flat { inner: Field { value } }));
    assert!(order_counts(|values| BTreeMap::from_iter((1..).zip(values))));
}

#[test]
fn a2_a_checksum_adds_to_the_comparison_and_must_survive_a_snapshot() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Queue {
        jobs: Vec<u64>,
        #[serde(skip)]
        next: usize,
    }
    impl Application for Queue {
        type Command = ();
        type Reply = ();
        fn apply(&mut self, (): ()) {}
        fn checksum(&self) -> u64 {
            self.jobs[self.next]
        }
    }
    let queue = |jobs: [u64; 2], next| Typed::new(Queue { jobs: jobs.into(), next });
    assert_ne!(queue([1, 2], 0).digest(), queue([2, 1], 0).digest());
    assert_ne!(queue([1, 2], 0).digest(), queue([1, 3], 0).digest());
    assert!(queue([1, 2], 0).snapshot().into_bytes().is_ok());
    assert!(queue([1, 2], 1).snapshot().into_bytes().is_err());
}

#[test]
fn a2_the_end_of_a_chunk_changes_no_hash() {
    for length in 65_510..65_540 {
        let text = "x".repeat(length);
        assert_eq!(value_hash(&(&text, Field { value: (0, "") })), value_hash(&(&text,)), "{length}");
        assert_ne!(value_hash(&(&text, Field { value: (1, "") })), value_hash(&(&text,)), "{length}");
    }
}

#[test]
fn a2_a_new_field_with_its_default_value_allows_an_upgrade_and_a_rollback() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Next {
        value: u64,
        #[serde(default)]
        unused: (u64, f64, Vec<String>),
    }
    impl Application for Next {
        type Command = ();
        type Reply = ();
        const VERSION: u32 = 2;
        fn apply(&mut self, (): ()) {}
    }
    let old = Typed::new(Field { value: 7 });
    let mut upgraded = Typed::new(Next { value: 0, unused: Default::default() });
    upgraded.restore(&mut old.snapshot().into_bytes().unwrap()[..].into()).unwrap();
    let mut rolled_back = Typed::new(Field { value: 0 });
    rolled_back.restore(&mut upgraded.snapshot().into_bytes().unwrap()[..].into()).unwrap();
    assert_eq!([upgraded.digest(), rolled_back.digest()], [old.digest(); 2]);
}

#[test]
fn v1_a_log_that_begins_with_a_state_of_another_format_is_refused() {
    let mut command = encode_initial_state(&sets(0)).unwrap();
    command[1..5].copy_from_slice(b"app\x01");
    let error = Typed::<Sets>::check_command(&command).unwrap_err();
    assert_eq!(error.what, "the state has another format: start the release that wrote it");
}

#[test]
fn a2_different_states_have_different_hashes() {
    fn assert_distinct<T: Serialize, const N: usize>(values: [T; N]) {
        assert_eq!(BTreeSet::from(values.map(|value| value_hash(&Field { value }))).len(), N);
    }
    assert_distinct([None, Some(None), Some(Some(0))]);
    assert_distinct([Ok(()), Err(())]);
    assert_distinct([[("a", 0)], [("b", 0)]].map(HashMap::from));
    assert_distinct([0.0, -0.0, f64::NAN, f64::INFINITY]);
    assert_distinct([0, 1, -1, 1 << 64, i128::MIN]);
    assert_distinct([0..1, 1..1, std::ops::Range { start: 1, end: 0 }]);
    assert_distinct([Ok((0, 0)), Err((0, 0)), Ok((0, 1)), Ok((1, 0))]);
    assert_distinct([vec![], vec![0], vec![0, 0], vec![1, 1], vec![0, 2]].map(BinaryHeap::from));
    assert_distinct([vec![vec![1], vec![]], vec![vec![1]], vec![vec![]], vec![]]);
    assert_distinct([[(1, 2), (2, 1)], [(1, 1), (2, 2)]].map(HashMap::from));
    assert_distinct([HashMap::new(), [("a", None)].into(), [("b", None)].into(), [("a", Some(0))].into()]);
    assert_distinct([[[1, 2], [3, 4]], [[1, 3], [2, 4]]].map(|sets| BTreeSet::from(sets.map(BTreeSet::from))));
}

#[test]
fn a2_reordered_fields_and_unused_new_ones_change_no_hash() {
    #[derive(Default, Serialize)]
    struct New {
        end: u64,
        unused: (bool, String, Option<u8>, Vec<u8>, HashMap<u8, u8>, Duration),
        #[serde(flatten)]
        flat: Option<Field<u8>>,
        start: i64,
    }
    let new = |value| value_hash(&New { start: 1, end: 2, flat: Some(Field { value }), ..New::default() });
    assert_eq!(new(0), value_hash(&(1..2_u8)));
    assert_ne!(new(1), new(0));
}

#[test]
fn the_hash_is_fixed() {
    let value = (sets(0), -1, true, 'a', Some(()), Ok::<_, ()>(u128::MAX));
    assert_eq!(crate::value::hash::value_hash(&value, Order::Ignored), 1_442_663_313_643_044_991);
    assert_eq!(value_hash(&value), 6_493_682_382_957_924_115);
}
