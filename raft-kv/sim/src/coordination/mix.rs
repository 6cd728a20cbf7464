//! Draws the operations of the clients. Each seed prefers others.

use std::time::Duration;

use raft_core::NodeId;
use raft_core_sim::Rng;
use raft_core_sim::internals::chance;
use raft_kv::internals::HistoryLimits;
use raft_kv::store::{
    CanonicalKey, Comparison, Condition, EventDetail, Expiry, Field, Key, KeyRange, KvQuery, LeaseId, Operation,
    RangeQuery, SortBy, Value,
};
use rand::RngExt;

use super::reads::WatchPosition;

#[derive(Debug)]
pub(super) struct TaskMix {
    /// A kind occurs more often here if the seed prefers it.
    kinds: Vec<TaskKind>,
    keys: u32,
    /// The number of queries that may still be [crowded](Self::is_crowded).
    crowds: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TaskKind {
    Write,
    Transaction,
    Count,
    Range,
    Watch,
    Lock,
    Lease,
    History,
}

/// The inputs of a random operation.
pub(super) struct Draw<'a> {
    pub(super) rng: &'a mut Rng,
    keys: u32,
    /// Revisions are drawn near this one.
    revision: u64,
    lease: Option<LeaseId>,
}

/// The random operations change only the keys with this prefix, and never the lock or the counter.
const PREFIX: &str = "k";

impl TaskMix {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        use TaskKind::{Count, History, Lease, Lock, Range, Transaction, Watch, Write};
        let most =
            [(Write, 10), (Transaction, 8), (Count, 4), (Range, 6), (Watch, 10), (Lock, 6), (Lease, 2), (History, 1)];
        let kinds = most.into_iter().flat_map(|(kind, most)| vec![kind; rng.random_range(1..=most)]).collect();
        Self { kinds, keys: rng.random_range(2..=9), crowds: 8 }
    }

    pub(super) fn kind(&self, rng: &mut Rng) -> TaskKind {
        self.kinds.get(rng.random_range(0..self.kinds.len())).copied().unwrap_or(TaskKind::Write)
    }

    /// The store is too small for a query to reach the limit of work. Many copies in one list do, and the last reply is then a slice.
    pub(super) fn is_crowded(&mut self, rng: &mut Rng) -> bool {
        let is_crowded = self.crowds > 0 && chance(rng, 30);
        self.crowds -= u32::from(is_crowded);
        is_crowded
    }

    pub(super) const fn near<'a>(&self, revision: u64, lease: Option<LeaseId>, rng: &'a mut Rng) -> Draw<'a> {
        Draw { rng, keys: self.keys, revision, lease }
    }
}

