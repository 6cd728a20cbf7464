//! A connection of a Redis client.
//!
//! Consecutive writes, or consecutive reads, are executed as one batch. A batch starts only after the previous one is
//! complete, so a client reads its own writes.

use std::collections::VecDeque;
use std::future::{Future as _, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::Poll;
use std::time::Instant;

use raft_kv::{QUERIES_MAX, SingleOperation, SingleQuery, TRANSACTION_BYTES_MAX, TRANSACTION_OPERATIONS_MAX};
use raft_net_tcp::{AcceptedSocket, ConnectionLimits};
use tokio::io::AsyncReadExt as _;
use tokio::task::coop::consume_budget;
use tokio::task::{spawn_local, yield_now};
use tokio::time::{Sleep, sleep, timeout};

use super::command::{OneOrMore, ReadCommand, RedisCommand, WriteCommand};
use super::open_connections::ConnectionUsage;
use super::parser::{ProtocolError, READ_BYTES, RespParser};
use super::read_ahead::ReadAhead;
use super::reply_buffer::ReplyBuffer;
use super::server_commands::ServerCommands;
use super::transaction::{RedisTransaction, TransactionCommand};
use super::{RedisServer, WriteError};

pub(super) struct RedisConnection {
    server: Rc<RedisServer>,
    id: u64,
    usage: Rc<ConnectionUsage>,
    socket: AcceptedSocket,
    read_ahead: ReadAhead,
    parser: RespParser,
    next_command: Option<RedisCommand>,
    replies: ReplyBuffer,
    transaction: RedisTransaction,
    server_commands: ServerCommands,
    limits: ConnectionLimits,
    /// Expires at or before the deadline of the connection, and is then extended. To change it for each command would cost
    /// more.
    timer: Pin<Box<Sleep>>,
}

#[derive(Debug)]
pub(super) struct ConnectionClosed;

impl RedisConnection {
    pub(super) fn new(server: Rc<RedisServer>, socket: AcceptedSocket, id: u64) -> Self {
        let limits = server.limits;
        let password = server.password.clone();
        Self {
            server,
            id,
            usage: Rc::default(),
            socket,
            read_ahead: ReadAhead::default(),
            parser: RespParser::default(),
            next_command: None,
            replies: ReplyBuffer::default(),
            transaction: RedisTransaction::default(),
            server_commands: ServerCommands::new(id, password),
            limits,
            timer: Box::pin(sleep(limits.client_idle_max)),
        }
    }

    /// Waits for the password, and then starts the task of the connection. Only then does it count as a client (fault N14).
    pub(super) async fn admit(mut self) {
        if self.authenticate().await.is_err() {
            return;
        }
        let (server, id) = (self.server.clone(), self.id);
        if server.open.make_room(self.limits.port_clients_max, Instant::now()) {
            self.usage = server.open.insert(id);
            server.open.set_task(id, spawn_local(async move { self.run().await }).abort_handle());
        } else {
            self.replies = ReplyBuffer::default();
            self.replies.error("ERR max number of clients reached");
            let _ = self.close().await;
        }
    }

    /// The buffers are small, so they do not count towards the budget of the clients.
    async fn authenticate(&mut self) -> Result<(), ConnectionClosed> {
        let (mut commands, mut received_bytes) = (0, 0);
        while !self.server_commands.is_authenticated() {
            if let Some(command) = self.next_command().transpose() {
                commands += 1;
                self.execute(command).await?;
            } else if received_bytes < ANONYMOUS_BYTES_MAX {
                // Empty commands count too.
                let before = self.parser.unparsed_bytes();
                self.receive().await?;
                received_bytes += self.parser.unparsed_bytes().saturating_sub(before);
                yield_now().await;
            } else {
                self.replies.error("NOAUTH the command is too long: send the password first");
                return self.close().await;
            }
            if commands > ANONYMOUS_COMMANDS_MAX {
                return self.close().await;
            }
        }
        Ok(())
    }

    async fn run(&mut self) -> Result<(), ConnectionClosed> {
        loop {
            while let Some(command) = self.next_command().transpose() {
                self.execute(command).await?;
                self.flush().await?;
            }
            self.check_memory().await?;
            if !self.read_ahead.pop_into(&mut self.parser) {
                self.receive().await?;
            }
            // A client that sends without a pause must not delay heartbeats on the same thread (fault P4).
            if self.parser.unparsed_bytes() >= READ_BYTES { yield_now().await } else { consume_budget().await }
        }
    }

    /// Writes replies meanwhile: a client may send a whole pipeline before it reads (fault C4).
    async fn receive(&mut self) -> Result<(), ConnectionClosed> {
        let time_max = if self.replies.unwritten().is_empty() {
            self.limits.client_idle_max
        } else {
            self.limits.client_stall_max
        };
        let now = Instant::now();
        let deadline = now.checked_add(time_max).ok_or(ConnectionClosed)?;
        self.usage.idle_since.set(self.replies.unwritten().is_empty().then_some(now));
        if deadline < self.timer.deadline().into() {
            self.timer.as_mut().reset(deadline.into());
        }
        loop {
            let Self { socket, replies, parser, timer, usage, .. } = self;
            let progress = poll_fn(|context| {
                if let written @ Poll::Ready(_) = replies.poll_write_to(socket, context) {
                    return written;
                }
                match pin!(socket.read_buf(parser.read_buffer())).poll(context) {
                    Poll::Ready(Ok(0) | Err(_)) => Poll::Ready(Err(ConnectionClosed)),
                    Poll::Ready(Ok(_)) => {
                        usage.idle_since.set(None);
                        Poll::Ready(Ok(()))
                    }
                    Poll::Pending => Poll::Pending,
                }
            });
            tokio::select! {
                // A client that has closed only its sending side still waits for the replies.
                result = progress => return if result.is_ok() { result } else { self.close().await },
                () = timer => {
                    if Instant::now() >= deadline {
                        return Err(ConnectionClosed);
                    }
                    self.timer.as_mut().reset(deadline.into());
                }
            }
        }
    }

    /// Writes what the socket accepts at once.
    async fn write_now(&mut self) -> Result<(), ConnectionClosed> {
        let written = poll_fn(|context| Poll::Ready(self.replies.poll_write_to(&mut self.socket, context))).await;
        if let Poll::Ready(result) = written { result } else { Ok(()) }
    }

    /// Backpressure: no command is executed while too many replies are unread.
    async fn flush(&mut self) -> Result<(), ConnectionClosed> {
        self.write_now().await?;
        self.check_memory().await?;
        self.write_until(self.limits.client_queue_bytes_max).await
    }

    /// Reads ahead meanwhile (fault C4). Fails if the client neither reads nor sends (fault N5).
    async fn write_until(&mut self, bytes_max: usize) -> Result<(), ConnectionClosed> {
        while self.replies.unwritten().len() > bytes_max {
            let progress = poll_fn(|context| match self.replies.poll_write_to(&mut self.socket, context) {
                Poll::Pending => self.read_ahead.poll_read_from(&mut self.socket, context),
                written @ Poll::Ready(_) => written,
            });
            timeout(self.limits.client_stall_max, progress).await.map_err(|_| ConnectionClosed)??;
            self.check_memory().await?;
        }
        Ok(())
    }

    async fn check_memory(&mut self) -> Result<(), ConnectionClosed> {
        let input = self.read_ahead.len() + self.parser.unparsed_bytes() + self.transaction.bytes();
        if self.socket.count_buffers(input + self.replies.unwritten().len()) {
            return Ok(());
        }
        self.replies.error("ERR the server has no memory for this command: try again later");
        self.write_now().await.and(Err(ConnectionClosed))
    }

    /// Sends the remaining replies. Always returns the error, which ends the connection.
    async fn close(&mut self) -> Result<(), ConnectionClosed> {
        self.write_until(0).await?;
        self.socket.close().await;
        Err(ConnectionClosed)
    }

    fn next_command(&mut self) -> Result<Option<RedisCommand>, ProtocolError> {
        if self.next_command.is_some() {
            return Ok(self.next_command.take());
        }
        self.parser.next(|words| self.server_commands.permit(RedisCommand::parse(words, &self.server.cursors.borrow())))
    }

    fn group_reads(&mut self, first: ReadCommand) -> VecDeque<ReadCommand> {
        let mut count = first.weight();
        let mut reads = VecDeque::from([first]);
        // The parser repeats an error, so the next batch reports it.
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

    fn group_writes(&mut self, first: WriteCommand) -> Vec<WriteCommand> {
        let size = |write: &WriteCommand| -> usize { write.operations.iter().map(SingleOperation::bytes).sum() };
        let (mut count, mut bytes) = (first.operations.len(), size(&first));
        let (can_be_grouped, mut writes) = (first.can_be_grouped(), vec![first]);
        while can_be_grouped && let Ok(Some(command)) = self.next_command() {
            match command {
                RedisCommand::Write(write)
                    if write.can_be_grouped()
                        && count.saturating_add(write.operations.len()) <= TRANSACTION_OPERATIONS_MAX
                        && bytes.saturating_add(size(&write)) <= TRANSACTION_BYTES_MAX =>
                {
                    count = count.saturating_add(write.operations.len());
                    bytes = bytes.saturating_add(size(&write));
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

    /// Executes the batch that begins with this command.
    async fn execute(&mut self, command: Result<RedisCommand, ProtocolError>) -> Result<(), ConnectionClosed> {
        let is_quit = matches!(command, Ok(RedisCommand::Server(spec, _)) if spec.is_quit());
        match command {
            Ok(RedisCommand::Http) => return self.close().await,
            Ok(RedisCommand::Transaction(command)) => Box::pin(self.control_transaction(command)).await,
            Ok(command) if self.transaction.is_open() && !is_quit => self.transaction.queue(command, &mut self.replies),
            Ok(RedisCommand::Read(first)) => self.read(first).await?,
            Ok(RedisCommand::Write(first)) => self.write(first).await,
            Ok(RedisCommand::Server(spec, _)) if spec.name == "info" => match Box::pin(self.server.info()).await {
                Ok(info) => self.replies.bulk(info.text().as_bytes()),
                Err(error) => self.replies.error(&error),
            },
            Ok(RedisCommand::Server(spec, words)) => {
                if self.server_commands.execute(spec, &words, &mut self.replies) {
                    return self.close().await;
                }
            }
            Ok(RedisCommand::Refused(error)) => self.replies.error(&error),
            Err(error) => {
                self.replies.error(&format!("ERR {error}"));
                return self.close().await;
            }
        }
        Ok(())
    }

    async fn control_transaction(&mut self, command: TransactionCommand) {
        let result = match (command, self.transaction.is_open()) {
            (TransactionCommand::Multi, false) => {
                self.transaction.open();
                Ok(())
            }
            (TransactionCommand::Exec, true) => return self.execute_transaction().await,
            (TransactionCommand::Discard, true) | (TransactionCommand::Unwatch, false) => {
                self.transaction = RedisTransaction::default();
                Ok(())
            }
            (TransactionCommand::Watch(queries), false) => return self.watch(queries).await,
            (TransactionCommand::RefusedWatch(error), _) => {
                return self.transaction.refuse_watch(&error, &mut self.replies);
            }
            (TransactionCommand::Exec, false) => Err("ERR EXEC without MULTI"),
            (TransactionCommand::Discard, false) => Err("ERR DISCARD without MULTI"),
            (TransactionCommand::Multi, true) => Err("ERR MULTI calls can not be nested"),
            (TransactionCommand::Watch(_), true) => {
                return self.transaction.refuse_watch("ERR WATCH inside MULTI is not allowed", &mut self.replies);
            }
            (command @ TransactionCommand::Unwatch, true) => {
                return self.transaction.queue(RedisCommand::Transaction(command), &mut self.replies);
            }
        };
        match result {
            Ok(()) => self.replies.simple("OK"),
            Err(error) => self.replies.error(error),
        }
    }

    async fn watch(&mut self, queries: Vec<SingleQuery>) {
        let replies = self.server.read(queries.iter().collect()).await;
        match replies.and_then(|replies| Ok(self.transaction.watch(queries, replies)?)) {
            Ok(()) => self.replies.simple("OK"),
            Err(error) => self.transaction.refuse_watch(&error, &mut self.replies),
        }
    }

    async fn execute_transaction(&mut self) {
        let mut transaction = core::mem::take(&mut self.transaction);
        match transaction.operations() {
            Ok(None) => self.replies.null_array(),
            Ok(Some(operations)) => match self.server.execute(operations, transaction.bytes()).await {
                Ok(outcome) => transaction.reply(outcome, &self.server.cursors, &mut self.replies).await,
                Err(error) => self.replies.error(&error),
            },
            Err(error) => self.replies.error(error),
        }
    }

    /// A response of limited size may answer only the first queries, so the others are sent again.
    async fn read(&mut self, first: ReadCommand) -> Result<(), ConnectionClosed> {
        let mut reads = self.group_reads(first);
        while let Some(first) = reads.front() {
            let queries = reads.iter().flat_map(|read| &read.queries).collect();
            let replies = match self.server.read(queries).await {
                Ok(replies) => replies,
                Err(error) => {
                    reads.iter().for_each(|_| self.replies.error(&error));
                    break;
                }
            };
            if replies.len() < first.queries.len() {
                self.replies.error("ERR the values are too large for one reply: read fewer keys at once");
                reads.pop_front();
                continue;
            }
            let mut rest = &replies[..];
            while let Some(read) = reads.pop_front_if(|read| read.queries.len() <= rest.len()) {
                let own = rest.split_off(..read.queries.len()).unwrap_or_default();
                self.transaction.on_read(&read.queries, own);
                read.reply(own, &mut self.server.cursors.borrow_mut(), &mut self.replies);
                if read.is_slow() {
                    yield_now().await;
                }
            }
            if !reads.is_empty() {
                drop(replies);
                self.flush().await?;
            }
        }
        Ok(())
    }

    async fn write(&mut self, first: WriteCommand) {
        let writes = self.group_writes(first);
        let outcomes = match self.server.write(writes.iter().flat_map(|write| &write.operations).collect()).await {
            Ok(outcomes) => outcomes,
            Err(error) => return Box::pin(self.fail_writes(&writes, &error)).await,
        };
        let mut rest = &outcomes[..];
        for write in &writes {
            let own = rest.split_off(..write.operations.len()).unwrap_or_default();
            self.transaction.on_write(&write.operations, own);
            write.reply(own, &mut self.replies);
        }
    }

    /// A delete needs no space, even if it was grouped with commands that do (fault D17).
    async fn fail_writes(&mut self, writes: &[WriteCommand], error: &WriteError) {
        let is_repeated = |write: &WriteCommand| error.lacks_space && !write.may_grow();
        let deletes: OneOrMore<_> = writes.iter().filter(|it| is_repeated(it)).flat_map(|it| &it.operations).collect();
        let repeated = if deletes.is_empty() { Ok(Vec::new()) } else { self.server.write(deletes).await };
        let mut rest = repeated.as_deref();
        for write in writes {
            let outcomes = match &mut rest {
                _ if !is_repeated(write) => Err(error),
                Ok(rest) => Ok(rest.split_off(..write.operations.len()).unwrap_or_default()),
                Err(error) => Err(*error),
            };
            self.transaction.on_write(&write.operations, outcomes.unwrap_or_default());
            match outcomes {
                Ok(outcomes) => write.reply(outcomes, &mut self.replies),
                Err(error) => self.replies.error(&error.reply),
            }
        }
    }
}

impl Drop for RedisConnection {
    fn drop(&mut self) {
        self.server.open.remove(self.id);
    }
}

/// Limits the size of a command before the password.
const ANONYMOUS_BYTES_MAX: usize = 16 << 10;

/// Limits the guesses of the password per connection, and the unread replies.
const ANONYMOUS_COMMANDS_MAX: usize = 128;
