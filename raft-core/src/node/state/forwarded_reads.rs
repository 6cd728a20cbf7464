//! Reads of a follower that wait for its leader's response.
//!
//! A follower may lag, so it asks the leader for a *read index*: the entry that it must apply before it serves a read.
//! The response is valid only for the reads that arrived before the request was sent. This queue therefore records
//! which reads belong to which request. `follower_read.rs` has the protocol.

use alloc::collections::VecDeque;

use crate::types::message::ReadToken;
use crate::types::{LogIndex, NodeId, ReadId, Term};

/// Reads that the leader has not confirmed yet, and the `ReadIndex` requests in flight.
#[derive(Clone, Debug, Default)]
pub(crate) struct ForwardedReads {
    /// Sequence number of the latest request.
    sequence: u64,
    /// Oldest first. All went to the same leader, in the same term.
    requests: VecDeque<ForwardedRequest>,
    /// Oldest first: those of each request, then those that wait for the next.
    reads: VecDeque<ReadId>,
    /// How many of them wait for the next request.
    waiting: usize,
    /// The sequence number and the index of the newest response, even if its request had already ended.
    /// `replica/readiness.rs` measures the lag of this server with it.
    newest_response: (u64, LogIndex),
}

/// A `ReadIndex` request without a response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ForwardedRequest {
    pub(crate) token: ReadToken,
    pub(crate) leader: NodeId,
    pub(crate) term: Term,
    /// Tick at which it was first sent.
    pub(crate) since: u64,
    /// Number of reads that arrived between the previous request and this one.
    reads: usize,
}

impl ForwardedReads {
    /// Adds a read. It waits for the next request.
    pub(crate) fn push(&mut self, read: ReadId) {
        self.reads.push_back(read);
        self.waiting += 1;
    }

    /// Whether reads wait for the next request.
    pub(crate) const fn has_waiting(&self) -> bool {
        self.waiting > 0
    }

    /// The requests in flight, oldest first.
    pub(crate) const fn requests(&self) -> &VecDeque<ForwardedRequest> {
        &self.requests
    }

    pub(crate) const fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Records the read index of a response, unless a newer response is known.
    pub(crate) fn record_response(&mut self, sequence: u64, index: LogIndex) {
        // Only a faulty peer responds to a request that was never sent.
        if sequence <= self.sequence {
            self.newest_response = self.newest_response.max((sequence, index));
        }
    }

    /// Returns the read index of a request that began after the one with this sequence number, once there is a
    /// response.
    pub(crate) fn index_after(&self, sequence: u64) -> Option<LogIndex> {
        let (answered, index) = self.newest_response;
        if answered > sequence { Some(index) } else { None }
    }

    /// Starts a request for all waiting reads.
    pub(crate) fn start_request(&mut self, boot_id: u64, leader: NodeId, term: Term, now: u64) -> ReadToken {
        self.sequence = self.sequence.saturating_add(1);
        let token = ReadToken { boot_id, sequence: self.sequence };
        let reads = core::mem::take(&mut self.waiting);
        self.requests.push_back(ForwardedRequest { token, leader, term, since: now, reads });
        token
    }

    /// Ends the request with this token, and all earlier ones. Returns their reads.
    pub(crate) fn end_requests(&mut self, last: ReadToken) -> impl Iterator<Item = ReadId> {
        let mut reads = 0;
        while let Some(request) = self.requests.pop_front_if(|request| last.covers(request.token)) {
            reads += request.reads;
        }
        self.reads.drain(..reads)
    }

    /// Ends all requests. Returns all reads, also those that wait for the next request.
    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = ReadId> {
        self.requests.clear();
        self.waiting = 0;
        self.reads.drain(..)
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;

    #[test]
    fn a_request_confirms_only_the_reads_that_arrived_before_it() {
        let mut forwarded = ForwardedReads::default();
        let [first, second, _] = [1, 2, 3].map(|read| {
            forwarded.push(ReadId(read));
            forwarded.start_request(9, NodeId(2), Term(3), 0)
        });
        forwarded.push(ReadId(4));
        assert_eq!(second, ReadToken { boot_id: 9, sequence: 2 });

        assert_eq!(forwarded.end_requests(second).collect::<Vec<_>>(), [ReadId(1), ReadId(2)]);
        assert_eq!(forwarded.end_requests(first).count(), 0);
        assert_eq!(forwarded.take_all().collect::<Vec<_>>(), [ReadId(3), ReadId(4)]);
        assert!(forwarded.requests().is_empty() && !forwarded.has_waiting());
    }

    #[test]
    fn only_the_newest_response_to_a_sent_request_is_recorded() {
        let mut forwarded = ForwardedReads::default();
        for _ in 0..2 {
            forwarded.start_request(9, NodeId(2), Term(3), 0);
        }
        forwarded.record_response(2, LogIndex(7));
        forwarded.record_response(1, LogIndex(6));
        forwarded.record_response(3, LogIndex(8));
        assert_eq!([1, 2].map(|sequence| forwarded.index_after(sequence)), [Some(LogIndex(7)), None]);
    }
}
