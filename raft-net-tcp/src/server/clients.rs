//! Connections of clients. One task per connection reads its requests, waits for all of them, and sends the responses.
//!
//! With a task per connection, TLS and backpressure are sequential code. A follower redirects a write unless the client
//! asks it to forward the write, because the client then saves a round trip for each later one.

use std::future::{Future as _, Ready, poll_fn, ready};
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures_util::future::{Join, join};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use raft_core::error::Refusal;
use raft_runtime::{Inbox, StopGuard};
use raft_typed::codec;
use tokio::io::{AsyncReadExt as _, ReadHalf, split};
use tokio::task::JoinSet;
use tokio::task::coop::unconstrained;
use tokio::time::{Sleep, sleep};
use tracing::info;

use super::connection::{AfterFlush, OpenConnection};
use super::open_connections::{ConnectionPlace, Order};
use super::output::SendQueue;
use super::requests::{PendingResponse, Requester};
use super::{GroupEndpoint, TcpState, discard, malformed};
use crate::buffer_budget::BufferShare;
use crate::link::Link;
use crate::sync::lock;
use crate::tls::{Socket, move_to_this_thread};
use crate::wire::frame::{CLIENT_FRAME_BYTES_MAX, FrameKind, FrameReader};
use crate::wire::handshake::{ClientIdentity, HandshakeRefusal};
use crate::wire::protocol::{ClientRequest, CloseReason, RequestBody, RequestProgress, Response, ResponseBody};

struct ClientTask {
    endpoint: GroupEndpoint,
    requester: Requester,
    place: ConnectionPlace,
    last_received: Instant,
    input: ReadHalf<Socket>,
    frames: FrameReader,
    output: OpenConnection,
    /// Each with the memory of its request.
    pending: FuturesUnordered<Join<PendingResponse, Ready<usize>>>,
    /// Invariant: the sum of that memory.
    pending_bytes: usize,
    /// The incomplete and the pending requests, and the responses that the socket has not accepted.
    buffers: BufferShare,
    /// Since this time, the client has received nothing about its incomplete or slow request.
    silent_since: Option<Instant>,
    /// Whether a large request or a change of the cluster has arrived since `pending` was last empty.
    has_slow_request: bool,
    /// After this is set, input is ignored.
    is_closing: bool,
    /// `Some` while a server that has stopped waits until its last responses are sent (fault K3).
    stop: Option<StopGuard>,
    /// Expires at or before the next deadline. To change it for each request would cost more.
    timer: Pin<Box<Sleep>>,
}

impl TcpState {
    pub(super) fn admit_client(&self, client: ClientIdentity) -> Result<ConnectionPlace, HandshakeRefusal> {
        let limits = &self.options.connections;
        let (open, max) =
            if client.is_admin { (&self.admins, limits.admins_max) } else { (&self.clients, limits.clients_max) };
        if max == 0 {
            return Err(HandshakeRefusal::RoleNotAllowed);
        }
        open.admit(client.id, true).ok_or(HandshakeRefusal::TooManyConnections)
    }
}

impl GroupEndpoint {
    pub(super) fn serve_client(
        &self,
        client: ClientIdentity,
        host: IpAddr,
        place: ConnectionPlace,
        mut socket: Socket,
        mut frames: FrameReader,
    ) {
        let now = Instant::now();
        let endpoint = Self { inbox: self.inbox.failing_without_leader().for_client(), ..self.clone() };
        frames.set_length_max(CLIENT_FRAME_BYTES_MAX);
        self.inbox.spawn(move || {
            move_to_this_thread(&mut socket);
            let (input, output) = split(socket);
            let options = &endpoint.tcp.options;
            let queue =
                SendQueue::new(Duration::ZERO, CLIENT_FRAME_BYTES_MAX, options.connections.client_queue_bytes_max);
            let task = ClientTask {
                buffers: endpoint.tcp.buffers.share(),
                requester: endpoint.requester(client, host),
                endpoint,
                place,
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
                timer: Box::pin(sleep(Duration::ZERO)),
            };
            task.run()
        });
    }

    fn log_closed(&self, client: ClientIdentity, reason: &CloseReason) {
        let line = format_args!("closed the connection of client {}: {reason}", client.id);
        if let Some(line) = lock(&self.tcp.log_limit).admit(line) {
            info!("{line}");
        }
    }
}

