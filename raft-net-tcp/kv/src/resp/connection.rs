//! A connection of a Redis client.
//!
//! Consecutive writes, or consecutive reads, are executed as one batch. A batch starts only after the previous one is
//! complete, so a client reads its own writes.

use std::cell::Cell;
use std::future::{Future as _, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::Poll;
use std::time::Instant;

use bytes::Bytes;
use raft_core::error::Refusal;
use raft_kv::store::Operation;
use raft_net_tcp::{AcceptedSocket, ConnectionLimits, ConnectionPlace, Error, StopGuard};
use tokio::io::AsyncReadExt as _;
use tokio::task::coop::consume_budget;
use tokio::task::yield_now;
use tokio::time::{Sleep, sleep, timeout};

use super::RedisServer;
use super::command::RedisCommand;
use super::command_table::CommandSpec;
use super::cursors::ScanCursors;
use super::parser::{ProtocolError, READ_BYTES, RespParser};
use super::read_ahead::ReadAhead;
use super::reply_buffer::ReplyBuffer;
use super::server_commands::ServerCommands;
use super::store::error_reply;
use super::transaction::RedisTransaction;
use crate::local::{LocalError, LocalStore};

mod batches;
mod login;
mod transactions;

pub(super) struct RedisConnection {
    server: Rc<RedisServer>,
    /// For the user of this connection, like the cursors.
    store: LocalStore,
    cursors: ScanCursors,
    id: u64,
    /// `None` until the client is admitted.
    place: Option<ConnectionPlace>,
    socket: AcceptedSocket,
    read_ahead: ReadAhead,
    parser: RespParser,
    next_command: Option<RedisCommand>,
    /// The memory of the last parsed command, and that of the earlier ones in the current batch (fault P8).
    next_bytes: usize,
    batch_bytes: usize,
    replies: ReplyBuffer,
    transaction: RedisTransaction,
    server_commands: ServerCommands,
    limits: ConnectionLimits,
    /// Expires at or before the deadline of the connection, and is then extended. To change it for each command would cost
    /// more.
    timer: Pin<Box<Sleep>>,
    stop: StopGuard,
}

#[derive(Debug)]
pub(super) struct ConnectionClosed;

impl RedisConnection {
    pub(super) fn new(server: Rc<RedisServer>, socket: AcceptedSocket, id: u64) -> Self {
        let limits = server.limits;
        let store = server.store.for_socket(&socket, None);
        Self {
            stop: server.store.inbox.stop_guard(),
            cursors: server.cursors.of_user(store.caller.name()),
            store,
            server,
            id,
            place: None,
            socket,
            read_ahead: ReadAhead::default(),
            parser: RespParser::default(),
            next_command: None,
            next_bytes: 0,
            batch_bytes: 0,
            replies: ReplyBuffer::default(),
            transaction: RedisTransaction::default(),
            server_commands: ServerCommands::new(id),
            limits,
            timer: Box::pin(sleep(limits.client_idle_max)),
        }
    }

    async fn run(&mut self) -> Result<(), ConnectionClosed> {
        loop {
            while let Some(command) = self.next_command().transpose() {
                self.execute(command).await?;
                self.batch_bytes = 0;
                self.flush().await?;
            }
            self.batch_bytes = 0;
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
        if let Some(place) = &self.place {
            place.set_idle_since(self.replies.unwritten().is_empty().then_some(now));
        }
        if deadline < self.timer.deadline().into_std() {
            self.timer.as_mut().reset(deadline.into());
        }
        loop {
            let Self { socket, replies, parser, timer, place, stop, .. } = self;
            let progress = poll_fn(|context| {
                if let written @ Poll::Ready(_) = replies.poll_write_to(socket, context) {
                    return written;
                }
                match pin!(socket.read_buf(parser.read_buffer())).poll(context) {
                    Poll::Ready(Ok(0) | Err(_)) => Poll::Ready(Err(ConnectionClosed)),
                    Poll::Ready(Ok(_)) => {
                        if let Some(place) = place {
                            place.set_idle_since(None);
                        }
                        Poll::Ready(Ok(()))
                    }
                    Poll::Pending => Poll::Pending,
                }
            });
            tokio::select! {
                // A client that has closed only its sending side still waits for the replies.
                result = progress => return if result.is_ok() { result } else { self.close().await },
                // All received commands are executed, so the client gets exactly their replies (fault K3).
                () = stop.requested() => return self.close().await,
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

    fn buffered_bytes(&self) -> usize {
        self.read_ahead.len()
            + self.parser.unparsed_bytes()
            + self.next_bytes
            + self.batch_bytes
            + self.transaction.memory_bytes()
            + self.replies.unwritten().len()
    }

    /// Call this before a batch waits for the store. A refused batch frees its memory at once, so the connection can stay open.
    fn reserve_batch(&mut self) -> Result<(), LocalError> {
        if self.socket.count_buffers(self.buffered_bytes()) {
            Ok(())
        } else {
            Err(Error::from(Refusal::Overloaded).into())
        }
    }

    async fn check_memory(&mut self) -> Result<(), ConnectionClosed> {
        if self.socket.count_buffers(self.buffered_bytes()) {
            return Ok(());
        }
        self.replies
            .error("ERR the buffers of all clients exceed their limit of memory: use fewer connections, or retry");
        self.write_now().await?;
        // Without the buffers, the connection can wait until the client has read the error.
        (self.read_ahead, self.parser, self.replies, self.transaction) = Default::default();
        self.next_command = None;
        let _ = self.socket.count_buffers(0);
        self.socket.close().await;
        Err(ConnectionClosed)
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
        self.batch_bytes += std::mem::take(&mut self.next_bytes);
        let bytes = Cell::from_mut(&mut self.next_bytes);
        self.parser.next(|words| {
            self.server_commands.permit(match words {
                Ok(words) => {
                    // The parser, the operations and the encoded command each have a copy.
                    bytes.set(words.iter().map(|word| 3 * word.len() + size_of::<Operation>()).sum());
                    RedisCommand::parse(words, &self.cursors)
                }
                Err(skipped) => RedisCommand::skipped(skipped),
            })
        })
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
            Ok(RedisCommand::Server(spec, words)) => {
                Box::pin(self.execute_on_server(spec, &words)).await;
                if is_quit {
                    return self.close().await;
                }
            }
            Ok(RedisCommand::Invalid(error)) => self.replies.error(&error),
            Ok(RedisCommand::Refused(error)) => self.replies.error(&error),
            Err(error) => {
                self.replies.error(&format!("ERR {error}"));
                return self.close().await;
            }
        }
        Ok(())
    }

    async fn execute_on_server(&mut self, spec: &CommandSpec, words: &[Bytes]) {
        if let Err(error) = self.log_in(spec, words).await {
            return self.replies.error(&error);
        } else if spec.name != "info" {
            return self.server_commands.execute(spec, words, &mut self.replies);
        }
        match self.store.info(self.server.open.count()).await {
            Ok(info) => self.replies.bulk(info.text().as_bytes()),
            Err(error) => self.replies.error(&error_reply(&error)),
        }
    }
}
