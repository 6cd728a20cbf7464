//! Serves the connections of clients after their handshake, each on its client thread.
//!
//! One task per connection reads requests, starts them (`requests.rs`), waits for all of them at once, and sends each
//! response when it is ready. With a task per connection, TLS and backpressure are sequential code. `ClientTask::poll`
//! is one pass through these steps.
//!
//! No client may harm the others. So the task stops reading while its pending requests are too large, counts its memory
//! in a budget of all clients (`buffer_budget.rs`), and yields after a limited amount of responses.
//!
//! A client that receives nothing for a while sends its request again elsewhere. So the task sends pings while a
//! request is slow but makes progress.

use std::future::{Future as _, poll_fn};
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use raft_core::error::Refusal;
use raft_runtime::Inbox;
use raft_runtime::internals::StopGuard;
use raft_typed::codec;
use tokio::io::{AsyncReadExt as _, ReadHalf, split};
use tokio::sync::oneshot;
use tokio::task::coop::unconstrained;
use tokio::task::{JoinSet, spawn_local};
use tokio::time::{Sleep, sleep};

use super::connection::{AfterFlush, OpenConnection};
use super::handshakes::Remote;
use super::open_connections::{ConnectionPlace, Order};
use super::output::SendQueue;
use super::pending_request::{PendingRequest, RequestSummary};
use super::requests::Requester;
use super::thread_choice::ThreadPlace;
use super::{GroupEndpoint, TcpState, discard, malformed};
use crate::buffer_budget::BufferShare;
use crate::link::Link;
use crate::tls::Socket;
use crate::wire::frame::{CLIENT_FRAME_BYTES_MAX, FrameKind, FrameReader};
use crate::wire::handshake::{ClientIdentity, HandshakeRefusal};
use crate::wire::protocol::{ClientRequest, CloseReason, RequestBody, RequestProgress, Response, ResponseBody};

/// The state of the task that serves one connection.
struct ClientTask {
    endpoint: GroupEndpoint,
    requester: Requester,
    /// Counts this connection in the limit of open ones. Orders to close it arrive here.
    place: ConnectionPlace,
    thread: ThreadPlace,
    last_received: Instant,
    input: ReadHalf<Socket>,
    frames: FrameReader,
    output: OpenConnection,
    /// The requests that have no response yet.
    pending: FuturesUnordered<PendingRequest>,
    /// Invariant: the sum of their memory.
    pending_bytes: usize,
    /// Counts the memory of the incomplete and the pending requests, and of the responses that the socket has not
    /// accepted.
    buffers: BufferShare,
    /// Since this time, the client has received nothing about its incomplete or slow request.
    silent_since: Option<Instant>,
    /// Whether a large request or a change of the cluster has arrived since `pending` was last empty.
    has_slow_request: bool,
    /// After this is set, input is ignored.
    is_closing: bool,
    /// `Some` while a server that has stopped waits until its last responses are sent (fault K3).
    stop: Option<StopGuard>,
    /// Provides `stop` once the last replies of that server have reached this thread.
    last_replies: Option<oneshot::Receiver<StopGuard>>,
    /// Expires at or before the next deadline. To change it for each request would cost more.
    timer: Pin<Box<Sleep>>,
}

/// Why the task of a connection ends.
enum Ending {
    /// There is nothing to log: the client has left, a new connection has taken the place, or `close` has handled the
    /// reason already.
    Quiet,
    /// The server drops the connection at once, and logs this reason.
    Dropped(CloseReason),
}

impl TcpState {
    /// Counts a new connection in the budget of its role. At the limit, this may evict another connection.
    pub(super) fn admit_client(&self, client: ClientIdentity) -> Result<ConnectionPlace, HandshakeRefusal> {
        let limits = &self.options.connections;
        let (open, max) =
            if client.is_admin { (&self.admins, limits.admins_max) } else { (&self.clients, limits.clients_max) };
        // A limit of 0 turns the role off, so a retry would not help.
        if max == 0 {
            return Err(HandshakeRefusal::RoleNotAllowed);
        }
        let is_authenticated = true;
        open.admit(client.id, is_authenticated).ok_or(HandshakeRefusal::TooManyConnections)
    }

    /// Returns whether a simulated network failure affects this link (`link.rs`).
    pub(super) fn is_cut(&self, link: Link) -> bool {
        self.has_cut_a_link.load(Relaxed) && self.peers.lock().cut_links.contains(&link)
    }
}

