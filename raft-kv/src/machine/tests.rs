use std::collections::BTreeSet;

use raft_core::error::SnapshotError;
use raft_core::{LogIndex, Term};
use raft_typed::internals::{OUTSTANDING_MAX, OperationId, session_id};
use raft_typed::session::{SessionLimits, Sessions};
use sha2::{Digest as _, Sha256};

use super::snapshot::FORMAT_OF_VERSION_1;
use super::stored::{Slot, ValueRecord};
use super::*;
use crate::command::OperationOutcome::{Added, Applied, Deleted, NotAdded, NotSwapped, Swapped};
use crate::command::{
    InlineList, KEY_BYTES_MAX, Key, KeyRange, KvCommand, KvQuery, KvReply, Lifetime, Operation, OperationOutcome,
    Outcomes, QUERIES_MAX, QueryReply, READ_BYTES_MAX, RangeQuery, RecordMeta, VALUE_BYTES_MAX, Value,
};
use crate::literal::Literal;

const CLIENT: u64 = 7001;

pub(super) trait SnapshotBytes: StateMachine {
    fn encoded(&self) -> Vec<u8> {
        self.snapshot().into_bytes().unwrap().into()
    }

    fn restore_from(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.restore(&mut snapshot.into())
    }
}

impl<M: StateMachine> SnapshotBytes for M {}

/// Applies each command in an entry of its own, which has a hash.
struct Run {
    machine: Sessions<KvMachine>,
    index: u64,
}

impl Run {
    fn new(sessions_max: u32, reply_bytes_max: u32) -> Self {
        let mut limits = SessionLimits::default();
        limits.sessions_max = sessions_max;
        limits.reply_bytes_max = reply_bytes_max;
        Self { machine: Sessions::new(KvMachine::default(), limits), index: 0 }
    }

    fn with_session() -> (Self, u64) {
        Self::new(4, 1000).and_session()
    }

    /// Opens a session, and also returns its id.
    fn and_session(mut self) -> (Self, u64) {
        let session = self.open();
        (self, session)
    }

    fn bytes(&mut self, command: &KvCommand) -> Bytes {
        self.index += 1;
        self.machine.apply(&at(self.index), &command.encode())
    }

    fn apply(&mut self, command: &KvCommand) -> KvReply {
        KvReply::decode(&self.bytes(command)).unwrap()
    }

    fn open(&mut self) -> u64 {
        self.open_with(0)
    }

    fn open_with(&mut self, nonce: u64) -> u64 {
        let reply = self.apply(&KvCommand::OpenSession { client: CLIENT, nonce });
        let KvReply::SessionOpened { session } = reply else { panic!("{reply:?}") };
        session
    }

    fn outcome(&mut self, session: u64, number: u64, operation: Operation) -> OperationOutcome {
        self.outcomes(session, number, operation).pop().unwrap()
    }

    fn outcomes(&mut self, session: u64, number: u64, operation: impl Into<Operations>) -> Outcomes {
        let reply = self.apply(&write(session, number, number - 1, operation));
        let KvReply::Done { outcome, height, hash } = reply else { panic!("{reply:?}") };
        assert_eq!((height, hash), (self.index, at(self.index).digest));
        outcome
    }

    fn session_ids(&self) -> BTreeSet<u64> {
        self.machine.sessions().map(|(id, _)| id).collect()
    }

    fn get(&self, key: &str) -> Option<Value> {
        let reply = self.query(&KvQuery::Get { key: key_of(key).canonical });
        let QueryReply::Value { value } = reply else { panic!("{reply:?}") };
        value
    }

    fn scan(&self, prefix: Option<&str>, after: Option<&str>, limit: u64) -> (Vec<String>, bool) {
        let keys = after
            .map(|after| raw_key(after.to_owned()))
            .into_iter()
            .fold(KeyRange::prefix(raw_key(prefix.unwrap_or_default().to_owned())), KeyRange::after);
        let reply = self.query(&KvQuery::Range(RangeQuery { limit, ..RangeQuery::new(keys) }.into()));
        let QueryReply::Range(page) = reply else { panic!("{reply:?}") };
        let keys = page.records.iter().map(|record| String::from_utf8(record.key.canonical.as_raw().to_vec()).unwrap());
        (keys.collect(), page.more || page.next_slice.is_some())
    }

    fn several(&self, queries: Vec<KvQuery>) -> Vec<QueryReply> {
        let replies = self.machine.machine().read(&queries);
        assert_eq!(self.machine.query(&codec::encode(&InlineList::<KvQuery>::from(queries))), codec::encode(&replies));
        replies.into()
    }

    fn query(&self, query: &KvQuery) -> QueryReply {
        QueryReply::decode(&self.machine.query(&query.encode())).unwrap()
    }
}

#[test]
fn client_urls_are_replicated_state_until_they_are_withdrawn_or_the_cluster_is_recovered() {
    let publish = |urls: &[&str]| {
        let urls = urls.iter().map(ToString::to_string).collect();
        codec::encode::<Operations>(&Operations::from(Operation::PublishUrls { server: NodeId(3), urls }))
    };
    assert_eq!(KvMachine::check_command(&publish(&[])).unwrap().version, 2);
    let [mut empty, mut machine] = [KvMachine::default(), KvMachine::default()];
    empty.migrate(2);
    machine.migrate(2);
    machine.apply(&at(1), &publish(&["http://old:1"]));
    let old_digest = machine.digest();
    machine.apply(&at(2), &publish(&["http://a:1", "http://b:1"]));
    assert_ne!(machine.digest(), old_digest);
    assert_eq!(machine.status().revision, 1);

    let mut restored = KvMachine::default();
    restored.restore_from(&machine.encoded()).unwrap();
    assert_eq!(restored.client_urls()[&NodeId(3)], ["http://a:1", "http://b:1"]);
    assert_eq!(restored.digest(), machine.digest());

    machine.apply(&at(3), &publish(&[]));
    assert_eq!((machine.encoded(), machine.digest()), (empty.encoded(), empty.digest()));
    let gap = Some(raft_core::machine::TimeGap::Recovery(Term(2)));
    restored.advance(LogIndex(3), LogTime { gap, ..LogTime::default() });
    assert!(restored.client_urls().is_empty());
}

