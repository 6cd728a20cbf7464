//! Compares the machine with a naive model that keeps a copy of all keys for each revision.

use std::collections::BTreeMap;
use std::time::Duration;

use proptest::prelude::*;
use raft_core::Term;

use super::pair_sum::PairSum;
use super::stored::ValueRecord;
use super::tests::{SnapshotBytes as _, limit_history, total_size};
use super::*;
use crate::command::{
    Comparison, Condition, Edit, EditError, Expiry, Field, Key, KeyEvent, KeyRange, KeyRecord, KvQuery, Lease, LeaseId,
    Lifetime, Operation, OperationOutcome, Outcomes, QueryReply, RangePage, RangeQuery, RecordMeta, SortBy, StoreError,
    TEXT_BYTES_MAX, Value,
};
use crate::literal::Literal;

mod counts;
mod gaps;
mod old_watches;
mod pressure;
mod sessions;

type Records = BTreeMap<CanonicalKey, KeyRecord>;

#[derive(Clone, Debug)]
enum Step {
    Apply(Operations),
    Wait(u64),
    Restore,
    /// Begins a snapshot, which stays open during the later steps.
    Freeze,
}

#[derive(Clone)]
struct Model {
    /// The keys at each revision from 1 on.
    states: Vec<Records>,
    current: Records,
    /// The block that last wrote each key.
    heights: BTreeMap<CanonicalKey, u64>,
    /// The block of the current command.
    height: u64,
    events: Vec<KeyEvent>,
    leases: BTreeMap<LeaseId, Lease>,
    time: LogTime,
}

struct Run {
    machine: KvMachine,
    index: u64,
    time: LogTime,
}

impl Run {
    fn new() -> Self {
        let mut machine = KvMachine::default();
        machine.store.retention.set_limits(NodeId(1), Some(HistoryLimits::of_size(32 << 20)));
        Self { machine, index: 0, time: LogTime::default() }
    }

    fn apply(&mut self, operations: impl Into<Operations>) -> Outcomes {
        let operation = operations.into();
        self.index += 1;
        let at = Position { index: LogIndex(self.index), term: Term(1), number: 0, digest: None };
        codec::decode(&self.machine.apply(&at, &codec::encode(&operation))).unwrap()
    }

    fn wait(&mut self, seconds: u64) {
        self.time.now += Duration::from_secs(seconds);
        self.time.unix += Duration::from_secs(seconds);
        self.machine.advance(LogIndex(self.index), self.time);
    }

    fn fill(&mut self, keys: std::ops::Range<u32>, expiry: Expiry) {
        let writes: Vec<_> = keys.map(|number| write(&number.to_be_bytes(), b"v", expiry)).collect();
        for operations in writes.chunks(1000) {
            assert_eq!(self.apply(operations.to_vec()).error(), None);
        }
    }

    /// Calls `between` after each slice.
    fn range(&mut self, mut query: RangeQuery, mut between: impl FnMut(&mut Self)) -> Result<RangePage, StoreError> {
        let mut all = RangePage::default();
        loop {
            match self.machine.read(&[KvQuery::Range(query.clone().into())]).pop().unwrap() {
                QueryReply::Range(slice) => {
                    if query.add_slice(*slice, &mut all) {
                        return Ok(all);
                    }
                }
                QueryReply::Failed(error) => return Err(error),
                other => panic!("{other:?}"),
            }
            between(self);
        }
    }

    fn events(&self, keys: &KeyRange, mut from: u64) -> Result<Vec<KeyEvent>, StoreError> {
        let mut events = Vec::new();
        let mut skip = 0;
        let detail = crate::store::EventDetail::PreviousValues;
        while from <= self.machine.status().revision {
            match self.machine.read(&[KvQuery::Events { keys: keys.clone(), from, skip, detail }]).pop().unwrap() {
                QueryReply::Events(page) => {
                    let revisions = if page.skip > 0 || skip > 0 { from..from + 1 } else { from..page.next };
                    assert!(page.events.iter().all(|event| revisions.contains(&event.revision)));
                    assert!((page.next, page.skip) > (from, skip));
                    assert!(page.events.len() == 1 || raft_typed::codec::encode(&page).len() < 1 << 20);
                    from = page.next;
                    skip = page.skip;
                    events.extend(page.events);
                }
                QueryReply::Failed(error) => return Err(error),
                other => panic!("{other:?}"),
            }
        }
        Ok(events)
    }
}

impl Default for Model {
    fn default() -> Self {
        Self {
            states: vec![Records::new()],
            current: Records::new(),
            heights: BTreeMap::new(),
            height: 1,
            events: Vec::new(),
            leases: BTreeMap::new(),
            time: LogTime::default(),
        }
    }
}

impl Model {
    fn revision(&self) -> u64 {
        self.events.last().map_or(1, |event| event.revision)
    }

