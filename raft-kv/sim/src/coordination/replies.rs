//! A client checks a reply, and learns from it.

use raft_core::NodeId;
use raft_core_sim::Time;
use raft_core_sim::workload::CallOutcome;
use raft_kv::store::{Expiry, Lease, Operation, OperationOutcome, Outcomes, QueryReply, RangePage, StoreError};
use raft_typed::codec;

use super::client::{CoordinatorStep, HeldLease, LastTask, OpenCall, Task, counter_query, number_value};
use super::promises::Timer;
use super::reads::WatchPosition;

impl CoordinatorStep<'_, '_> {
    pub(super) fn receive(&mut self, server: NodeId, call: u64, outcome: CallOutcome) -> Result<(), String> {
        let Some(open) = self.client.open.extract_if(.., |open| open.number == call).next() else { return Ok(()) };
        if !matches!(open.task, Task::Renew(_)) {
            self.pause();
        }
        let (index, result) = match outcome {
            CallOutcome::Applied { position, reply } => (position.index, self.applied(&open, &reply)),
            CallOutcome::Answered { index, reply } => (index, self.answered(open, &reply)),
            other => {
                self.io.record(|| format!("{}: {other:?} from server {server}", open.task.name()));
                self.client.server = self.io.server_after(server);
                return Ok(());
            }
        };
        self.client.server = server;
        self.shared.completed += 1;
        self.shared.promises.saw_entry(index, self.shared.clock.at(self.io.now));
        result
    }

