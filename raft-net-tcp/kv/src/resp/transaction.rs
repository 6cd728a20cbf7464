//! Transactions of Redis clients: `MULTI`, `EXEC`, `DISCARD`, `WATCH` and `UNWATCH`.
//!
//! Between `MULTI` and `EXEC`, commands are only queued. `EXEC` submits them as one transaction of the state machine,
//! which first checks that no watched key has been written since `WATCH`. If a `WATCH` has failed, `EXEC` fails too, because a
//! client may not look at the reply to `WATCH` (fault C7).

use bytes::Bytes;
use raft_kv::store::{
    Comparison, Condition, Field, KvQuery, Operation, OperationOutcome, Outcomes, QueryReply, StoreStatus,
    TRANSACTION_BYTES_MAX, TRANSACTION_OPERATIONS_MAX,
};

use super::command::{OneOrMore, RedisCommand};
use super::reply_buffer::ReplyBuffer;

#[derive(Clone, Debug)]
pub(super) enum TransactionCommand {
    Multi,
    Exec,
    Discard,
    /// Contains a query for the last write of each key.
    Watch(Vec<KvQuery>),
    /// A `WATCH` that gets this error.
    RefusedWatch(String),
    /// An `EXEC` that gets this error, and discards the transaction.
    RefusedExec(String),
    Unwatch,
}

#[derive(Debug, Default)]
pub(super) struct RedisTransaction {
    /// Each command with the number of its operations. `None` outside of `MULTI`.
    queue: Option<Vec<(RedisCommand, usize)>>,
    /// One for each watched key, then those of the queued commands.
    operations: Vec<Operation>,
    bytes: usize,
    watched: usize,
    /// A command could not be queued, so `EXEC` must fail.
    has_error: bool,
    has_failed_watch: bool,
    /// For each watched key that did not exist: it was not created and deleted again. The commands are in a branch with these conditions.
    never_created: Vec<Condition>,
}

impl RedisTransaction {
    pub(super) const fn is_open(&self) -> bool {
        self.queue.is_some()
    }

    /// Includes the queue, whose entries are larger than a short key.
    pub(super) fn memory_bytes(&self) -> usize {
        let queued = self.queue.as_ref().map_or(0, Vec::len) * size_of::<(RedisCommand, usize)>();
        self.bytes + queued + self.operations.len() * size_of::<Operation>()
    }

    pub(super) fn open(&mut self) {
        self.queue = Some(Vec::new());
    }

    /// `replies` are the present replies to `queries`.
    pub(super) fn watch(
        &mut self,
        queries: Vec<KvQuery>,
        replies: Vec<QueryReply>,
        status: &StoreStatus,
    ) -> Result<(), &'static str> {
        if queries.len() != replies.len() || !replies.iter().all(|reply| matches!(reply, QueryReply::Written { .. })) {
            return Err(super::command::UNEXPECTED_REPLY);
        }
        let missing = queries.iter().zip(&replies).filter_map(|watched| match watched {
            (KvQuery::Written { key }, QueryReply::Written { height: None, .. }) => Some(key.clone()),
            _ => None,
        });
        let missing: Vec<Bytes> = missing.collect();
        let checks = queries.into_iter().zip(replies);
        let checks = checks
            .map(|(query, reply)| Operation::Read { query: query.into(), expected: Some(reply.into()) })
            .collect();
        // A condition contains its key twice.
        let condition_bytes = missing.iter().map(|key| 2 * key.len() + 1).sum();
        self.watched = self.watched.saturating_add(self.add(checks, condition_bytes)?);
        let next_revision = Field::LastChange(status.revision.saturating_add(1));
        let conditions = missing.iter().map(|key| Condition::new(key, Comparison::Less, next_revision.clone()));
        self.never_created.extend(conditions);

