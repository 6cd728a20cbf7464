//! Executes the pipelined writes of a Redis connection, and the reads between them, as one transaction.
//!
//! One command at a time, each write would wait for its own commit. A *group* pays that once. It takes only the
//! commands that have already arrived, so it adds no delay.
//!
//! A read in the log costs every server time (fault P6), so it only goes there if that saves a commit. The reads after
//! a group's last write are an ordinary query:
//!
//! ```text
//!   SET a   GET a   INCR b   TTL a   SET c   GET b   GET c
//!   └─────────── one transaction ────────┘   └ one query ┘
//! ```
//!
//! The client must not notice this grouping. If the store refuses a group because of one command, or because its
//! replies are too large in total, the group is split, so that the others still succeed.

use std::time::Instant;

use raft_kv::store::{Operation, TRANSACTION_BYTES_MAX};

use super::{ConnectionClosed, RedisConnection};
use crate::local::LocalError;
use crate::resp::command::{ReadCommand, RedisCommand, WriteCommand};
use crate::resp::store::{error_reply, is_invalid, lacks_space};
use crate::resp::transaction::query_replies;

/// A write, and the reads that come before the next write.
struct Step {
    write: WriteCommand,
    reads: Vec<ReadCommand>,
    /// The queries of `reads`, in the form that a transaction needs.
    read_operations: Vec<Operation>,
}

impl RedisConnection {
    /// Executes the group that begins with `first`, and appends its replies.
    pub(super) async fn write(&mut self, first: WriteCommand) -> Result<(), ConnectionClosed> {
        let steps = self.group_writes(first);
        self.execute_group(&steps).await
    }

    /// Returns `first` and the commands that directly follow it, as many as fit into one transaction.
    fn group_writes(&mut self, first: WriteCommand) -> Vec<Step> {
        let mut count = first.operations.len();
        let mut bytes = first.bytes();
        let can_be_grouped = first.can_be_grouped();
        let mut steps = Vec::new();
        let mut last = Step::new(first);
        while can_be_grouped && let Ok(Some(command)) = self.next_command() {
            match command {
                RedisCommand::Write(write)
                    if write.can_be_grouped()
                        && count.saturating_add(write.operations.len()) <= GROUPED_OPERATIONS_MAX
                        && bytes.saturating_add(write.bytes()) <= TRANSACTION_BYTES_MAX =>
                {
                    count = count.saturating_add(write.operations.len());
                    bytes = bytes.saturating_add(write.bytes());
                    steps.push(std::mem::replace(&mut last, Step::new(write)));
                }
                RedisCommand::Read(read)
                    if read.can_be_grouped() && count.saturating_add(read.queries.len()) <= GROUPED_OPERATIONS_MAX =>
                {
                    count = count.saturating_add(read.queries.len());
                    last.read_operations.extend(read.queries.iter().cloned().map(Operation::read));
                    last.reads.push(read);
                }
                other => {
                    self.next_command = Some(other);
                    break;
                }
            }
        }
        steps.push(last);
        steps
    }

    /// Executes a group, and appends its replies. The futures of the rarer paths are boxed, so that they do not enlarge
    /// the task of every connection.
    async fn execute_group(&mut self, steps: &[Step]) -> Result<(), ConnectionClosed> {
        let [earlier @ .., last] = steps else { return Ok(()) };
        match self.apply_group(earlier, &last.write).await {
            Ok(()) => {}
            Err(error) if may_pass_in_parts(steps, &error) => return Box::pin(self.execute_halves(steps)).await,
            // The reads between the writes fail too. If the outcome is unknown, a separate read could see a write that
            // the client sent after it.
            Err(error) => {
                let reply = error_reply(&error);
                let commands = steps.len() + earlier.iter().map(|step| step.reads.len()).sum::<usize>();
                (0..commands).for_each(|_| self.replies.error(&reply));
            }
        }
        if last.reads.is_empty() { Ok(()) } else { Box::pin(self.execute_reads(&last.reads)).await }
    }

    /// Retries each half of a group that had no effect.
    async fn execute_halves(&mut self, steps: &[Step]) -> Result<(), ConnectionClosed> {
        for half in steps.chunks(steps.len().div_ceil(2)) {
            self.execute_group(half).await?;
            // Each part may return megabytes of values, so apply backpressure before the next one.
            self.flush().await?;
        }
        Ok(())
    }

    /// Applies the `earlier` steps and then `last` as one transaction, and appends their replies. After an error, it
    /// has appended none.
    async fn apply_group(&mut self, earlier: &[Step], last: &WriteCommand) -> Result<(), LocalError> {
        self.reserve_pipeline()?;
        let start = Instant::now();
        let operations = earlier.iter().flat_map(Step::operations).chain(&last.operations).collect();
        let outcomes = self.store.write(operations).await;
        let duration = start.elapsed();
        // An invalid or denied group is split and retried, which finds the commands that deserve a line.
        if earlier.is_empty() || !outcomes.as_ref().is_err_and(is_invalid) {
            let writes = earlier.iter().map(|step| &step.write).chain([last]);
            self.log_writes(writes, duration, outcomes.as_ref().err());
        }

        let outcomes = outcomes?;
        let mut rest = &outcomes[..];
        for Step { write, reads, .. } in earlier {
            write.reply(rest.split_off(..write.operations.len()).unwrap_or_default(), &mut self.replies);
            for read in reads {
                let own = rest.split_off(..read.queries.len()).unwrap_or_default();
                self.reply_to_read(read, &query_replies(own.iter().cloned()), duration);
            }
        }
        last.reply(rest, &mut self.replies);
        Ok(())
    }
}

impl Step {
    const fn new(write: WriteCommand) -> Self {
        Self { write, reads: Vec::new(), read_operations: Vec::new() }
    }

    fn operations(&self) -> impl Iterator<Item = &Operation> {
        self.write.operations.iter().chain(&self.read_operations)
    }
}

/// Whether some commands of a failed group may succeed without the others. With these errors nothing was applied, so a
/// retry is safe.
fn may_pass_in_parts(steps: &[Step], error: &LocalError) -> bool {
    // An invalid group may be due to one command, or to the total work. And a full store must still accept the deletes
    // and the reads in a group (fault D17).
    let needs_space = |step: &Step| step.write.may_grow() && step.reads.is_empty();
    steps.len() > 1 && (is_invalid(error) || (lacks_space(error) && !steps.iter().all(needs_space)))
}

/// Limits a group, because the store applies a transaction without a pause. This number of operations takes about a
/// millisecond.
pub(super) const GROUPED_OPERATIONS_MAX: usize = 1024;
