//! Random changes of users and roles, mixed with the requests of these users.

use std::collections::BTreeMap;

use proptest::strategy::ValueTree as _;

use super::*;

type Name = &'static str;

#[derive(Clone, Debug)]
enum UserStep {
    /// A call of the service Auth whose request has at most two strings.
    Auth(Name, Name, Name),
    Grant(Name, KeyPermission),
    Revoke(Name, KeyPermission),
    /// With this password.
    LogIn(Name),
    Watch(KeyPermission),
    Keys(Step),
}

/// The clients of one server, by the name of their user.
struct Callers {
    anonymous: EtcdClient,
    logged_in: BTreeMap<Name, EtcdClient>,
}

#[test]
#[ignore = "needs etcd"]
fn users_have_the_same_rights_as_in_etcd() {
    let runtime = Runtime::new().unwrap();
    let (_processes, servers) = start_both(&runtime);
    let has_status = runtime.block_on(servers[1].0.call::<()>(auth("AuthStatus"), &())).is_ok();
    let [mut ours, mut theirs] = servers.map(|etcd| Callers { anonymous: etcd.0, logged_in: BTreeMap::new() });
    let mut compare = |caller, step: UserStep| {
        let (ours, theirs) =
            runtime.block_on(async { tokio::join!(ours.run(caller, &step), theirs.run(caller, &step)) });
        println!("{caller}: {step:?} -> {ours}");
        assert!(ours == theirs, "etcd: {theirs}");
    };
    let mut runner = TestRunner::default();
    let steps = prop::collection::vec(user_step(), 2 * runner.config().cases as usize);
    for _ in 0..4 {
        for (name, first, second) in PREPARATION {
            compare("root", UserStep::Auth(name, first, second));
        }
        ["root", "ann", "bob"].into_iter().for_each(|user| compare(user, UserStep::LogIn("one")));
        steps.new_tree(&mut runner).unwrap().current().into_iter().for_each(|(caller, step)| compare(caller, step));
        // etcd 3.4 lacks this call.
        if has_status {
            compare("root", UserStep::Auth("AuthStatus", "", ""));
        }
        compare("root", UserStep::Auth("AuthDisable", "", ""));
        compare("ann", UserStep::LogIn("one"));
    }
}

impl Callers {
    async fn run(&mut self, caller: Name, step: &UserStep) -> String {
        let client = self.logged_in.get(caller).unwrap_or(&self.anonymous).clone();
        match step.clone() {
            UserStep::Auth(name, first, second) => {
                // Our tokens would be valid again when users are turned on.
                self.logged_in.retain(|_, _| name != "AuthDisable");
                let request = UserGrantRequest { user: first.into(), role: second.into() };
                match name {
                    "AuthStatus" => show(client.call::<AuthStatusResponse>(auth(name), &request).await),
                    "RoleGet" => show(client.call::<RoleGetResponse>(auth(name), &request).await),
                    // The other responses have at most a list of names.
                    _ => show(client.call::<RolesResponse>(auth(name), &request).await),
                }
            }
            UserStep::Grant(role, permission) => {
                let request = RoleGrantRequest { name: role.into(), perm: Some(permission) };
                show(client.call::<HeaderResponse>(auth("RoleGrantPermission"), &request).await)
            }
            UserStep::Revoke(role, KeyPermission { key, range_end, .. }) => {
                let request = RoleRevokeRequest { role: role.into(), key, range_end };
                show(client.call::<HeaderResponse>(auth("RoleRevokePermission"), &request).await)
            }
            UserStep::LogIn(password) => {
                let mut client = self.anonymous.clone();
                show(client.log_in(caller, password).await.map(|()| drop(self.logged_in.insert(caller, client))))
            }
            UserStep::Watch(KeyPermission { key, range_end, .. }) => {
                let create_request = Some(WatchCreateRequest { key, range_end, ..Default::default() });
                let mut call = client.open(WATCH).await.unwrap();
                call.send(&WatchRequest { create_request, ..Default::default() }).unwrap();
                show(Ok(next_response(&mut call).await))
            }
            UserStep::Keys(step) => execute(&client, &step).await,
        }
    }
}

