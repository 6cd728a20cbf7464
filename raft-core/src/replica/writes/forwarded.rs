//! The batches that followers have forwarded to this leader in its current term.
//!
//! A batch waits here for a proposal of the leader (`writes.rs`). The leader then *confirms* it to its *origin*,
//! the follower that has sent it. Until that response arrives, the origin repeats the batch, so the leader may receive
//! copies, and batches after a gap.
//!
//! Safety does not depend on this file: `origins.rs` skips every batch that must not apply. The leader only keeps
//! copies out of the log, and accepts the batches of an origin in order, so that a confirmed batch is never skipped for
//! a gap.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use bytes::Bytes;

use crate::types::NodeId;
use crate::types::entry::batch::BatchHeader;
use crate::types::message::ForwardResponse;

/// The leader's queue of forwarded batches, and its position in the sequence of each origin.
#[derive(Debug, Default)]
pub(super) struct ForwardedWrites {
    origins: BTreeMap<NodeId, OriginProgress>,
    /// The batches that wait for the disk, oldest first.
    queue: Vec<(BatchHeader, Bytes)>,
    /// Size of their payloads.
    bytes: usize,
}

/// How far the leader has accepted and appended the batches of one origin.
#[derive(Clone, Copy, Debug)]
struct OriginProgress {
    /// The last batch in the log; its number is 0 if there is none.
    appended: ForwardResponse,
    /// The number after that of the last accepted batch.
    next: u64,
}

impl ForwardedWrites {
    /// Queues a batch if it is the next of its origin, and the queue stays within `max_bytes`. A single larger batch is
    /// accepted. For a copy, returns the response, which may have been lost.
    pub(super) fn receive(&mut self, batch: BatchHeader, payload: Bytes, max_bytes: usize) -> Option<ForwardResponse> {
        // An origin that has restarted, or has raised its `since` (the log index that orders its starts), begins a new
        // sequence.
        let appended = ForwardResponse { boot_id: batch.boot_id, since: batch.since, number: 0 };
        let known = self.origins.get(&batch.origin).filter(|progress| progress.is_for(&batch));
        let progress = known.copied().unwrap_or(OriginProgress { appended, next: 1 });

        let bytes = self.bytes.saturating_add(payload.len());
        let fits = self.queue.is_empty() || bytes <= max_bytes;
        // The origin sends no batch below its `floor` again, so the leader must not wait for one. A batch that is not
        // accepted is dropped, and its origin repeats it after a timeout.
        if batch.number == progress.next.max(batch.floor) && fits {
            self.origins.insert(batch.origin, OriginProgress { next: batch.number.saturating_add(1), ..progress });
            self.queue.push((batch, payload));
            self.bytes = bytes;
        }

        // A copy of a batch that is only queued gets no response yet: `take` will confirm it.
        let is_in_log = batch.number <= progress.appended.number;
        if is_in_log { Some(progress.appended) } else { None }
    }

    /// The sizes of the queued payloads.
    pub(super) fn sizes(&self) -> impl Iterator<Item = usize> {
        self.queue.iter().map(|(_, payload)| payload.len())
    }

    /// Takes the oldest `count` payloads, which the caller must append to the log. Also returns one response per origin,
    /// which confirms all its batches among them.
    pub(super) fn take(&mut self, count: usize) -> (Vec<Bytes>, BTreeMap<NodeId, ForwardResponse>) {
        let mut payloads = Vec::new();
        let mut responses = BTreeMap::new();
        for (batch, payload) in self.queue.drain(..count) {
            self.bytes -= payload.len();
            payloads.push(payload);
            // The origin may have begun a new sequence since this batch was queued. Its number must not confirm a batch
            // of that sequence.
            if let Some(progress) = self.origins.get_mut(&batch.origin).filter(|progress| progress.is_for(&batch)) {
                progress.appended.number = batch.number;
                responses.insert(batch.origin, progress.appended);
            }
        }
        (payloads, responses)
    }
}

impl OriginProgress {
    /// Whether `batch` belongs to the sequence of numbers that this progress is about.
    fn is_for(&self, batch: &BatchHeader) -> bool {
        (self.appended.boot_id, self.appended.since) == (batch.boot_id, batch.since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::LogIndex;

    /// Each payload is the batch's number. Returns the number that is confirmed again.
    fn receive(writes: &mut ForwardedWrites, boot_id: u64, number: u8, floor: u64) -> Option<u64> {
        let batch = BatchHeader { origin: NodeId(2), boot_id, since: LogIndex(0), number: number.into(), floor };
        writes.receive(batch, Bytes::copy_from_slice(&[number]), 3).map(|response| response.number)
    }

    fn take(writes: &mut ForwardedWrites) -> (Vec<u8>, u64) {
        let (payloads, responses) = writes.take(writes.sizes().count());
        (payloads.concat(), responses[&NodeId(2)].number)
    }

    #[test]
    fn batches_are_accepted_once_in_order_and_within_the_limit() {
        let mut writes = ForwardedWrites::default();
        assert_eq!([5, 4, 4, 6, 5, 6, 7].map(|number| receive(&mut writes, 7, number, 4)), [None; 7]);
        assert_eq!(take(&mut writes), ([4, 5, 6].into(), 6));
        assert_eq!(receive(&mut writes, 7, 5, 4), Some(6));
        assert_eq!([receive(&mut writes, 7, 9, 9), receive(&mut writes, 7, 7, 4)], [None; 2]);
        assert_eq!(take(&mut writes), ([9].into(), 9));
    }

    #[test]
    fn a_batch_of_one_start_confirms_nothing_to_another() {
        let mut writes = ForwardedWrites::default();
        assert_eq!([receive(&mut writes, 7, 5, 5), receive(&mut writes, 8, 1, 1)], [None; 2]);
        assert_eq!(take(&mut writes), ([5, 1].into(), 1));
    }
}
