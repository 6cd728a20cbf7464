//! Limits the bytes that one poll appends or forwards.
//!
//! The thread that polls also sends the heartbeats. It copies and hashes each entry, so a burst of large commands would
//! keep it busy for longer than an election timeout (fault P4). A poll therefore takes only a *portion* of the waiting
//! batches. If that leaves a rest, the server has a *backlog*, and continues in the next poll.

/// The batches that a poll takes from the front of a queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Portion {
    pub(super) batches: usize,
    pub(super) bytes: usize,
    /// Whether further batches wait.
    pub(super) leaves_rest: bool,
}

impl Portion {
    /// Takes the batches that fit into `max_bytes`, but at least one. `sizes` are those of the queue.
    pub(super) fn of(sizes: impl Iterator<Item = usize>, max_bytes: usize) -> Self {
        let mut portion = Self::default();
        for size in sizes {
            if portion.batches > 0 && portion.bytes + size > max_bytes {
                return Self { leaves_rest: true, ..portion };
            }
            portion.batches += 1;
            portion.bytes += size;
        }
        portion
    }
}

/// The most bytes of commands that an event loop takes from one queue before it sends its messages and checks its
/// timers. Without SHA instructions and with half a core, they take about 20 ms, which is one tick.
pub const PORTION_BYTES_MAX: usize = 2 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_portion_has_the_batches_that_fit_but_at_least_one() {
        let of = |sizes: &[usize]| Portion::of(sizes.iter().copied(), 10);
        assert_eq!(of(&[]), Portion::default());
        assert_eq!(of(&[4, 6]), Portion { batches: 2, bytes: 10, leaves_rest: false });
        assert_eq!(of(&[4, 7, 1]), Portion { batches: 1, bytes: 4, leaves_rest: true });
        assert_eq!(of(&[11, 1]), Portion { batches: 1, bytes: 11, leaves_rest: true });
    }
}