pub(super) fn limit_history(bytes: u64) -> Operation {
    Operation::LimitHistory { server: NodeId(1), limits: Some(HistoryLimits::of_size(bytes)) }
}

pub(super) fn total_size(machine: &impl StateMachine) -> u64 {
    machine.usage().size.unwrap() + machine.usage().reclaimable_size
}

fn at(index: u64) -> Position {
    let digest = Digest([u8::try_from(index % 251).unwrap(); 32]);
    Position { index: LogIndex(index), term: Term(1), number: 0, digest: Some(digest) }
}

fn write(session: u64, number: u64, acknowledged: u64, operations: impl Into<Operations>) -> KvCommand {
    KvCommand::Write {
        request: OperationId { client: CLIENT, session, number },
        acknowledged,
        operation: operations.into(),
    }
}

fn key_of(text: &str) -> Key {
    Key::from(&Literal::parse(text).unwrap())
}

fn value_of(text: &str) -> Value {
    Value::from(&Literal::parse(text).unwrap())
}

fn raw_key(text: impl Into<Bytes>) -> Key {
    Key { canonical: CanonicalKey::from_raw(text.into()), literal: None }
}

fn raw_value(text: impl Into<Bytes>) -> Value {
    Value(text.into())
}

fn put(key: &str, value: &str) -> Operation {
    Operation::put(key_of(key), value_of(value))
}

fn delete(key: &str) -> Operation {
    Operation::Delete { key: key_of(key) }
}

/// A compare-and-swap shows whether it is applied twice: the second time it fails.
fn swap(key: &str, expected: &str, new: &str) -> Operation {
    Operation::CompareAndSwap { key: key_of(key), expected: value_of(expected), new: value_of(new) }
}

#[test]
fn put_get_delete() {
    let (mut run, session) = Run::with_session();
    assert_eq!(run.get("'k'"), None);
    assert_eq!(run.outcome(session, 1, put("'k'", "1")), Applied { revision: 2 });
    assert_eq!(run.get("'k'"), Some(value_of("1")));
    assert_eq!(run.outcome(session, 2, delete("'k'")), Deleted { existed: true });
    assert_eq!(run.get("'k'"), None);
    assert_eq!(run.outcome(session, 3, delete("'k'")), Deleted { existed: false });
}

#[test]
fn equal_python_keys_are_one_key_that_keeps_its_first_literal() {
    let (mut run, session) = Run::with_session();
    run.outcome(session, 1, put("1", "'a'"));
    run.outcome(session, 2, put("True", "'b'"));
    assert_eq!(run.outcome(session, 3, swap("1.0", "'b'", "'c'")), Swapped);
    assert_eq!(Vec::from_iter(run.machine.machine().pairs()), [Pair { key: key_of("1"), value: value_of("'c'") }]);

    run.outcome(session, 4, delete("1.0"));
    run.outcome(session, 5, put("True", "'d'"));
    assert_eq!(Vec::from_iter(run.machine.machine().pairs()), [Pair { key: key_of("True"), value: value_of("'d'") }]);
}

#[test]
fn compare_and_swap_compares_bytes() {
    let (mut run, session) = Run::with_session();
    assert_eq!(run.outcome(session, 1, swap("'k'", "None", "1")), NotSwapped { actual: None });
    run.outcome(session, 2, put("'k'", "{'a': 1, 'b': [True]}"));
    let other = NotSwapped { actual: Some(value_of("{'a': 1, 'b': [True]}")) };
    assert_eq!(run.outcome(session, 3, swap("'k'", "{'a': 1}", "2")), other);
    assert_eq!(run.outcome(session, 4, swap("'k'", "{'b': [1.0], 'a': True}", "2")), other);
    assert_eq!(run.outcome(session, 5, swap("'k'", "{'a': 1, 'b': [True]}", "2")), Swapped);
    assert_eq!(run.get("'k'"), Some(value_of("2")));
}

#[test]
fn clients_compare_literals_as_python_does_and_other_values_by_their_bytes() {
    let largest = format!("0x{}{}", "fffffffffffff8", "0".repeat(242));
    for (one, other) in
        [("True", "1+0j"), (&largest, "1.7976931348623157e308"), ("{1: [0], 2: ''}", "{2: '', 1.0: [0j]}")]
    {
        assert!(Value::same_literal(&value_of(one).0, &value_of(other).0), "{one} == {other}");
    }
    assert!(Value::same_literal(b"\x01raw", b"\x01raw"));
    assert!(!Value::same_literal(b"\x01raw", b"\x01ram"));
    assert!(!Value::same_literal(b"", &value_of("''").0));
}

#[test]
fn c1_a_retried_write_is_applied_once_and_has_the_same_reply() {
    let (mut run, session) = Run::with_session();
    run.outcome(session, 1, put("'k'", "1"));
    let command = write(session, 2, 1, swap("'k'", "1", "2"));
    let first = run.bytes(&command);
    let other = write(session, 3, 1, swap("'k'", "2", "1"));
    run.bytes(&other);
    let digest = run.machine.digest();
    for _ in 0..3 {
        assert_eq!(run.bytes(&command), first);
        assert_eq!(run.get("'k'"), Some(value_of("1")));
    }
    // Only the position of the session's last use differs.
    assert_ne!(run.machine.digest(), digest);
    let hash = at(3).digest;
    assert_eq!(KvReply::decode(&first), Ok(KvReply::Done { outcome: Swapped.into(), height: 3, hash }));
}

#[test]
fn c1_writes_of_a_session_are_applied_in_the_order_of_the_log() {
    let (mut run, session) = Run::with_session();
    let commands = [1, 2, 3, 4].map(|number| write(session, number, 0, put("'k'", &number.to_string())));
    let replies: Vec<Bytes> = [3, 0, 2, 1].map(|at: usize| run.bytes(&commands[at])).to_vec();
    assert_eq!(run.get("'k'"), Some(value_of("2")));
    let again: Vec<Bytes> = [3, 0, 2, 1].map(|at: usize| run.bytes(&commands[at])).to_vec();
    assert_eq!(again, replies);
    assert_eq!(run.get("'k'"), Some(value_of("2")));
}

