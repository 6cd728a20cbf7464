//! Decides where a host runs, and gives it its clock and its random numbers.
//!
//! A server has threads of its own, and the clocks of the system. A test can run the same code on *virtual time*
//! instead. All hosts are then tasks of the test's Tokio runtime, whose clock is paused: it jumps to the next timer
//! whenever no task has work. Work that would change threads gets a random delay, and all random numbers come from one
//! seed. So a test does not wait, and can be repeated.
//!
//! Virtual time has one thread, so nothing may block on other work there. Each place that would has a branch for it.

use std::future::poll_fn;
use std::panic::RefUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use rand::distr::{Distribution, StandardUniform};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use send_wrapper::SendWrapper;
use tokio::runtime::Handle;

/// The surroundings of a host.
#[derive(Clone, Debug, Default)]
pub(crate) enum Executor {
    #[default]
    Threads,
    Virtual(Arc<VirtualTime>),
}

/// The runtime and the random numbers that the hosts of one test share.
#[derive(Debug)]
pub(crate) struct VirtualTime {
    /// Has a paused clock, and therefore a single thread.
    runtime: Handle,
    start: Instant,
    rng: Mutex<ChaCha8Rng>,
}

// The public types that hold this one can cross `catch_unwind`, which the locks of `parking_lot` would prevent.
impl RefUnwindSafe for VirtualTime {}

impl Executor {
    pub(crate) const fn is_virtual(&self) -> bool {
        matches!(self, Self::Virtual(_))
    }

    /// Whether both have the real clock, or the paused clock of the same runtime.
    pub(crate) fn shares_clock(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Threads, Self::Threads) => true,
            (Self::Virtual(own), Self::Virtual(other)) => own.runtime.id() == other.runtime.id(),
            _ => false,
        }
    }

    /// Reads the monotonic clock. A host with threads has the real one, even if the caller's clock is paused.
    pub(crate) fn now(&self) -> Instant {
        match self {
            Self::Threads => Instant::now(),
            Self::Virtual(time) => time.now(),
        }
    }

    /// Reads the clock for deadlines and leader leases.
    pub(crate) fn uptime(&self) -> Duration {
        match self {
            Self::Threads => crate::system::uptime(),
            Self::Virtual(time) => time.elapsed(),
        }
    }

    /// Reads the wall clock.
    pub(crate) fn unix_time(&self) -> Duration {
        match self {
            Self::Threads => SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default(),
            Self::Virtual(time) => UNIX_TIME_AT_START + time.elapsed(),
        }
    }

    pub(crate) fn random<T>(&self) -> T
    where
        StandardUniform: Distribution<T>,
    {
        match self {
            Self::Threads => rand::random(),
            Self::Virtual(time) => time.draw(|rng| rng.random()),
        }
    }
}

impl VirtualTime {
    /// Uses the Tokio runtime of the caller. Returns `None` unless its clock is paused.
    pub(crate) fn new(seed: u64) -> Option<Arc<Self>> {
        let runtime = Handle::try_current().ok()?;
        // Tokio has no method that tells whether the clock is paused. A running one advances during any sleep.
        let start = tokio::time::Instant::now();
        std::thread::sleep(Duration::from_micros(1));
        if !start.elapsed().is_zero() {
            return None;
        }
        Some(Arc::new(Self { runtime, start: start.into_std(), rng: Mutex::new(ChaCha8Rng::seed_from_u64(seed)) }))
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.now() - self.start
    }

    /// Runs a task in place of a thread. As on a thread, its future need not be `Send`.
    pub(crate) fn spawn<F: Future<Output = ()> + 'static>(&self, task: impl FnOnce() -> F + Send + 'static) {
        self.runtime.spawn(async move {
            // Tokio demands `Send`, although this runtime never moves a task. `spawn_local` does not, but each test
            // would need a `LocalSet` for it.
            let mut task = SendWrapper::new(Box::pin(task()));
            poll_fn(move |context| task.as_mut().poll(context)).await;
        });
    }

    /// Runs `work` after a random delay, which stands for a network, a disk or another thread. Later work may overtake
    /// it.
    pub(crate) fn after_delay(&self, work: impl FnOnce() + Send + 'static) {
        let delay_ms = self.draw(|rng| {
            let is_long = rng.random_ratio(1, LONG_DELAY_EVERY);
            rng.random_range(0..=if is_long { LONG_DELAY_MS_MAX } else { DELAY_MS_MAX })
        });
        self.runtime.spawn(async move {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            work();
        });
    }

    fn now(&self) -> Instant {
        // A handle may be used on a thread outside of the runtime, where Tokio would read the real clock.
        let _runtime = self.runtime.enter();
        tokio::time::Instant::now().into_std()
    }

    fn draw<T>(&self, draw: impl FnOnce(&mut ChaCha8Rng) -> T) -> T {
        draw(&mut self.rng.lock())
    }
}

/// 1 January 2025. The real date would enter the log, and make each run differ.
const UNIX_TIME_AT_START: Duration = Duration::from_secs(1_735_689_600);

/// Limits the usual delay. Tokio's timers count whole milliseconds, and three values are enough to reorder work.
const DELAY_MS_MAX: u64 = 2;

/// Limits a long delay. With the default options it spans three ticks, but causes no election.
const LONG_DELAY_MS_MAX: u64 = 60;

/// One in this number of delays is long. A write has about ten delays, so most writes meet none.
const LONG_DELAY_EVERY: u32 = 256;