    fn set(&mut self, key: &Key, new: Option<(Value, Lifetime)>) {
        let revision = count(self.states.len()) + 1;
        let previous = self.current.remove(&key.canonical);
        // An existing key keeps its literal.
        let key = previous.as_ref().map_or(key, |it| &it.key).clone();
        self.heights.insert(key.canonical.clone(), self.height);
        let (create_revision, version) =
            previous.as_ref().map_or((revision, 1), |it| (it.meta.create_revision, it.meta.version + 1));
        let meta = |lifetime| RecordMeta { create_revision, mod_revision: revision, version, lifetime };
        let new = new.map(|(value, lifetime)| KeyRecord { key: key.clone(), value, meta: meta(lifetime) });
        self.current.extend(new.clone().map(|record| (key.canonical.clone(), record)));
        if new.is_some() || previous.is_some() {
            self.events.push(KeyEvent { revision, key, new, previous });
        }
    }

    fn remove_all(&mut self, is_meant: impl Fn(&KeyRecord) -> bool) -> u64 {
        let keys: Vec<Key> = self.current.values().filter(|it| is_meant(it)).map(|it| it.key.clone()).collect();
        keys.iter().for_each(|key| self.set(key, None));
        count(keys.len())
    }

    fn commit(&mut self) {
        if self.revision() > count(self.states.len()) {
            self.states.push(self.current.clone());
        }
    }

    fn advance(&mut self, time: LogTime) {
        self.time = time;
        while let Some(lease) = self.leases.values().filter(|it| it.deadline <= time.now).min_by_key(|it| it.deadline) {
            self.apply(&[Operation::RevokeLease { id: lease.id }]);
        }
        let deadline = |it: &KeyRecord| {
            if let Lifetime::Until(deadline) = it.meta.lifetime { deadline } else { Duration::MAX }
        };
        while let Some(due) = self.current.values().filter(|it| deadline(it) <= time.unix).min_by_key(|it| deadline(it))
        {
            self.set(&due.key.clone(), None);
        }
        self.commit();
    }

    fn apply(&mut self, operations: &[Operation]) -> Outcomes {
        let before = self.clone();
        let mut outcomes = Vec::new();
        if !self.run(operations, &mut outcomes) {
            *self = before;
        }
        self.commit();
        outcomes.into()
    }

    /// Returns `false` if the command must be undone.
    fn run(&mut self, mut operations: &[Operation], outcomes: &mut Vec<OperationOutcome>) -> bool {
        while let Some(operation) = operations.split_off_first() {
            let Operation::If { conditions, then, otherwise } = operation else {
                use OperationOutcome::{Failed, NotSwapped, Read};
                outcomes.push(self.single(operation).unwrap_or_else(Failed));
                if let Some(Failed(_) | NotSwapped { .. } | Read { is_expected: false, .. }) = outcomes.last() {
                    return false;
                }
                continue;
            };
            let holds = conditions.iter().all(|condition| self.holds(condition));
            outcomes.push(OperationOutcome::Checked { holds });
            for (length, is_selected) in [(then, holds), (otherwise, !holds)] {
                let branch = operations.split_off(..*length as usize).unwrap();
                if !is_selected {
                    outcomes.extend(branch.iter().map(|_| OperationOutcome::Skipped));
                } else if !self.run(branch, outcomes) {
                    return false;
                }
            }
        }
        true
    }

    fn holds(&self, condition: &Condition) -> bool {
        let state = if condition.ignores_own_writes { self.states.last().unwrap() } else { &self.current };
        let mut records: Vec<_> =
            state.values().filter(|it| condition.keys.contains(&it.key.canonical)).map(Some).collect();
        if records.is_empty() {
            records.push(None);
        }
        records.into_iter().all(|record| {
            let number = |field: fn(RecordMeta) -> u64| record.map_or(0, |it| field(it.meta));
            let order = match &condition.field {
                Field::Version(version) => number(|meta| meta.version).cmp(version),
                Field::CreateRevision(revision) => number(|meta| meta.create_revision).cmp(revision),
                Field::ModRevision(revision) => number(|meta| meta.mod_revision).cmp(revision),
                Field::Lease(id) => number(|meta| meta.lifetime.lease().map_or(0, |id| id.0)).cmp(&id.0),
                Field::Text(_) if record.is_none() => return false,
                Field::Text(text) => match Value::text(&record.unwrap().value.0) {
                    Some(own) => own[..].cmp(text),
                    None => return condition.comparison == Comparison::NotEqual,
                },
                other => panic!("{other:?}"),
            };
            condition.comparison.holds(Some(order))
        })
    }

