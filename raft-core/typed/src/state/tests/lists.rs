//! The hash of a state covers the order of lists, and never that of a set (fault A2).

use std::borrow::Cow;
use std::collections::{BTreeMap, BinaryHeap, HashMap, HashSet, LinkedList, VecDeque};
use std::marker::PhantomData;
use std::sync::{Arc, Mutex};

use raft_core::StateMachine as _;
use serde::ser::SerializeStruct as _;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::json;

use super::{Field, Wrapped, order_counts, value_hash};
use crate::value::order::Order;
use crate::{Application, Typed};

fn list(bytes: Vec<u8>) -> Vec<u64> {
    bytes.into_iter().map(u64::from).collect()
}

/// Whether the order is ignored in the state itself, and behind each kind of pointer.
fn is_ignored<T: Serialize>(state: impl Fn(Vec<u8>) -> T) -> bool {
    !order_counts(&state)
        && !order_counts(|bytes| Box::new(state(bytes)))
        && !order_counts(|bytes| vec![state(bytes)])
        && !order_counts(|bytes| HashMap::from([(1, state(bytes))]))
}

#[test]
fn a2_the_order_of_each_kind_of_list_is_compared() {
    assert!(order_counts(list));
    assert!(order_counts(VecDeque::from));
    assert!(order_counts(LinkedList::from_iter));
    assert!(order_counts(|bytes| <[u64; 3]>::try_from(list(bytes)).unwrap()));
    assert!(order_counts(|bytes| list(bytes).into_boxed_slice()));
    assert!(order_counts(|bytes| Arc::<[u64]>::from(list(bytes))));
    assert!(order_counts(|bytes| Cow::<[u64]>::Owned(list(bytes))));
    assert!(order_counts(|bytes| json!({"a": [bytes]})));
    assert_ne!(value_hash(&vec![None, Some(1)]), value_hash(&vec![Some(1), None]));
    assert_ne!(value_hash(&vec![(); 1]), value_hash(&vec![(); 2]));
}

#[test]
fn a2_the_order_of_a_nested_list_is_compared() {
    #[derive(Serialize)]
    struct Newtype(Vec<u64>);
    #[derive(Serialize)]
    enum Plain {
        Newtype(Vec<u64>),
        Tuple(u8, Vec<u64>),
        Struct { list: Vec<u64> },
    }
    #[derive(Serialize)]
    #[serde(tag = "kind", content = "content")]
    enum Adjacent {
        Newtype(Vec<u64>),
        Tuple(u8, Vec<u64>),
        Struct { list: Vec<u64> },
    }
    #[derive(Serialize)]
    #[serde(untagged)]
    enum Untagged {
        Struct { list: Vec<u64> },
    }
    let field = |bytes| Field { value: list(bytes) };
    assert!(order_counts(|bytes| vec![list(bytes)]));
    assert!(order_counts(|bytes| Some(Box::new(field(bytes)))));
    assert!(order_counts(|bytes| (0, [Arc::new(Mutex::new(list(bytes)))])));
    assert!(order_counts(|bytes| HashMap::from([(1, field(bytes))])));
    assert!(order_counts(|bytes| BTreeMap::from([(list(bytes), 1)])));
    assert!(order_counts(|bytes| HashSet::from([list(bytes)])));
    assert!(order_counts(|bytes| Newtype(list(bytes))));
    assert!(order_counts(|bytes| Plain::Newtype(list(bytes))));
    assert!(order_counts(|bytes| Plain::Tuple(0, list(bytes))));
    assert!(order_counts(|bytes| Plain::Struct { list: list(bytes) }));
    assert!(order_counts(|bytes| Adjacent::Newtype(list(bytes))));
    assert!(order_counts(|bytes| Adjacent::Tuple(0, list(bytes))));
    assert!(order_counts(|bytes| Adjacent::Struct { list: list(bytes) }));
    assert!(order_counts(|bytes| Untagged::Struct { list: list(bytes) }));
    assert!(order_counts(|bytes| Wrapped::Tagged(field(bytes))));
    assert!(order_counts(|bytes| Wrapped::Flat { inner: field(bytes) }));
}

/// Stands for a set, whose items arrive in any order. It serializes itself as a copy of the type `T`.
struct Converted<T>(T);