#[test]
fn c1_a_copy_of_an_acknowledged_write_is_not_applied() {
    let (mut run, session) = Run::with_session();
    let old = write(session, 1, 0, put("'k'", "'old'"));
    run.bytes(&old);
    run.outcome(session, 2, put("'k'", "'new'"));
    assert_eq!(run.apply(&old), KvReply::Stale);
    assert_eq!(run.get("'k'"), Some(value_of("'new'")));
}

#[test]
fn c1_a_write_that_was_acknowledged_before_it_arrives_is_not_applied() {
    let (mut run, session) = Run::with_session();
    let late = write(session, 1, 0, put("'k'", "'old'"));
    run.outcome(session, 2, put("'other'", "1"));
    assert_eq!(run.apply(&late), KvReply::Stale);
    assert_eq!(run.get("'k'"), None);
}

#[test]
fn c1_the_acknowledged_number_never_decreases() {
    let (mut run, session) = Run::with_session();
    run.bytes(&write(session, 5, 4, put("'k'", "5")));
    run.bytes(&write(session, 6, 1, put("'k'", "6")));
    let (_, session_state) = run.machine.sessions().next().unwrap();
    assert_eq!(session_state.acknowledged(), 4);
    assert_eq!(run.apply(&write(session, 3, 1, put("'k'", "3"))), KvReply::Stale);
}

#[test]
fn c1_a_restarted_client_gets_no_replies_of_its_old_session() {
    let (mut run, former) = Run::with_session();
    run.outcome(former, 1, put("'k'", "1"));
    let session = run.open();
    assert_ne!(session, former);
    assert_eq!(run.outcome(session, 1, swap("'k'", "1", "2")), Swapped);
}

#[test]
fn c1_a_write_whose_reply_was_discarded_is_not_applied_again() {
    let (mut run, session) = Run::new(4, 300).and_session();
    let value = raw_value(vec![b'x'; 200]);
    run.bytes(&write(session, 1, 0, Operation::put(key_of("'k'"), value.clone())));
    let commands = [2, 3, 4].map(|number| write(session, number, 0, swap("'k'", "0", &number.to_string())));
    let replies: Vec<Bytes> = commands.iter().map(|command| run.bytes(command)).collect();
    assert!(replies.iter().all(|reply| reply.len() > 200));
    assert_eq!(run.apply(&commands[0]), KvReply::Stale);
    assert_eq!(run.apply(&commands[1]), KvReply::Stale);
    assert_eq!(run.bytes(&commands[2]), replies[2]);
    assert_eq!(run.apply(&write(session, 1, 0, Operation::put(key_of("'k'"), raw_value("y")))), KvReply::Stale);
    assert_eq!(run.get("'k'"), Some(value));

    // A single reply is stored even if it exceeds the limit.
    let (mut run, session) = Run::new(4, 10).and_session();
    let command = write(session, 1, 0, Operation::put(key_of("'k'"), raw_value("y")));
    assert_eq!(run.bytes(&command), run.bytes(&command));
}

#[test]
fn c1_a_client_cannot_use_the_session_of_another() {
    let (mut run, session) = Run::with_session();
    let request = OperationId { client: CLIENT + 1, session, number: 1 };
    let operation = put("'k'", "1").into();
    let before = run.machine.digest();
    assert_eq!(run.apply(&KvCommand::Write { request, acknowledged: 0, operation }), KvReply::SessionExpired);
    assert_eq!(run.machine.digest(), before);
}

#[test]
fn c6_a_log_that_went_back_does_not_give_out_the_id_of_a_lost_session() {
    let mut lost = Run::new(4, 1000);
    let mut recovered = Run::new(4, 1000);
    let old = lost.open_with(11);
    lost.outcome(old, 1, put("'before'", "1"));
    // Another process with the same client id, at the same positions of the log.
    let new = recovered.open_with(12);
    recovered.outcome(new, 1, put("'a'", "1"));
    recovered.outcome(new, 2, put("'b'", "2"));
    assert_eq!(recovered.apply(&write(old, 2, 1, put("'after'", "100"))), KvReply::SessionExpired);
}

#[test]
fn c6_a_delayed_request_for_a_session_does_not_revive_it() {
    let mut run = Run::new(1, 1000);
    let session = run.open_with(11);
    let add = write(session, 1, 0, Operation::Add { key: key_of("'k'"), amount: 1 });
    run.bytes(&add);
    run.open_with(12);
    assert_ne!(run.open_with(11), session);
    assert_eq!(run.apply(&add), KvReply::SessionExpired);
}

#[test]
fn c6_a_condition_on_a_lost_write_fails_although_another_write_has_its_height() {
    let (mut lost, session) = Run::with_session();
    let (mut recovered, _) = Run::with_session();
    lost.outcome(session, 1, put("'k'", "1"));
    recovered.outcome(session, 1, put("'k'", "2"));
    let read = |expected| Operation::Read { query: KvQuery::Written { key: key_of("'k'").canonical }.into(), expected };
    let OperationOutcome::Read { reply, .. } = lost.outcome(session, 2, read(None)) else { panic!() };
    let watched = transaction([read(Some(reply.into())), put("'k'", "3")]);
    assert!(lost.outcomes(session, 3, watched.clone()).is_committed());
    assert!(!recovered.outcomes(session, 3, watched).is_committed());
}

#[test]
fn write_numbers_out_of_range_are_refused_and_change_nothing() {
    let (mut run, session) = Run::new(4, 1 << 20).and_session();
    let before = run.machine.digest();
    for (number, acknowledged) in [(0, 0), (3, 3), (3, 4), (0, u64::MAX), (OUTSTANDING_MAX + 1, 0), (u64::MAX, 0)] {
        let reply = run.apply(&write(session, number, acknowledged, put("1", "1")));
        assert!(matches!(reply, KvReply::Malformed { .. }), "{number} {acknowledged}: {reply}");
        assert_eq!(run.machine.digest(), before);
    }
    for number in 1..=OUTSTANDING_MAX {
        assert!(matches!(run.apply(&write(session, number, 0, swap("1", "1", "1"))), KvReply::Done { .. }));
    }
    assert_eq!(run.machine.sessions().next().unwrap().1.replies().count(), 256);
    assert_eq!(run.outcome(session, u64::MAX, put("1", "1")), Applied { revision: 2 });
    assert_eq!(run.machine.sessions().next().unwrap().1.replies().count(), 1);
}