impl ClientTask {
    async fn run(mut self) {
        // In this task, the wait would cost a lock per request. Dropping the set ends it.
        let mut waiting = JoinSet::new();
        waiting.spawn_local(close_with_group(self.endpoint.inbox.clone(), self.place.closer()));
        // The handshake may have read more than the hello.
        self.start_requests();
        let ended = poll_fn(|context| self.poll(context).map_or_else(Poll::Ready, |()| Poll::Pending)).await;
        let Self { endpoint, input, requester: Requester { client, .. }, is_closing, place, .. } = { self };
        if let Some(reason) = ended {
            endpoint.log_closed(client, &reason);
        } else if is_closing {
            discard(input).await;
        }
        drop(place);
    }

    /// The error ends the connection. It has a reason if that is not logged yet.
    fn poll(&mut self, context: &mut Context<'_>) -> Result<(), Option<CloseReason>> {
        let now = Instant::now();
        // Backpressure: further requests stay in the socket.
        let is_full = self.pending_bytes > self.endpoint.tcp.options.connections.client_queue_bytes_max;
        let has_received = !self.is_closing && !is_full && self.receive(context)?;
        let is_cut = self.is_cut();
        let start = self.output.queued_bytes();
        let mut has_more = has_received;
        // Tokio's budget would postpone ready responses again and again. The bytes per time slice limit the work instead.
        while let Poll::Ready(Some((response, bytes))) = unconstrained(self.pending.next()).poll_unpin(context) {
            self.pending_bytes = self.pending_bytes.saturating_sub(bytes);
            has_more |= is_full;
            self.respond(response).map_err(Some)?;
            if self.output.queued_bytes() > start.saturating_add(RESPONSE_BYTES_PER_TIME_SLICE) {
                has_more = true;
                break;
            }
        }
        self.report_progress(now, has_received);
        if is_cut && !self.is_closing {
            self.output.discard_unsent(|_| true);
        }
        if has_more {
            context.waker().wake_by_ref();
        } else if self.stop.is_some() {
            self.close(&CloseReason::ShuttingDown);
        }
        self.update_usage(context, has_received.then_some(now))?;
        self.flush(context, now)
    }

    fn report_progress(&mut self, now: Instant, has_received: bool) {
        self.has_slow_request &= !self.pending.is_empty();
        let is_incomplete = self.frames.unread_bytes() > 0;
        if !(is_incomplete || self.has_slow_request) || self.output.queued_bytes() > 0 {
            self.silent_since = None;
            return;
        }
        let silence = now.saturating_duration_since(*self.silent_since.get_or_insert(now));
        let progress = match () {
            () if has_received && silence >= PROGRESS_INTERVAL / 2 => RequestProgress::Receiving,
            () if self.has_slow_request && silence >= PROGRESS_INTERVAL => RequestProgress::Executing,
            () => return,
        };
        self.output.push(FrameKind::Ping, &progress);
        self.silent_since = Some(now);
    }

    /// Returns whether bytes have arrived.
    fn receive(&mut self, context: &mut Context<'_>) -> Result<bool, Option<CloseReason>> {
        match pin!(self.input.read_buf(self.frames.read_buffer())).poll(context) {
            Poll::Pending => return Ok(false),
            Poll::Ready(Ok(0) | Err(_)) => return Err(None),
            Poll::Ready(Ok(_)) => {}
        }
        self.start_requests();
        let bytes = self.frames.read_buffer().len().saturating_add(self.output.queued_bytes());
        if !self.buffers.resize(bytes.saturating_add(self.pending_bytes)) {
            self.close(&CloseReason::Closed { what: "the server has no memory for this request: retry later".into() });
        }
        Ok(true)
    }

    fn start_requests(&mut self) {
        if let Err(reason) = self.try_start_requests() {
            self.close(&reason);
        }
    }

    fn try_start_requests(&mut self) -> Result<(), CloseReason> {
        let is_cut = self.is_cut();
        while let Some(frame) = self.frames.next_frame().map_err(malformed)? {
            self.has_slow_request |= frame.body.len() >= LARGE_REQUEST_BYTES;
            let ClientRequest { number, body } = match frame.kind {
                FrameKind::Request if !is_cut => codec::decode(frame.body).map_err(malformed)?,
                FrameKind::Request | FrameKind::Ping => continue,
                FrameKind::Goodbye => return Err(codec::decode(frame.body).map_err(malformed)?),
                _ => return Err(CloseReason::NotAllowed),
            };
            self.has_slow_request |= matches!(body, RequestBody::Change { .. });
            if self.pending.len() < self.endpoint.tcp.options.connections.requests_max {
                let overhead =
                    if matches!(body, RequestBody::Extension(_)) { EXTENSION_REQUEST_BYTES } else { REQUEST_BYTES };
                let bytes = frame.body.len().saturating_add(overhead);
                self.pending_bytes = self.pending_bytes.saturating_add(bytes);
                let response = self.endpoint.start_request(&mut self.requester, number, body);
                self.pending.push(join(response.ok_or(CloseReason::NotAllowed)?, ready(bytes)));
            } else {
                self.respond(Response { number, body: ResponseBody::Refused(Refusal::Overloaded) })?;
            }
        }
        Ok(())
    }

