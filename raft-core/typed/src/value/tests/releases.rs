//! One release decodes the commands of another (fault A3).

use std::collections::BTreeMap;
use std::fmt::Debug;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Old, decode, recode};
use crate::encode_command;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct New {
    /// The old release requires this field.
    #[serde(default)]
    amount: u64,
    note: Option<String>,
    #[serde(default)]
    is_urgent: bool,
    #[serde(default)]
    tags: Vec<u64>,
    #[serde(default = "three")]
    retries: Option<u64>,
}

const fn three() -> Option<u64> {
    Some(3)
}

const UNUSED: New = New { amount: 0, note: None, is_urgent: false, tags: Vec::new(), retries: three() };

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Denying {
    amount: u64,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Tagged<T> {
    Pay(T),
    Write {
        note: String,
    },
    #[serde(other)]
    Other,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged<T> {
    Pay(T),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Flat<T> {
    #[serde(flatten)]
    inner: T,
}

fn send<T: Serialize + DeserializeOwned>(command: &(impl Serialize + DeserializeOwned)) -> Result<T, String> {
    decode(&encode_command(command, true).unwrap())
}

#[track_caller]
fn assert_drops_only_unused<N, O>(new: fn(New) -> N, old: fn(u64) -> O)
where
    N: Debug + PartialEq + Serialize + DeserializeOwned,
    O: Debug + PartialEq + Serialize + DeserializeOwned,
{
    assert_eq!(send(&new(New { amount: 7, ..UNUSED })), Ok(old(7)));
    assert_eq!(send(&new(UNUSED)), Ok(old(0)));
    assert_eq!(send(&old(0)), Ok(new(UNUSED)));
    let note = Some(String::new());
    for used in [
        New { note, ..UNUSED },
        New { is_urgent: true, ..UNUSED },
        New { tags: vec![0], ..UNUSED },
        New { retries: None, ..UNUSED },
    ] {
        let used = new(used);
        assert!(send::<O>(&used).is_err(), "{used:?}");
        assert_eq!(send(&used), Ok(used));
    }
}

#[test]
fn a3_an_old_release_drops_only_unused_fields() {
    assert_drops_only_unused(|new| new, |amount| Old { amount });
    assert_drops_only_unused(|new| new, |amount| Denying { amount });
    assert_drops_only_unused(Tagged::Pay, |amount| Tagged::Pay(Old { amount }));
    assert_drops_only_unused(Untagged::Pay, |amount| Untagged::Pay(Old { amount }));
    assert_drops_only_unused(|inner| Flat { inner }, |amount| Flat { inner: Old { amount } });
    assert_drops_only_unused(
        |new| vec![Tagged::Write { note: String::new() }, Tagged::Pay(UNUSED), Tagged::Pay(new)],
        |amount| {
            vec![
                Tagged::Write { note: String::new() },
                Tagged::Pay(Denying { amount: 0 }),
                Tagged::Pay(Denying { amount }),
            ]
        },
    );
    let new = New { amount: 7, ..UNUSED };
    assert_eq!(send(&new), Ok(Untagged::Pay(Denying { amount: 7 })));
    assert_eq!(send(&new), Ok(Flat { inner: BTreeMap::from([(String::from("amount"), Value::from(7))]) }));
}

#[test]
fn a3_a_tuple_can_get_unused_fields() {
    #[derive(Serialize, Deserialize)]
    struct Longer(u64, u64, #[serde(default)] bool, #[serde(default)] u64);
    assert_eq!(send(&Longer(0, 0, false, 0)), Ok((0, 0)));
    assert!(send::<(i32, i32)>(&Longer(0, 0, false, 1)).is_err());
}

#[test]
fn a3_a_release_with_another_default_gets_the_value_of_the_sender() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Retries {
        retries: Option<u64>,
    }
    assert_eq!(send(&UNUSED), Ok(Retries { retries: Some(3) }));
}

#[test]
fn a3_an_unknown_variant_is_not_taken_for_the_other_variant() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Colour {
        #[serde(other)]
        Other,
    }
    assert!(recode::<Colour>(&"Red").is_err());
    assert!(recode::<BTreeMap<u8, Colour>>(&BTreeMap::from([(1, "Red")])).is_err());
    assert!(recode::<Tagged<Old>>(&json!({"kind": "Refund"})).is_err());
    assert_eq!(send(&Tagged::<Old>::Other), Ok(Tagged::<Old>::Other));
}

#[test]
fn a3_a_field_with_a_new_name_or_type_is_not_taken_for_an_ignored_one() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Renamed {
        #[serde(alias = "amount")]
        sum: Option<f64>,
    }
    assert_eq!(send(&Tagged::Pay(Old { amount: 7 })), Ok(Tagged::Pay(Renamed { sum: Some(7.0) })));
}
