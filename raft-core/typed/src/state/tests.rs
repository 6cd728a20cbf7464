//! The hash of a state has no false alarms, and misses no difference (fault A2).

use std::collections::{BTreeMap, BTreeSet, BinaryHeap, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use serde::ser::SerializeStruct as _;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::json;

use super::state_hash;
use crate::Application;

#[derive(Clone, Serialize, Deserialize)]
struct Field<T> {
    value: T,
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

/// Is serialized as a temporary of the type `T`.
#[derive(Clone, Deserialize)]
#[serde(transparent)]
struct Temporary<T>(T);

impl<T: Clone + Serialize> Serialize for Temporary<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.clone().serialize(serializer)
    }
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

fn order_counts<T: Serialize>(state: impl Fn(Vec<u8>) -> T) -> bool {
    assert_ne!(state_hash(&state(vec![1, 2, 3])), state_hash(&state(vec![1, 2, 4])));
    state_hash(&state(vec![1, 2, 3])) != state_hash(&state(vec![2, 1, 3]))
}

#[test]
fn a2_the_order_of_a_set_the_bits_of_nan_and_a_snapshot_change_no_hash() {
    let mut stored = Vec::new();
    super::write(&sets(7), &mut stored).unwrap();
    super::check_copy::<Sets>(&mut &stored[..]).unwrap();
    for state in [sets(7), super::read(&mut &stored[..]).unwrap()] {
        assert_eq!(state_hash(&state), state_hash(&sets(0)));
    }
}

#[test]
fn a2_the_order_of_a_list_in_the_state_is_compared() {
    assert!(order_counts(|list| list));
    assert!(order_counts(|list| Field { value: VecDeque::from(list) }));
    assert!(order_counts(|list| Some(Arc::<[u8]>::from(list))));
    assert!(order_counts(|value| HashMap::from([(1, vec![Box::new(Field { value })])])));
    assert!(order_counts(|list| HashSet::from([(1, Ok::<_, ()>(list))])));
    assert!(order_counts(|value| Wrapped::Tagged(Field { value })));
    assert!(order_counts(|value| Wrapped::Flat { inner: Field { value } }));
    assert!(order_counts(|list| json!({"a": [list]})));
}

#[test]
fn a2_the_order_of_a_list_that_may_come_from_a_set_is_not_compared() {
    struct ByHand(Vec<u8>);
    impl Serialize for ByHand {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            let list = self.0.clone();
            let mut fields = serializer.serialize_struct("ByHand", 2)?;
            fields.serialize_field("vector", &list)?;
            fields.serialize_field("slice", list.as_slice())?;
            fields.end()
        }
    }
    assert!(!order_counts(ByHand));
    assert!(!order_counts(Temporary));
    assert!(!order_counts(|list| Temporary(Some(list))));
    assert!(!order_counts(|value| vec![Temporary(Field { value: Box::new(Field { value }) })]));
    assert!(!order_counts(|value| Temporary(BTreeMap::from([(1, Field { value })]))));
    assert!(!order_counts(|list| Temporary(vec![(1, list)])));
}

#[test]
fn a2_different_states_have_different_hashes() {
    fn assert_distinct<T: Serialize, const N: usize>(values: [T; N]) {
        assert_eq!(BTreeSet::from(values.map(|value| state_hash(&Field { value }))).len(), N);
    }
    assert_distinct([None, Some(None), Some(Some(0))]);
    assert_distinct([0.0, -0.0, f64::NAN, f64::INFINITY]);
    assert_distinct([0, 1, -1, 1 << 64, i128::MIN]);
    assert_distinct([0..1, 1..1, std::ops::Range { start: 1, end: 0 }]);
    assert_distinct([Ok((0, 0)), Err((0, 0)), Ok((0, 1)), Ok((1, 0))]);
    assert_distinct([vec![], vec![0], vec![0, 0], vec![1, 1], vec![0, 2]].map(BinaryHeap::from));
    assert_distinct([vec![vec![1], vec![]], vec![vec![], vec![1]], vec![vec![1]], vec![vec![]], vec![]]);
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
    let new = |value| state_hash(&New { start: 1, end: 2, flat: Some(Field { value }), ..New::default() });
    assert_eq!(new(0), state_hash(&(1..2_u8)));
    assert_ne!(new(1), new(0));
}

#[test]
fn the_hash_is_fixed() {
    assert_eq!(state_hash(&(sets(0), -1, true, 'a', Some(()), Ok::<_, ()>(u128::MAX))), 11_674_504_768_397_504_080);
}
