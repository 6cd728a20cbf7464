//! Executes the commands of a Redis connection in pipelines: consecutive reads as one query, and consecutive
//! writes as one transaction.
//!
//! One command at a time, each write would wait for its own commit, and each read for its own confirmation by the
//! leader. A pipeline pays that once. It takes only the commands that have already arrived, so it adds no delay.
//!
//! The client must not notice this grouping. If the store refuses a pipeline because of one command, the pipeline is
//! split, so that the others still succeed.

use std::collections::VecDeque;
use std::time::Instant;

use raft_kv::store::{KeyRange, KvQuery, QUERIES_MAX, QueryReply, RangePage, RangeQuery, TRANSACTION_BYTES_MAX, Value};
use tokio::task::yield_now;

use super::{ConnectionClosed, RedisConnection};
use crate::local::{Consistency, LocalError};
use crate::resp::command::{ReadCommand, RedisCommand, UNEXPECTED_REPLY, WriteCommand, key_name};
use crate::resp::glob::Glob;
use crate::resp::reply_buffer::ReplyBuffer;
use crate::resp::store::{error_reply, is_invalid, lacks_permission, lacks_space};

impl RedisConnection {
    /// Executes `first` and the reads that follow it, and appends their replies.
    ///
    /// A response of the store has a limited size, and may answer only the first queries. The others are then sent
    /// again.
    pub(super) async fn read(&mut self, first: ReadCommand) -> Result<(), ConnectionClosed> {
        let mut reads = self.group_reads(first);
        let mut group_size = reads.len();
        while let Some(first) = reads.front() {
            let start = Instant::now();
            let queries = reads.iter().take(group_size).flat_map(|read| &read.queries).take(QUERIES_MAX);
            let replies = match self.reserve_pipeline() {
                Ok(()) => self.store.read_all(queries.collect()).await,
                Err(error) => Err(error),
            };
            let duration = start.elapsed();
            let replies = match replies {
                Ok(replies) => replies,
                // The store denies a group as a whole. To find the denied commands, continue one by one.
                Err(error) if lacks_permission(&error) => {
                    if group_size == 1 {
                        self.log_read(&first.queries, 0, duration, Some(&error));
                        self.replies.error(&error_reply(&error));
                        reads.pop_front();
                    }
                    group_size = 1;
                    continue;
                }
                // Any other error, such as a missing leader, fails all remaining reads.
                Err(error) => {
                    for read in &reads {
                        self.log_read(&read.queries, 0, duration, Some(&error));
                        self.replies.error(&error_reply(&error));
                    }
                    break;
                }
            };

            // Not even the first command fits into one response, so sending it again would not help.
            if replies.len() < first.queries.len() {
                let mut values = ReplyBuffer::default();
                let count = Box::pin(self.read_in_parts(first, &mut values)).await;
                self.reply_with_array(first, count, values, start);
                reads.pop_front();
                self.flush().await?;
                continue;
            }

            // Reply to each command whose queries were all answered.
            let mut rest = &replies[..];
            while let Some(read) = reads.pop_front_if(|read| read.queries.len() <= rest.len()) {
                let own = rest.split_off(..read.queries.len()).unwrap_or_default();
                if let (Some(pattern), [KvQuery::Range(query)], [QueryReply::Range(slice)]) =
                    (read.keys_pattern(), &read.queries[..], own)
                {
                    // For `KEYS`, the response has only the first slice of the range.
                    let mut names = ReplyBuffer::default();
                    let count =
                        Box::pin(self.list_keys(pattern, (**query).clone(), (**slice).clone(), &mut names)).await;
                    self.reply_with_array(&read, count, names, start);
                } else {
                    let before = self.replies.unwritten().len();
                    read.reply(own, &self.cursors, &mut self.replies);
                    self.log_read(&read.queries, self.replies.unwritten().len() - before, duration, None);
                }
                if read.is_slow() {
                    yield_now().await;
                }
            }

            // Apply backpressure before more values are read. The flush may wait for the client, so free the response
            // first: the budget does not count it.
            if !reads.is_empty() {
                drop(replies);
                self.flush().await?;
            }
        }
        Ok(())
    }