impl GroupEndpoint {
    /// Starts the task of a connection. Call it on the client thread that `thread` names.
    pub(super) fn serve_client(
        &self,
        client: ClientIdentity,
        address: Remote,
        place: ConnectionPlace,
        thread: ThreadPlace,
        socket: Socket,
        mut frames: FrameReader,
    ) {
        let now = Instant::now();
        // A remote client can try another server, so its requests fail instead of waiting for a leader.
        let endpoint = Self { inbox: self.inbox.failing_without_leader().for_client(), ..self.clone() };
        frames.set_length_max(CLIENT_FRAME_BYTES_MAX);
        let (input, output) = split(socket);
        let options = &endpoint.tcp.options;
        // Responses to clients have no artificial delay.
        let queue = SendQueue::new(Duration::ZERO, CLIENT_FRAME_BYTES_MAX, options.connections.client_queue_bytes_max);
        let task = ClientTask {
            buffers: endpoint.tcp.buffers.share(),
            requester: endpoint.requester(client, address),
            endpoint,
            place,
            thread,
            last_received: now,
            input,
            frames,
            output: OpenConnection::new(output, queue, now),
            pending: FuturesUnordered::new(),
            pending_bytes: 0,
            silent_since: None,
            has_slow_request: false,
            is_closing: false,
            stop: None,
            last_replies: None,
            timer: Box::pin(sleep(Duration::ZERO)),
        };
        spawn_local(task.run());
    }

    /// Logs why a connection was closed, unless too many such lines were logged recently.
    fn log_closed(&self, client: ClientIdentity, reason: &CloseReason) {
        self.tcp.log_limit.info(format_args!("closed the connection of client {}: {reason}", client.id));
    }
}

impl ClientTask {
    /// Serves the connection until it ends.
    async fn run(mut self) {
        // A second task waits for the group to close, because here that wait would cost a lock per request. Dropping
        // the set aborts it.
        let mut waiting = JoinSet::new();
        waiting.spawn_local(close_with_group(self.endpoint.inbox.clone(), self.place.closer()));

        // The handshake may have read more than the hello.
        self.start_requests(Instant::now());
        let ending = poll_fn(|context| match self.poll(context) {
            Ok(()) => Poll::Pending,
            Err(ending) => Poll::Ready(ending),
        })
        .await;

        // A client may leave because its requests are slow, so the service must see these too.
        let now = Instant::now();
        self.pending.iter().for_each(|request| request.summary.report(&ResponseBody::Unknown, now));

        // The braces drop the other fields now. The requests, the buffers and the stop guard must not outlast the
        // connection by the wait below.
        let Self { endpoint, input, requester: Requester { client, .. }, is_closing, place, .. } = { self };
        match ending {
            Ending::Dropped(reason) => endpoint.log_closed(client, &reason),
            // Unread input would reset the connection before the client has received the reason for closing it.
            Ending::Quiet if is_closing => discard(input).await,
            Ending::Quiet => {}
        }
        drop(place);
    }

    /// Does one time slice of work: reads requests, collects responses, and sends them. On `Ok`, the task is woken when
    /// there is more to do.
    fn poll(&mut self, context: &mut Context<'_>) -> Result<(), Ending> {
        let now = Instant::now();

        // Backpressure: while the pending requests are too large, further ones stay in the socket.
        let is_full = self.pending_bytes > self.endpoint.tcp.options.connections.client_queue_bytes_max;
        let has_received = if self.is_closing || is_full { false } else { self.receive(context, now)? };
        let is_cut = self.is_cut();

        // The socket wakes this task only after a read that has found nothing. So a successful read needs another poll.
        let mut must_poll_again = has_received;
        let slice_end = self.output.queued_bytes().saturating_add(RESPONSE_BYTES_PER_TIME_SLICE);
        // Tokio's budget would postpone ready responses again and again. `slice_end` limits the work instead.
        while let Poll::Ready(Some((response, request))) = unconstrained(self.pending.next()).poll_unpin(context) {
            self.pending_bytes = self.pending_bytes.saturating_sub(request.memory_bytes);
            request.report(&response.body, now);
            // The read was skipped above, and there may be room for it now.
            must_poll_again |= is_full;
            self.respond(response).map_err(Ending::Dropped)?;
            if self.output.queued_bytes() > slice_end {
                must_poll_again = true;
                break;
            }
        }

        self.report_progress(now, has_received);
        // A cut link (`link.rs`) loses all output. A connection that is closing still sends its reason.
        if is_cut && !self.is_closing {
            self.output.discard_unsent(|_| true);
        }

        if must_poll_again {
            context.waker().wake_by_ref();
        } else if self.stop.is_some() {
            // The server or the group has stopped, and all responses that are ready have been queued.
            self.close(&CloseReason::ShuttingDown);
        }

        if has_received {
            self.last_received = now;
        }
        self.update_idle_time();
        self.follow_order(context)?;
        self.flush(context, now)
    }

