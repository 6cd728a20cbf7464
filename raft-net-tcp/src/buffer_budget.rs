//! The memory that all clients of a server share for requests and unread replies.
//!
//! A limit per connection is not enough, because thousands of connections would multiply it (fault N5). So each
//! connection has a `BufferShare`, and reports the size of its buffers there. A request counts in its decoded form,
//! until it is answered or dropped.
//!
//! While the total is within the budget, every buffer may grow. Beyond it, a buffer may have only an equal share, so
//! clients with small requests are still served. Connections between servers have budgets of their own.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use bytes::BytesMut;

/// The limit and the current total of all connections.
#[derive(Debug)]
pub(crate) struct BufferBudget {
    bytes_max: usize,
    /// Invariant: the sum of all shares. The connections of all client threads change it.
    bytes: AtomicUsize,
}

/// The part of the budget that one buffer uses, until this value is dropped.
#[derive(Debug)]
pub(crate) struct BufferShare {
    budget: Arc<BufferBudget>,
    bytes: usize,
}

impl BufferBudget {
    pub(crate) fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self { bytes_max, bytes: AtomicUsize::new(0) })
    }

    /// Returns an empty share for a new connection.
    pub(crate) fn share(self: &Arc<Self>) -> BufferShare {
        BufferShare { budget: self.clone(), bytes: 0 }
    }
}

impl BufferShare {
    /// Records the size of the buffer. Returns `false` if it has grown too large: its connection must close.
    pub(crate) fn resize(&mut self, bytes: usize) -> bool {
        let budget = &self.budget;
        let before = std::mem::replace(&mut self.bytes, bytes);
        // A buffer that does not grow is always accepted, even above its share.
        if bytes <= before {
            budget.bytes.fetch_sub(before - bytes, Relaxed);
            return true;
        }

        budget.bytes.fetch_add(bytes - before, Relaxed);
        let excess = budget.bytes.load(Relaxed).saturating_sub(budget.bytes_max);
        if excess == 0 {
            return true;
        }

        // Each share holds one reference to the budget, so that count is about the number of connections.
        let equal_share = budget.bytes_max / Arc::strong_count(budget);
        if bytes > equal_share {
            return false;
        }

        // Earlier connections keep the larger shares of their time, so full shares would add up to a multiple of the
        // budget. Once the total is a quarter above it, only small buffers may grow.
        let is_near_budget = excess <= budget.bytes_max / 4;
        let is_small = bytes <= IDLE_CAPACITY_MAX.max(equal_share / 16);
        is_near_budget || is_small
    }
}

impl Drop for BufferShare {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// Moves the rest of a client's input out of a much larger allocation, because the budget counts only the rest.
pub(crate) fn shrink(input: &mut BytesMut) {
    let spare_bytes_max = IDLE_CAPACITY_MAX.max(3 * input.len());
    // `try_reclaim` succeeds if the allocation has this much free space. Unlike `capacity`, it also finds the space
    // before the rest.
    let is_oversized = input.try_reclaim(spare_bytes_max + 1);
    if is_oversized {
        *input = BytesMut::from(&input[..]);
    }
}

/// An empty buffer of a client keeps at most this capacity, which the budget does not count. Small requests then reuse
/// their buffer, but each open connection may hold this much.
pub(crate) const IDLE_CAPACITY_MAX: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Each step resizes the buffer of a connection, or replaces the connection.
        #[test]
        fn the_budget_counts_exactly_the_open_connections(steps in vec((0..4_usize, proptest::option::of(0..600_usize)), 0..50)) {
            let budget = BufferBudget::new(1000);
            let mut shares = [(); 4].map(|()| (budget.share(), 0));
            for (connection, bytes) in steps {
                match bytes {
                    Some(bytes) if shares[connection].0.resize(bytes) => shares[connection].1 = bytes,
                    // The client has left, or its buffer was refused.
                    _ => shares[connection] = (budget.share(), 0),
                }
                prop_assert_eq!(budget.bytes.load(Relaxed), shares.iter().map(|(_, bytes)| bytes).sum::<usize>());
            }
        }
    }

    #[test]
    fn n5_one_byte_does_not_keep_a_large_allocation() {
        let mut input = BytesMut::from(&vec![7; 1 << 20][..]);
        drop(input.split_to(input.len() - 1));
        shrink(&mut input);
        assert!(input[..] == [7] && !input.try_reclaim(IDLE_CAPACITY_MAX));
    }

    #[test]
    fn p8_connections_that_arrive_one_by_one_do_not_multiply_the_budget() {
        let budget = BufferBudget::new(100 << 20);
        let fill = |_| {
            let mut share = budget.share();
            while share.resize(share.bytes + 4096) {}
            share
        };
        let _greedy: Vec<_> = (0..500).map(fill).collect();
        assert!(budget.bytes.load(Relaxed) < 200 << 20);
        assert!(budget.share().resize(IDLE_CAPACITY_MAX));
    }

    #[test]
    fn n5_only_large_growing_buffers_are_refused_for_lack_of_memory() {
        let budget = BufferBudget::new(1000);
        let mut small = budget.share();
        let mut large = budget.share();
        assert!(large.resize(1000) && small.resize(100) && large.resize(990));
        assert!(!large.resize(991));
        drop(large);
        assert!(small.resize(1000));
        assert!(!small.resize(1001));
    }
}