#[test]
fn too_large_keys_and_values_are_refused_and_change_nothing() {
    let (mut run, session) = Run::with_session();
    let key = |len| raw_key(vec![b'k'; len]);
    let value = |len| raw_value(vec![b'v'; len]);
    let literal = Key { canonical: "k".into(), literal: Some(vec![b'k'; KEY_BYTES_MAX + 1].into()) };
    let swap = |expected, new| Operation::CompareAndSwap { key: key(1), expected: value(expected), new: value(new) };
    let before = run.machine.machine().digest();
    for operation in [
        Operation::put(key(KEY_BYTES_MAX + 1), value(1)),
        Operation::put(literal, value(1)),
        Operation::put(key(1), value(VALUE_BYTES_MAX + 1)),
        Operation::Delete { key: key(KEY_BYTES_MAX + 1) },
        swap(VALUE_BYTES_MAX + 1, 1),
        swap(1, VALUE_BYTES_MAX + 1),
    ] {
        assert!(matches!(run.outcome(session, run.index, operation), OperationOutcome::Malformed { .. }));
        assert_eq!(run.machine.machine().digest(), before);
    }
    run.outcome(session, run.index, Operation::put(key(KEY_BYTES_MAX), value(VALUE_BYTES_MAX)));
    run.machine.clone().restore_from(&run.machine.encoded()).unwrap();
}

#[test]
fn c2_the_session_least_recently_used_in_the_log_expires() {
    let mut run = Run::new(3, 1000);
    let first = run.open();
    let second = run.open();
    let third = run.open();
    run.outcome(first, 1, put("1", "1"));
    let fourth = run.open();
    assert_eq!(run.apply(&write(second, 1, 0, put("1", "2"))), KvReply::SessionExpired);
    assert_eq!(run.get("1"), Some(value_of("1")));
    assert_eq!(run.session_ids(), [first, third, fourth].into());
    // A retry counts as use, but a refused command does not.
    run.bytes(&write(third, 0, 0, put("1", "2")));
    run.bytes(&write(first, 1, 0, put("1", "1")));
    let fifth = run.open();
    assert_eq!(run.session_ids(), [first, fourth, fifth].into());
}

#[test]
fn c2_commands_of_one_entry_are_ordered_by_their_number() {
    let mut limits = SessionLimits::default();
    limits.sessions_max = 2;
    limits.reply_bytes_max = 1000;
    let mut machine = Sessions::new(KvMachine::default(), limits);
    for number in 0..3 {
        machine.apply(&Position { number, ..at(1) }, &KvCommand::OpenSession { client: CLIENT, nonce: 0 }.encode());
    }
    assert_eq!(Run { machine, index: 1 }.session_ids(), [session_id(2, 0), session_id(3, 0)].into());
}

#[test]
fn c2_one_session_may_be_open_even_if_the_limit_is_0() {
    let mut run = Run::new(0, 0);
    run.open();
    let session = run.open();
    assert_eq!(run.outcome(session, 1, put("1", "1")), Applied { revision: 2 });
    assert_eq!(run.machine.sessions().count(), 1);
    Run::new(9, 9).machine.restore_from(&run.machine.encoded()).unwrap();
}

#[test]
fn c3_a_snapshot_contains_the_sessions_with_their_replies() {
    let mut run = Run::new(2, 1000);
    let idle = run.open();
    let session = run.open();
    run.outcome(session, 1, put("'k'", "1"));
    let command = write(session, 2, 1, swap("'k'", "1", "2"));
    let reply = run.bytes(&command);

    let mut restored = Run::new(99, 9);
    restored.machine.restore_from(&run.machine.encoded()).unwrap();
    restored.index = run.index;
    assert_eq!(restored.machine.digest(), run.machine.digest());
    assert_eq!(restored.bytes(&command), reply);
    assert_eq!(restored.apply(&write(session, 1, 0, put("'k'", "9"))), KvReply::Stale);
    assert_eq!(restored.get("'k'"), Some(value_of("2")));
    let written = restored.query(&KvQuery::Written { key: key_of("'k'").canonical });
    assert!(matches!(written, QueryReply::Written { height: Some(4), .. }), "the height of the swap, not of its copy");
    // The snapshot also contains the limits and the number of opened sessions.
    assert_eq!(restored.open(), session_id(3, 0));
    assert_eq!(restored.apply(&write(idle, 1, 0, put("'k'", "9"))), KvReply::SessionExpired);
}

#[test]
fn c3_a_snapshot_records_which_replies_were_discarded() {
    let (mut run, session) = Run::new(2, 0).and_session();
    let commands = [1, 2].map(|number| write(session, number, 0, put("'k'", "1")));
    let replies: Vec<Bytes> = commands.iter().map(|command| run.bytes(command)).collect();
    let mut restored = Run::new(1, 1);
    restored.machine.restore_from(&run.machine.encoded()).unwrap();
    assert_eq!(restored.apply(&commands[0]), KvReply::Stale);
    assert_eq!(restored.bytes(&commands[1]), replies[1]);
}

#[test]
fn s6_restoring_replaces_the_state() {
    let (mut old, session) = Run::with_session();
    old.outcome(session, 1, put("'kept'", "1"));
    let snapshot = old.machine.encoded();
    old.open();
    old.outcome(session, 2, put("'later'", "2"));
    old.outcome(session, 3, delete("'kept'"));
    old.machine.restore_from(&snapshot).unwrap();
    assert_eq!(old.get("'later'"), None);
    assert_eq!(old.get("'kept'"), Some(value_of("1")));
    assert_eq!(old.machine.sessions().count(), 1);
    assert_eq!(old.machine.encoded(), snapshot);
}