    /// Sends a ping if the client has waited in silence for a request that is still arriving, or that may be slow.
    fn report_progress(&mut self, now: Instant, has_received: bool) {
        if self.pending.is_empty() {
            self.has_slow_request = false;
        }
        let has_incomplete_request = self.frames.unread_bytes() > 0;
        let client_waits = has_incomplete_request || self.has_slow_request;
        // Queued output is a sign of life too, and a ping would only wait behind it.
        if !client_waits || self.output.queued_bytes() > 0 {
            self.silent_since = None;
            return;
        }

        let silent_since = *self.silent_since.get_or_insert(now);
        let silence = now.saturating_duration_since(silent_since);
        // `Receiving` is due earlier, so it takes precedence while bytes arrive.
        let progress = if has_received && silence >= PROGRESS_INTERVAL / 2 {
            RequestProgress::Receiving
        } else if self.has_slow_request && silence >= PROGRESS_INTERVAL {
            RequestProgress::Executing
        } else {
            return;
        };
        self.output.push(FrameKind::Ping, &progress);
        self.silent_since = Some(now);
    }

    /// Reads from the socket once, and starts the requests that are complete. Returns whether bytes have arrived.
    fn receive(&mut self, context: &mut Context<'_>, now: Instant) -> Result<bool, Ending> {
        match pin!(self.input.read_buf(self.frames.read_buffer())).poll(context) {
            Poll::Pending => return Ok(false),
            Poll::Ready(Ok(0) | Err(_)) => return Err(Ending::Quiet),
            Poll::Ready(Ok(_)) => {}
        }
        self.start_requests(now);

        // `read_buffer` also releases the memory of the frames that were just decoded.
        let buffered_bytes = self.frames.read_buffer().len().saturating_add(self.output.queued_bytes());
        let fits_budget = self.buffers.resize(buffered_bytes.saturating_add(self.pending_bytes));
        if !fits_budget {
            self.close(&CloseReason::Closed { what: "the server has no memory for this request: retry later".into() });
        }
        Ok(true)
    }

    /// Starts all complete requests in the input. Closes the connection if one is invalid or not allowed.
    fn start_requests(&mut self, now: Instant) {
        if let Err(reason) = self.try_start_requests(now) {
            self.close(&reason);
        }
    }

    fn try_start_requests(&mut self, now: Instant) -> Result<(), CloseReason> {
        let is_cut = self.is_cut();
        while let Some(frame) = self.frames.next_frame().map_err(malformed)? {
            self.has_slow_request |= frame.body.len() >= LARGE_REQUEST_BYTES;
            let ClientRequest { number, body } = match frame.kind {
                FrameKind::Request if !is_cut => codec::decode(frame.body).map_err(malformed)?,
                // A cut link loses the request. A ping only keeps the connection from becoming idle.
                FrameKind::Request | FrameKind::Ping => continue,
                // The client closes the connection, and the body is its reason.
                FrameKind::Goodbye => return Err(codec::decode(frame.body).map_err(malformed)?),
                _ => return Err(CloseReason::NotAllowed),
            };
            self.has_slow_request |= matches!(body, RequestBody::Change { .. });

            if self.pending.len() < self.endpoint.tcp.options.connections.requests_max {
                let overhead =
                    if matches!(body, RequestBody::Extension(_)) { EXTENSION_REQUEST_BYTES } else { REQUEST_BYTES };
                let bytes = frame.body.len().saturating_add(overhead);
                self.pending_bytes = self.pending_bytes.saturating_add(bytes);
                let summary = RequestSummary::new(&body, bytes, self.requester.service.clone(), now);
                let response = self.endpoint.start_request(&mut self.requester, number, body)?;
                self.pending.push(PendingRequest { response, summary });
            } else {
                self.respond(Response { number, body: ResponseBody::Refused(Refusal::Overloaded) })?;
            }
        }
        Ok(())
    }

    /// Queues a response. Fails if the send queue has no room, because the client does not read fast enough.
    fn respond(&mut self, response: Response) -> Result<(), CloseReason> {
        // Nothing may follow the reason for closing.
        if self.is_closing {
            return Ok(());
        }
        let mut is_queued = self.output.push(FrameKind::Response, &response);

        // A query has no effect, so a short refusal can replace its response. A write may have been applied, so it must
        // not be reported as refused.
        if !is_queued && matches!(response.body, ResponseBody::Answered { .. } | ResponseBody::Extension(_)) {
            let overloaded = Response { number: response.number, body: ResponseBody::Refused(Refusal::Overloaded) };
            is_queued = self.output.push(FrameKind::Response, &overloaded);
        }
        if is_queued { Ok(()) } else { Err(CloseReason::TooSlow) }
    }

