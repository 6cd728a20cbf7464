//! A request of a client between its start and its response. At its end, it is reported to the service of its
//! connection (`service.rs`), which may log it.

use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Instant;

use raft_typed::codec;

use super::requests::PendingResponse;
use super::service::{ClientService, ServedRequest};
use crate::wire::protocol::{RequestBody, Response, ResponseBody};

/// A future of the response, together with the summary of its request.
pub(super) struct PendingRequest {
    pub(super) response: PendingResponse,
    pub(super) summary: RequestSummary,
}

/// The facts about a request that outlive its bytes.
#[derive(Clone)]
pub(super) struct RequestSummary {
    /// The memory of the request in the budget.
    pub(super) memory_bytes: usize,
    /// The service at the start. A later token replaces that of the connection.
    service: Rc<dyn ClientService>,
    start: Instant,
    kind: RequestKind,
    /// The first bytes of a command or a query. A complete copy would cost each request an allocation.
    head: [u8; HEAD_BYTES],
    /// The length of the whole command or query.
    length: usize,
}

#[derive(Clone, Copy)]
enum RequestKind {
    Command,
    Query,
    Other,
}

impl Future for PendingRequest {
    type Output = (Response, RequestSummary);

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.response.as_mut().poll(context).map(|response| (response, self.summary.clone()))
    }
}

impl RequestSummary {
    pub(super) fn new(
        body: &RequestBody<'_>,
        memory_bytes: usize,
        service: Rc<dyn ClientService>,
        start: Instant,
    ) -> Self {
        let (kind, bytes) = match *body {
            RequestBody::Submit(command) | RequestBody::Forward(command) => (RequestKind::Command, command),
            RequestBody::Query(query) => (RequestKind::Query, query),
            _ => (RequestKind::Other, &[][..]),
        };
        let mut head = [0; HEAD_BYTES];
        head.iter_mut().zip(bytes).for_each(|(copy, byte)| *copy = *byte);
        Self { memory_bytes, service, start, kind, head, length: bytes.len() }
    }

    /// Reports the end of the request to its service.
    pub(super) fn report(&self, response: &ResponseBody, now: Instant) {
        let length = self.length;
        let head = self.head.get(..length).unwrap_or(&self.head);
        let reply: &[u8] = match response {
            ResponseBody::Applied { reply, .. } | ResponseBody::Answered { reply, .. } => reply,
            _ => &[],
        };
        let request = match (self.kind, response) {
            (RequestKind::Command, _) => ServedRequest::Command { head, length, reply },
            (RequestKind::Query, _) => ServedRequest::Query { head, length, reply },
            (_, ResponseBody::SnapshotChunk(_)) => ServedRequest::Snapshot { length: codec::encoded_len(response) },
            (_, ResponseBody::Blocks(..)) => ServedRequest::Entries { length: codec::encoded_len(response) },
            // The other requests are cheap, or wait on purpose, or the service has answered them itself.
            _ => return,
        };
        self.service.served(request, now.saturating_duration_since(self.start));
    }
}

/// Enough for the session of a command, and the part of its first key that the key-value store logs.
const HEAD_BYTES: usize = 128;