    /// The reference store has already checked the outcome.
    fn applied(&mut self, open: &OpenCall, reply: &[u8]) -> Result<(), String> {
        let Ok(outcomes) = codec::decode::<Outcomes>(reply) else {
            return Err(format!("{} has the reply {:?}", open.task.name(), codec::decode::<Outcomes>(reply)));
        };
        self.io.record(|| format!("{}: {outcomes}", open.task.name()));
        if let Some(revision) = outcomes.iter().rev().find_map(revision_of).filter(|_| outcomes.is_committed()) {
            self.saw_revision(open, revision, matches!(open.task, Task::Write(Operation::Write { .. })))?;
        }
        if self.client.last == Some(LastTask::Write) {
            self.client.last = Some(LastTask::Watch);
        }
        let held = self.client.lease.as_mut();
        match (&open.task, &outcomes[..]) {
            (_, [OperationOutcome::Lease { lease, .. }]) => self.renewed(open, lease),
            (Task::Renew(id), _) if held.as_ref().is_some_and(|held| held.id == *id) => {
                self.io.record(|| format!("loses lease {id}"));
                self.client.lease = None;
                Ok(())
            }
            (Task::Acquire(id), [_, OperationOutcome::Applied { revision }]) => {
                let Some(held) = held.filter(|held| held.id == *id) else { return Ok(()) };
                held.token = Some(*revision);
                self.shared.promises.hold(*revision, self.shared.clock.at(self.io.now), held.valid_until)
            }
            (Task::Fenced { token }, [OperationOutcome::Checked { holds: false }, _]) => {
                let is_valid = held.is_some_and(|held| self.shared.clock.at(self.io.now) < held.valid_until);
                if is_valid { Err(format!("the lock with token {token} is lost before its lease")) } else { Ok(()) }
            }
            (
                Task::Write(Operation::Write { expiry: Expiry::After(ttl), .. }),
                [OperationOutcome::Applied { revision }],
            ) => {
                self.shared
                    .promises
                    .add(Timer::Key { mod_revision: *revision }, self.shared.clock.at(open.sent) + *ttl);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn renewed(&mut self, open: &OpenCall, lease: &Lease) -> Result<(), String> {
        let Lease { id, ttl, .. } = *lease;
        let now = self.io.now;
        let valid_until = self.shared.clock.at(open.sent) + ttl;
        self.shared.promises.add(Timer::Lease(id), valid_until);
        if !matches!(open.task, Task::Renew(_)) {
            let renew_every = Time::micros(u64::try_from(ttl.as_micros() / 4).unwrap_or(u64::MAX));
            let renew_at = now + renew_every;
            let server = self.client.server;
            self.client.lease = Some(HeldLease { id, valid_until, token: None, renew_every, renew_at, server });
        }
        let Some(held) = self.client.lease.as_mut().filter(|held| held.id == id) else { return Ok(()) };
        held.valid_until = held.valid_until.max(valid_until);
        held.token.map_or(Ok(()), |token| self.shared.promises.hold(token, self.shared.clock.at(now), held.valid_until))
    }

    fn answered(&mut self, open: OpenCall, reply: &[u8]) -> Result<(), String> {
        let reply =
            QueryReply::decode(reply).map_err(|error| format!("{} has the reply {error:?}", open.task.name()))?;
        self.io.record(|| format!("{}: {}", open.task.name(), summary(&reply)));
        match &reply {
            QueryReply::Range(page) => self.saw_revision(&open, page.revision, false)?,
            QueryReply::Events(page) => self.saw_revision(&open, page.revision, false)?,
            _ => {}
        }
        let store = &self.shared.store;
        let known = open.known_revision;
        match (open.task, reply) {
            (Task::ReadCounter, QueryReply::Range(page)) => return self.increment(&page),
            (Task::Range { whole, mut rest, mut page }, QueryReply::Range(slice)) => {
                if rest.add_slice(*slice, &mut page) {
                    return store.check_range(&whole, &page);
                }
                self.send(Task::Range { whole, rest, page });
            }
            (Task::Range { rest, .. }, QueryReply::Failed(error))
                if rest.revision.is_some_and(|revision| store.may_fail(error, revision, false, known)) => {}
            (Task::Watch(watcher), QueryReply::Events(page)) => {
                store.check_events(&watcher, &page)?;
                let has_seen_all = page.revision == store.revision && page.next > page.revision && !store.has_timers();
                self.watched(WatchPosition { from: page.next, skip: page.skip, ..watcher }, has_seen_all);
            }
            (Task::Watch(watcher), QueryReply::Failed(error)) if store.may_fail(error, watcher.from, true, known) => {
                let from = if let StoreError::Compacted { oldest } = error { oldest } else { watcher.from };
                self.watched(WatchPosition { from, skip: 0, ..watcher }, false);
            }
            (task, reply) => return Err(format!("{} has the reply {reply:?}", task.name())),
        }
        Ok(())
    }

    /// Two increments of the same value would make the version higher than the value.
    fn increment(&mut self, page: &RangePage) -> Result<(), String> {
        self.shared.store.check_range(&counter_query(), page)?;
        if let Some(counter) = page.records.first().filter(|it| it.value != number_value(it.meta.version)) {
            return Err(format!("the counter has lost an increment: {counter:?}"));
        }
        let (mod_revision, version) = page.records.first().map_or((0, 0), |it| (it.meta.mod_revision, it.meta.version));
        self.send(Task::increment(mod_revision, version));
        Ok(())
    }

    fn watched(&mut self, watcher: WatchPosition, is_done: bool) {
        self.client.watcher = Some(watcher);
        self.client.last.take_if(|_| is_done);
    }

    fn saw_revision(&mut self, open: &OpenCall, revision: u64, is_change: bool) -> Result<(), String> {
        let least = open.known_revision + u64::from(is_change);
        let most = self.shared.store.revision;
        self.shared.revision = self.shared.revision.max(revision);
        if (least..=most).contains(&revision) {
            return Ok(());
        }
        Err(format!("{} has revision {revision}; the order in real time allows {least} to {most}", open.task.name()))
    }
}

const fn revision_of(outcome: &OperationOutcome) -> Option<u64> {
    match outcome {
        OperationOutcome::Applied { revision }
        | OperationOutcome::DeletedRange { revision, .. }
        | OperationOutcome::Lease { revision, .. } => Some(*revision),
        _ => None,
    }
}

fn summary(reply: &QueryReply) -> String {
    match reply {
        QueryReply::Range(page) if page.next_slice.is_some() => format!("a slice of {} records", page.records.len()),
        QueryReply::Range(page) => format!("{} records", page.records.len()),
        QueryReply::Events(page) => format!("{} events before revision {}", page.events.len(), page.next),
        other => format!("{other:?}"),
    }
}