    /// A query whose response does not fit is refused, because the client can repeat it.
    fn respond(&mut self, response: Response) -> Result<(), CloseReason> {
        let overloaded = Response { number: response.number, body: ResponseBody::Refused(Refusal::Overloaded) };
        let is_query = matches!(response.body, ResponseBody::Answered { .. } | ResponseBody::Extension(_));
        let is_done = self.is_closing
            || self.output.push(FrameKind::Response, &response)
            || is_query && self.output.push(FrameKind::Response, &overloaded);
        if is_done { Ok(()) } else { Err(CloseReason::TooSlow) }
    }

    fn close(&mut self, reason: &CloseReason) {
        if !std::mem::replace(&mut self.is_closing, true) && *reason != CloseReason::ShuttingDown {
            self.endpoint.log_closed(self.requester.client, reason);
        }
        self.frames = FrameReader::new(0);
        self.output.close(reason);
    }

    fn is_cut(&self) -> bool {
        let tcp = &self.endpoint.tcp;
        tcp.has_cut_a_link.load(Relaxed) && lock(&tcp.peers).cut_links.contains(&Link::Client(self.requester.client.id))
    }

    fn update_usage(&mut self, context: &Context<'_>, received: Option<Instant>) -> Result<(), Option<CloseReason>> {
        self.last_received = received.unwrap_or(self.last_received);
        self.output.mark_received(self.last_received);
        self.place.set_idle_since(self.pending.is_empty().then_some(self.last_received));
        match self.place.poll_order(context) {
            Poll::Ready(Order::MakeRoom) => return Err(None),
            Poll::Ready(Order::ShutDown(stop)) => {
                self.stop = Some(stop);
                context.waker().wake_by_ref();
            }
            Poll::Pending => {}
        }
        Ok(())
    }

    fn flush(&mut self, context: &mut Context<'_>, now: Instant) -> Result<(), Option<CloseReason>> {
        let limits = &self.endpoint.tcp.options.connections;
        let due = match self.output.flush(context, now) {
            AfterFlush::Done if self.has_slow_request => now + PROGRESS_INTERVAL,
            AfterFlush::Done => now + limits.client_idle_max.min(IDLE_CHECK_INTERVAL),
            AfterFlush::Continue(_) => now + STALL_CHECK_INTERVAL,
            AfterFlush::Remove(_) => return Err(None),
        };
        let bytes = self.frames.unread_bytes().saturating_add(self.output.queued_bytes());
        if !self.buffers.resize(bytes.saturating_add(self.pending_bytes)) && !self.is_closing {
            return Err(Some(CloseReason::TooSlow));
        }
        // A client that still receives responses is not idle.
        let idle_max = if self.output.queued_bytes() > 0 { Duration::MAX } else { limits.client_idle_max };
        if let Some(reason) = self.output.timed_out(now, idle_max, limits.client_stall_max) {
            return Err(Some(reason));
        }
        if self.timer.is_elapsed() || due < self.timer.deadline().into_std() {
            self.timer.as_mut().reset(due.into());
        }
        if self.timer.as_mut().poll(context).is_ready() {
            context.waker().wake_by_ref();
        }
        Ok(())
    }
}

/// The group may be opened again, and only a new connection reaches it then.
async fn close_with_group(inbox: Inbox, close: impl FnOnce(StopGuard) + Send + 'static) {
    inbox.closed().await;
    let stop = inbox.stop_guard();
    // The client thread first receives the last replies.
    inbox.host().spawn(async move || close(stop));
}

/// More responses wait for the next time slice of the task, so that they do not delay other clients.
const RESPONSE_BYTES_PER_TIME_SLICE: usize = 256 << 10;

/// The memory of a pending request besides its bytes: its future, and its place in the inbox.
const REQUEST_BYTES: usize = 1 << 10;

/// The same for a request to the extension, which has a future of its own. In the store, it may also hold a watcher.
const EXTENSION_REQUEST_BYTES: usize = 2 << 10;

/// The replication of such a request may take long. For a smaller one, the client tries another server instead of waiting.
const LARGE_REQUEST_BYTES: usize = 32 << 10;

/// Well below the default of [`ClientOptions::attempt_max`](crate::ClientOptions::attempt_max).
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(500);