#[test]
fn s6_restoring_an_invalid_snapshot_fails_and_changes_nothing() {
    let (mut run, session) = Run::with_session();
    run.outcome(session, 1, put("'a'", "1"));
    run.outcome(session, 2, put("'b'", "2"));
    let good = run.machine.encoded();
    let longer = [&good[..], &[0]].concat();
    let mut format = good.clone();
    format[7] += 1;
    for snapshot in [&longer, &format, &Vec::new(), &good[..good.len() - 1].to_vec()] {
        assert!(run.machine.restore_from(snapshot).is_err());
        assert_eq!(run.machine.encoded(), good);
    }
}

#[test]
fn s6_the_error_for_another_snapshot_format_names_it() {
    let mut snapshot = KvMachine::default().encoded();
    let mut refused = |at: usize, byte| {
        snapshot[at] = byte;
        KvMachine::default().restore_from(&snapshot).unwrap_err().what
    };
    assert_eq!(refused(7, 4), "its format has version 4, and this program reads versions 8 and 9");
    assert_eq!(refused(0, b'x'), "it is not a snapshot of the key-value machine");
}

#[test]
fn s6_equal_states_have_equal_digests_whatever_their_past() {
    let mut one = Run::new(4, 0);
    let mut other = Run::new(4, 0);
    let session = (one.open(), other.open()).0;
    one.outcome(session, 1, put("1", "'x'"));
    other.outcome(session, 1, put("2", "'y'"));
    for run in [&mut one, &mut other] {
        run.outcomes(session, 2, transaction([delete("1"), delete("2")]));
        run.outcome(session, 3, put("4", "'y'"));
    }
    assert_ne!(one.machine.digest(), other.machine.digest(), "the events are part of the state");
    for run in [&mut one, &mut other] {
        run.outcome(session, 4, limit_history(0));
    }
    assert_eq!(one.machine.digest(), other.machine.digest());
    // The literal of a key is part of the state.
    one.outcome(session, 6, put("3", "1"));
    other.outcome(session, 6, put("3.0", "1"));
    assert_ne!(one.machine.digest(), other.machine.digest());
}

#[test]
fn i12_writing_a_snapshot_detects_damaged_memory() {
    let mut machine = KvMachine::default();
    let command = |key, value| codec::encode(&Operations::from(put(key, value)));
    for (index, key) in (1..).zip(["'a'", "'b'", "'c'"]) {
        machine.apply(&at(index), &command(key, "1"));
    }
    let intact = machine.digest();
    let good = machine.encoded();
    let set = |machine: &mut KvMachine, value: &str| {
        let canonical = key_of("'b'").canonical.as_raw().into();
        let Slot { stored, last_change } = machine.store.pairs.get(key_of("'b'").canonical.as_raw()).unwrap().clone();
        let record = ValueRecord { value: &value_of(value).0, ..stored.contents() };
        let damaged = StoredValue::new(&record, stored.hash(), &mut Vec::new());
        machine.store.pairs.insert_with(&canonical, |_| Slot { stored: damaged, last_change });
    };
    set(&mut machine, "3");
    assert_eq!(machine.digest(), intact, "the incremental digest does not notice");
    assert_eq!(machine.snapshot().into_bytes(), Err(SnapshotError::Corrupted));
    // The snapshot contains the value from before the write, which was intact.
    set(&mut machine, "1");
    let frozen = machine.snapshot();
    machine.apply(&at(4), &command("'b'", "2"));
    assert_eq!(frozen.into_bytes().unwrap(), good);
}

#[test]
fn i12_the_digest_does_not_depend_on_the_snapshot_format() {
    let machine = KvMachine::default();
    let header = codec::encode(&StateHeader::of(&machine.store));
    assert_eq!(machine.digest().0, <[u8; 32]>::from(Sha256::digest([header, vec![0; 3 * 16]].concat())));
    // Later versions must compute the same digest.
    let (mut run, session) = Run::with_session();
    run.outcome(session, 1, put("'k'", "1"));
    assert_eq!(run.machine.digest().to_string(), "0ab0bee8965e68b5f38cfaee8d90b2c55a272800bb8f7326027b8bb49b984922");
}

#[test]
fn s13_a_snapshot_is_restored_from_chunks_of_any_size() {
    let (mut run, session) = Run::with_session();
    run.outcome(session, 1, put("'a'", "1"));
    run.outcome(session, 2, Operation::put(raw_key("b"), raw_value("long".repeat(20))));
    let snapshot = run.machine.encoded();
    for size in 1..snapshot.len() {
        let mut chunks = snapshot.chunks(size).map(Bytes::copy_from_slice);
        let mut restored = Sessions::<KvMachine>::default();
        restored.restore(&mut SnapshotReader::new(|| Ok(chunks.next().unwrap_or_default()))).unwrap();
        assert_eq!(restored.digest(), run.machine.digest());
    }
}

