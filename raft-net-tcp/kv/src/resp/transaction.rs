//! The state of a Redis client's transaction, and its translation into operations of the store.
//! `connection/transactions.rs` calls it for `MULTI`, `DISCARD`, `WATCH` and `UNWATCH`, and `connection/exec.rs` for
//! `EXEC`.
//!
//! Between `MULTI` and `EXEC`, commands are only queued. `EXEC` submits them as one transaction of the state machine,
//! which first checks that no watched key has been written since `WATCH`:
//!
//! ```text
//!   one read per watched key    aborts the transaction unless the key's last write is still the same
//!   a branch                    only if watched keys were missing: none was created and deleted again
//!   the queued commands         inside that branch, if there is one
//! ```
//!
//! If a `WATCH` has failed, `EXEC` fails too. A client may not look at the reply to `WATCH`, and would then write
//! without the check (fault C7).

use bytes::Bytes;
use raft_kv::store::{
    CanonicalKey, Comparison, Condition, Field, KvQuery, Operation, OperationOutcome, Outcomes, QueryReply,
    StoreStatus, TRANSACTION_BYTES_MAX, TRANSACTION_OPERATIONS_MAX,
};

use super::command::{OneOrMore, RedisCommand};
use super::reply_buffer::ReplyBuffer;

/// A command that controls a transaction.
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

/// The watched keys and the queued commands of one connection.
#[derive(Debug, Default)]
pub(super) struct RedisTransaction {
    /// Each command with the number of its operations. `None` outside of `MULTI`.
    queue: Option<Vec<(RedisCommand, usize)>>,
    /// One for each watched key, then those of the queued commands.
    operations: Vec<Operation>,
    /// The size that counts towards the limit of a transaction.
    bytes: usize,
    /// The number of checks of watched keys, at the start of `operations`.
    watched: usize,
    /// A command could not be queued, so `EXEC` must fail.
    has_error: bool,
    /// A `WATCH` has failed, so `EXEC` must fail.
    has_failed_watch: bool,
    /// One condition for each watched key that did not exist: it has not changed since. The read of its last write
    /// cannot show that, because a key that was created and deleted again is just as missing.
    never_created: Vec<Condition>,
}

impl RedisTransaction {
    pub(super) const fn is_open(&self) -> bool {
        self.queue.is_some()
    }

    /// Estimates the memory of the transaction. This includes the queue, whose entries are larger than a short key.
    pub(super) fn memory_bytes(&self) -> usize {
        let queued = self.queue.as_ref().map_or(0, Vec::len) * size_of::<(RedisCommand, usize)>();
        self.bytes + queued + self.operations.len() * size_of::<Operation>()
    }

    pub(super) fn open(&mut self) {
        self.queue = Some(Vec::new());
    }

    /// Adds the checks for a `WATCH`. `queries` ask for the last write of each key, and `replies` are the present
    /// answers, which `EXEC` expects to get again.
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
        let missing: Vec<CanonicalKey> = missing.collect();

        let checks = queries.into_iter().zip(replies);
        let checks = checks
            .map(|(query, reply)| Operation::Read { query: query.into(), expected: Some(reply.into()) })
            .collect();
        // A condition contains its key twice.
        let condition_bytes = missing.iter().map(|key| 2 * key.as_raw().len() + 1).sum();
        let added = self.add(checks, condition_bytes)?;
        self.watched = self.watched.saturating_add(added);

        // A missing key is untouched as long as its last change is before the next revision.
        let next_revision = Field::LastChange(status.revision.saturating_add(1));
        let conditions = missing.iter().map(|key| Condition::new(key, Comparison::Less, next_revision.clone()));
        self.never_created.extend(conditions);

