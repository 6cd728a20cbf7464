use std::time::Duration;

use bytes::Bytes;
use raft_core::machine::Position;
use raft_core::{LogIndex, StateMachine as _, Term};
use raft_typed::codec;
use raft_typed::internals::OperationId;
use raft_typed::session::Sessions;

use super::*;
use crate::command::{
    Condition, Edit, EventDetail, Key, KeyRange, KvCommand, KvReply, OperationOutcome, Outcomes, QueryReply,
    RangeQuery, StoreError, Value,
};
use crate::users::rights::Right;
use crate::users::{PasswordHash, Permission, ROOT, UserChange};

/// Users are on. `ada` has the empty role `team`, and the key `k` has the lease [`LEASE`].
struct Fixture(Sessions<KvMachine>);

const LEASE: LeaseId = LeaseId(7);

const AT: Position = Position { index: LogIndex(1), term: Term(1), number: 0, digest: None };

impl Fixture {
    fn new() -> Self {
        let mut fixture = Self(Sessions::default());
        fixture.apply(Operation::GrantLease { id: Some(LEASE), ttl: Duration::from_secs(9) });
        fixture.apply(leased("k"));
        fixture.apply(UserChange::AddRole { role: "team".into() });
        for (user, role) in [(ROOT, ROOT), ("ada", "team")] {
            fixture.apply(UserChange::AddUser { user: user.into(), password: None });
            fixture.apply(UserChange::GrantRole { user: user.into(), role: role.into() });
        }
        fixture.apply(UserChange::Enable);
        fixture
    }

    fn apply(&mut self, operation: impl Into<Operation>) {
        assert_eq!(self.error(&Caller::Operator, vec![operation.into()]), None);
    }

    fn grant(&mut self, keys: KeyRange, access: Access) {
        self.apply(UserChange::GrantPermission { role: "team".into(), permission: Permission { keys, access } });
    }

    fn log_in(&mut self, salt: u8) -> Caller<'static> {
        let password = PasswordHash::new(b"secret", 4, [salt; 16]);
        self.apply(UserChange::SetPassword { user: "ada".into(), password });
        Caller::from_token(password.unwrap().log_in("ada", b"secret").unwrap().as_bytes())
    }

    fn error(&mut self, caller: &Caller<'_>, operations: Vec<Operation>) -> Option<UserError> {
        let before = self.0.digest();
        let reply =
            self.0.apply(&AT, &caller.stamp_command(KvCommand::Direct { operation: operations.into() }.encode()));
        let StoreError::User(error) = codec::decode::<Outcomes>(&reply).unwrap().error()? else { return None };
        assert_eq!(self.0.digest(), before);
        Some(error)
    }
}

fn key(name: &'static str) -> Key {
    name.into()
}

fn range(start: &'static str, end: &'static str) -> KeyRange {
    KeyRange { start: start.into(), end: Some(end.into()) }
}

fn leased(name: &'static str) -> Operation {
    Operation::Write { key: key(name), value: Some(Value::of_bytes(b"1")), expiry: Expiry::Lease(LEASE) }
}