#[test]
fn n2_a_snapshot_that_no_machine_can_create_is_refused() {
    let mut limits = SessionLimits::default();
    limits.sessions_max = 2;
    limits.reply_bytes_max = 2;
    let session = |session: u64, numbers: &[u64], reply: &'static str| {
        let replies: Vec<(u64, Option<Bytes>)> = numbers.iter().map(|number| (*number, Some(reply.into()))).collect();
        codec::encode(&(session, CLIENT, (1_u64, 0_u32), 5_u64, replies))
    };
    let meta = RecordMeta { create_revision: 1, mod_revision: 1, version: 1, lifetime: Lifetime::Permanent };
    let sessions_header = |opened: u64, sessions: u64| codec::encode(&(*b"session\x04", limits, opened, sessions));
    let store_header = |pairs| {
        let mut header = StateHeader::of(&Store::default());
        header.pairs = pairs;
        codec::encode(&(FORMAT_OF_VERSION_1, header))
    };
    let pair = |key: &'static str| codec::encode(&(Pair { key: raw_key(key), value: raw_value("v") }, 1_u64, meta));
    let restore = |opened: u64, sessions: &[Vec<u8>], pairs: &[Vec<u8>]| {
        let sessions = [sessions_header(opened, count(sessions.len())), sessions.concat()].concat();
        let snapshot = [sessions, store_header(count(pairs.len())), pairs.concat()].concat();
        let mut machine = Sessions::<KvMachine>::default();
        let restored = machine.restore_from(&snapshot).map_err(|error| error.what);
        assert!(restored.is_err() || machine.encoded() == snapshot);
        restored
    };
    let good = [session(1, &[6, 261], "r"), session(3, &[6], "large")];
    assert_eq!(restore(3, &good, &[pair("a"), pair("b")]), Ok(()));
    for (opened, sessions, pairs) in [
        (1, good.to_vec(), vec![]),
        (3, vec![session(2, &[], ""), session(1, &[], "")], vec![]),
        (3, vec![session(2, &[], ""), session(2, &[], "")], vec![]),
        (3, vec![session(1, &[], ""), session(2, &[], ""), session(3, &[], "")], vec![]),
        (3, vec![session(1, &[5], "r")], vec![]),
        (3, vec![session(1, &[262], "r")], vec![]),
        (3, vec![session(1, &[7, 6], "r")], vec![]),
        (3, vec![session(1, &[6, 6], "r")], vec![]),
        (3, vec![session(1, &[6, 7], "rr")], vec![]),
        (0, vec![], vec![pair("b"), pair("a")]),
        (0, vec![], vec![pair("a"), pair("a")]),
    ] {
        assert!(restore(opened, &sessions, &pairs).is_err(), "{opened} {sessions:?} {pairs:?}");
    }
    assert!(Sessions::<KvMachine>::default().restore_from(&sessions_header(0, u64::MAX)).is_err());
    assert!(KvMachine::default().restore_from(&store_header(u64::MAX)).is_err());
}

#[test]
fn n2_random_bytes_get_a_reply_and_change_nothing() {
    let mut run = Run::new(4, 1000);
    let before = run.machine.digest();
    for garbage in [&b""[..], b"\xff\xff\xff\xff", &[0; 64], &[255; 64]] {
        assert!(Sessions::<KvMachine>::check_command(garbage).is_err());
        let reply = KvReply::decode(&run.machine.apply(&at(1), garbage)).unwrap();
        assert_eq!(reply, KvReply::Malformed { what: "not a command".into() });
        assert_eq!(KvMachine::default().apply(&at(1), garbage), malformed("not a command"));
        let reply = QueryReply::decode(&run.machine.query(garbage)).unwrap();
        assert_eq!(reply, QueryReply::Malformed { what: "not a query".into() });
    }
    assert_eq!(run.machine.digest(), before);
}

#[test]
fn v1_only_a_complete_command_passes_the_check() {
    let command = write(1, 1, 0, put("1", "2")).encode();
    assert_eq!(
        Sessions::<KvMachine>::check_command(&command).map(|mut needs| {
            needs.growth = 0;
            needs
        }),
        Ok(CommandNeeds::of_version(1))
    );
    assert!(Sessions::<KvMachine>::check_command(&command[..command.len() - 1]).is_err());
    assert!(Sessions::<KvMachine>::check_command(&[&command[..], &[0]].concat()).is_err());
}

#[test]
fn s11_sessions_are_frozen_together_with_the_machine() {
    let mut machine = Sessions::<KvMachine>::default();
    let open = KvCommand::OpenSession { client: CLIENT, nonce: 0 }.encode();
    machine.apply(&at(1), &open);
    let before = machine.digest();
    let frozen = machine.snapshot();
    machine.apply(&at(2), &open);
    assert_ne!(machine.digest(), before);
    machine.restore(&mut frozen.into_bytes().unwrap()[..].into()).unwrap();
    assert_eq!(machine.digest(), before);
}

#[test]
fn a_scan_returns_the_keys_in_order_page_by_page() {
    let (mut run, session) = Run::new(4, 100_000).and_session();
    for (number, key) in (1..).zip(["b", "a2", "a", "c", "a1", "aa"]) {
        run.outcome(session, number, Operation::put(raw_key(key), raw_value("v")));
    }
    let keys = |keys: &[&str]| keys.iter().map(|key| (*key).to_owned()).collect::<Vec<_>>();
    assert_eq!(run.scan(None, None, 9), (keys(&["a", "a1", "a2", "aa", "b", "c"]), false));
    assert_eq!(run.scan(None, None, 6), (keys(&["a", "a1", "a2", "aa", "b", "c"]), false));
    assert_eq!(run.scan(None, None, 5), (keys(&["a", "a1", "a2", "aa", "b"]), true));
    assert_eq!(run.scan(Some("a"), None, 4), (keys(&["a", "a1", "a2", "aa"]), false));
    assert_eq!(run.scan(Some("a"), Some("a1"), 1), (keys(&["a2"]), true));
    assert_eq!(run.scan(Some("a"), Some("a11"), 9), (keys(&["a2", "aa"]), false));
    assert_eq!(run.scan(Some("a"), Some("0"), 1), (keys(&["a"]), true));
    assert_eq!(run.scan(Some("a"), Some("b"), 9), (keys(&[]), false));
    assert_eq!(run.scan(Some("a3"), None, 9), (keys(&[]), false));
    assert_eq!(run.scan(None, Some("c"), 9), (keys(&[]), false));
    assert!(matches!(run.query(&KvQuery::Status), QueryReply::Status(status) if status.keys == 6));
}

#[test]
fn a_page_is_limited_in_bytes_but_has_at_least_one_pair() {
    let (mut run, session) = Run::with_session();
    for (number, (key, bytes)) in (1..).zip([("a", VALUE_BYTES_MAX), ("b", 1), ("c", READ_BYTES_MAX / 2), ("d", 1)]) {
        run.outcome(session, number, Operation::put(raw_key(key), raw_value(vec![b'v'; bytes])));
    }
    assert_eq!(run.scan(None, None, 9), (vec!["a".into()], true));
    assert_eq!(run.scan(None, Some("a"), 9), (vec!["b".into(), "c".into()], true));
    assert_eq!(run.scan(None, Some("c"), 9), (vec!["d".into()], false));
}