/// Returns the caller too.
fn user_step() -> impl Strategy<Value = (Name, UserStep)> {
    let administrator = prop_oneof![6 => Just("root"), 1 => caller()];
    prop_oneof![
        10 => (administrator, administration()),
        1 => (user(), select(&["one", "one", "one", "two"][..]).prop_map(UserStep::LogIn)),
        2 => (caller(), permission().prop_map(UserStep::Watch)),
        12 => (caller(), plain_operation().prop_map(|it| UserStep::Keys(Step::Single(it.into())))),
        5 => (caller(), plain_txn().prop_map(|txn| UserStep::Keys(Step::Txn(txn)))),
    ]
}

fn administration() -> impl Strategy<Value = UserStep> {
    let role = || select(&["red", "blue"][..]);
    prop_oneof![
        3 => user().prop_map(|user| UserStep::Auth("UserAdd", user, "one")),
        1 => user().prop_map(|user| UserStep::Auth("UserChangePassword", user, "one")),
        1 => select(&["bob", "root"][..]).prop_map(|user| UserStep::Auth("UserDelete", user, "")),
        10 => (user(), role()).prop_map(|(user, role)| UserStep::Auth("UserGrantRole", user, role)),
        4 => (user(), role()).prop_map(|(user, role)| UserStep::Auth("UserRevokeRole", user, role)),
        1 => Just(UserStep::Auth("UserRevokeRole", "root", "root")),
        6 => role().prop_map(|role| UserStep::Auth("RoleAdd", role, "")),
        1 => select(&["blue", "root"][..]).prop_map(|role| UserStep::Auth("RoleDelete", role, "")),
        20 => (role(), permission()).prop_map(|(role, permission)| UserStep::Grant(role, permission)),
        10 => (role(), permission()).prop_map(|(role, permission)| UserStep::Revoke(role, permission)),
        8 => user().prop_map(|user| UserStep::Auth("UserGet", user, "")),
        8 => role().prop_map(|role| UserStep::Auth("RoleGet", role, "")),
        4 => select(&["UserList", "RoleList"][..]).prop_map(|name| UserStep::Auth(name, "", "")),
    ]
}

fn caller() -> impl Strategy<Value = Name> {
    prop_oneof![8 => user(), 1 => Just("unknown")]
}

fn user() -> impl Strategy<Value = Name> {
    select(&["ann", "bob"][..])
}

/// The keys differ, because etcd replaces only the first permission with a key.
fn permission() -> impl Strategy<Value = KeyPermission> {
    (0..3, select(&[("a", "b"), ("a\0", "c"), ("ab", ""), ("b", "d"), ("c", "")][..]))
        .prop_map(|(kind, (key, end))| KeyPermission { kind, key: key.into(), range_end: end.into() })
}

/// Has a comparison, and no put with `prev_kv`: etcd 3.4 would not check these cases.
fn plain_txn() -> impl Strategy<Value = TxnRequest> {
    let operation = || {
        plain_operation().prop_map(|mut operation| {
            operation.request_put.iter_mut().for_each(|put| put.prev_kv = false);
            vec![operation]
        })
    };
    (permission(), operation(), operation()).prop_map(|(KeyPermission { key, range_end, .. }, success, failure)| {
        TxnRequest { compare: vec![Compare { key, range_end, ..Default::default() }], success, failure }
    })
}

fn plain_operation() -> impl Strategy<Value = RequestOp> {
    let keys =
        select(&[("a", ""), ("ab", ""), ("b", ""), ("c", ""), ("a", "b"), ("a", "d"), ("ab", "c"), ("b", "e")][..]);
    (0..3, keys, any::<bool>()).prop_map(|(kind, (key, end), prev_kv)| RequestOp {
        request_range: (kind == 0).then(|| RangeRequest { range_end: end.into(), ..prefix(key) }),
        request_put: (kind == 1).then(|| PutRequest { prev_kv, ..put(key, end) }),
        request_delete_range: (kind == 2).then(|| DeleteRangeRequest {
            key: key.into(),
            range_end: end.into(),
            prev_kv,
        }),
        request_txn: None,
    })
}

/// Runs while users are off.
const PREPARATION: [(Name, Name, Name); 9] = [
    ("UserDelete", "root", ""),
    ("AuthEnable", "", ""),
    ("UserAdd", "root", "one"),
    ("AuthEnable", "", ""),
    ("UserGrantRole", "root", "root"),
    ("UserAdd", "ann", "one"),
    ("UserAdd", "", "one"),
    ("RoleAdd", "", ""),
    ("AuthEnable", "", ""),
];