        Ok(())
    }

    /// The next `EXEC` fails, unless `UNWATCH` or `DISCARD` comes first.
    pub(super) fn refuse_watch(&mut self, error: &str, out: &mut ReplyBuffer) {
        self.has_failed_watch = true;
        out.error(error);
    }

    pub(super) fn check_room(&self, operations: usize, bytes: usize) -> Result<(), &'static str> {
        // Some commands have no operation, but a place in the queue.
        let is_full = self.queue.as_ref().is_some_and(|queue| queue.len() >= TRANSACTION_OPERATIONS_MAX);
        let operations = self.operations.len() + usize::from(self.has_branch()) + operations;
        if is_full || operations > TRANSACTION_OPERATIONS_MAX || self.bytes + bytes > TRANSACTION_BYTES_MAX {
            return Err("ERR the transaction is too large: it can have at most 4096 operations and 2 MiB, split it");
        }
        Ok(())
    }

    /// Returns the number of added operations.
    fn add(&mut self, operations: Vec<Operation>, other_bytes: usize) -> Result<usize, &'static str> {
        let added = operations.len();
        let bytes = operations.iter().map(Operation::bytes).sum::<usize>();
        self.check_room(added, bytes + other_bytes)?;
        self.bytes += bytes + other_bytes;
        self.operations.extend(operations);
        Ok(added)
    }

    pub(super) fn queue(&mut self, mut command: RedisCommand, out: &mut ReplyBuffer) {
        let (operations, other_bytes) = match &mut command {
            RedisCommand::Read(read) => {
                let reads = read.queries.drain(..).map(Operation::read);
                (reads.collect(), 0)
            }
            RedisCommand::Write(write) => (write.operations.drain(..).collect(), 0),
            RedisCommand::Server(_, words) => (Vec::new(), words.iter().map(|it| it.len() + size_of::<Bytes>()).sum()),
            RedisCommand::Refused(error) => return self.refuse(error, out),
            RedisCommand::Invalid(_) | RedisCommand::Transaction(_) | RedisCommand::Http => (Vec::new(), 0),
        };
        if self.has_error {
            return out.simple("QUEUED");
        }
        match self.add(operations, other_bytes) {
            Ok(count) => {
                self.queue.get_or_insert_default().push((command, count));
                out.simple("QUEUED");
            }
            Err(error) => self.refuse(error, out),
        }
    }

    fn refuse(&mut self, error: &str, out: &mut ReplyBuffer) {
        self.has_error = true;
        self.operations = Vec::new();
        self.queue.get_or_insert_default().clear();
        out.error(error);
    }

    /// Returns the operations for `EXEC`.
    pub(super) fn operations(&mut self) -> Result<Vec<Operation>, &'static str> {
        if self.has_error {
            return Err("EXECABORT Transaction discarded because of previous errors.");
        }
        if self.has_failed_watch {
            return Err("EXECABORT Transaction discarded because WATCH has failed: begin again with WATCH");
        }
        let mut operations = core::mem::take(&mut self.operations);
        if self.has_branch() {
            let commands = operations.split_off(self.watched);
            operations.extend(Operation::branch(self.never_created.clone(), commands, Vec::new()));
        }
        Ok(operations)
    }

    /// Returns each queued command with its outcomes, or `None` if nothing was applied.
    pub(super) fn results(self, outcomes: Outcomes) -> Option<Vec<(RedisCommand, Vec<OperationOutcome>)>> {
        if !outcomes.is_committed() {
            return None;
        }
        let mut outcomes = Vec::from(outcomes).into_iter().skip(self.watched);
        if self.has_branch() && outcomes.next() != Some(OperationOutcome::Checked { holds: true }) {
            return None;
        }
        Some(
            self.queue?
                .into_iter()
                .map(|(command, count)| (command, outcomes.by_ref().take(count).collect()))
                .collect(),
        )
    }

    const fn has_branch(&self) -> bool {
        !self.never_created.is_empty()
    }
}

/// The queries of a transaction, unless it writes.
pub(super) fn only_queries(operations: &[Operation]) -> Option<OneOrMore<&KvQuery>> {
    operations.iter().map(|it| if let Operation::Read { query, .. } = it { Some(&**query) } else { None }).collect()
}

/// The outcome of a transaction that only reads. `replies` answer its first queries, which include those for the watched keys.
pub(super) fn outcome_of_reads(operations: &[Operation], replies: Vec<QueryReply>) -> Outcomes {
    let what = "the replies are too large: the limit is 1 MiB, or about 3000 keys of SCAN; split the transaction";
    let replies = replies.into_iter().chain(std::iter::repeat(QueryReply::Malformed { what: what.into() }));
    let mut outcomes = Vec::with_capacity(operations.len());
    for (operation, reply) in operations.iter().zip(replies) {
        let is_expected = !matches!(operation, Operation::Read { expected: Some(expected), .. } if **expected != reply);
        outcomes.push(OperationOutcome::Read { reply, is_expected });
        if !is_expected {
            break;
        }
    }
    outcomes.into()
}