    fn single(&mut self, operation: &Operation) -> Result<OperationOutcome, StoreError> {
        let old = operation.key().and_then(|key| self.current.get(&key.canonical)).cloned();
        let lifetime = old.as_ref().map_or(Lifetime::Permanent, |old| old.meta.lifetime);
        match operation {
            Operation::Write { key, value, expiry } => {
                let value = value.clone().or(old.map(|old| old.value)).ok_or(StoreError::KeyNotFound)?;
                match expiry.resolve(lifetime, self.time) {
                    Lifetime::Lease(id) if !self.leases.contains_key(&id) => return Err(StoreError::LeaseNotFound(id)),
                    Lifetime::Until(deadline) if deadline <= self.time.unix => self.set(key, None),
                    lifetime => self.set(key, Some((value, lifetime))),
                }
            }
            Operation::Edit { key, edit: Edit::Append(bytes) } => {
                let text = old.as_ref().map_or(Some(Default::default()), |old| Value::text(&old.value.0));
                let Some(text) = text.map(|text| [&text[..], bytes].concat()) else {
                    return Ok(OperationOutcome::NotEdited(EditError::NoText));
                };
                self.set(key, Some((Value::of_bytes(&text), lifetime)));
                return Ok(OperationOutcome::Edited { length: count(text.len()) });
            }
            Operation::Delete { key } => {
                self.set(key, None);
                return Ok(OperationOutcome::Deleted { existed: old.is_some() });
            }
            Operation::CompareAndSwap { key, expected, new } => return Ok(self.swap(key, expected, new)),
            Operation::Add { key, amount } => return Ok(self.add(key, *amount, lifetime)),
            Operation::Read { query, expected } => {
                let reply = match &**query {
                    KvQuery::Get { key } => QueryReply::Value { value: self.value(key) },
                    KvQuery::Written { key } => self.written(key),
                    other => panic!("{other:?}"),
                };
                return Ok(OperationOutcome::Read {
                    is_expected: expected.as_ref().is_none_or(|it| **it == reply),
                    reply,
                });
            }
            Operation::Copy { key, source } => {
                let source = self.current.get(source).ok_or(StoreError::KeyNotFound)?.clone();
                self.set(key, Some((source.value, source.meta.lifetime)));
            }
            Operation::DeleteRange { keys } => {
                let count = self.remove_all(|it| keys.contains(&it.key.canonical));
                return Ok(OperationOutcome::DeletedRange { count, revision: self.revision() });
            }
            Operation::GrantLease { id: Some(id), .. } if self.leases.contains_key(id) => {
                return Err(StoreError::LeaseExists(*id));
            }
            Operation::GrantLease { id: Some(id), ttl } => return Ok(self.start_lease(*id, *ttl)),
            Operation::RenewLease { id } => {
                return Ok(self.start_lease(*id, self.leases.get(id).ok_or(StoreError::LeaseNotFound(*id))?.ttl));
            }
            Operation::RevokeLease { id } => {
                self.leases.remove(id).ok_or(StoreError::LeaseNotFound(*id))?;
                self.remove_all(|it| it.meta.lifetime == Lifetime::Lease(*id));
            }
            Operation::Compact { .. } | Operation::LimitHistory { .. } | Operation::ChangeUsers(_) => {}
            other => panic!("{other:?}"),
        }
        Ok(OperationOutcome::Applied { revision: self.revision() })
    }

    fn swap(&mut self, key: &Key, expected: &Value, new: &Value) -> OperationOutcome {
        let actual = self.value(&key.canonical);
        if actual.as_ref() != Some(expected) {
            return OperationOutcome::NotSwapped { actual };
        }
        self.set(key, Some((new.clone(), Lifetime::Permanent)));
        OperationOutcome::Swapped
    }

    fn add(&mut self, key: &Key, amount: i64, lifetime: Lifetime) -> OperationOutcome {
        let before = self.value(&key.canonical);
        if sum(before.clone(), 0).is_none() {
            return OperationOutcome::NotAdded;
        }
        let Some((sum, value)) = sum(before, amount) else { return OperationOutcome::NotEdited(EditError::Overflow) };
        self.set(key, Some((value, lifetime)));
        OperationOutcome::Added { sum }
    }

    fn value(&self, canonical: &CanonicalKey) -> Option<Value> {
        self.current.get(canonical).map(|record| record.value.clone())
    }

    fn written(&self, canonical: &CanonicalKey) -> QueryReply {
        let Some(KeyRecord { key, value, meta }) = self.current.get(canonical) else {
            return QueryReply::Written { height: None, checksum: 0 };
        };
        let height = self.heights[canonical];
        let record =
            ValueRecord { literal: key.literal.as_deref(), value: &value.0, written: LogIndex(height), meta: *meta };
        let stored = PairSum::default().hashed(canonical.as_raw(), &record);
        QueryReply::Written { height: Some(height), checksum: stored.checksum() }
    }

