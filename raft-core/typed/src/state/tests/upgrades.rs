//! A release refuses a state from which it would drop data, unless it is a rollback (fault V1).

use std::collections::HashMap;

use raft_core::StateMachine as _;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{Application, Typed, encode_initial_state};

#[derive(Clone, Serialize, Deserialize)]
struct Release<T, const VERSION: u32>(Option<T>);

pub(super) trait State: Clone + Serialize + DeserializeOwned + Send + 'static {}
impl<T: Clone + Serialize + DeserializeOwned + Send + 'static> State for T {}

impl<T: State, const VERSION: u32> Application for Release<T, VERSION> {
    type Command = ();
    type Reply = ();
    const VERSION: u32 = VERSION;
    fn apply(&mut self, (): ()) {}
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Contact {
    #[serde(alias = "title")]
    name: String,
    email: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Tagged {
    Person(Contact),
    #[serde(other)]
    Other,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(tag = "kind", content = "content")]
enum Adjacent {
    Person { name: String, email: Option<String> },
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Person(Contact),
}

#[derive(Clone, Serialize, Deserialize)]
struct Flat {
    #[serde(flatten)]
    contact: Contact,
}

const DROPS_DATA: &str = "it has a field or variant that this program does not have";

/// Lets release 2 read a state that release `WRITER` has stored, both as a snapshot and as the initial state.
pub(super) fn read<T: State, const WRITER: u32>(stored: impl State) -> Result<T, String> {
    let stored = Release::<_, WRITER>(Some(stored));
    let initial = Typed::<Release<T, 2>>::check_command(&encode_initial_state(&stored).unwrap());
    let mut machine = Typed::new(Release::<T, 2>(None));
    let restored = machine.restore(&mut Typed::new(stored).snapshot().into_bytes().unwrap()[..].into());
    let restored = restored.map_err(|error| error.what.to_string());
    assert_eq!(initial.map(drop).map_err(|error| error.what.to_string()), restored);
    restored.map(|()| machine.application().0.clone().unwrap())
}

#[track_caller]
fn assert_only_a_rollback_drops_data<T: State>(wrap: fn(Value) -> Value) {
    for data in [json!("ada@mail.example"), json!(0), json!([])] {
        let renamed = || wrap(json!({"name": "Ada", "mail": data}));
        assert_eq!(read::<T, 1>(renamed()).err().as_deref(), Some(DROPS_DATA), "{data}");
        assert_eq!(read::<T, 2>(renamed()).err().as_deref(), Some(DROPS_DATA), "{data}");
        assert_eq!(read::<T, 3>(renamed()).err(), None, "{data}");
    }
    assert_eq!(read::<T, 1>(wrap(json!({"name": "Ada"}))).err(), None, "a new field");
}

fn person(mut contact: Value) -> Value {
    contact["kind"] = "Person".into();
    contact
}

#[test]
fn v1_a_renamed_field_of_a_buffered_type_is_refused_unless_it_is_a_rollback() {
    assert_only_a_rollback_drops_data::<Vec<Tagged>>(|contact| json!([person(contact)]));
    assert_only_a_rollback_drops_data::<Adjacent>(|contact| json!({"kind": "Person", "content": contact}));
    assert_only_a_rollback_drops_data::<Untagged>(|contact| contact);
    assert_only_a_rollback_drops_data::<Flat>(|contact| contact);
}

#[test]
fn v1_an_unknown_variant_in_a_state_is_not_taken_for_the_other_variant() {
    assert_eq!(read::<Tagged, 1>(json!({"kind": "Company"})), Err(DROPS_DATA.into()));
    assert_eq!(read::<Tagged, 1>(json!({"kind": "Other"})), Ok(Tagged::Other));
}

#[test]
fn v1_many_fields_with_an_alias_neither_count_as_dropped_nor_hide_a_dropped_one() {
    let contact = |id: u32| (id.to_string(), person(json!({"title": format!("guest {id}"), "mail": null})));
    let mut contacts = Value::Object((0..2000).map(contact).collect());
    let upgraded = read::<HashMap<String, Tagged>, 1>(contacts.clone()).unwrap();
    assert_eq!(upgraded["7"], Tagged::Person(Contact { name: "guest 7".into(), email: None }));

    contacts["999"]["mail"] = "ada@mail.example".into();
    assert_eq!(read::<HashMap<String, Tagged>, 1>(contacts).err().as_deref(), Some(DROPS_DATA));
}

#[test]
fn v4_a_rollback_drops_a_new_field_that_was_filled_early_even_if_an_old_field_is_absent() {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Old {
        mail: Option<String>,
    }
    #[derive(Clone, Serialize, Deserialize)]
    struct Replaced {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        mail: Option<String>,
        email: Option<String>,
    }
    let stored = Typed::new(Release::<_, 2>(Some(Replaced { mail: None, email: Some("ada@mail.example".into()) })));
    let mut rolled_back = Typed::new(Release::<Old, 1>(None));
    rolled_back.restore(&mut stored.snapshot().into_bytes().unwrap()[..].into()).unwrap();
    assert_eq!(rolled_back.application().0, Some(Old { mail: None }));
}
