//! A naive store that keeps all events forever. It shares only the types of the commands with the real one.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_core::LogIndex;
use raft_core::machine::{LogTime, TimeGap};
use raft_kv::internals::KvCommand;
use raft_kv::store::{
    CanonicalKey, Comparison, Condition, Expiry, Field, Key, KeyEvent, KeyRange, KeyRecord, KvQuery, Lease, LeaseId,
    Lifetime, Operation, OperationOutcome, Outcomes, QueryReply, RecordMeta, StoreError, Value,
};
use raft_typed::codec;

use super::promises::Timer;
use super::reads::{contains, select};
use crate::simulation::HISTORY_BYTES;

pub(super) type Records = BTreeMap<CanonicalKey, KeyRecord>;

#[derive(Debug)]
pub(super) struct ReferenceStore {
    /// That of the last complete command.
    pub(super) revision: u64,
    pub(super) records: Records,
    pub(super) events: Vec<KeyEvent>,
    leases: BTreeMap<LeaseId, Lease>,
    time: LogTime,
    /// The wall clock has kept step with log time since this revision. Only later keys have a promise about real time.
    steady_since: u64,
    history_bytes_max: u64,
    /// The highest revision of a successful compaction.
    pub(super) compacted: u64,
    /// The events up to this revision may have exceeded the limit of the history.
    pub(super) trimmed: u64,
    /// The timers that have fired, each with its entry.
    pub(super) expiries: Vec<(Timer, LogIndex)>,
}

/// The outcome that undoes its command is the error.
type Step = Result<OperationOutcome, OperationOutcome>;

/// More than the real store counts for a change of the workload's short keys and values.
const EVENT_BYTES_MAX: u64 = 400;

const KEY_TTL_MAX: Duration = Duration::from_millis(2048);

impl ReferenceStore {
    pub(super) fn new() -> Self {
        Self {
            revision: 1,
            records: Records::new(),
            events: Vec::new(),
            leases: BTreeMap::new(),
            time: LogTime::default(),
            steady_since: 0,
            history_bytes_max: HISTORY_BYTES,
            compacted: 0,
            trimmed: 0,
            expiries: Vec::new(),
        }
    }

    /// Each lease has a revision of its own, and the keys with deadlines share one.
    pub(super) fn advance(&mut self, index: LogIndex, time: LogTime) {
        if self.time.unix + time.now != time.unix + self.time.now {
            self.steady_since = self.revision;
        }
        self.time = time;
        match time.gap {
            Some(TimeGap::Election) => {
                for lease in self.leases.values_mut().filter(|lease| !lease.is_extended) {
                    lease.deadline += lease.ttl;
                    lease.is_extended = true;
                }
            }
            Some(TimeGap::Recovery(term)) => {
                let milliseconds_since_2026 = term.0 - 1_767_225_600_000;
                self.revision = milliseconds_since_2026 * 50 + 1;
                self.compacted = self.revision;
            }
            None => {}
        }
        let mut leases: Vec<Lease> = self.leases.values().filter(|it| it.deadline <= time.now).copied().collect();
        leases.sort_by_key(|lease| lease.deadline);
        for Lease { id, .. } in leases {
            self.revoke(id);
            self.commit();
            self.expiries.push((Timer::Lease(id), index));
        }
        let is_due = |record: &&KeyRecord| deadline(record).is_some_and(|date| date <= time.unix);
        let mut records: Vec<KeyRecord> = self.records.values().filter(is_due).cloned().collect();
        records.sort_by_key(deadline);
        for KeyRecord { key, meta, .. } in records {
            self.set(&key, None);
            if meta.mod_revision > self.steady_since {
                self.expiries.push((Timer::Key { mod_revision: meta.mod_revision }, index));
            }
        }
        self.commit();
    }

    /// Applies a command, and compares the result with the reply of a server.
    pub(super) fn apply(&mut self, command: &[u8], reply: &[u8]) -> Result<(), String> {
        let (Ok(KvCommand::Direct { operation }), Ok(actual)) =
            (KvCommand::decode(command), codec::decode::<Outcomes>(reply))
        else {
            return Err(format!(
                "{:?} has the reply {:?}",
                KvCommand::decode(command),
                codec::decode::<Outcomes>(reply)
            ));
        };
        let records = self.records.clone();
        let events = self.events.len();
        let mut expected = Vec::new();
        let result = self.run(&operation, &records, &actual, &mut expected);
        let must_be_undone = result.is_err();
        if let Err(failed) = result {
            self.records = records;
            self.events.truncate(events);
            expected.push(failed);
        }
        self.commit();
        let is_undone = !actual.is_committed();
        if *actual == *expected && is_undone == must_be_undone {
            return Ok(());
        }
        Err(format!("{operation:?} has the outcomes {actual:?} (undone: {is_undone}) instead of {expected:?}"))
    }

