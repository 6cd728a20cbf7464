//! Shares the time of a state machine between its readers and its *tasks*, which apply committed commands. Neither may
//! starve the other, and no client may starve other clients (fault P8). `inbox/reads.rs` does the actual waiting.
//!
//! Most reads find the state unlocked, and run at once. A read waits here for one of two reasons:
//!
//! * A task applies commands. Tasks may follow each other without a gap. So once reads have waited for a while, the
//!   next task *pauses* for them, for about as long as the previous one took.
//! * It is a read of a remote client, and such reads have used up their *time slice*. Many clients share a thread, so
//!   their sockets must be served before the next slice begins.
//!
//! The waiting reads are ordered in *rounds*, with one read per client. So a client gains nothing from many concurrent
//! reads. They are woken in that order, in *waves*: the next wave begins once the previous one has run. A wave doubles
//! in size while the reads fit into the slice. So cheap reads need few wake-ups, and costly ones run one by one.
//!
//! A read that nobody polls holds up the others, and the tasks, for at most two ticks and one pause. The ticks
//! that a group gets together after a rest count as one.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// The reads of one thread that wait for one state machine. `W` wakes a read.
///
/// Invariant: after [`next_wave`](Self::next_wave), a read sleeps only while a task runs or another read is awake.
#[derive(Debug)]
pub(crate) struct ReadScheduler<W> {
    /// The reads that need a wake-up, in the order in which they get it.
    asleep: BTreeMap<Place, W>,
    /// The reads that will try again without a further wake-up.
    awake: BTreeSet<Place>,
    /// The clients that have a waiting read.
    clients: BTreeMap<u64, Client>,
    /// The round that is being served. It never decreases.
    round: u64,
    /// The number of reads that have ever joined. It orders the reads within a round.
    arrivals: u64,
    /// The most reads that the last wave could wake. It is unlimited until a slice has been used up.
    wave_size: usize,
    /// The time that the reads of the current slice have taken.
    slice_spent: Duration,
    /// Since when some read has been waiting, without a gap.
    waiting_since: Option<Instant>,
    task: Task,
    /// Determines the length of the next pause.
    last_task_duration: Duration,
}

/// The position of a read in the order. The read keeps it until it [leaves](ReadScheduler::leave).
///
/// Places compare by `round`, and then by `arrival`, which is unique.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    round: u64,
    arrival: u64,
    client: Option<u64>,
    since: Instant,
}

/// A client that has waiting reads.
#[derive(Debug, Default)]
struct Client {
    /// The number of its waiting reads; never 0.
    reads: usize,
    /// The round of its latest read.
    last_round: u64,
}

/// The state of the thread that applies commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Task {
    None,
    /// The next task waits, so that reads can run.
    Pausing {
        has_ticked: bool,
    },
    Running {
        since: Instant,
    },
}

// For readers.
impl<W> ReadScheduler<W> {
    /// Whether a read of a remote client may begin. It may pass the waiting reads: the first of them gets the start of
    /// each slice.
    pub(crate) fn has_time(&self) -> bool {
        self.slice_spent < SLICE
    }

    /// Counts a read of a remote client towards the slice.
    pub(crate) const fn count_read(&mut self, duration: Duration) {
        self.slice_spent = self.slice_spent.saturating_add(duration);
    }

    /// Adds a read that cannot run yet. It is awake. A read without a `client` counts as the only one of a new client.
    pub(crate) fn join(&mut self, client: Option<u64>, now: Instant) -> Place {
        // All rounds before that of the first waiting read are complete.
        self.round = self.round.max(self.first().map_or(0, |first| first.round));
        // Joining the current round would let a stream of new clients keep it from ending.
        let mut round = self.round + 1;
        if let Some(client) = client {
            let client = self.clients.entry(client).or_default();
            // A client has one read per round, so its further reads go to later rounds.
            round = round.max(client.last_round + 1);
            client.last_round = round;
            client.reads += 1;
        }

        self.arrivals += 1;
        let place = Place { round, arrival: self.arrivals, client, since: now };
        self.awake.insert(place);
        self.waiting_since.get_or_insert(now);
        place
    }

    /// Whether this read must let the other tasks of its thread run, and then [begin a slice](Self::begin_slice).
    pub(crate) fn is_due_to_begin_slice(&self, place: Place) -> bool {
        !self.has_time() && self.first() == Some(place)
    }

    /// Begins a new time slice, after the previous one was used up.
    pub(crate) const fn begin_slice(&mut self) {
        self.slice_spent = Duration::ZERO;
        // The reads are costly, or many. A large wave would mostly find the slice used up again.
        self.wave_size = 1;
    }

    /// Puts a read to sleep that has found the state locked, or the slice used up.
    pub(crate) fn sleep(&mut self, place: Place, waker: W) {
        self.awake.remove(&place);
        self.asleep.insert(place, waker);
        // A tick may have stopped counting this read, and cleared the time.
        self.waiting_since.get_or_insert(place.since);
    }