    /// Returns `first` and the reads that directly follow it, as many as fit into one request.
    fn group_reads(&mut self, first: ReadCommand) -> VecDeque<ReadCommand> {
        let mut count = first.weight();
        let mut reads = VecDeque::from([first]);
        // The parser repeats an error, so the next pipeline reports it.
        while let Ok(Some(command)) = self.next_command() {
            match command {
                RedisCommand::Read(read) if count.saturating_add(read.weight()) <= QUERIES_MAX => {
                    count = count.saturating_add(read.weight());
                    reads.push_back(read);
                }
                other => {
                    self.next_command = Some(other);
                    break;
                }
            }
        }
        reads
    }

    /// Replies with an array of `count` items, or with the error. The items were collected separately, so that an error
    /// leaves no partial reply. They count for the log in either case.
    fn reply_with_array(
        &mut self,
        read: &ReadCommand,
        count: Result<usize, String>,
        items: ReplyBuffer,
        start: Instant,
    ) {
        self.log_read(&read.queries, items.unwritten().len(), start.elapsed(), None);
        match count {
            Ok(count) => {
                self.replies.array(count);
                self.replies.append(items);
            }
            Err(error) => self.replies.error(&error),
        }
    }

    /// Collects the values of an `MGET` that is too large for one response, with one query per key, and returns their
    /// number. Any other such command fails.
    async fn read_in_parts(&mut self, read: &ReadCommand, values: &mut ReplyBuffer) -> Result<usize, String> {
        if !read.is_mget() {
            return Err("ERR the values are too large for one reply: the limit is 1 MiB".into());
        }

        // All keys are read at one revision, so the reply is still atomic. Local reads are enough: the preceding
        // attempt was linearizable, and this server's state is at least as new.
        let store = &self.store;
        let revision = Some(store.status(Consistency::Local).await.map_err(|error| error_reply(&error))?.revision);
        values.is_version_3 = self.replies.is_version_3;
        for query in &read.queries {
            let KvQuery::Get { key } = query else { return Err(UNEXPECTED_REPLY.into()) };
            let mut range = RangeQuery::new(KeyRange::key(key));
            range.revision = revision;
            let range = KvQuery::Range(range.into());
            let reply = self.store.query(&range, Consistency::Local).await.map_err(|error| error_reply(&error))?;
            let QueryReply::Range(page) = reply else { return Err(UNEXPECTED_REPLY.into()) };
            values.bulk_or_null(page.records.first().and_then(|record| Value::text(&record.value.0)).as_deref());
            self.reserve_for(values)?;
        }
        Ok(read.queries.len())
    }