#[test]
fn replies_are_readable() {
    let done = KvReply::Done { outcome: Applied { revision: 2 }.into(), height: 12, hash: at(0xab).digest };
    assert_eq!(done.to_string(), "success: revision 2 (block 12, abababab)");
    let missing = KvReply::Done { outcome: NotSwapped { actual: None }.into(), height: 3, hash: None };
    assert_eq!(missing.to_string(), "not swapped: the key does not exist (block 3)");
    let failed = Outcomes::from(vec![Swapped, NotSwapped { actual: None }]);
    assert_eq!(failed.to_string(), "nothing changed: the condition of operation 2 is not met");
    let done = Outcomes::from(vec![Applied { revision: 2 }, Swapped]);
    assert_eq!(done.to_string(), "committed: 2 operations");
}

fn transaction(operations: impl Into<Vec<Operation>>) -> Operations {
    operations.into().into()
}

#[test]
fn each_operation_of_a_transaction_sees_the_changes_of_those_before_it() {
    let (mut run, session) = Run::with_session();
    let all = [put("'a'", "1"), swap("'a'", "1", "2"), put("'b'", "3"), delete("'a'")];
    let outcomes = vec![Applied { revision: 2 }, Swapped, Applied { revision: 2 }, Deleted { existed: true }];
    assert_eq!(run.outcomes(session, 1, transaction(all)), Outcomes::from(outcomes));
    assert_eq!((run.get("'a'"), run.get("'b'")), (None, Some(value_of("3"))));
    assert_eq!(run.outcomes(session, 2, transaction([])), Outcomes::from(vec![]));
}

#[test]
fn a_transaction_with_a_failed_swap_changes_nothing() {
    let (mut run, session) = Run::with_session();
    run.outcome(session, 1, put("1", "'a'"));
    run.outcome(session, 2, put("2", "'b'"));
    let before: Vec<Pair> = run.machine.machine().pairs().collect();
    let all = [
        put("3", "'new'"),
        put("3", "'newer'"),
        // If this were not undone, the literal of the key would change.
        delete("1"),
        put("True", "'c'"),
        swap("2", "'b'", "'c'"),
        swap("2", "'b'", "'d'"),
        delete("2"),
    ];
    let failed = NotSwapped { actual: Some(value_of("'c'")) };
    let outcomes = vec![
        Applied { revision: 4 },
        Applied { revision: 4 },
        Deleted { existed: true },
        Applied { revision: 4 },
        Swapped,
        failed,
    ];
    assert_eq!(run.outcomes(session, 3, transaction(all)), Outcomes::from(outcomes));
    assert_eq!(run.machine.machine().pairs().collect::<Vec<_>>(), before);
}

#[test]
fn c1_a_transaction_is_applied_once() {
    let (mut run, session) = Run::with_session();
    run.outcome(session, 1, put("'k'", "1"));
    let command = write(session, 2, 1, transaction([swap("'k'", "1", "2"), put("'l'", "1")]));
    let first = run.bytes(&command);
    assert_eq!(run.bytes(&command), first);
    assert_eq!(run.get("'k'"), Some(value_of("2")));
}

#[test]
fn the_checks_and_the_status_around_a_transaction_only_count_in_version_1() {
    let (mut run, session) = Run::with_session();
    let is_accepted = |run: &mut Run, puts, checks| {
        let mut operations = vec![put("'k'", "1"); puts];
        for _ in 0..checks {
            operations = Operation::branch(Vec::new(), operations, Vec::new());
        }
        operations.push(Operation::read(KvQuery::Status));
        !matches!(run.outcomes(session, run.index, operations)[..], [OperationOutcome::Malformed { .. }])
    };
    assert!(is_accepted(&mut run, 4093, 2));
    assert!(!is_accepted(&mut run, 4094, 2));
    run.machine.migrate(2);
    assert!(is_accepted(&mut run, 4096, 2));
    assert!(!is_accepted(&mut run, 4097, 1));
    assert!(!is_accepted(&mut run, 4096, 3));
}

#[test]
fn a_transaction_is_limited_in_number_and_in_size() {
    let (mut run, session) = Run::with_session();
    let value = |bytes| raw_value(vec![7; bytes]);
    let puts = |count: usize, bytes| transaction(vec![Operation::put(raw_key("k"), value(bytes)); count]);
    let whole = (1 << 20) - 1;
    for (operation, error) in [
        (puts(4097, 0), Some("the transaction has too many operations: the limit is 4096")),
        (puts(70_000, 0), Some("the transaction has too many operations: the limit is 4096")),
        (
            transaction([Operation::Compact { revision: 1 }, delete("1")]),
            Some("a transaction cannot change leases, users or the history"),
        ),
        (puts(4096, 0), None),
        (puts(3, whole), Some("the transaction is too large: the limit is 2 MiB")),
        (puts(2, whole), None),
        (puts(1, VALUE_BYTES_MAX + 1), Some("the value is too large: the limit is 1.5 MiB")),
    ] {
        let outcomes = run.outcomes(session, run.index, operation);
        match error {
            Some(error) => assert_eq!(outcomes[..], [OperationOutcome::Malformed { what: error.into() }]),
            None => assert!(outcomes.is_committed(), "{outcomes}"),
        }
    }
}

#[test]
fn p6_an_undo_copies_no_large_value_even_during_a_snapshot() {
    let (mut run, session) = Run::with_session();
    run.outcome(session, 1, Operation::put(raw_key("k"), raw_value(vec![7; 100_000])));
    let address = run.machine.machine().value(raw_key("k")).unwrap().as_ptr();
    let frozen = run.machine.snapshot();
    let undone =
        [Operation::put(raw_key("k"), raw_value("v")), Operation::Delete { key: raw_key("k") }, swap("1", "2", "3")];
    assert!(!run.outcomes(session, 2, transaction(undone)).is_committed());
    assert_eq!(run.machine.machine().value(raw_key("k")).unwrap().as_ptr(), address);
    assert!(frozen.into_bytes().is_ok() && run.machine.snapshot().into_bytes().is_ok());
}