    /// Removes a read that has the lock of the state, or whose caller has given up.
    pub(crate) fn leave(&mut self, place: Place) {
        self.awake.remove(&place);
        self.asleep.remove(&place);
        if let Some(Entry::Occupied(mut client)) = place.client.map(|client| self.clients.entry(client)) {
            client.get_mut().reads -= 1;
            if client.get().reads == 0 {
                client.remove();
            }
        }
        self.note_if_empty();
    }

    /// Returns the reads to wake. Call it after each change.
    pub(crate) fn next_wave(&mut self) -> Vec<W> {
        // Each awake read causes another call when it leaves or sleeps, and a task does when it ends.
        let is_wave_running = !self.awake.is_empty();
        let is_task_running = matches!(self.task, Task::Running { .. });
        if self.asleep.is_empty() || is_wave_running || is_task_running {
            return Vec::new();
        }

        // Without time, only the first read has something to do: it begins the next slice.
        self.wave_size = if self.has_time() { self.wave_size.saturating_mul(2) } else { 1 };
        let mut wave = Vec::new();
        while wave.len() < self.wave_size
            && let Some((place, waker)) = self.asleep.pop_first()
        {
            self.awake.insert(place);
            wave.push(waker);
        }
        wave
    }

    /// Returns the earliest place of a waiting read, asleep or awake.
    fn first(&self) -> Option<Place> {
        let first_asleep = self.asleep.keys().next();
        let first_awake = self.awake.first();
        first_asleep.into_iter().chain(first_awake).min().copied()
    }

    /// Clears `waiting_since` if no read waits any more. That also ends the pause of a task.
    fn note_if_empty(&mut self) {
        if self.first().is_none() {
            self.waiting_since = None;
        }
    }
}

// For the tasks and the event loop.
impl<W> ReadScheduler<W> {
    /// Returns the longest time for which the next task pauses, if it must. The pause also ends once it is no longer
    /// [needed](Self::is_pause_needed).
    pub(crate) fn begin_pause(&mut self, now: Instant) -> Option<Duration> {
        let waiting_since = self.waiting_since?;
        if now.saturating_duration_since(waiting_since) < WAIT_MAX {
            return None;
        }
        self.task = Task::Pausing { has_ticked: false };
        // Reads get about as much time as the last task has taken, so both make progress.
        Some(self.last_task_duration.clamp(PAUSE_MIN, PAUSE_MAX))
    }

    /// Whether a task pauses, and reads still wait.
    pub(crate) fn is_pause_needed(&self) -> bool {
        matches!(self.task, Task::Pausing { .. }) && self.waiting_since.is_some()
    }

    pub(crate) fn begin_task(&mut self, now: Instant) {
        // A tick has left this until now. Otherwise a read that nobody polls would make each task pause.
        if self.task == (Task::Pausing { has_ticked: true }) {
            self.awake.clear();
            self.note_if_empty();
        }
        self.task = Task::Running { since: now };
    }

    pub(crate) fn end_task(&mut self, now: Instant) {
        if let Task::Running { since } = self.task {
            self.last_task_duration = now.saturating_duration_since(since);
        }
        self.task = Task::None;
    }

    /// Returns all sleeping reads, so that they check their timeouts. Stops waiting for those that are still awake,
    /// because their callers may not poll them. These keep their places.
    pub(crate) fn tick(&mut self) -> Vec<W> {
        // During a pause, the thread may still be working through a large wave. Giving up on those reads would end the
        // pause early.
        match &mut self.task {
            Task::Pausing { has_ticked } => *has_ticked = true,
            Task::None | Task::Running { .. } => self.awake.clear(),
        }
        let (mut places, wakers) = std::mem::take(&mut self.asleep).into_iter().unzip();
        self.awake.append(&mut places);
        self.note_if_empty();
        wakers
    }
}

impl<W> Default for ReadScheduler<W> {
    fn default() -> Self {
        Self {
            asleep: BTreeMap::new(),
            awake: BTreeSet::new(),
            clients: BTreeMap::new(),
            round: 0,
            arrivals: 0,
            wave_size: usize::MAX,
            slice_spent: Duration::ZERO,
            waiting_since: None,
            task: Task::None,
            last_task_duration: Duration::ZERO,
        }
    }
}

/// The time for reads of remote clients between two passes over the sockets. Thousands of small reads fit into it, so
/// these passes cost little.
const SLICE: Duration = Duration::from_millis(2);

/// A task pauses once reads have waited this long. Shorter waits are normal: the reads usually run in the gap between
/// two tasks.
const WAIT_MAX: Duration = Duration::from_millis(10);

/// The lower bound for the limit of a pause: long enough for the thread of a reader to wake up.
const PAUSE_MIN: Duration = Duration::from_millis(1);

/// The longest pause. It occupies a thread that all groups share, and delays the writes.
const PAUSE_MAX: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests;