    /// Counts a reply that is still being built in the memory budget. Fails if it has grown too large.
    fn reserve_for(&mut self, reply: &ReplyBuffer) -> Result<(), &'static str> {
        let bytes = reply.unwritten().len();
        if bytes > REPLY_BYTES_MAX {
            Err("ERR too many keys: the limit of the reply is 64 MiB; read fewer keys, or use SCAN")
        } else if self.socket.count_buffers(self.buffered_bytes() + bytes) {
            Ok(())
        } else {
            Err("TRYAGAIN the server has no memory for this reply: retry, read fewer keys, or use SCAN")
        }
    }

    /// Collects the names for `KEYS`, and returns their number. The store returns a range in slices of limited size,
    /// and `slice` is the first one.
    ///
    /// The range may contain all keys. So only the matching names are kept, and other tasks run between the slices.
    async fn list_keys(
        &mut self,
        pattern: &[u8],
        mut query: RangeQuery,
        mut slice: RangePage,
        names: &mut ReplyBuffer,
    ) -> Result<usize, String> {
        let glob = Glob::new(pattern);
        let mut count = 0;
        loop {
            let mut page = RangePage::default();
            let is_complete = query.add_slice(slice, &mut page);
            for name in page.records.iter().map(|it| key_name(&it.key.canonical)).filter(|name| glob.matches(name)) {
                names.bulk(name);
                count += 1;
            }
            self.reserve_for(names)?;
            if is_complete {
                return Ok(count);
            }
            yield_now().await;

            // `add_slice` has moved the query on. It reads the revision of the first slice, so a local read is enough.
            slice = match self.store.query(&KvQuery::Range(query.clone().into()), Consistency::Local).await {
                Ok(QueryReply::Range(slice)) => *slice,
                Ok(_) => return Err(UNEXPECTED_REPLY.into()),
                Err(error) => return Err(error_reply(&error)),
            };
        }
    }

    /// Executes `first` and the writes that follow it, and appends their replies.
    pub(super) async fn write(&mut self, first: WriteCommand) {
        let writes = self.group_writes(first);
        if let Err(error) = self.apply_writes(&writes).await {
            Box::pin(self.split_or_fail_writes(&writes, error)).await;
        }
    }

    /// Returns `first` and the writes that directly follow it, as many as fit into one transaction.
    fn group_writes(&mut self, first: WriteCommand) -> Vec<WriteCommand> {
        let mut count = first.operations.len();
        let mut bytes = first.bytes();
        let can_be_grouped = first.can_be_grouped();
        let mut writes = vec![first];
        while can_be_grouped && let Ok(Some(command)) = self.next_command() {
            match command {
                RedisCommand::Write(write)
                    if write.can_be_grouped()
                        && count.saturating_add(write.operations.len()) <= GROUPED_OPERATIONS_MAX
                        && bytes.saturating_add(write.bytes()) <= TRANSACTION_BYTES_MAX =>
                {
                    count = count.saturating_add(write.operations.len());
                    bytes = bytes.saturating_add(write.bytes());
                    writes.push(write);
                }
                other => {
                    self.next_command = Some(other);
                    break;
                }
            }
        }
        writes
    }

    /// Applies the writes as one transaction, and appends their replies. After an error, it has appended none.
    async fn apply_writes(&mut self, writes: &[WriteCommand]) -> Result<(), LocalError> {
        self.reserve_pipeline()?;
        let start = Instant::now();
        let outcomes = self.store.write(writes.iter().flat_map(|write| &write.operations).collect()).await;
        // An invalid or denied group is split and retried, which finds the commands that deserve a line.
        if writes.len() == 1 || !outcomes.as_ref().is_err_and(is_invalid) {
            self.log_writes(writes, start.elapsed(), outcomes.as_ref().err());
        }

        let outcomes = outcomes?;
        let mut rest = &outcomes[..];
        for write in writes {
            let own = rest.split_off(..write.operations.len()).unwrap_or_default();
            write.reply(own, &mut self.replies);
        }
        Ok(())
    }

    /// Handles a group of writes that has failed. If some of them may succeed without the others, retries each half of
    /// the group. Otherwise replies to all with the error.
    async fn split_or_fail_writes(&mut self, writes: &[WriteCommand], error: LocalError) {
        // With these errors nothing was applied, so a retry is safe. An invalid group may be due to one command, or to
        // the total work. And a full store must still accept the deletes in a group (fault D17).
        let some_may_pass = is_invalid(&error) || (lacks_space(&error) && !writes.iter().all(WriteCommand::may_grow));
        if writes.len() > 1 && some_may_pass {
            for half in writes.chunks(writes.len().div_ceil(2)) {
                if let Err(error) = self.apply_writes(half).await {
                    Box::pin(self.split_or_fail_writes(half, error)).await;
                }
            }
            return;
        }

        let reply = error_reply(&error);
        writes.iter().for_each(|_| self.replies.error(&reply));
    }
}

/// Limits the reply to `KEYS` or to a large `MGET`, which is built in memory as a whole. It is a quarter of the default
/// budget of all clients.
const REPLY_BYTES_MAX: usize = 64 << 20;

/// Limits a group of writes, because the store applies a transaction without a pause. This number of operations takes
/// about a millisecond.
const GROUPED_OPERATIONS_MAX: usize = 1024;
