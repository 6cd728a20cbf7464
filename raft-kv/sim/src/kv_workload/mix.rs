//! Which operations the clients of a run prefer. Each seed draws another mix, so that runs differ strongly.

use bytes::Bytes;
use raft_core_sim::internals::{between, chance};
use raft_core_sim::{Rng, Time};
use raft_kv::store::{
    CanonicalKey, Key, KeyRange, KvQuery, Operation, OperationOutcome, Operations, Outcomes, RangeQuery, Value,
};
use rand::RngExt;

#[derive(Debug)]
pub(super) struct OperationMix {
    keys: Vec<CanonicalKey>,
    known: Vec<Option<Value>>,
    open: Vec<u32>,
    weights: [u32; KINDS.len()],
    values: u64,
    padding: usize,
    give_ups: u32,
    pub(super) habits: ClientBehaviour,
}

/// Probabilities are in thousandths.
#[derive(Clone, Debug)]
pub(super) struct ClientBehaviour {
    pub(super) patience_min: Time,
    pub(super) patience_max: Time,
    pub(super) burst: u32,
    pub(super) burst_max: u32,
    pub(super) read_anywhere: u32,
    pub(super) renew: u32,
    pub(super) give_up: u32,
    pub(super) unacknowledged: u64,
}

#[derive(Clone, Debug)]
pub(super) enum NextOperation {
    Write(Operations),
    Read(KvQuery),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OperationKind {
    Put,
    Get,
    Delete,
    Swap,
    Scan,
    Transaction,
}

const KINDS: [OperationKind; 6] = [
    OperationKind::Put,
    OperationKind::Get,
    OperationKind::Delete,
    OperationKind::Swap,
    OperationKind::Scan,
    OperationKind::Transaction,
];

/// More open writes per key make the linearizability check slow.
const OPEN_MAX: u32 = 6;

/// Each abandoned write may still take effect until the end of the run.
const GIVE_UPS_MAX: u32 = 8;

impl OperationMix {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let keys: Vec<CanonicalKey> =
            (0..rng.random_range(1..=8_u32)).map(|key| CanonicalKey::from_raw(format!("k{key}").into())).collect();
        Self {
            known: vec![None; keys.len()],
            open: vec![0; keys.len()],
            keys,
            weights: [10, 10, 4, 6, 4, 4].map(|max| rng.random_range(0..=max) + u32::from(max == 10)),
            values: 0,
            padding: if chance(rng, 700) { 0 } else { rng.random_range(1..=2000) },
            give_ups: GIVE_UPS_MAX,
            habits: ClientBehaviour::draw(rng),
        }
    }

    pub(super) fn keys(&self) -> &[CanonicalKey] {
        &self.keys
    }

    pub(super) fn next(&mut self, rng: &mut Rng, writes_only: bool) -> Option<NextOperation> {
        match self.kind(rng, writes_only) {
            OperationKind::Get => {
                let key = rng.random_range(0..self.keys.len());
                self.keys.get(key).map(|key| NextOperation::Read(KvQuery::Get { key: key.clone() }))
            }
            OperationKind::Scan => Some(NextOperation::Read(self.scan(rng))),
            OperationKind::Transaction => {
                let count = rng.random_range(1..=4_u32);
                let operations = (0..count).filter_map(|_| self.single(rng)).collect();
                Some(NextOperation::Write(operations))
            }
            kind => self.one(kind, rng).map(|operation| NextOperation::Write(operation.into())),
        }
    }

    pub(super) fn value(&mut self, rng: &mut Rng) -> Value {
        self.values += 1;
        let padding = if self.padding > 0 { rng.random_range(0..=self.padding) } else { 0 };
        let name = format!("v{}", self.values);
        Value(Bytes::from(if padding == 0 { name } else { format!("{name}+{padding}{:.<padding$}", "") }))
    }

    pub(super) fn give_up(&mut self) -> bool {
        let may = self.give_ups > 0;
        self.give_ups = self.give_ups.saturating_sub(1);
        may
    }

    pub(super) fn begun(&mut self, operations: &Operations) {
        self.count_open(operations, 1);
    }

    pub(super) fn ended(&mut self, operations: &Operations) {
        self.count_open(operations, -1);
    }

    pub(super) fn saw(&mut self, canonical: &CanonicalKey, value: Option<&Value>) {
        if let Some(known) = self.keys.binary_search(canonical).ok().and_then(|key| self.known.get_mut(key)) {
            *known = value.cloned();
        }
    }

    pub(super) fn learn(&mut self, operations: &[Operation], outcomes: &Outcomes) {
        if outcomes.is_committed() || operations.len() == 1 {
            operations.iter().zip(outcomes.iter()).for_each(|(operation, outcome)| self.learn_one(operation, outcome));
        }
    }