    fn start_lease(&mut self, id: LeaseId, ttl: Duration) -> OperationOutcome {
        let lease = Lease { id, ttl, deadline: self.time.now + ttl, is_extended: false };
        self.leases.insert(id, lease);
        OperationOutcome::Lease { lease, revision: self.revision() }
    }
}

fn sum(before: Option<Value>, amount: i64) -> Option<(i64, Value)> {
    let before = before.map_or(Ok(Literal::Bytes("0".into())), |value| Literal::decode(&value.0)).ok()?;
    let is_int = matches!(before, Literal::Int(_));
    let text = match before {
        Literal::Int(number) => number.to_string(),
        Literal::Bytes(bytes) => String::from_utf8(bytes).ok()?,
        _ => return None,
    };
    let number: i128 = text.parse().ok().filter(|number: &i128| number.to_string() == text)?;
    let sum = i64::try_from(number + i128::from(amount)).ok()?;
    let literal = if is_int { Literal::Int(sum.into()) } else { Literal::Bytes(sum.to_string().into()) };
    Some((sum, Value::from(&literal)))
}

fn write(key: &[u8], value: &[u8], expiry: Expiry) -> Operation {
    Operation::Write { key: Key::of_bytes(key), value: Some(Value::of_bytes(value)), expiry }
}

/// The strategies are boxed, because their values would overflow the stack of a build without optimization.
fn key() -> impl Strategy<Value = Key> {
    let names = prop::sample::select(vec!["", "a", "b", "ba", "a key that is too long to be stored inline"]);
    let canonical = prop_oneof![7 => names.prop_map(Bytes::from), 1 => zeros().prop_map(Bytes::from)];
    let literal = prop::option::of(text());
    (canonical, literal)
        .prop_map(|(canonical, literal)| Key { canonical: CanonicalKey::from_raw(canonical), literal })
        .boxed()
}

/// Keys that are often prefixes of each other, with lengths around those that `CompactKey` treats differently.
fn zeros() -> impl Strategy<Value = Vec<u8>> {
    let zeros = prop_oneof![Just(0_usize), Just(6), Just(14), Just(20)];
    (zeros, proptest::collection::vec(0..2_u8, 0..4)).prop_map(|(zeros, end)| [vec![0; zeros], end].concat())
}

fn value() -> impl Strategy<Value = Value> {
    prop_oneof![
        6 => text().prop_map(|text| Value::of_bytes(&text)),
        1 => (50..90_usize).prop_map(|len| Value(vec![b'0'; len].into())),
        1 => (-9..99, 1..3_usize).prop_map(|(number, width)| Value::of_bytes(format!("{number:0width$}").as_bytes())),
        1 => any::<i64>().prop_map(|number| Value::from(&Literal::Int(number.into()))),
    ]
    .boxed()
}

fn keys() -> impl Strategy<Value = KeyRange> {
    let between = (key(), prop::option::of(key()))
        .prop_map(|(start, end)| KeyRange { start: start.canonical, end: end.map(|it| it.canonical) });
    prop_oneof![3 => key().prop_map(|key| KeyRange::key(&key.canonical)), 1 => between]
}

fn lease() -> impl Strategy<Value = LeaseId> {
    (1..3_u64).prop_map(LeaseId)
}

fn text() -> impl Strategy<Value = Bytes> {
    prop::collection::vec(0..2_u8, 0..3).prop_map(Bytes::from)
}

fn single() -> impl Strategy<Value = Operation> {
    let seconds = |max| (0..max).prop_map(Duration::from_secs);
    let expiry = prop_oneof![
        4 => Just(Expiry::Never), 2 => Just(Expiry::Keep), 2 => lease().prop_map(Expiry::Lease),
        1 => seconds(9_u64).prop_map(Expiry::After), 1 => seconds(40).prop_map(Expiry::At)
    ];
    let expected = prop::option::of(0..30_u64).prop_map(|height| Box::new(QueryReply::Written { height, checksum: 0 }));
    prop_oneof![
        8 => (key(), prop::option::weighted(0.9, value()), expiry).prop_map(|(key, value, expiry)| Operation::Write { key, value, expiry }),
        1 => (key(), text()).prop_map(|(key, text)| Operation::Edit { key, edit: Edit::Append(text) }),
        1 => (key(), key()).prop_map(|(key, source)| Operation::Copy { key, source: source.canonical }),
        1 => (key(), value(), value()).prop_map(|(key, expected, new)| Operation::CompareAndSwap { key, expected, new }),
        2 => (key(), prop_oneof![-9..9_i64, any::<i64>()]).prop_map(|(key, amount)| Operation::Add { key, amount }),
        1 => (key(), prop::option::weighted(0.2, expected))
            .prop_map(|(key, expected)| Operation::Read { query: KvQuery::Written { key: key.canonical }.into(), expected }),
        1 => key().prop_map(|key| Operation::read(KvQuery::Get { key: key.canonical })),
        1 => key().prop_map(|key| Operation::Delete { key }),
        2 => keys().prop_map(|keys| Operation::DeleteRange { keys }),
    ].boxed()
}