    /// Begins an orderly close: drops the input, and queues the reason. The task ends once the output is sent.
    fn close(&mut self, reason: &CloseReason) {
        let is_first_reason = !self.is_closing;
        self.is_closing = true;
        // A shutdown would log one line per client.
        if is_first_reason && *reason != CloseReason::ShuttingDown {
            self.endpoint.log_closed(self.requester.client, reason);
        }
        // This frees the buffered input. The new reader gets no bytes, so its limit for frames does not matter.
        self.frames = FrameReader::new(0);
        self.output.close(reason);
    }

    /// Returns whether a simulated network failure affects this client (`link.rs`).
    fn is_cut(&self) -> bool {
        self.endpoint.tcp.is_cut(self.requester.client.link)
    }

    /// Records how long the connection has been idle, for its timeout and for the choice of a connection to evict.
    fn update_idle_time(&mut self) {
        self.output.mark_received(self.last_received);
        let idle_since = if self.pending.is_empty() { Some(self.last_received) } else { None };
        self.place.set_idle_since(idle_since);
    }

    /// Handles an order of another task to close this connection.
    fn follow_order(&mut self, context: &mut Context<'_>) -> Result<(), Ending> {
        match self.place.poll_order(context) {
            Poll::Ready(Order::MakeRoom) => return Err(Ending::Quiet),
            // The order may have overtaken the last replies. A new task on this thread begins only after those.
            Poll::Ready(Order::ShutDown(stop)) => {
                self.last_replies = Some(self.endpoint.inbox.host().run_on(self.thread.number, async || stop));
            }
            Poll::Pending => {}
        }

        // The next poll collects the last responses, and then closes the connection.
        if let Some(Poll::Ready(stop)) = self.last_replies.as_mut().map(|replies| replies.poll_unpin(context)) {
            self.last_replies = None;
            self.stop = stop.ok();
            context.waker().wake_by_ref();
        }
        Ok(())
    }

    /// Sends the queued output, checks the memory budget and the timeouts, and sets the timer for the next check.
    fn flush(&mut self, context: &mut Context<'_>, now: Instant) -> Result<(), Ending> {
        let limits = &self.endpoint.tcp.options.connections;
        let next_check = match self.output.flush(context, now) {
            AfterFlush::Done if self.has_slow_request => now + PROGRESS_INTERVAL,
            AfterFlush::Done => now + limits.client_idle_max.min(IDLE_CHECK_INTERVAL),
            // The socket is full. If the client never reads again, only the timer wakes this task.
            AfterFlush::Continue(_) => now + STALL_CHECK_INTERVAL,
            AfterFlush::Remove(_) => return Err(Ending::Quiet),
        };

        // Responses that the socket has not accepted count as memory. A connection that is closing queues no more, and
        // may still send its reason.
        let buffered_bytes = self.frames.unread_bytes().saturating_add(self.output.queued_bytes());
        let fits_budget = self.buffers.resize(buffered_bytes.saturating_add(self.pending_bytes));
        if !fits_budget && !self.is_closing {
            return Err(Ending::Dropped(CloseReason::TooSlow));
        }

        // A client that still receives responses is not idle.
        let idle_max = if self.output.queued_bytes() > 0 { Duration::MAX } else { limits.client_idle_max };
        if let Some(reason) = self.output.timed_out(now, idle_max, limits.client_stall_max) {
            return Err(Ending::Dropped(reason));
        }

        // A timer that expires too early only causes a spare poll, which is cheaper than a reset per request.
        if self.timer.is_elapsed() || next_check < self.timer.deadline().into_std() {
            self.timer.as_mut().reset(next_check.into());
        }
        if self.timer.as_mut().poll(context).is_ready() {
            context.waker().wake_by_ref();
        }
        Ok(())
    }
}

/// Calls `close` once the group has closed. The group may be opened again, but then has a new inbox, which only a new
/// connection reaches.
async fn close_with_group(inbox: Inbox, close: impl FnOnce(StopGuard)) {
    inbox.closed().await;
    close(inbox.stop_guard());
}

/// The responses that one poll encodes. More wait for the next poll, so that they do not delay other clients.
const RESPONSE_BYTES_PER_TIME_SLICE: usize = 256 << 10;

/// The memory of a pending request besides its bytes: its future, and its place in the inbox.
const REQUEST_BYTES: usize = 1 << 10;

/// The same for a request to the extension, which has a future of its own. In the store, it may also hold a watcher.
const EXTENSION_REQUEST_BYTES: usize = 2 << 10;

/// A request of this size counts as slow, because its replication may take long. A smaller one gets no pings during its
/// execution, so the client tries another server instead of waiting.
const LARGE_REQUEST_BYTES: usize = 32 << 10;

/// The time between pings about a slow request. It is well below the default of
/// [`ClientOptions::attempt_max`](crate::ClientOptions::attempt_max).
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// How often a quiet connection checks its idle timeout. That is minutes by default, so rare checks are precise enough.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// How often a connection with a full socket checks its stall timeout, which is 30 s by default.
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(500);
