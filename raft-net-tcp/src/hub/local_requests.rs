//! Requests from tasks of this process, for example for Redis clients.

use std::collections::BTreeMap;
use std::time::Instant;

use bytes::Bytes;
use raft_core::{RequestId, StateMachine, Storage};
use tokio::sync::oneshot;

use super::Hub;
use crate::protocol::ResponseBody;

#[derive(Clone, Copy, Debug)]
pub(crate) enum LocalRequest<B> {
    Submit(B),
    Query(B),
}

#[derive(Debug, Default)]
pub(crate) struct LocalRequests {
    /// Each with its deadline. One check of all is cheaper than a timer for each.
    pending: BTreeMap<RequestId, (oneshot::Sender<ResponseBody>, Instant)>,
    last: u64,
}

impl LocalRequests {
    pub(crate) fn awaits(&self, request: RequestId) -> bool {
        self.pending.get(&request).is_some_and(|(sender, _)| !sender.is_closed())
    }

    /// Returns the response if the request came from a client's connection.
    pub(crate) fn finish(&mut self, request: RequestId, body: ResponseBody) -> Option<ResponseBody> {
        if request.0 & LOCAL == 0 {
            return Some(body);
        }
        if let Some((sender, _)) = self.pending.remove(&request) {
            // Sending fails if the task has timed out.
            let _ = sender.send(body);
        }
        None
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.pending.retain(|_, (_, deadline)| now < *deadline);
    }
}

impl<S: Storage, M: StateMachine> Hub<S, M> {
    /// The channel closes without a response soon after the deadline. The outcome is then unknown.
    pub(crate) fn start_local_request(
        &mut self,
        local: LocalRequest<&[u8]>,
        deadline: Instant,
    ) -> oneshot::Receiver<ResponseBody> {
        self.count_lease_ticks();
        let (sender, response) = oneshot::channel();
        self.local_requests.last = self.local_requests.last.wrapping_add(1);
        let request = RequestId(self.local_requests.last | LOCAL);
        self.local_requests.pending.insert(request, (sender, deadline));
        match local {
            LocalRequest::Submit(command) => self.submit(request, command),
            LocalRequest::Query(query) => self.replica.query(request, Bytes::copy_from_slice(query)),
        }
        self.waker.wake();
        response
    }
}

/// This bit marks local requests. The ids of clients' requests are small slot numbers.
const LOCAL: u64 = 1 << 63;