fn transaction() -> impl Strategy<Value = Vec<Operation>> {
    use Comparison::{Equal, Greater, Less, NotEqual};
    let field = prop_oneof![
        (0..3_u64).prop_map(Field::Version),
        (0..20_u64).prop_map(Field::CreateRevision),
        (0..20_u64).prop_map(Field::ModRevision),
        lease().prop_map(Field::Lease),
        text().prop_map(Field::Text)
    ];
    let condition =
        (keys(), prop::sample::select(vec![Equal, NotEqual, Less, Greater]), field, any::<bool>()).prop_map(
            |(keys, comparison, field, ignores_own_writes)| Condition { keys, comparison, field, ignores_own_writes },
        );
    let conditions = prop::collection::vec(condition, 0..3).boxed();
    prop::collection::vec(single(), 0..3).prop_recursive(2, 12, 3, move |inner| {
        (inner.clone(), conditions.clone(), inner.clone(), inner.clone(), inner).prop_map(
            |(before, conditions, then, otherwise, after)| {
                [before, Operation::branch(conditions, then, otherwise), after].concat()
            },
        )
    })
}

/// A command that concerns only keys.
fn change() -> impl Strategy<Value = Operations> {
    prop_oneof![
        5 => single().prop_map(Operations::from),
        3 => transaction().prop_map(Operations::from),
    ]
    .boxed()
}

fn step() -> impl Strategy<Value = Step> {
    let operation = prop_oneof![
        3 => (lease(), 1..9_u64).prop_map(|(id, ttl)| Operation::GrantLease { id: Some(id), ttl: Duration::from_secs(ttl) }),
        1 => lease().prop_map(|id| Operation::RenewLease { id }),
        1 => lease().prop_map(|id| Operation::RevokeLease { id }),
        1 => (0..20_u64).prop_map(|revision| Operation::Compact { revision }),
        1 => (0..20_000_u64).prop_map(limit_history),
    ];
    let command = prop_oneof![16 => change(), 7 => operation.prop_map(Operations::from)];
    prop_oneof![20 => command.prop_map(Step::Apply), 3 => (0..4_u64).prop_map(Step::Wait), 1 => Just(Step::Restore), 1 => Just(Step::Freeze)]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: ProptestConfig::default().cases.div_ceil(2), ..ProptestConfig::default() })]

    #[test]
    fn revisions_events_and_leases_behave_like_the_naive_model(steps in prop::collection::vec(step(), 0..60), keys in keys()) {
        let (mut run, mut never_restored, mut frozen) = (Run::new(), Run::new(), Vec::new());
        let mut model = Model::default();
        // The steps then cross the end of a chunk.
        for run in [&mut run, &mut never_restored] {
            let padding = vec![write(b"a", b"", Expiry::Never); 240];
            let delete = Operation::DeleteRange { keys: KeyRange::ALL };
            let operation: Operations = padding.into_iter().chain([delete]).collect();
            run.apply(operation.clone());
            if model.events.is_empty() {
                model.apply(&operation);
            }
        }
        for step in steps {
            match step {
                Step::Apply(operation) => {
                    model.height += 1;
                    let (outcome, expected) = (run.apply(operation.clone()), model.apply(&operation));
                    prop_assert_eq!(&outcome, &never_restored.apply(operation.clone()));
                    if !matches!(operation[..], [Operation::Compact { .. }]) {
                        prop_assert_eq!(outcome, expected);
                    }
                }
                Step::Wait(seconds) => {
                    [&mut run, &mut never_restored].into_iter().for_each(|run| run.wait(seconds));
                    model.advance(run.time);
                }
                Step::Restore => run.machine.restore_from(&run.machine.encoded()).unwrap(),
                Step::Freeze => frozen.push((run.machine.snapshot(), never_restored.machine.encoded())),
            }
            prop_assert_eq!((run.machine.digest(), total_size(&run.machine)), (never_restored.machine.digest(), total_size(&never_restored.machine)));
        }
        // An expiry can begin another grace period.
        while run.machine.status().history_bytes > run.machine.status().history_bytes_max && run.time.now.as_secs() < 999 {
            run.wait(1);
            model.advance(run.time);
        }
        let status = run.machine.status();
        prop_assert!(status.revision == model.revision() && status.history_bytes <= status.history_bytes_max);
        for (revision, state) in (1..).zip(&model.states) {
            let found = run.range(RangeQuery { revision: Some(revision), ..RangeQuery::new(keys.clone()) }, |_| ());
            let expected = state.values().filter(|it| keys.contains(&it.key.canonical)).cloned().collect();
            let compacted = StoreError::Compacted { oldest: status.compact_revision };
            prop_assert_eq!(found.map(|page| page.records), if revision < status.compact_revision { Err(compacted) } else { Ok(expected) });
            let events = model.events.iter().filter(|it| it.revision >= revision && keys.contains(&it.key.canonical));
            match run.events(&keys, revision) {
                Ok(found) => prop_assert_eq!(found, events.cloned().collect::<Vec<_>>()),
                Err(_) => prop_assert!(revision <= status.compact_revision),
            }
        }
        for (snapshot, expected) in frozen {
            prop_assert_eq!(snapshot.into_bytes().unwrap(), expected);
        }
    }

    #[test]
    fn a_scan_returns_the_matching_keys_in_order(
        keys in proptest::collection::btree_set(zeros(), 0..40), prefix in proptest::option::of(zeros()),
        after in proptest::option::of(zeros()), limit in 0..6_u32
    ) {
        let mut store = Store::default();
        for key in &keys {
            store.put(&Key { canonical: CanonicalKey::from_raw(key), literal: None }, b"", None, LogIndex(1));
        }
        let prefix = prefix.unwrap_or_default();
        let all: Vec<&Vec<u8>> = keys
            .iter()
            .filter(|key| key.starts_with(&prefix) && after.as_ref().is_none_or(|after| *key > after))
            .collect();
        let raw = CanonicalKey::copy_from_raw;
        let keys = after.as_deref().map(raw).into_iter().fold(KeyRange::prefix(raw(&prefix)), KeyRange::after);
        let query = RangeQuery { limit: limit.into(), ..RangeQuery::new(keys) };
        let page = store.range(&query, &mut WorkLimit::of_query()).unwrap();
        prop_assert_eq!(page.more, all.len() > limit as usize);
        let found = page.records.iter().map(|record| record.key.canonical.as_raw());
        prop_assert!(found.eq(all.into_iter().take(limit as usize)));
    }

    #[test]
    fn n2_a_damaged_snapshot_with_a_history_is_refused_or_is_another_state(
        operations in prop::collection::vec(single(), 0..20), at_byte in any::<prop::sample::Index>(), bits in 1_u8..
    ) {
        let mut run = Run::new();
        run.apply(Operation::GrantLease { id: Some(LeaseId(1)), ttl: Duration::from_secs(3) });
        operations.into_iter().for_each(|operation| _ = run.apply(operation));
        let (digest, mut damaged) = (run.machine.digest(), run.machine.encoded());
        *at_byte.get_mut(&mut damaged) ^= bits;
        if run.machine.restore_from(&damaged).is_ok() {
            prop_assert_ne!(run.machine.digest(), digest);
            run.wait(99);
            prop_assert!(run.machine.snapshot().into_bytes().is_ok());
        }
    }
}

