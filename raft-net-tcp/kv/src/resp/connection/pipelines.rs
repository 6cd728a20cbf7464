//! Executes consecutive reads of a Redis connection as one query. `write_groups.rs` does the same for writes.
//!
//! One command at a time, each read would wait for its own confirmation by the leader. A pipeline pays that once. It
//! takes only the commands that have already arrived, so it adds no delay.
//!
//! The client must not notice this grouping. If the store refuses a pipeline because of one command, the pipeline is
//! split, so that the others still succeed.

use std::time::{Duration, Instant};

use raft_kv::store::{KeyRange, KvQuery, QUERIES_MAX, QueryReply, RangePage, RangeQuery, Value};
use tokio::task::yield_now;

use super::{ConnectionClosed, RedisConnection};
use crate::local::Consistency;
use crate::resp::command::{ReadCommand, RedisCommand, UNEXPECTED_REPLY, key_name};
use crate::resp::glob::Glob;
use crate::resp::reply_buffer::ReplyBuffer;
use crate::resp::store::{error_reply, lacks_permission};

impl RedisConnection {
    /// Executes `first` and the reads that follow it, and appends their replies.
    pub(super) async fn read(&mut self, first: ReadCommand) -> Result<(), ConnectionClosed> {
        let reads = self.group_reads(first);
        self.execute_reads(&reads).await
    }

    /// Executes these reads, and appends their replies.
    ///
    /// A response of the store has a limited size, and may answer only the first queries. The others are then sent
    /// again.
    pub(super) async fn execute_reads(&mut self, mut reads: &[ReadCommand]) -> Result<(), ConnectionClosed> {
        let mut group_size = reads.len();
        while let [first, others @ ..] = reads {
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
                        reads = others;
                    }
                    group_size = 1;
                    continue;
                }
                // Any other error, such as a missing leader, fails all remaining reads.
                Err(error) => {
                    for read in reads {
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
                reads = others;
                self.flush().await?;
                continue;
            }

            // Reply to each command whose queries were all answered.
            let mut rest = &replies[..];
            while let [read, others @ ..] = reads
                && let Some(own) = rest.split_off(..read.queries.len())
            {
                reads = others;
                if let (Some(pattern), [KvQuery::Range(query)], [QueryReply::Range(slice)]) =
                    (read.keys_pattern(), &read.queries[..], own)
                {
                    // For `KEYS`, the response has only the first slice of the range.
                    let mut names = ReplyBuffer::default();
                    let count =
                        Box::pin(self.list_keys(pattern, (**query).clone(), (**slice).clone(), &mut names)).await;
                    self.reply_with_array(read, count, names, start);
                } else {
                    self.reply_to_read(read, own, duration).await;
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

    /// Appends the reply to a command whose queries were all answered, and logs it.
    pub(super) async fn reply_to_read(&mut self, read: &ReadCommand, replies: &[QueryReply], duration: Duration) {
        let before = self.replies.unwritten().len();
        self.append_reply(read, replies).await;
        self.log_read(&read.queries, self.replies.unwritten().len() - before, duration, None);
    }

    /// Like [`reply_to_read`](Self::reply_to_read), without the log.
    pub(super) async fn append_reply(&mut self, read: &ReadCommand, replies: &[QueryReply]) {
        let Some(lease) = read.lease_in(replies) else { return read.reply(replies, &self.cursors, &mut self.replies) };
        // This is rare. The box keeps the state of another read out of the task of every connection.
        match Box::pin(self.store.resolve_lease(lease, replies)).await {
            Ok(replies) => read.reply(&replies, &self.cursors, &mut self.replies),
            Err(error) => self.replies.error(&error_reply(&error)),
        }
    }

    /// Returns `first` and the reads that directly follow it, as many as fit into one request.
    fn group_reads(&mut self, first: ReadCommand) -> Vec<ReadCommand> {
        let mut count = first.weight();
        let mut reads = vec![first];
        // The parser repeats an error, so the next pipeline reports it.
        while let Ok(Some(command)) = self.next_command() {
            match command {
                RedisCommand::Read(read) if count.saturating_add(read.weight()) <= QUERIES_MAX => {
                    count = count.saturating_add(read.weight());
                    reads.push(read);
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
}

/// Limits the reply to `KEYS` or to a large `MGET`, which is built in memory as a whole. It is a quarter of the default
/// budget of all clients.
const REPLY_BYTES_MAX: usize = 64 << 20;