    /// Omits the keys that remain for long, because the wall clock has gone back.
    pub(super) fn has_timers(&self) -> bool {
        !self.leases.is_empty()
            || self.records.values().filter_map(deadline).any(|date| date <= self.time.unix + KEY_TTL_MAX)
    }

    /// `before` is the state before the transaction.
    fn run(
        &mut self,
        mut operations: &[Operation],
        before: &Records,
        actual: &[OperationOutcome],
        outcomes: &mut Vec<OperationOutcome>,
    ) -> Result<(), OperationOutcome> {
        while let Some(operation) = operations.split_off_first() {
            let Operation::If { conditions, then, otherwise } = operation else {
                outcomes.push(self.single(operation, actual.get(outcomes.len()))?);
                continue;
            };
            let holds =
                conditions.iter().all(|it| holds(it, if it.ignores_own_writes { before } else { &self.records }));
            outcomes.push(OperationOutcome::Checked { holds });
            for (length, is_selected) in [(then, holds), (otherwise, !holds)] {
                let branch = operations.split_off(..*length as usize).unwrap_or_default();
                if is_selected {
                    self.run(branch, before, actual, outcomes)?;
                } else {
                    outcomes.extend(branch.iter().map(|_| OperationOutcome::Skipped));
                }
            }
        }
        Ok(())
    }

    /// The `actual` outcome decides what the specification leaves open: the id of a lease, and the end of the trimmed history.
    fn single(&mut self, operation: &Operation, actual: Option<&OperationOutcome>) -> Step {
        match operation {
            Operation::Delete { key } => Ok(OperationOutcome::Deleted { existed: self.set(key, None) }),
            Operation::CompareAndSwap { key, expected, new } => {
                let actual = self.records.get(&key.canonical).map(|record| record.value.clone());
                if actual.as_ref() != Some(expected) {
                    return Err(OperationOutcome::NotSwapped { actual });
                }
                self.set(key, Some((new.clone(), Lifetime::Permanent)));
                Ok(OperationOutcome::Swapped)
            }
            Operation::Write { key, value, expiry } => self.write(key, value.as_ref(), *expiry),
            Operation::DeleteRange { keys } => {
                let count = self.remove_all(|record| contains(keys, &record.key.canonical));
                Ok(OperationOutcome::DeletedRange { count, revision: self.open_revision() })
            }
            Operation::Read { query, .. } => {
                let KvQuery::Range(range) = &**query else { return Ok(OperationOutcome::Skipped) };
                let page = select(range, &self.records, self.open_revision());
                Ok(OperationOutcome::Read { reply: QueryReply::Range(page.into()), is_expected: true })
            }
            Operation::GrantLease { ttl, .. } => match actual {
                Some(OperationOutcome::Lease { lease, .. }) if !self.leases.contains_key(&lease.id) => {
                    Ok(self.start_lease(lease.id, *ttl))
                }
                _ => Ok(self.start_lease(LeaseId(0), *ttl)),
            },
            Operation::RenewLease { id } => self.lease(*id).map(|lease| self.start_lease(*id, lease.ttl)),
            Operation::RevokeLease { id } => {
                self.revoke(self.lease(*id)?.id);
                Ok(self.applied())
            }
            Operation::Compact { revision } => self.compact(*revision, actual),
            Operation::LimitHistory { limits, .. } => {
                self.history_bytes_max = limits.unwrap_or_default().bytes;
                Ok(self.applied())
            }
            // The clients do not use the others.
            _ => Ok(OperationOutcome::Skipped),
        }
    }

    fn write(&mut self, key: &Key, value: Option<&Value>, expiry: Expiry) -> Step {
        let old = self.records.get(&key.canonical);
        let value = value.or(old.map(|old| &old.value)).ok_or(OperationOutcome::Failed(StoreError::KeyNotFound))?;
        let lifetime = match expiry {
            Expiry::Keep => old.map_or(Lifetime::Permanent, |old| old.meta.lifetime),
            Expiry::Lease(id) => Lifetime::Lease(self.lease(id)?.id),
            Expiry::After(ttl) => Lifetime::Until(self.time.unix + ttl),
            // The simulated wall clocks are too wrong for dates.
            Expiry::Never | Expiry::At(_) => Lifetime::Permanent,
        };
        self.set(key, Some((value.clone(), lifetime)));
        Ok(self.applied())
    }