/// Each command, with the permissions on `k` that suffice for it.
fn commands() -> Vec<(Vec<Operation>, &'static [Access])> {
    let keys = || KeyRange::key(b"k");
    let value = || Value::of_bytes(b"1");
    let reads = vec![
        Operation::read(KvQuery::Get { key: "k".into() }),
        Operation::read(KvQuery::Written { key: "k".into() }),
        Operation::read(KvQuery::Range(RangeQuery::new(keys()).into())),
        Operation::read(KvQuery::Events { keys: keys(), from: 1, skip: 0, detail: EventDetail::PreviousValues }),
        Operation::read(KvQuery::Lease { id: LEASE, keys_from: Some(KeyRange::ALL.start) }),
        Operation::If { conditions: vec![Condition::exists(b"k", true)], then: 0, otherwise: 0 },
    ];
    let writes = vec![
        Operation::put(key("k"), value()),
        Operation::Delete { key: key("k") },
        Operation::DeleteRange { keys: keys() },
        Operation::Copy { key: key("k"), source: "own".into() },
        leased("own"),
        Operation::RenewLease { id: LEASE },
        Operation::RevokeLease { id: LEASE },
    ];
    let both = vec![
        Operation::CompareAndSwap { key: key("k"), expected: value(), new: value() },
        Operation::Add { key: key("k"), amount: 0 },
        Operation::Edit { key: key("k"), edit: Edit::Append(Bytes::new()) },
        Operation::Copy { key: key("own"), source: "k".into() },
    ];
    let of_root = vec![
        Operation::Compact { revision: 2 },
        Operation::LimitHistory { server: 1.into(), limits: None },
        Operation::PublishUrls { server: 1.into(), urls: Vec::new() },
        UserChange::Disable.into(),
        Operation::read(UserQuery::Users.into()),
        Operation::read(UserQuery::Roles.into()),
        Operation::read(UserQuery::User { user: ROOT.into() }.into()),
        Operation::read(UserQuery::Role { role: ROOT.into() }.into()),
    ];
    let not_taken = Operation::branch(vec![], vec![], vec![Operation::Delete { key: key("k") }]);
    let groups: [(_, &[Access]); 4] =
        [(reads, &[Read, ReadWrite]), (writes, &[Write, ReadWrite]), (both, &[ReadWrite]), (of_root, &[])];
    let single = groups.into_iter().flat_map(|(group, enough)| group.into_iter().map(move |it| (vec![it], enough)));
    single.chain([(not_taken, &[Write, ReadWrite][..])]).collect()
}

#[test]
fn each_operation_and_query_needs_its_permission() {
    for (command, enough) in commands() {
        let unauthenticated = [Caller::Anonymous, Caller::from_token(b"x"), Caller::certified("operator")];
        let mut cases: Vec<_> = unauthenticated.into_iter().map(|caller| (caller, Some(ReadWrite), false)).collect();
        cases.extend([(Caller::certified("ada"), None, false), (Caller::certified(ROOT), None, true)]);
        cases.extend([Read, Write, ReadWrite].map(|it| (Caller::certified("ada"), Some(it), enough.contains(&it))));
        for (caller, access, is_allowed) in cases {
            let mut fixture = Fixture::new();
            fixture.grant(KeyRange::key(b"own"), ReadWrite);
            access.into_iter().for_each(|access| fixture.grant(KeyRange::key(b"k"), access));
            let error = fixture.error(&caller, command.clone());
            assert_ne!(error.is_some_and(UserError::is_denial), is_allowed, "{caller:?} with {access:?}: {command:?}");
            if let [Operation::Read { query, .. }] = &command[..] {
                let reply = QueryReply::decode(&fixture.0.query(&caller.stamp_query(&query.encode()))).unwrap();
                assert_eq!(
                    if let QueryReply::Failed(failure) = reply { Some(failure) } else { None },
                    error.map(Into::into)
                );
            }
        }
    }
}

#[test]
fn permissions_together_must_cover_a_range_and_the_keys_of_a_lease() {
    let mut fixture = Fixture::new();
    let ada = Caller::certified("ada");
    for (start, end, access) in
        [("a", "e", Read), ("b", "c", Read), ("e", "g", ReadWrite), ("a", "b", Write), ("h", "l", ReadWrite)]
    {
        fixture.grant(range(start, end), access);
    }
    let allows = |keys, access| fixture.0.machine().users().authorize(&ada, Right::Keys(&keys, access)).is_ok();
    assert!(allows(range("b", "g"), Read) && allows(range("a", "b"), ReadWrite));
    assert!(!allows(range("a", "g\0"), Read) && !allows(range("f", "i"), Read) && !allows(range("", "b"), Read));
    assert!(!allows(range("a", "c"), ReadWrite) && !allows(KeyRange { start: "h".into(), end: None }, Read));
    for (attached, error) in [("a", None), ("g", Some(UserError::PermissionDenied))] {
        fixture.apply(leased(attached));
        assert_eq!(fixture.error(&ada, vec![Operation::RenewLease { id: LEASE }]), error);
    }
}

#[test]
fn the_user_of_kubernetes_compacts_without_the_role_root() {
    let mut fixture = Fixture::new();
    for (access, error) in [(Read, Some(UserError::PermissionDenied)), (ReadWrite, None)] {
        fixture.grant(KeyRange::of_etcd(b"compact_rev_key", b""), access);
        assert_eq!(fixture.error(&Caller::certified("ada"), vec![Operation::Compact { revision: 2 }]), error);
    }
    assert_eq!(fixture.0.machine().status().compact_revision, 2);
}

