//! Values come back as they were (fault A4).

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt::Debug;
use std::net::IpAddr;

use proptest::prelude::*;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

use super::decode;
use crate::value::hash::reply_hash;
use crate::value::order::Order;
use crate::{Application, encode, encode_command, state};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Plain<T> {
    value: T,
}

impl<T: Clone + Serialize + DeserializeOwned + Send + 'static> Application for Plain<T> {
    type Command = ();
    type Reply = ();
    fn apply(&mut self, (): ()) {}
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Buffered<T> {
    Tagged {
        value: T,
    },
    Flat {
        #[serde(flatten)]
        inner: Plain<T>,
    },
    #[serde(untagged)]
    Untagged {
        other: T,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Unit;

/// As a command, a reply and a state.
#[track_caller]
fn assert_comes_back<T: Clone + Debug + PartialEq + Serialize + DeserializeOwned + Send + 'static>(value: T) {
    let value = Plain { value };
    assert_eq!(decode(&encode_command(&value).unwrap()).as_ref(), Ok(&value));
    assert_eq!(crate::decode(&encode(&value).unwrap()).as_ref(), Ok(&value));
    let mut stored = Vec::new();
    state::write(&value, Order::Compared, state::state_hash(&value, Order::Compared), &mut stored).unwrap();
    state::check_copy::<Plain<T>>(&mut &stored[..]).unwrap();
    // With an older active version, the state is searched for dropped data.
    assert_eq!(state::read::<Plain<T>>(&mut &stored[..], 0).unwrap().0, value);
}

#[test]
fn a4_values_come_back_as_they_were() {
    let options = (vec![None, Some(None), Some(Some(Value::Null))], Some(()), Some(Unit), Some(vec![None, Some(7_u8)]));
    let unordered: HashMap<i8, HashSet<u8>> = (-5..5).map(|key| (key, (0..9).collect())).collect();
    let variants = vec![std::ops::Bound::Unbounded, std::ops::Bound::Included(())];
    let json = json!({"a": [1, -1, 0.5, null, {}], "b": null});
    let value =
        (options, unordered, variants, json, IpAddr::from([1, 2, 3, 4]), vec![vec![200_u8; 3], vec![]], 0.1_f32, 'ä');
    let buffered = vec![
        Buffered::Tagged { value: value.clone() },
        Buffered::Flat { inner: Plain { value: value.clone() } },
        Buffered::Untagged { other: value.clone() },
    ];
    let several_chunks = vec!["x".repeat(1000); 200];
    assert_comes_back((value, buffered, u128::MAX, i128::MIN, BTreeMap::from([((1, 2), ())]), several_chunks));
    assert!(decode::<f64>(&encode_command(&f64::NAN).unwrap()).unwrap().is_nan());
}

#[test]
fn a4_a_type_may_rely_on_the_behaviour_of_json() {
    /// The tag of a struct is written, but not read.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "kind")]
    struct Patch {
        #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
        limit: Option<Option<u64>>,
        note: Option<u64>,
    }
    fn present<'de, D: Deserializer<'de>>(decoder: D) -> Result<Option<Option<u64>>, D::Error> {
        Option::deserialize(decoder).map(Some)
    }
    for limit in [None, Some(None), Some(Some(7))] {
        assert_comes_back(Patch { limit, note: None });
    }
}

#[test]
fn a4_a_command_that_would_change_is_refused() {
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Ambiguous {
        Small(u32),
        Large(u64),
        Deposit { amount: u64 },
        Withdraw { amount: u64 },
        Transfer { amount: u64, to: Option<u64> },
    }
    #[derive(Serialize, Deserialize)]
    enum Lossy {
        Nested(Ambiguous),
        Unread {
            #[serde(skip_deserializing)]
            amount: u64,
        },
        Unwritten {
            #[serde(skip_serializing)]
            _amount: u64,
        },
        Renamed {
            #[serde(rename(serialize = "sum"))]
            amount: Option<u64>,
        },
    }
    assert!(encode_command(&Ambiguous::Deposit { amount: 1 }).is_ok());
    assert!(encode_command(&Ambiguous::Withdraw { amount: 1 }).is_err());
    let changed = [
        Lossy::Nested(Ambiguous::Large(1)),
        Lossy::Nested(Ambiguous::Transfer { amount: 1, to: None }),
        Lossy::Unread { amount: 1 },
        Lossy::Unwritten { _amount: 1 },
        Lossy::Renamed { amount: Some(1) },
    ];
    assert_eq!(changed.map(|command| encode_command(&command).is_err()), [true; 5]);
    for command in [Lossy::Nested(Ambiguous::Large(u64::MAX)), Lossy::Unread { amount: 0 }] {
        assert!(decode::<Lossy>(&encode_command(&command).unwrap()).is_ok());
    }
}

#[test]
fn the_format_and_its_hash_are_fixed() {
    let value = Plain { value: (7, 256, -2, true, Some(()), vec![9_u8], 0.0_f32) };
    let encoded = b"\xc8\x85value\xc7\x07\xe1\x00\x01\xf0\x01\xc3\xc6\xc0\xd8\x01\x09\xc4\0\0\0\0\xc9\xc9";
    assert_eq!(encode(&value).unwrap(), encoded);
    assert_eq!(reply_hash(encoded), 3_680_384_870_317_396_342);
    assert!(
        state::read::<Plain<()>>(&mut &[1, 0, 0, 0, 0xc0][..], 1).unwrap_err().to_string().contains("another format")
    );
}

proptest! {
    #[test]
    fn a4_integers_and_texts_of_any_length_come_back(integer in any::<i128>(), shift in 0..128, length in 0..300_usize) {
        let value = (integer >> shift, "x".repeat(length));
        prop_assert_eq!(decode(&encode(&value).unwrap()), Ok(value));
    }

    #[test]
    fn n2_random_tokens_cause_no_panic(bytes in proptest::collection::vec(prop_oneof![0xc6..=0xca_u8, any::<u8>()], 0..20)) {
        let _ = reply_hash(&bytes);
        prop_assert!(!decode::<Value>(&bytes).is_err_and(|error| error.contains("panicked")));
    }
}