    fn compact(&mut self, revision: u64, actual: Option<&OperationOutcome>) -> Step {
        let failed = |error| Err(OperationOutcome::Failed(error));
        let may_be_oldest = self.compacted.max(revision) + 1..=self.compacted.max(self.trimmed) + 1;
        match actual {
            _ if revision > self.revision => failed(StoreError::FutureRevision { newest: self.revision }),
            Some(OperationOutcome::Failed(error @ StoreError::Compacted { oldest }))
                if may_be_oldest.contains(oldest) =>
            {
                failed(*error)
            }
            _ if revision <= self.compacted => failed(StoreError::Compacted { oldest: self.compacted + 1 }),
            _ => {
                self.compacted = revision;
                Ok(self.applied())
            }
        }
    }

    fn lease(&self, id: LeaseId) -> Result<Lease, OperationOutcome> {
        self.leases.get(&id).copied().ok_or(OperationOutcome::Failed(StoreError::LeaseNotFound(id)))
    }

    fn start_lease(&mut self, id: LeaseId, ttl: Duration) -> OperationOutcome {
        let lease = Lease { id, ttl, deadline: self.time.now + ttl, is_extended: false };
        self.leases.insert(id, lease);
        OperationOutcome::Lease { lease, revision: self.revision }
    }

    fn revoke(&mut self, id: LeaseId) {
        self.leases.remove(&id);
        self.remove_all(|record| record.meta.lifetime == Lifetime::Lease(id));
    }

    fn remove_all(&mut self, is_meant: impl Fn(&KeyRecord) -> bool) -> u64 {
        let keys: Vec<Key> = self.records.values().filter(|it| is_meant(it)).map(|it| it.key.clone()).collect();
        keys.iter().map(|key| u64::from(self.set(key, None))).sum()
    }

    /// Returns whether the key existed.
    fn set(&mut self, key: &Key, new: Option<(Value, Lifetime)>) -> bool {
        let revision = self.revision + 1;
        let previous = self.records.remove(&key.canonical);
        let old = previous.as_ref();
        let (create_revision, version) = old.map_or((revision, 1), |it| (it.meta.create_revision, it.meta.version + 1));
        let meta = |lifetime| RecordMeta { create_revision, mod_revision: revision, version, lifetime };
        let new = new.map(|(value, lifetime)| KeyRecord { key: key.clone(), value, meta: meta(lifetime) });
        self.records.extend(new.clone().map(|record| (key.canonical.clone(), record)));
        let existed = previous.is_some();
        if existed || new.is_some() {
            self.events.push(KeyEvent { revision, key: key.clone(), new, previous });
        }
        existed
    }

    fn applied(&self) -> OperationOutcome {
        OperationOutcome::Applied { revision: self.open_revision() }
    }

    /// Includes the changes of the current command.
    fn open_revision(&self) -> u64 {
        self.events.last().map_or(1, |event| event.revision).max(self.revision)
    }

    fn commit(&mut self) {
        self.revision = self.open_revision();
        let kept = usize::try_from(self.history_bytes_max / EVENT_BYTES_MAX).unwrap_or(usize::MAX);
        self.trimmed = self.trimmed.max(self.events.iter().nth_back(kept).map_or(0, |event| event.revision));
    }
}

const fn deadline(record: &KeyRecord) -> Option<Duration> {
    if let Lifetime::Until(deadline) = record.meta.lifetime { Some(deadline) } else { None }
}

/// A range without keys counts as one key whose numbers are 0.
fn holds(condition: &Condition, records: &Records) -> bool {
    let Condition { keys, comparison, field, .. } = condition;
    let (constant, number): (u64, fn(&RecordMeta) -> u64) = match field {
        Field::Version(version) => (*version, |meta| meta.version),
        Field::CreateRevision(revision) => (*revision, |meta| meta.create_revision),
        Field::ModRevision(revision) => (*revision, |meta| meta.mod_revision),
        // The clients do not use the others.
        _ => return false,
    };
    let mut numbers = in_range(keys, records).map(|record| number(&record.meta));
    [numbers.next().unwrap_or(0)].into_iter().chain(numbers).all(|number| match comparison {
        Comparison::Equal => number == constant,
        Comparison::NotEqual => number != constant,
        Comparison::Less => number < constant,
        Comparison::Greater => number > constant,
    })
}

pub(super) fn in_range<'a>(keys: &'a KeyRange, records: &'a Records) -> impl Iterator<Item = &'a KeyRecord> {
    records.values().filter(|record| contains(keys, &record.key.canonical))
}
