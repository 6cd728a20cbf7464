//! Reads of a follower that wait for its leader's response.
//!
//! A follower may lag, so it asks the leader for a *read index*: the entry that it must apply before it serves a read.
//! The response is valid only for the reads that arrived before the request was sent. This queue therefore records
//! which reads belong to the request. `follower_read.rs` has the protocol.

use alloc::collections::VecDeque;

use crate::types::message::ReadToken;
use crate::types::{LogIndex, NodeId, ReadId, Term};

/// Reads that the leader has not confirmed yet. One `ReadIndex` request at a time is in progress; later reads wait for
/// the next.
#[derive(Clone, Debug, Default)]
pub(crate) struct ForwardedReads {
    /// Sequence number of the latest request.
    sequence: u64,
    request: Option<ForwardedRequest>,
    /// Oldest first: those of the current request, then those that wait.
    reads: VecDeque<ReadId>,
    /// The sequence number and the index of the newest response, even if its request had already ended.
    /// `replica/readiness.rs` measures the lag of this server with it.
    newest_response: (u64, LogIndex),
}

/// The `ReadIndex` request in progress.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ForwardedRequest {
    pub(crate) token: ReadToken,
    pub(crate) leader: NodeId,
    pub(crate) term: Term,
    /// Tick at which it was first sent.
    pub(crate) since: u64,
    /// Number of reads that it confirms.
    reads: usize,
}

impl ForwardedReads {
    /// Adds a read. It waits for the next request.
    pub(crate) fn push(&mut self, read: ReadId) {
        self.reads.push_back(read);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }

    /// The request in progress.
    pub(crate) const fn request(&self) -> Option<ForwardedRequest> {
        self.request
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

    /// Starts a request for all reads.
    pub(crate) fn start_request(&mut self, boot_id: u64, leader: NodeId, term: Term, now: u64) -> ReadToken {
        self.sequence = self.sequence.saturating_add(1);
        let token = ReadToken { boot_id, sequence: self.sequence };
        self.request = Some(ForwardedRequest { token, leader, term, since: now, reads: self.reads.len() });
        token
    }

    /// Ends the request in progress. Returns its reads.
    pub(crate) fn end_request(&mut self) -> impl Iterator<Item = ReadId> {
        let reads = self.request.take().map_or(0, |request| request.reads);
        self.reads.drain(..reads.min(self.reads.len()))
    }

    /// Ends the request in progress. Returns all reads, also those that wait for the next request.
    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = ReadId> {
        self.request = None;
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
        forwarded.push(ReadId(1));
        assert_eq!(forwarded.start_request(9, NodeId(2), Term(3), 0), ReadToken { boot_id: 9, sequence: 1 });
        forwarded.push(ReadId(2));
        assert_eq!(forwarded.end_request().collect::<Vec<_>>(), [ReadId(1)]);
        assert!(forwarded.request().is_none() && !forwarded.is_empty());
        assert_eq!(forwarded.start_request(9, NodeId(2), Term(3), 1).sequence, 2);
        forwarded.push(ReadId(3));
        assert_eq!(forwarded.take_all().collect::<Vec<_>>(), [ReadId(2), ReadId(3)]);
        assert!(forwarded.request().is_none());
    }
}
