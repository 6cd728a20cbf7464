//! A rollback drops the fields that only the newer release has, but refuses to lose a renamed one (fault V1).

use std::collections::{HashMap, HashSet};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::upgrades::{State, read};

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct User {
    id: u32,
    #[serde(default)]
    name: String,
    email: Option<String>,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Denying {
    id: u32,
    #[serde(default)]
    name: String,
}

#[derive(Clone, Serialize, Deserialize)]
enum Variant {
    User {
        id: u32,
        #[serde(default)]
        name: String,
    },
}

#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Tagged {
    User(User),
    Group { id: u32, size: u32 },
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged<T> {
    Only(T),
}

#[derive(Clone, Serialize, Deserialize)]
struct Flat {
    #[serde(flatten)]
    user: User,
}

/// An old release that is prepared for the new name.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Prepared<T: Default> {
    #[serde(default, alias = "accounts")]
    users: T,
}

const RENAMED: &str = "a struct lacks `name` but has the unknown `title`, so a rollback would lose the data of a \
                       renamed field (to roll back, give the field in this release a `#[serde(alias)]` with its new \
                       name)";

fn roll_back<T: State>(stored: impl State) -> Result<T, String> {
    read::<T, 3>(stored)
}

fn with(mut object: Value, name: &str, value: impl Into<Value>) -> Value {
    object[name] = value.into();
    object
}

/// `wrap` puts the stored form of a user into that of a `T`.
#[track_caller]
fn assert_only_a_rename_is_refused<T: State>(wrap: impl Fn(Value) -> Value) {
    for title in [json!("Ada"), json!(""), json!(null)] {
        assert_eq!(roll_back::<T>(wrap(json!({"id": 7, "title": title}))).err().as_deref(), Some(RENAMED), "{title}");
    }
    for default in [json!(null), json!(0), json!(3), json!("text"), json!([]), json!({"limit": 5})] {
        assert_eq!(roll_back::<T>(wrap(json!({"id": 7, "name": "Ada", "new": default}))).err(), None, "{default}");
    }
    assert_eq!(roll_back::<T>(wrap(json!({"id": 7}))).err(), None, "an omitted field alone");
}

#[test]
fn v1_a_rollback_refuses_a_renamed_field_in_any_kind_of_struct() {
    assert_only_a_rename_is_refused::<User>(|user| user);
    assert_only_a_rename_is_refused::<Denying>(|user| user);
    assert_only_a_rename_is_refused::<Variant>(|user| json!({"User": user}));
    assert_only_a_rename_is_refused::<Tagged>(|user| with(user, "kind", "User"));
    assert_only_a_rename_is_refused::<Untagged<User>>(|user| user);
    assert_only_a_rename_is_refused::<Flat>(|user| user);
    assert_only_a_rename_is_refused::<Prepared<Option<Box<User>>>>(|user| json!({"users": user, "new": 1}));
    assert_only_a_rename_is_refused::<(u8, Vec<Vec<User>>)>(|user| json!([1, [[], [user]]]));
}

#[test]
fn v1_a_rollback_finds_one_renamed_field_in_a_large_collection_of_any_order() {
    let others = || {
        let user = |id| json!({"kind": "User", "id": id, "name": "Bob", "new": 1});
        let group = |id| json!({"kind": "Group", "id": id, "size": 2, "new": 1});
        (100..200).flat_map(move |id| [user(id), group(id)])
    };
    let all = |user| others().take(77).chain([with(user, "kind", "User")]).chain(others().skip(77));
    assert_only_a_rename_is_refused::<Vec<Tagged>>(|user| all(user).collect());
    assert_only_a_rename_is_refused::<HashSet<Tagged>>(|user| all(user).collect());
    assert_only_a_rename_is_refused::<HashMap<String, Tagged>>(|user| {
        all(user).enumerate().map(|(key, value)| (key.to_string(), value)).collect()
    });
}

#[test]
fn v1_a_rollback_finds_a_renamed_field_in_and_behind_a_key_that_is_a_struct() {
    #[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
    struct NewUser {
        id: u32,
        name: Option<String>,
        title: Option<String>,
    }
    #[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
    struct RenamedUser {
        id: u32,
        title: String,
    }
    let renamed = |id| RenamedUser { id, title: "Ada".into() };
    let extended = |id| NewUser { id, name: Some("Ada".into()), title: None };

    let in_key: HashMap<_, _> = (0..9).map(|id| (renamed(id), id)).collect();
    assert_eq!(roll_back::<HashMap<User, u32>>(in_key), Err(RENAMED.into()));
    let in_value: HashMap<_, _> = (0..9).map(|id| (extended(id), renamed(id))).collect();
    assert_eq!(roll_back::<HashMap<User, User>>(in_value), Err(RENAMED.into()));
    let neither: HashMap<_, _> = (0..9).map(|id| (extended(id), extended(id))).collect();
    assert_eq!(roll_back::<HashMap<User, User>>(neither).map(|users| users.len()), Ok(9));
}

#[test]
fn v1_a_rollback_reads_a_renamed_field_through_an_alias_of_the_old_release() {
    for users in [vec![], vec![1, 2]] {
        let stored = json!({"accounts": users, "new": [3]});
        assert_eq!(roll_back(stored.clone()), Ok(Prepared { users: users.clone() }));
        let Untagged::Only(buffered) = roll_back::<Untagged<Prepared<Vec<u32>>>>(stored).unwrap();
        assert_eq!(buffered, Prepared { users });
    }
    assert_only_a_rename_is_refused::<Prepared<Vec<User>>>(|user| json!({"accounts": [user]}));
}

#[test]
fn v1_a_rollback_accepts_an_unknown_and_a_missing_field_in_different_structs() {
    let stored = json!([{"id": 1, "name": "Ada", "new": 1}, {"id": 2}]);
    assert_eq!(roll_back::<Vec<User>>(stored.clone()).map(|users| users.len()), Ok(2));
    assert_eq!(roll_back::<HashSet<User>>(stored).map(|users| users.len()), Ok(2));
}
