use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::receive;
use crate::encode;

mod releases;
mod round_trips;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Tree<T> {
    Empty,
    Leaf { value: T },
    Pair(u8, T),
    Above(Box<Self>),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Old {
    amount: u64,
}

#[derive(Serialize)]
struct New {
    amount: u64,
    bonus: u64,
}

fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    receive::decode_checked(bytes).map_err(|error| error.to_string())
}

fn recode<T: Serialize + DeserializeOwned>(value: &impl Serialize) -> Result<T, String> {
    decode(&encode(value).unwrap())
}

#[test]
fn values_are_decoded_unchanged() {
    let ip = IpAddr::from([1, 2, 3, 4]);
    let map = BTreeMap::from([((1, 'a'), Tree::Empty), ((2, 'b'), Tree::Pair(3, Some(String::from("x"))))]);
    let value = (ip, u128::MAX, -1.5, (), map, vec![Tree::Above(Tree::Leaf { value: Old { amount: 1 } }.into())]);
    assert_eq!(recode(&value).as_ref(), Ok(&value));
}

#[test]
fn v1_an_unknown_field_is_refused_at_any_depth() {
    let new = || New { amount: 1, bonus: 2 };
    let errors = [
        recode::<Old>(&new()).err(),
        recode::<Vec<Option<Old>>>(&[Some(new())]).err(),
        recode::<BTreeMap<u8, Old>>(&BTreeMap::from([(1, new())])).err(),
        recode::<Tree<Old>>(&Tree::Pair(1, new())).err(),
        recode::<Tree<Old>>(&Tree::Above(Tree::Leaf { value: new() }.into())).err(),
    ];
    assert_eq!(errors, [(); 5].map(|()| Some("it has a field or variant that this program does not have".into())));
}

#[test]
fn a_client_skips_unknown_fields() {
    assert_eq!(crate::decode(&encode(&New { amount: 1, bonus: 2 }).unwrap()), Ok(Old { amount: 1 }));
}

#[test]
fn a_vector_of_bytes_costs_its_length_in_any_type() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "kind")]
    enum Tagged {
        Put { value: Vec<u8>, shared: bytes::Bytes },
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Untagged {
        Small(u8),
        Text(String),
        Bytes(Vec<u8>),
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Flat {
        #[serde(flatten)]
        fields: BTreeMap<String, Vec<u8>>,
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Byte(u8);

    for bytes in [vec![], vec![b'a'], vec![200; 1000]] {
        let tagged = Tagged::Put { value: bytes.clone(), shared: "b".into() };
        let flat = Flat { fields: [("a".into(), bytes.clone())].into() };
        let value = (bytes.clone(), tagged, Untagged::Bytes(bytes.clone()), flat);
        assert!(encode(&value).unwrap().len() < 4 * bytes.len() + 60);
        assert_eq!(recode(&value).as_ref(), Ok(&value));
    }
    let similar = (vec![Byte(200)], vec![Some(1_u8), None], vec![1_i8, -1], vec![true], [200_u8; 2]);
    assert_eq!(recode(&similar).as_ref(), Ok(&similar));
    let mixed = vec![Untagged::Small(1), Untagged::Text("a".into())];
    assert_eq!(recode(&mixed).as_ref(), Ok(&mixed));
    assert!(recode::<[u8; 2]>(&vec![7_u8; 3]).is_err());
}

#[test]
fn v1_any_trailing_byte_is_refused() {
    assert_eq!(decode(&[7]), Ok(7_u8));
    assert!((0..=u8::MAX).all(|byte| decode::<u8>(&[7, byte]).is_err()));
}

#[test]
fn v1_a_client_cannot_overflow_the_stack_or_cause_a_panic() {
    let deep = [b"\xc8\x85Above".repeat(100_000), b"\x85Empty".to_vec()].concat();
    assert_eq!(decode::<Tree<u8>>(&deep), Err("the value is nested too deeply".into()));

    #[derive(Debug, Serialize, Deserialize)]
    #[serde(from = "u8")]
    struct Panics;
    impl From<u8> for Panics {
        fn from(_: u8) -> Self {
            panic!("a bug in the application")
        }
    }
    assert!(decode::<Panics>(&[7]).unwrap_err().contains("panicked"));
}

#[test]
fn a5_a_panic_in_version_of_or_may_grow_only_refuses_the_command() {
    assert!(receive::needs_of::<u8>(&[7], |_| panic!("a bug"), |_| true).is_err());
    assert!(receive::needs_of::<u8>(&[7], |_| 1, |_| panic!("a bug")).is_err());
}