impl<T: Serialize + Clone> Serialize for Converted<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        T::clone(&self.0).serialize(serializer)
    }
}

#[test]
fn a2_the_order_of_a_set_is_not_compared_in_any_form() {
    #[derive(Serialize)]
    struct With(#[serde(serialize_with = "Serialize::serialize")] Vec<Vec<u64>>);
    struct Iterated(Vec<u64>);
    impl Serialize for Iterated {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            serializer.collect_seq(self.0.iter())
        }
    }
    struct Borrowed(Vec<u64>);
    impl Serialize for Borrowed {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            let mut fields = serializer.serialize_struct("Borrowed", 1)?;
            fields.serialize_field("items", &Vec::from_iter(&self.0))?;
            fields.end()
        }
    }
    assert!(!order_counts(|bytes| vec![HashSet::<u8>::from_iter(bytes)]));
    assert!(!order_counts(BinaryHeap::from));
    assert!(!order_counts(|bytes| With(vec![list(bytes)])));
    assert!(!order_counts(|bytes| Iterated(list(bytes))));
    assert!(!order_counts(|bytes| Borrowed(list(bytes))));
    assert!(!order_counts(|bytes| vec![Converted(list(bytes))]));
    assert!(!order_counts(|bytes| Converted(Some(list(bytes)))));
    assert!(!order_counts(|bytes| Converted((0, list(bytes)))));
    assert!(!order_counts(|bytes| Converted(vec![(0, list(bytes))])));
    assert!(!order_counts(|bytes| Converted(BTreeMap::from([(0, list(bytes))]))));
    assert!(!order_counts(|bytes| Converted(Field { value: list(bytes) })));
    assert!(order_counts(|bytes| (Converted(vec![1]), Converted(Some(1)), list(bytes))), "a list after a copy");
}

#[test]
fn a2_the_order_in_a_copy_is_not_compared_whatever_its_attributes() {
    #[derive(Clone, Serialize)]
    #[serde(tag = "version")]
    enum Stored {
        V1 { items: Vec<u64> },
    }
    #[derive(Clone, Serialize)]
    struct Flat<T> {
        #[serde(flatten)]
        inner: T,
    }
    #[derive(Serialize)]
    struct FlatWith {
        #[serde(flatten, serialize_with = "as_field")]
        items: Vec<u64>,
    }
    fn as_field<S: Serializer>(items: &[u64], serializer: S) -> Result<S::Ok, S::Error> {
        Field { value: items.to_vec() }.serialize(serializer)
    }
    #[derive(Clone, Serialize)]
    #[serde(tag = "kind")]
    enum Tagged<T> {
        Newtype(T),
    }
    let field = |bytes| Field { value: list(bytes) };
    assert!(is_ignored(|bytes| Converted(Stored::V1 { items: list(bytes) })));
    assert!(is_ignored(|bytes| Converted(Tagged::Newtype(field(bytes)))));
    assert!(is_ignored(|bytes| Converted(Flat { inner: field(bytes) })));
    assert!(is_ignored(|bytes| Tagged::Newtype(Converted(field(bytes)))));
    assert!(is_ignored(|bytes| Tagged::Newtype(Converted(BTreeMap::from([("a", list(bytes))])))));
    assert!(is_ignored(|bytes| Flat { inner: Converted(field(bytes)) }));
    assert!(is_ignored(|bytes| FlatWith { items: list(bytes) }));
}

#[test]
fn a2_the_order_in_a_copy_with_the_same_name_is_not_compared() {
    mod wire {
        #[derive(serde::Serialize)]
        pub(super) struct Members {
            pub(super) items: Vec<u64>,
        }
    }
    #[derive(Clone, Serialize)]
    #[serde(into = "wire::Members")]
    struct Members(Vec<u64>);
    impl From<Members> for wire::Members {
        fn from(members: Members) -> Self {
            Self { items: members.0 }
        }
    }
    assert!(is_ignored(|bytes| Members(list(bytes))));
    assert!(is_ignored(|bytes| Some(Members(list(bytes)))));
    assert!(is_ignored(|bytes| Field { value: Members(list(bytes)) }));
    assert!(order_counts(|bytes| vec![wire::Members { items: list(bytes) }]));
}