#[test]
fn p6_several_scans_end_after_a_page_of_pairs() {
    let (mut run, session) = Run::with_session();
    run.outcomes(session, 1, transaction((0..1024).map(|key| put(&key.to_string(), "1")).collect::<Vec<_>>()));
    let queries = vec![KvQuery::Range(RangeQuery::new(KeyRange::ALL).into()); QUERIES_MAX];
    assert_eq!(run.several(queries).len(), 3);
}

#[test]
fn d17_the_size_follows_every_change_and_covers_a_snapshot() {
    let (mut run, session) = Run::with_session();
    let long = format!("'{}'", "a".repeat(5000));
    let operations = [
        put("1", &long).into(),
        put(&long, "2").into(),
        swap(&long, "2", &long).into(),
        transaction([delete("1"), put("2", &long), put(&long, "3"), swap("3", "3", "3")]),
        put("1", "1").into(),
        Operation::Add { key: key_of("1"), amount: 100_000 }.into(),
    ];
    for (number, operation) in (1..).zip(operations) {
        run.outcomes(session, number, operation);
        let mut restored = Sessions::<KvMachine>::default();
        restored.restore_from(&run.machine.encoded()).unwrap();
        assert_eq!(total_size(&run.machine), total_size(&restored));
    }
    assert!(total_size(&run.machine) >= count(run.machine.encoded().len()));
    run.outcomes(session, 7, transaction([delete("1"), delete(&long)]));
    run.outcome(session, 8, limit_history(0));
    assert_eq!(total_size(&run.machine), 0);
}

#[test]
fn c1_a_retried_addition_is_applied_once_and_has_the_same_reply() {
    let (mut run, session) = Run::with_session();
    let add = |number, amount| write(session, number, number - 1, Operation::Add { key: key_of("'k'"), amount });
    let first = run.bytes(&add(1, 5));
    assert_eq!(run.bytes(&add(1, 5)), first);
    assert_eq!(run.outcome(session, 2, Operation::Add { key: key_of("'k'"), amount: -7 }), Added { sum: -2 });
    assert_eq!(run.get("'k'"), Some(Value::from(&Literal::Bytes(b"-2".to_vec()))));
    run.outcome(session, 3, Operation::put(key_of("'k'"), Value::from(&Literal::None)));
    let refused = Operation::Add { key: key_of("'k'"), amount: 1 };
    let both = transaction([refused.clone(), delete("'k'")]);
    assert_eq!(run.outcome(session, 4, refused), NotAdded);
    // Only a failed compare-and-swap aborts a transaction.
    let outcomes = vec![NotAdded, Deleted { existed: true }];
    assert_eq!(run.outcomes(session, 5, both), Outcomes::from(outcomes));
}

#[test]
fn several_queries_get_as_many_replies_as_the_limit_allows() {
    let (mut run, session) = Run::with_session();
    let value = raw_value(vec![7; READ_BYTES_MAX / 2]);
    run.outcome(session, 1, Operation::put(key_of("'k'"), value.clone()));
    let get = || KvQuery::Get { key: key_of("'k'").canonical };
    let several = |queries| run.several(queries);
    let found: QueryReply = QueryReply::Value { value: Some(value) };
    assert_eq!(several(vec![]), []);
    assert_eq!(
        several(vec![get(), KvQuery::Status]),
        [found.clone(), QueryReply::Status(run.machine.machine().status().into())]
    );
    assert_eq!(several(vec![get(), get(), get(), KvQuery::Status]), [found.clone(), found]);
    assert!(matches!(several(vec![KvQuery::Status; QUERIES_MAX + 1])[..], [QueryReply::Malformed { .. }]));
}

/// Each client sends a small command, but its reply contains a large value.
#[test]
fn n8_the_replies_of_all_sessions_share_one_budget() {
    const VALUE: usize = 1_000_000;
    let (mut run, first) = Run::new(4096, 1 << 20).and_session();
    run.outcome(first, 1, Operation::put(key_of("'a'"), raw_value(vec![b'x'; VALUE])));
    let swap = || Operation::CompareAndSwap { key: key_of("'a'"), expected: raw_value("y"), new: raw_value("z") };
    let sessions: Vec<u64> = (0..200).map(|_| run.open()).collect();
    for session in &sessions {
        run.outcome(*session, 1, swap());
    }
    let stored = |run: &Run| -> usize {
        let replies = run.machine.sessions().flat_map(|(_, session)| session.replies());
        replies.filter_map(|(_, reply)| reply).map(<[u8]>::len).sum()
    };
    assert!((60 * VALUE..(64 << 20) + 2 * VALUE).contains(&stored(&run)), "{} bytes", stored(&run));
    // The newest replies are kept, and a restored machine is equal.
    let repeated = run.apply(&write(*sessions.last().unwrap(), 1, 0, swap()));
    assert!(matches!(repeated, KvReply::Done { .. }), "{repeated:?}");
    let discarded = run.apply(&write(sessions[0], 1, 0, swap()));
    assert!(!matches!(discarded, KvReply::Done { .. }), "{discarded:?}");
    let mut restored = Sessions::<KvMachine>::default();
    restored.restore_from(&run.machine.encoded()).unwrap();
    assert_eq!(restored.digest(), run.machine.digest());
}

#[test]
fn a_direct_command_needs_no_session_and_each_copy_is_applied() {
    let mut machine = Sessions::<KvMachine>::default();
    let mut apply = |operation: Operation| {
        codec::decode::<Outcomes>(&machine.apply(&at(1), &KvCommand::Direct { operation: operation.into() }.encode()))
    };
    for sum in [5, 10] {
        let done = Added { sum }.into();
        assert_eq!(apply(Operation::Add { key: key_of("'k'"), amount: 5 }), Ok(done));
    }
    let too_large = Operation::put(raw_key("k"), raw_value(vec![7; VALUE_BYTES_MAX + 1]));
    assert!(matches!(apply(too_large).unwrap()[..], [OperationOutcome::Malformed { .. }]));
    assert_eq!((machine.machine().len(), machine.sessions().count()), (1, 0));
}
