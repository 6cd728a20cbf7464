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
    is_urgent: Option<bool>,
    tags: Option<Vec<u64>>,
    limit: Option<Option<u64>>,
    policy: Option<Policy>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Policy {
    retries: Option<u64>,
}

const UNUSED: New = New { amount: 0, note: None, is_urgent: None, tags: None, limit: None, policy: None };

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
    decode(&encode_command(command).unwrap())
}

#[track_caller]
fn assert_ignores_only_none<N, O>(new: fn(New) -> N, old: fn(u64) -> O)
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
        New { is_urgent: Some(false), ..UNUSED },
        New { tags: Some(vec![]), ..UNUSED },
        New { tags: Some(vec![0]), ..UNUSED },
        New { limit: Some(None), ..UNUSED },
        New { policy: Some(Policy { retries: None }), ..UNUSED },
    ] {
        let used = new(used);
        assert!(send::<O>(&used).is_err(), "{used:?}");
        assert_eq!(send(&used), Ok(used));
    }
}

#[test]
fn a3_an_old_release_ignores_only_fields_that_are_none() {
    assert_ignores_only_none(|new| new, |amount| Old { amount });
    assert_ignores_only_none(|new| new, |amount| Denying { amount });
    assert_ignores_only_none(Tagged::Pay, |amount| Tagged::Pay(Old { amount }));
    assert_ignores_only_none(Untagged::Pay, |amount| Untagged::Pay(Old { amount }));
    assert_ignores_only_none(|inner| Flat { inner }, |amount| Flat { inner: Old { amount } });
    assert_ignores_only_none(
        |new| vec![Tagged::Write { note: String::new() }, Tagged::Pay(UNUSED), Tagged::Pay(new)],
        |amount| {
            vec![Tagged::Write { note: String::new() }, Tagged::Pay(Old { amount: 0 }), Tagged::Pay(Old { amount })]
        },
    );
}

#[test]
fn a3_another_default_value_than_none_is_not_ignored() {
    for default in [json!(0), json!(false), json!(""), json!([]), json!({}), json!([null])] {
        let new = json!({"amount": 7, "new": default});
        assert!(send::<Old>(&new).is_err(), "{new}");
        assert!(send::<Flat<Old>>(&new).is_err(), "{new}");
        assert!(send::<Untagged<Old>>(&new).is_err(), "{new}");
        assert!(send::<Tagged<Old>>(&Tagged::Pay(new)).is_err(), "{default}");
    }
}

#[test]
fn a3_a_struct_whose_fields_are_all_none_is_not_taken_for_an_ignored_one() {
    assert_eq!(send(&json!({"note": null})), Ok(Flat { inner: UNUSED }));
    assert_eq!(send(&json!({"note": null})), Ok(Flat { inner: Policy { retries: None } }));
}

#[test]
fn a3_a_buffered_type_that_sees_unknown_fields_needs_a_sender_that_omits_none() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Omitting {
        amount: u64,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        note: Option<String>,
    }
    assert!(send::<Tagged<Denying>>(&Tagged::Pay(UNUSED)).is_err());
    let new = Omitting { amount: 7, note: None };
    assert_eq!(send(&Tagged::Pay(new.clone())), Ok(Tagged::Pay(Denying { amount: 7 })));
    assert_eq!(send(&new), Ok(Untagged::Pay(Denying { amount: 7 })));
    assert_eq!(send(&new), Ok(Flat { inner: BTreeMap::from([(String::from("amount"), Value::from(7))]) }));
}

#[test]
fn a3_a_tuple_can_get_unused_fields() {
    #[derive(Serialize, Deserialize)]
    struct Longer(u64, u64, #[serde(default)] Option<bool>, #[serde(default)] Option<u64>);
    assert_eq!(send(&Longer(0, 0, None, None)), Ok((0, 0)));
    assert!(send::<(i32, i32)>(&Longer(0, 0, None, Some(0))).is_err());
}

#[test]
fn a3_a_release_with_another_default_gets_the_value_of_the_sender() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Retries {
        #[serde(default = "three")]
        retries: Option<u64>,
    }
    const fn three() -> Option<u64> {
        Some(3)
    }
    assert_eq!(send(&Retries { retries: three() }), Ok(Policy { retries: Some(3) }));
    assert_eq!(send(&Policy { retries: None }), Ok(Retries { retries: None }));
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
fn a3_many_renamed_variants_do_not_hide_an_unknown_one() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Colour {
        #[serde(alias = "Gray")]
        Grey,
        #[serde(other)]
        Other,
    }
    let mut colours = vec!["Gray"; 100];
    assert!(recode::<Vec<Colour>>(&colours).is_ok());
    colours.push("Purple");
    assert!(recode::<Vec<Colour>>(&colours).is_err());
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

#[test]
fn a3_many_renamed_fields_do_not_hide_an_unknown_one() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Renamed {
        #[serde(alias = "amount")]
        sum: u64,
    }
    let known: BTreeMap<_, _> = (0..2000).map(|key| (key, json!({"amount": 7, "unused": null}))).collect();
    assert!(send::<BTreeMap<u32, Renamed>>(&known).is_ok());
    for key in [0, 1000, 1999] {
        let mut unknown = known.clone();
        unknown.insert(key, json!({"amount": 7, "bonus": 1}));
        assert!(send::<BTreeMap<u32, Renamed>>(&unknown).is_err(), "{key}");
    }
}