    fn learn_one(&mut self, operation: &Operation, outcome: &OperationOutcome) {
        match (operation, outcome) {
            (Operation::Write { key, value: Some(value), .. }, _) => self.saw(&key.canonical, Some(value)),
            (Operation::CompareAndSwap { key, new, .. }, OperationOutcome::Swapped) => {
                self.saw(&key.canonical, Some(new))
            }
            (Operation::CompareAndSwap { key, .. }, OperationOutcome::NotSwapped { actual }) => {
                self.saw(&key.canonical, actual.as_ref());
            }
            _ => {}
        }
    }

    fn count_open(&mut self, operations: &Operations, change: i32) {
        for key in operations.keys() {
            if let Some(open) = self.keys.binary_search(&key.canonical).ok().and_then(|at| self.open.get_mut(at)) {
                *open = open.saturating_add_signed(change);
            }
        }
    }

    fn kind(&self, rng: &mut Rng, writes_only: bool) -> OperationKind {
        let fits = |kind: OperationKind| !(writes_only && matches!(kind, OperationKind::Get | OperationKind::Scan));
        let weighed = || KINDS.into_iter().zip(self.weights).filter(move |(kind, _)| fits(*kind));
        let total: u32 = weighed().map(|(_, weight)| weight).sum();
        let mut left = rng.random_range(0..total.max(1));
        for (kind, weight) in weighed() {
            if left < weight {
                return kind;
            }
            left -= weight;
        }
        OperationKind::Put
    }

    fn single(&mut self, rng: &mut Rng) -> Option<Operation> {
        let kind = match rng.random_range(0..4_u32) {
            0 => OperationKind::Swap,
            1 => OperationKind::Delete,
            _ => OperationKind::Put,
        };
        self.one(kind, rng)
    }

    fn one(&mut self, kind: OperationKind, rng: &mut Rng) -> Option<Operation> {
        let at = self.free_key(rng)?;
        let canonical = self.keys.get(at)?.clone();
        // The literal does not identify the key, but it is part of the state.
        let literal = chance(rng, 300).then(|| Bytes::from(format!("K{}", rng.random_range(0..3_u32))));
        let key = Key { canonical, literal };
        Some(match kind {
            OperationKind::Delete => Operation::Delete { key },
            OperationKind::Swap => {
                let known = self.known.get(at).cloned().flatten().filter(|_| chance(rng, 850));
                let expected = known.unwrap_or_else(|| Value(Bytes::from_static(b"never written")));
                Operation::CompareAndSwap { key, expected, new: self.value(rng) }
            }
            _ => Operation::put(key, self.value(rng)),
        })
    }

    fn free_key(&self, rng: &mut Rng) -> Option<usize> {
        let drawn = rng.random_range(0..self.keys.len());
        let is_free = |at: usize| self.open.get(at).is_some_and(|open| *open < OPEN_MAX);
        if is_free(drawn) { Some(drawn) } else { (0..self.keys.len()).find(|at| is_free(*at)) }
    }

    fn scan(&self, rng: &mut Rng) -> KvQuery {
        let after = if chance(rng, 300) { self.keys.get(rng.random_range(0..self.keys.len())) } else { None };
        let keys = after.into_iter().fold(KeyRange::prefix(CanonicalKey::copy_from_raw(b"k")), KeyRange::after);
        let mut query = RangeQuery::new(keys);
        query.limit = rng.random_range(1..=10_u32).into();
        KvQuery::Range(query.into())
    }
}

pub(super) fn name(value: &Value) -> Bytes {
    let whole = &value.0;
    let dots = whole.iter().rev().take_while(|byte| **byte == b'.').count();
    let name = whole.slice(..whole.len().saturating_sub(dots));
    let padding = name.split(|byte| *byte == b'+').nth(1).unwrap_or(b"0");
    if padding == dots.to_string().as_bytes() { name } else { whole.clone() }
}

impl ClientBehaviour {
    fn draw(rng: &mut Rng) -> Self {
        let patience_min = between(rng, Time::millis(100), Time::millis(1000));
        let often = |rng: &mut Rng, permille, max| if chance(rng, permille) { rng.random_range(1..=max) } else { 0 };
        Self {
            patience_min,
            patience_max: between(rng, patience_min, Time::secs(3)),
            burst: often(rng, 500, 500),
            burst_max: rng.random_range(2..=16),
            read_anywhere: often(rng, 800, 1000),
            renew: often(rng, 300, 50),
            give_up: often(rng, 300, 100),
            unacknowledged: if chance(rng, 700) { 0 } else { rng.random_range(1..=64) },
        }
    }
}
