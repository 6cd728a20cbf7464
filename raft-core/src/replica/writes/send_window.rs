//! Decides which numbered batch of writes an *origin*, the server that has accepted them, sends to the leader next:
//! go-back-N with exponential backoff. `own.rs` has the batches themselves; this file only tracks their numbers.
//!
//! The leader accepts batches only in order, and confirms them cumulatively. After a timeout, the origin sends only the
//! first unconfirmed batch, as a probe: the leader may just be slow, and copies of all batches would slow it further.

/// The numbers of the batches in flight, and their timeout. Invariant: `confirmed <= sent`.
#[derive(Debug, Default)]
pub(super) struct SendWindow {
    /// The batches up to this number are in the leader's log, applied or abandoned.
    confirmed: u64,
    /// The batches after this number must be sent, for the first time or again.
    sent: u64,
    /// Whether only one batch may be unconfirmed.
    is_probing: bool,
    /// Ticks since the last confirmation or timeout, while a batch was unconfirmed.
    elapsed: u32,
    /// Number of timeouts since all batches were confirmed.
    timeouts: u32,
}

impl SendWindow {
    /// A window in which all batches from `floor` on must be sent.
    pub(super) fn starting_at(floor: u64) -> Self {
        let before = floor.saturating_sub(1);
        Self { confirmed: before, sent: before, ..Self::default() }
    }

    /// The number of the next batch to send. `None` while a probe is unconfirmed.
    pub(super) fn next(&self) -> Option<u64> {
        let awaits_probe = self.is_probing && self.sent != self.confirmed;
        if awaits_probe { None } else { Some(self.sent.saturating_add(1)) }
    }

    /// Records that the batch of [`next`](Self::next) was sent.
    pub(super) const fn advance(&mut self) {
        self.sent = self.sent.saturating_add(1);
    }

    /// Records that the batches up to `number` need not be sent again. `last` is the highest number that exists.
    pub(super) fn confirm(&mut self, number: u64, last: u64) {
        // A late copy of a response, or one for a batch that does not exist, is no progress.
        if !(self.first_unconfirmed()..=last).contains(&number) {
            return;
        }

        self.confirmed = number;
        // After a timeout, `sent` has gone back, and the leader may confirm batches beyond it.
        self.sent = self.sent.max(number);
        self.is_probing = false;
        self.elapsed = 0;
        // The backoff ends only when nothing is outstanding. Until then, the leader may still be slow.
        if number == last {
            self.timeouts = 0;
        }
    }

    /// Records that the batches which were sent so far need not be sent again. Later ones may still be due.
    pub(super) fn confirm_sent(&mut self) {
        self.confirm(self.sent, self.sent);
    }

    /// Restarts the timeout, because a part of a batch has reached the leader. On a slow link, a large batch may take
    /// longer than any timeout, and a copy would only delay it (fault N12).
    pub(super) const fn data_arrives(&mut self) {
        self.elapsed = 0;
    }

    /// The number of the first batch without a confirmation.
    pub(super) const fn first_unconfirmed(&self) -> u64 {
        self.confirmed.saturating_add(1)
    }

    /// Ends the current timeout at the next tick, because the transport has reported a loss.
    pub(super) const fn messages_lost(&mut self) {
        if self.sent > self.confirmed {
            self.elapsed = u32::MAX;
        }
    }

    /// Advances the timeout. When it expires, the window goes back to the first unconfirmed batch, as a probe.
    ///
    /// `shortest` is the first timeout in ticks. It doubles up to [`DOUBLINGS_MAX`] times.
    pub(super) fn tick(&mut self, shortest: u32) {
        if self.sent == self.confirmed {
            return;
        }
        self.elapsed = self.elapsed.saturating_add(1);
        let timeout = shortest.saturating_mul(1 << self.timeouts.min(DOUBLINGS_MAX));
        if self.elapsed >= timeout {
            self.sent = self.confirmed;
            self.is_probing = true;
            self.elapsed = 0;
            self.timeouts = self.timeouts.saturating_add(1);
        }
    }
}

/// Limits the backoff to 8 times the first timeout. With the default configuration, the longest timeout of a small
/// batch is then about three election timeouts.
const DOUBLINGS_MAX: u32 = 3;

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;

    fn send(window: &mut SendWindow, last: u64) -> Vec<u64> {
        core::iter::from_fn(|| window.next().filter(|next| *next <= last).inspect(|_| window.advance())).collect()
    }

    #[test]
    fn only_a_probe_is_repeated_and_the_timeout_doubles() {
        let mut window = SendWindow::starting_at(4);
        assert_eq!(send(&mut window, 6), [4, 5, 6]);
        let mut repeated = Vec::new();
        for tick in 1..=50 {
            window.tick(2);
            repeated.extend(send(&mut window, 6).into_iter().map(|number| (tick, number)));
        }
        assert_eq!(repeated, [(2, 4), (6, 4), (14, 4), (30, 4), (46, 4)]);
        window.confirm(4, 6);
        assert_eq!(send(&mut window, 6), [5, 6]);
    }

    #[test]
    fn confirmed_batches_are_not_repeated() {
        let mut window = SendWindow::starting_at(1);
        send(&mut window, 3);
        [2, 1, 9].into_iter().for_each(|number| window.confirm(number, 3));
        window.messages_lost();
        window.tick(100);
        assert_eq!(send(&mut window, 3), [3]);
        window.confirm(3, 3);
        window.tick(1);
        assert_eq!(send(&mut window, 5), [4, 5]);
    }
}