#[test]
fn p6_a_large_range_is_read_in_slices_from_one_revision() {
    let mut run = Run::new();
    run.fill(0..12_000, Expiry::Never);
    let all = RangeQuery { counts_all: true, ..RangeQuery::new(KeyRange::ALL) };
    let expected = run.range(all.clone(), |_| ()).unwrap().records;
    let newest = RangeQuery { sort_by: SortBy::ModRevision, is_descending: true, limit: 3, ..all.clone() };
    let page = run.range(newest, |_| ()).unwrap();
    assert_eq!((&page.records[..], page.count, page.more), (&expected[11_000..11_003], 12_000, true));

    let mut slices = 0;
    let page = run.range(RangeQuery { limit: 11_000, ..all }, |run| {
        slices += 1;
        run.apply(Operation::DeleteRange { keys: KeyRange::ALL });
        run.fill(11_000..13_000, Expiry::Never);
    });
    let page = page.unwrap();
    assert!(slices >= 3 && page.records == expected[..11_000], "{slices}");
    assert_eq!((page.count, page.more, page.revision), (12_000, true, 13));
}

#[test]
fn p6_a_command_that_touches_too_much_is_undone() {
    let mut run = Run::new();
    run.fill(0..40_000, Expiry::Never);
    let read = Operation::read(KvQuery::Range(RangeQuery::new(KeyRange::ALL).into()));
    let delete = Operation::DeleteRange { keys: KeyRange::ALL };
    let large = write(b"large", &[7; TEXT_BYTES_MAX], Expiry::Never);
    let touch = Operation::Write { key: Key::of_bytes(b"large"), value: None, expiry: Expiry::Keep };
    let undone_delete = vec![delete.clone(), write(b"k", b"", Expiry::Lease(LeaseId(8)))];
    assert_eq!(run.apply(undone_delete.clone()).error(), Some(StoreError::LeaseNotFound(LeaseId(8))));
    let digest = run.machine.digest();
    run.machine.restore_from(&run.machine.encoded()).unwrap();
    for costly in [vec![read.clone()], undone_delete, vec![touch; 6]] {
        let operations = [vec![large.clone()], costly].concat();
        assert_eq!(run.apply(operations).error(), Some(StoreError::TooMuchWork));
        assert_eq!(run.machine.digest(), digest);
    }
    run.wait(1);
    let outcomes = run.apply(vec![delete, read]);
    assert!(outcomes.is_committed() && matches!(outcomes[0], OperationOutcome::DeletedRange { count: 40_000, .. }));
}