#[test]
fn a_client_cannot_name_its_own_user() {
    let mut fixture = Fixture::new();
    let disable = KvCommand::Direct { operation: Operation::from(UserChange::Disable).into() };
    let forged = Caller::Operator.stamp_command(disable.encode());
    assert_eq!(Caller::decode_command(&forged), Ok((Caller::Operator, disable)));
    for caller in [Caller::Anonymous, Caller::certified("ada")] {
        let outcomes: Outcomes = codec::decode(&fixture.0.apply(&AT, &caller.stamp_command(forged.clone()))).unwrap();
        assert!(matches!(outcomes[..], [OperationOutcome::Malformed { .. }]));
        let reply = fixture.0.query(&caller.stamp_query(&Caller::Operator.stamp_query(&KvQuery::Status.encode())));
        assert!(matches!(QueryReply::decode(&reply), Ok(QueryReply::Malformed { .. })));
    }
}

#[test]
fn a_long_list_does_not_begin_like_a_caller() {
    let list = codec::encode(&crate::command::InlineList::<u32>::from(vec![1_u32; 1 << 16]));
    assert_eq!(Caller::take_prefix(&mut &list[..]), Caller::Anonymous);
}

#[test]
fn a_token_ends_with_its_password_or_its_user() {
    let mut fixture = Fixture::new();
    let [old, new] = [1, 2].map(|salt| fixture.log_in(salt));
    assert_eq!([&old, &new].map(|caller| fixture.error(caller, vec![])), [Some(UserError::InvalidToken), None]);
    fixture.apply(UserChange::DeleteUser { user: "ada".into() });
    fixture.apply(UserChange::AddUser { user: "ada".into(), password: None });
    assert_eq!(fixture.error(&new, vec![]), Some(UserError::InvalidToken));
}

#[test]
fn only_its_user_gets_the_stored_reply_of_a_session() {
    let mut fixture = Fixture::new();
    let ada = fixture.log_in(1);
    let mut send = |caller: &Caller<'_>, command: &KvCommand| {
        KvReply::decode(&fixture.0.apply(&AT, &caller.stamp_command(command.encode()))).unwrap()
    };
    let KvReply::SessionOpened { session } = send(&ada, &KvCommand::OpenSession { client: 1, nonce: 1 }) else {
        panic!()
    };
    let request = OperationId { client: 1, session, number: 1 };
    let write = KvCommand::Write { request, acknowledged: 0, operation: Operation::read(KvQuery::Status).into() };
    let reply = send(&ada, &write);
    assert!(matches!(reply, KvReply::Done { .. }));
    assert_eq!([send(&Caller::Anonymous, &write), send(&ada, &write)], [KvReply::SessionExpired, reply]);
}

#[test]
fn root_cannot_be_removed_while_users_are_on() {
    for change in [
        UserChange::DeleteUser { user: ROOT.into() },
        UserChange::DeleteRole { role: ROOT.into() },
        UserChange::RevokeRole { user: ROOT.into(), role: ROOT.into() },
    ] {
        assert_eq!(Fixture::new().error(&Caller::Operator, vec![change.into()]), Some(UserError::RootIsNeeded));
    }
}

#[test]
fn users_count_for_the_quota_and_the_digest_and_have_a_limit() {
    let mut fixture = Fixture::new();
    let before = fixture.0.clone();
    let large = |byte| KeyRange::key(vec![byte; 600_000]);
    fixture.grant(large(1), Read);
    assert!(fixture.0.usage().size > Some(1_200_000) && fixture.0.digest() != before.digest());
    let permission = Permission { keys: large(2), access: Read };
    let grant = Operation::from(UserChange::GrantPermission { role: "team".into(), permission });
    let revoke = Operation::from(UserChange::RevokePermission { role: "team".into(), keys: large(1) });
    assert!(grant.may_grow() && !revoke.may_grow());
    assert_eq!(fixture.error(&Caller::Operator, vec![grant]), Some(UserError::TooManyUsers));
    fixture.apply(revoke);
    assert_eq!(fixture.0.usage().size, before.usage().size);
}