#[test]
fn a2_the_order_in_a_copy_that_is_written_by_hand_is_not_compared() {
    struct Members(Vec<u64>, Form);
    #[derive(Clone, Copy)]
    enum Form {
        Vector,
        Reference,
        Slice,
        Nested,
    }
    impl Serialize for Members {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            let copy = self.0.clone();
            let mut fields = serializer.serialize_struct("Members", 1)?;
            match self.1 {
                Form::Vector => fields.serialize_field("items", &copy),
                Form::Reference => fields.serialize_field("items", &copy.as_slice()),
                Form::Slice => fields.serialize_field("items", copy.as_slice()),
                Form::Nested => fields.serialize_field("items", &vec![Field { value: copy }]),
            }?;
            fields.end()
        }
    }
    for form in [Form::Vector, Form::Reference, Form::Slice, Form::Nested] {
        assert!(is_ignored(|bytes| Members(list(bytes), form)));
    }
}

#[test]
fn a2_the_order_in_a_copy_from_the_iterator_of_a_collection_is_not_compared() {
    struct MultiMap(Vec<u64>);
    impl IntoIterator for &MultiMap {
        type Item = (u8, Vec<u64>);
        type IntoIter = std::iter::Once<Self::Item>;
        fn into_iter(self) -> Self::IntoIter {
            std::iter::once((1, self.0.clone()))
        }
    }
    impl Serialize for MultiMap {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            serializer.collect_map(self)
        }
    }
    assert!(is_ignored(|bytes| MultiMap(list(bytes))));
}

#[test]
fn a2_the_order_is_compared_in_a_type_whose_name_has_an_arrow() {
    assert!(order_counts(|bytes| Vec::from_iter(bytes.into_iter().map(|id| (id, PhantomData::<fn() -> u8>)))));
}

#[test]
fn a2_a_state_has_the_same_hash_on_the_stack_as_on_the_heap() {
    let state = Cow::<Field<Vec<u64>>>::Owned(Field { value: vec![1, 2] });
    assert_eq!(value_hash(&state), value_hash(&Box::new(state.clone())));
    assert!(order_counts(|bytes| Cow::<Field<_>>::Owned(Field { value: list(bytes) })));
}

#[test]
fn a2_the_order_is_compared_within_a_type_that_only_changes_its_name() {
    #[derive(Serialize)]
    #[serde(rename = "Other")]
    struct Renamed {
        queues: HashMap<u8, Vec<u64>>,
    }
    #[derive(Serialize)]
    #[serde(transparent)]
    struct Transparent<T>(T);
    #[derive(Serialize)]
    #[serde(tag = "kind")]
    enum Tagged {
        Struct { list: Vec<u64> },
    }
    let renamed = |bytes| Renamed { queues: [(1, list(bytes))].into() };
    assert!(order_counts(renamed));
    assert!(order_counts(|bytes| Transparent(renamed(bytes))));
    assert!(order_counts(|bytes| Wrapped::Untagged(renamed(bytes))));
    assert!(order_counts(|bytes| vec![Field { value: Transparent(renamed(bytes)) }]));
    assert!(order_counts(|bytes| vec![Tagged::Struct { list: list(bytes) }]));
}

#[test]
fn a2_a_snapshot_records_whether_the_order_is_compared() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Queue(Vec<u64>);
    impl Application for Queue {
        type Command = ();
        type Reply = ();
        fn apply(&mut self, (): ()) {}
    }
    for order in [Order::Ignored, Order::Compared] {
        let [mut one, mut other] = [[1, 2], [2, 1]].map(|jobs| Typed::new(Queue(jobs.into())));
        if order == Order::Compared {
            one.adopt_new_rules();
            other.adopt_new_rules();
        }
        assert_eq!(one.digest() == other.digest(), order == Order::Ignored);

        let snapshot = one.snapshot().into_bytes().unwrap();
        assert_eq!(snapshot.windows(4).any(|bytes| bytes == b"app\x02"), order == Order::Ignored);
        for previous in [Order::Ignored, Order::Compared] {
            let mut restored = other.clone();
            restored.order = previous;
            restored.restore(&mut snapshot[..].into()).unwrap();
            assert_eq!(restored.digest(), one.digest());
        }
    }
}