#[test]
fn k4_all_due_keys_expire_in_one_entry_and_those_of_a_lease_in_one_revision() {
    let mut run = Run::new();
    let id = LeaseId(7);
    let ttl = Duration::from_secs(5);
    let keys = 35_000;
    run.apply(Operation::GrantLease { id: Some(id), ttl });
    run.fill(0..keys, Expiry::Lease(id));
    run.fill(keys..keys + 5000, Expiry::After(ttl));
    let revision = run.machine.status().revision;
    let left = [4, 1].map(|seconds| {
        run.wait(seconds);
        (run.machine.len(), run.machine.status().revision - revision, run.machine.next_deadline())
    });
    assert_eq!(left, [(40_000, 0, Some(ttl)), (0, 2, None)]);
}

#[test]
fn a_write_does_not_revive_one_of_many_expired_keys() {
    let mut run = Run::new();
    run.fill(0..5000, Expiry::After(Duration::from_secs(1)));
    run.wait(1);
    let key = Key::of_bytes(&4999_u32.to_be_bytes());
    let persist = Operation::Write { key, value: None, expiry: Expiry::Never };
    assert_eq!(run.apply(persist).error(), Some(StoreError::KeyNotFound));
}

#[test]
fn p6_long_keys_count_several_times_in_an_expiry() {
    let mut run = Run::new();
    for number in 1..=20_u8 {
        let id = LeaseId(number.into());
        run.apply(Operation::GrantLease { id: Some(id), ttl: Duration::from_secs(5) });
        run.apply(write(&vec![number; 255 * 256], b"", Expiry::Lease(id)));
    }
    run.wait(5);
    assert_eq!(run.machine.len(), 20 - 4096 / 256);
}

#[test]
fn a_compaction_and_a_lower_limit_shorten_the_history_also_after_a_restore() {
    for operation in [Operation::Compact { revision: 5 }, limit_history(100_000)] {
        let mut run = Run::new();
        run.fill(0..4000, Expiry::Never);
        run.apply(operation);
        run.machine.restore_from(&run.machine.encoded()).unwrap();
        run.wait(1);
        assert_eq!((run.machine.store.history.len(), run.machine.next_deadline()), (1000, None));
        assert_eq!(run.events(&KeyRange::ALL, 4), Err(StoreError::Compacted { oldest: 5 }));
        assert_eq!(run.events(&KeyRange::ALL, 5).unwrap().len(), 1000);
    }
}

#[test]
fn p6_conditions_on_missing_keys_count_as_work() {
    let conditions = vec![Condition::exists(b"missing", false); 40_000];
    let outcome = Run::new().apply(Operation::If { conditions, then: 0, otherwise: 0 });
    assert_eq!(outcome.error(), Some(StoreError::TooMuchWork));
}

#[test]
fn a_new_cluster_can_be_watched_before_its_first_entry() {
    let mut run = Run { machine: KvMachine::default(), ..Run::new() };
    assert_eq!(run.events(&KeyRange::ALL, 1), Ok(Vec::new()));
    assert!(run.range(RangeQuery { revision: Some(1), ..RangeQuery::new(KeyRange::ALL) }, |_| ()).is_ok());
}

#[test]
fn d17_the_history_stays_within_its_limit_and_a_delete_frees_space() {
    let mut run = Run::new();
    run.apply(limit_history(100_000));
    (0..100_u8).for_each(|key| _ = run.apply(write(&[key % 20], &[7; 10_000], Expiry::Never)));
    assert!((390_000..=400_000).contains(&run.machine.status().history_bytes), "a burst has an allowance");
    run.wait(1);
    let full = total_size(&run.machine);
    let status = run.machine.status();
    assert!((90_000..=100_000).contains(&status.history_bytes) && status.compact_revision == 92, "{status:?}");
    assert_eq!(run.events(&KeyRange::ALL, 92), Err(StoreError::Compacted { oldest: 93 }));
    run.apply(Operation::Delete { key: Key::of_bytes(&[0]) });
    assert!(total_size(&run.machine) < full - 10_000);
    assert!(total_size(&run.machine) >= count(run.machine.encoded().len()));
    run.apply(Operation::DeleteRange { keys: KeyRange::ALL });
    run.wait(1);
    assert_eq!(total_size(&run.machine), 0);
}