impl Draw<'_> {
    fn plain_write(&mut self) -> Operation {
        match self.rng.random_range(0..5) {
            0 => Operation::Delete { key: self.key() },
            1 => Operation::CompareAndSwap { key: self.key(), expected: self.value(), new: self.value() },
            _ => Operation::put(self.key(), self.value()),
        }
    }

    pub(super) fn write(&mut self) -> Operation {
        let expiry = match self.rng.random_range(0..12) {
            0..3 => return self.plain_write(),
            3 => return Operation::DeleteRange { keys: self.keys() },
            4 => Expiry::Never,
            5 => Expiry::Keep,
            6..9 => Expiry::After(Duration::from_millis(1 << self.rng.random_range(0..12))),
            _ => self.lease.map_or(Expiry::Never, Expiry::Lease),
        };
        Operation::Write { key: self.key(), value: chance(self.rng, 900).then(|| self.value()), expiry }
    }

    /// Branches are nested up to `depth`.
    pub(super) fn transaction(&mut self, depth: u32) -> Vec<Operation> {
        let mut operations = Vec::new();
        for _ in 0..self.rng.random_range(depth.min(1)..=depth + 1) {
            match self.rng.random_range(0..6) {
                0 | 1 if depth > 0 => {
                    let conditions = (0..self.rng.random_range(1..=2)).map(|_| self.condition()).collect();
                    let then = self.transaction(depth - 1);
                    let otherwise = self.transaction(depth - 1);
                    operations.extend(Operation::branch(conditions, then, otherwise));
                }
                2 => {
                    let query = KvQuery::Range(RangeQuery::new(self.keys()).into());
                    operations.push(Operation::read(query));
                }
                _ => operations.push(self.write()),
            }
        }
        operations
    }

    pub(super) fn history(&mut self) -> Operation {
        if chance(self.rng, 500) {
            return Operation::Compact { revision: self.revision() };
        }
        let age = self.pick([None, Some(Duration::from_secs(1))]);
        let limits = HistoryLimits { age, ..HistoryLimits::of_size(self.pick([0, 2_000, 8_000, 8_000, 20_000])) };
        Operation::LimitHistory { server: NodeId(1), limits: Some(limits) }
    }

    /// A lease lives for several elections.
    pub(super) fn grant(&mut self) -> Operation {
        Operation::GrantLease { id: None, ttl: Duration::from_millis(self.pick([800, 1_600, 3_200])) }
    }

    pub(super) fn range(&mut self) -> RangeQuery {
        use SortBy::{CreateRevision, Key, ModRevision, Version};
        let mut query = RangeQuery::new(KeyRange::ALL);
        query.revision = chance(self.rng, 600).then(|| self.revision());
        query.mod_revisions = if chance(self.rng, 200) { 0..=self.revision() } else { 0..=u64::MAX };
        query.sort_by = self.pick([Key, Key, Key, Version, CreateRevision, ModRevision]);
        query.is_descending = chance(self.rng, 200);
        query.limit = self.pick([0, 1, 3, u64::MAX, u64::MAX]);
        query.keys_only = chance(self.rng, 200);
        query.counts_all = chance(self.rng, 700);
        query.keys = self.read_keys();
        query
    }

    pub(super) fn watcher(&mut self) -> WatchPosition {
        let detail = self.pick([EventDetail::Keys, EventDetail::Values, EventDetail::PreviousValues]);
        WatchPosition { keys: self.read_keys(), from: self.revision(), skip: 0, detail }
    }

    fn condition(&mut self) -> Condition {
        use Comparison::{Equal, Greater, Less, NotEqual};
        let field = match self.rng.random_range(0..3) {
            0 => Field::Version(self.rng.random_range(0..3)),
            1 => Field::CreateRevision(self.revision()),
            _ => Field::ModRevision(self.revision()),
        };
        let comparison = self.pick([Equal, NotEqual, Less, Greater]);
        Condition { keys: self.keys(), comparison, field, ignores_own_writes: chance(self.rng, 500) }
    }

    /// Some are in the future, and some are compacted.
    fn revision(&mut self) -> u64 {
        let distance = self.pick([2, 8, 40]);
        (self.revision + 1).saturating_sub(self.rng.random_range(0..=distance)).max(1)
    }

    fn read_keys(&mut self) -> KeyRange {
        if chance(self.rng, 600) { KeyRange::ALL } else { self.keys() }
    }

    fn keys(&mut self) -> KeyRange {
        match self.rng.random_range(0..5) {
            0 => KeyRange::prefix(CanonicalKey::copy_from_raw(PREFIX.as_bytes())),
            1 | 2 => KeyRange { start: self.key().canonical, end: Some(self.key().canonical) },
            _ => KeyRange::key(&self.key().canonical),
        }
    }

    fn key(&mut self) -> Key {
        Key {
            canonical: CanonicalKey::from_raw(format!("{PREFIX}{}", self.rng.random_range(0..self.keys)).into()),
            literal: None,
        }
    }

    /// There are few values, so that a compare-and-swap often succeeds.
    fn value(&mut self) -> Value {
        Value::of_bytes(&[self.rng.random_range(b'a'..=b'c')])
    }

    fn pick<T: Copy, const N: usize>(&mut self, choices: [T; N]) -> T {
        #[allow(clippy::indexing_slicing, reason = "drawn below its length")]
        choices[self.rng.random_range(0..N)]
    }
}