        Ok(())
    }

    /// Replies to a `WATCH` with an error. The next `EXEC` then fails, unless `UNWATCH` or `DISCARD` comes first.
    pub(super) fn refuse_watch(&mut self, error: &str, out: &mut ReplyBuffer) {
        self.has_failed_watch = true;
        out.error(error);
    }

    /// Checks that the transaction stays within the limits of the store with this many more operations and bytes.
    pub(super) fn check_room(&self, operations: usize, bytes: usize) -> Result<(), &'static str> {
        // Some commands have no operation, but a place in the queue.
        let is_full = self.queue.as_ref().is_some_and(|queue| queue.len() >= TRANSACTION_OPERATIONS_MAX);
        let branch_operations = if self.has_branch() { 1 } else { 0 };
        let operations = self.operations.len() + branch_operations + operations;
        if is_full || operations > TRANSACTION_OPERATIONS_MAX || self.bytes + bytes > TRANSACTION_BYTES_MAX {
            return Err("ERR the transaction is too large: it can have at most 4096 operations and 2 MiB, split it");
        }
        Ok(())
    }

    /// Appends operations if they fit, and returns their number. `other_bytes` is the size of what is kept besides
    /// them.
    fn add(&mut self, operations: Vec<Operation>, other_bytes: usize) -> Result<usize, &'static str> {
        let added = operations.len();
        let bytes = operations.iter().map(Operation::bytes).sum::<usize>();
        self.check_room(added, bytes + other_bytes)?;
        self.bytes += bytes + other_bytes;
        self.operations.extend(operations);
        Ok(added)
    }

    /// Queues a command between `MULTI` and `EXEC`, and replies with `QUEUED` or an error. Its operations move into the
    /// transaction, and the rest stays in the queue to form the reply.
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

        // `EXEC` will fail, so nothing needs to be kept. Redis still confirms each further command.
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

    /// Replies with an error, makes `EXEC` fail, and frees the queued commands. The transaction stays open, so that the
    /// commands up to `EXEC` are not executed one by one.
    fn refuse(&mut self, error: &str, out: &mut ReplyBuffer) {
        self.has_error = true;
        self.operations = Vec::new();
        self.queue.get_or_insert_default().clear();
        out.error(error);
    }

    /// Completes the operations for `EXEC`, or returns the error with which it fails. A transaction that
    /// [can be grouped](Self::can_be_grouped) is complete as it is.
    pub(super) fn finish(&mut self) -> Result<(), &'static str> {
        if self.has_error {
            return Err("EXECABORT Transaction discarded because of previous errors.");
        }
        if self.has_failed_watch {
            return Err("EXECABORT Transaction discarded because WATCH has failed: begin again with WATCH");
        }

        if self.has_branch() {
            let commands = self.operations.split_off(self.watched);
            self.operations.extend(Operation::branch(self.never_created.clone(), commands, Vec::new()));
        }
        Ok(())
    }

    pub(super) fn operations(&self) -> &[Operation] {
        &self.operations
    }

    /// The size that counts towards the limit of a transaction.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether this transaction may share a commit with its neighbours in a pipeline: it writes, nothing can abort it,
    /// and each of its commands could share one.
    pub(super) fn can_be_grouped(&self) -> bool {
        let writes = self.operations.iter().any(|operation| !matches!(operation, Operation::Read { .. }));
        let can_abort = self.watched > 0 || self.has_error || self.has_failed_watch;
        let can_be_grouped = |(command, _): &(RedisCommand, usize)| match command {
            RedisCommand::Write(write) => write.can_be_grouped(),
            RedisCommand::Read(read) => read.can_be_grouped(),
            _ => false,
        };
        writes && !can_abort && self.queue.iter().flatten().all(can_be_grouped)
    }

    /// Takes this transaction's outcomes, and returns each queued command with its own. Returns `None` if the store has
    /// skipped the commands.
    pub(super) fn results(
        self,
        outcomes: &mut impl Iterator<Item = OperationOutcome>,
    ) -> Option<Vec<(RedisCommand, Vec<OperationOutcome>)>> {
        let mut outcomes = outcomes.skip(self.watched);
        if self.has_branch() {
            // If a missing key was created meanwhile, the store has skipped the commands.
            let branch = outcomes.next();
            if branch != Some(OperationOutcome::Checked { holds: true }) {
                return None;
            }
        }

        let commands = self.queue?.into_iter();
        Some(commands.map(|(command, count)| (command, outcomes.by_ref().take(count).collect())).collect())
    }

    /// Whether the commands must be in a branch, because a watched key was missing.
    const fn has_branch(&self) -> bool {
        !self.never_created.is_empty()
    }
}

/// Returns the queries of a transaction that consists only of reads, and otherwise `None`.
pub(super) fn only_queries<'a>(operations: &[&'a Operation]) -> Option<OneOrMore<&'a KvQuery>> {
    operations.iter().map(|it| if let Operation::Read { query, .. } = it { Some(&**query) } else { None }).collect()
}

/// Returns the replies to the reads among these outcomes.
pub(super) fn query_replies(outcomes: impl IntoIterator<Item = OperationOutcome>) -> OneOrMore<QueryReply> {
    let reply = |outcome| if let OperationOutcome::Read { reply, .. } = outcome { Some(reply) } else { None };
    outcomes.into_iter().filter_map(reply).collect()
}

/// Returns the outcomes that the state machine would give for a transaction that only reads. `replies` answer its first
/// queries, which include those for the watched keys.
pub(super) fn outcome_of_reads(operations: &[&Operation], replies: Vec<QueryReply>) -> Outcomes {
    // The queries that did not fit into the response fail. A second request would read another state.
    let what = "the replies are too large: the limit is 1 MiB, or about 3000 keys of SCAN; split the transaction";
    let replies = replies.into_iter().chain(std::iter::repeat(QueryReply::Malformed { what: what.into() }));
    let mut outcomes = Vec::with_capacity(operations.len());
    for (operation, reply) in operations.iter().zip(replies) {
        let is_expected = !matches!(operation, Operation::Read { expected: Some(expected), .. } if **expected != reply);
        outcomes.push(OperationOutcome::Read { reply, is_expected });
        // A watched key was written. As the last outcome, this marks the transaction as aborted.
        if !is_expected {
            break;
        }
    }
    outcomes.into()
}