#[test]
fn p6_a_revision_above_the_limit_of_the_history_can_be_read_in_pages_for_a_second() {
    let mut run = Run::new();
    run.apply(limit_history(100_000));
    (0..200_u8).for_each(|key| _ = run.apply(write(&[key], &[7; 10_000], Expiry::Never)));
    run.apply(Operation::DeleteRange { keys: KeyRange::ALL });
    run.apply(write(b"later", b"", Expiry::Never));
    run.machine.restore_from(&run.machine.encoded()).unwrap();
    let keys = |events: Vec<KeyEvent>| events.into_iter().map(|event| event.key).collect::<Vec<_>>();
    let deleted = (0..200_u8).map(|key| Key::of_bytes(&[key]));
    let expected = [Key::of_bytes(&[199])].into_iter().chain(deleted).chain([Key::of_bytes(b"later")]);
    assert_eq!(run.events(&KeyRange::ALL, 201).map(keys), Ok(expected.collect()));
    assert_eq!(run.machine.next_deadline(), Some(Duration::from_secs(1)));
    run.wait(1);
    assert_eq!(run.events(&KeyRange::ALL, 202), Err(StoreError::Compacted { oldest: 203 }));
    assert!(run.machine.status().history_bytes <= 100_000 && run.machine.next_deadline().is_none());
}

#[test]
fn n5_the_replies_of_a_transaction_fit_into_a_frame() {
    let mut run = Run::new();
    [b"a", b"b", b"c"].into_iter().for_each(|key| _ = run.apply(write(key, &vec![7; 1_300_000], Expiry::Never)));
    let key = Key::of_bytes(b"a").canonical;
    let others = KeyRange { start: Key::of_bytes(b"b").canonical, end: None };
    let reads = [KvQuery::Get { key }, KvQuery::Range(RangeQuery::new(others).into())];
    let operations: Vec<_> = reads.map(Operation::read).into();
    assert_eq!(run.apply(operations).error(), Some(StoreError::TooMuchWork));
    let take = |key: Key| {
        let query = KvQuery::Get { key: key.canonical.clone() }.into();
        [Operation::Read { query, expected: None }, Operation::Delete { key }]
    };
    let operations: Vec<_> = [b"a", b"b", b"c"].into_iter().flat_map(|key| take(Key::of_bytes(key))).collect();
    assert_eq!(run.apply(operations).error(), Some(StoreError::TooMuchWork));
    assert_eq!(run.machine.len(), 3, "no value is deleted without being returned");
}

#[test]
fn a_compaction_keeps_the_reads_and_the_deletions_at_its_revision() {
    let mut run = Run::new();
    run.fill(0..1, Expiry::Never);
    run.apply(Operation::DeleteRange { keys: KeyRange::ALL });
    let errors = [4, 3, 3].map(|revision| run.apply(Operation::Compact { revision }).error());
    assert_eq!(
        errors,
        [Some(StoreError::FutureRevision { newest: 3 }), None, Some(StoreError::Compacted { oldest: 4 })]
    );
    assert!(matches!(&run.events(&KeyRange::ALL, 3).unwrap()[..], [KeyEvent { new: None, previous: Some(_), .. }]));
    assert_eq!(run.events(&KeyRange::ALL, 2).map(|events| events.len()), Ok(2), "watchers have a grace period");
    run.wait(1);
    assert_eq!(run.events(&KeyRange::ALL, 2), Err(StoreError::Compacted { oldest: 3 }));
    let reads = [2, 3].map(|revision| {
        run.range(RangeQuery { revision: Some(revision), ..RangeQuery::new(KeyRange::ALL) }, |_| ()).is_ok()
    });
    assert_eq!(reads, [false, true]);
}

#[test]
fn the_last_change_of_a_missing_key_is_its_deletion_or_the_end_of_the_lost_history() {
    let mut run = Run::new();
    let key = Key::of_bytes(b"k");
    let is_unchanged = |run: &mut Run, since: u64| {
        let conditions = vec![Condition::new(&key.canonical, Comparison::Less, Field::LastChange(since + 1))];
        run.apply(Operation::If { conditions, then: 0, otherwise: 0 })[0] == OperationOutcome::Checked { holds: true }
    };
    assert!(is_unchanged(&mut run, 1));
    run.apply(write(b"k", b"", Expiry::Never));
    run.apply(Operation::Delete { key: key.clone() });
    assert_eq!([2, 3].map(|since| is_unchanged(&mut run, since)), [false, true]);
    run.apply(limit_history(0));
    assert_eq!([2, 3].map(|since| is_unchanged(&mut run, since)), [false, true]);
}
