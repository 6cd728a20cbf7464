//! The readers that have waited long for the state machine. Its next task lets all of them read first (fault P8).
//!
//! Each reader holds a sender of one channel. Nothing is sent: the channel closes when the last reader has dropped its sender.

use std::convert::Infallible;
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use crate::server::inbox::lock;

#[derive(Default)]
pub(crate) struct StarvingReaders(Mutex<Option<(Sender<Infallible>, Receiver<Infallible>)>>);

impl StarvingReaders {
    /// Adds a reader until the result is dropped.
    pub(crate) fn join(&self) -> Sender<Infallible> {
        lock(&self.0).get_or_insert_with(channel).0.clone()
    }

    /// Blocks until all readers have left. The timeout removes the rest, so a read that nobody polls delays only one task.
    pub(crate) fn wait(&self, timeout: Duration) {
        let Some((sender, receiver)) = lock(&self.0).take() else { return };
        drop(sender);
        let _ = receiver.recv_timeout(timeout);
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn p8_a_task_waits_for_the_last_starving_reader() {
        let starving = StarvingReaders::default();
        let readers: Mutex<Vec<_>> = Mutex::new((0..400).map(|_| starving.join()).collect());
        thread::scope(|scope| {
            scope.spawn(|| while lock(&readers).pop().is_some() {});
            starving.wait(Duration::from_secs(60));
            assert!(lock(&readers).is_empty());
        });
    }

    #[test]
    fn a_read_that_nobody_polls_delays_only_one_task() {
        let starving = StarvingReaders::default();
        let _reader = starving.join();
        starving.wait(Duration::ZERO);
        assert!(lock(&starving.0).is_none());
    }
}
