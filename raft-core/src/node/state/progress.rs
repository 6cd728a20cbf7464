//! The leader's view of one follower: `nextIndex` and `matchIndex` of Figure 2, and flow control.
//!
//! The leader has one `Progress` per follower. It records each message that the leader sends and each response, and
//! determines what the leader may send next (`replication.rs`, `install_snapshot.rs`). An *append* is an
//! `AppendEntries` request. It is *in flight* until the follower acknowledges it.
//!
//! A follower is in one of three states:
//!
//! ```text
//!             the follower accepts an append
//!   Probe ─────────────────────────────────────> Replicate
//!     ^  one append per round trip                   │  up to `max_inflight` appends at once
//!     └──────────────────────────────────────────────┘
//!             an append is rejected, or messages are lost
//!
//!   Probe or Replicate ── the next entry is compacted ──> Snapshot ── the snapshot is installed ──> Replicate
//!                                                         a window of chunks (`chunk_window.rs`)
//! ```
//!
//! A rejection makes the leader send all appends in flight again. On a network that loses or reorders messages, a large
//! window would therefore waste bandwidth. As in TCP, a rejection limits the window to half of the appends in flight,
//! and each acknowledgement adds one.
//!
//! Invariants: `match_index < next_index`. `match_index` never decreases, unless the follower has lost its
//! disk, or reports that it has lost entries. Appends in flight end after `match_index` and before `next_index`.

use alloc::collections::VecDeque;

use crate::node::state::chunk_window::ChunkWindow;
use crate::types::config::Config;
use crate::types::message::InstallSnapshotResponse;
use crate::types::{Incarnation, LogIndex};

/// Replication state of one follower.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Progress {
    /// Highest entry that the follower is known to have on disk.
    match_index: LogIndex,
    /// Next entry to send.
    next_index: LogIndex,
    state: ProgressState,
    /// Nothing is sent until the follower responds.
    paused: bool,
    /// Last index and size of each append in flight, ascending.
    in_flight: VecDeque<(LogIndex, usize)>,
    /// The sum of the sizes in `in_flight`.
    in_flight_bytes: usize,
    /// Limits the number of appends in flight after a rejection. `Config::max_inflight` applies too.
    congestion_window: usize,
    /// The highest commit index that a message has carried to the follower.
    announced_commit: LogIndex,
    /// Clients of the follower wait until it applies this entry: it has forwarded their writes, or their reads need it.
    pub(crate) awaited_commit: LogIndex,
    /// Whether clients of the follower wait for each commit. The leader assumes so until the first heartbeat is
    /// answered.
    pub(crate) is_watched: bool,
    /// The transfer of the latest snapshot.
    chunks: ChunkWindow,
    /// Tick at which a chunk was last sent or confirmed.
    last_chunk: u64,
    /// Tick at which the transfer of a snapshot, or of the entries after it, last made progress.
    last_progress: u64,
    /// Tick at which the follower last reported that a part of a large message has arrived (`slow_link.rs`).
    last_arrival: Option<u64>,
    /// After a snapshot, the follower goes through catch-up rounds (dissertation §4.2.1). This is the last entry of the
    /// current round, and its number of entries. `None` once the follower has caught up, or a round is not shorter than
    /// the one before.
    catch_up_round: Option<(LogIndex, u64)>,
    /// Whether the last chunk of the latest snapshot was sent. The follower then restores the snapshot, which may take
    /// long. The flag stays set after the installation, while the follower needs the entries that follow (`needs_log`).
    is_snapshot_sent: bool,
    /// Number of snapshots that were sent completely and did not help: the follower rejected them, or needed another
    /// one. An installation resets it.
    failed_snapshots: u32,
    /// Tick before which no snapshot is sent, because the follower has rejected one (fault S8). 0 if it has rejected
    /// none since its last installation.
    snapshot_retry: u64,
    /// Tick of the last sign of life, which decides whether the leader still has a quorum. Initially that of the
    /// election, so that a new leader gives each follower an election timeout.
    pub(crate) last_active: u64,
    /// Tick of the last response. `None` if there was none.
    pub(crate) last_response: Option<u64>,
    /// Whether the follower has responded, and no messages were lost since.
    is_reachable: bool,
    /// Highest heartbeat round that the follower has confirmed.
    pub(crate) confirmed_round: u64,
    /// Tick at which the latest confirmed heartbeat was sent. Leases are measured from here.
    pub(crate) lease_start: Option<u64>,
    /// The follower has reported that its log differs from the leader's where the terms agree.
    pub(crate) diverged: bool,
    /// The disk that responds as this follower; unknown before its first response.
    incarnation: Incarnation,
    /// Whether that disk is silent, and an empty one responds under the follower's id.
    has_lost_disk: bool,
    /// The latest challenge of that disk. `None` until another disk uses the follower's id.
    pub(crate) challenge: Option<Challenge>,
}

/// A heartbeat round that a follower must confirm, to show that its responses are not all from the past.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Challenge {
    pub(crate) round: u64,
    /// Tick at which the round began.
    pub(crate) since: u64,
}

/// How the leader sends entries to a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ProgressState {
    /// The leader searches for the last entry on which both logs agree, one append at a time.
    Probe,
    /// The logs agree, and appends are pipelined.
    Replicate,
    /// The follower needs compacted entries and receives a snapshot (§7).
    Snapshot {
        /// Last entry that the snapshot covers.
        index: LogIndex,
    },
}

impl Progress {
    /// A follower whose log is unknown. Figure 2: `nextIndex` is "initialized to leader last log index + 1".
    pub(crate) const fn new(next_index: LogIndex, now: u64) -> Self {
        Self {
            match_index: LogIndex(0),
            next_index,
            state: ProgressState::Probe,
            paused: false,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            congestion_window: usize::MAX,
            announced_commit: LogIndex(0),
            awaited_commit: LogIndex(0),
            is_watched: true,
            chunks: ChunkWindow::at(0),
            last_chunk: 0,
            last_progress: 0,
            last_arrival: None,
            catch_up_round: None,
            is_snapshot_sent: false,
            failed_snapshots: 0,
            snapshot_retry: 0,
            last_active: now,
            last_response: None,
            is_reachable: false,
            confirmed_round: 0,
            lease_start: None,
            diverged: false,
            incarnation: Incarnation::UNKNOWN,
            has_lost_disk: false,
            challenge: None,
        }
    }

    /// Highest entry that the follower is known to have on disk.
    #[must_use]
    pub const fn match_index(&self) -> LogIndex {
        self.match_index
    }

    /// Like [`match_index`](Self::match_index), but `None` if that is 0 only because the follower has not responded.
    #[must_use]
    pub fn known_match_index(&self) -> Option<LogIndex> {
        let is_known = self.match_index > LogIndex(0) || self.is_reachable;
        if is_known { Some(self.match_index) } else { None }
    }

    /// Next entry to send.
    #[must_use]
    pub const fn next_index(&self) -> LogIndex {
        self.next_index
    }

    /// How entries are sent.
    #[must_use]
    pub const fn state(&self) -> ProgressState {
        self.state
    }

    /// Number of appends without a response.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Size of the entries in these appends, in bytes.
    #[must_use]
    pub const fn in_flight_bytes(&self) -> usize {
        self.in_flight_bytes
    }

    /// Whether nothing is sent until the follower responds.
    #[must_use]
    #[doc(hidden)]
    pub fn is_paused(&self, config: &Config) -> bool {
        self.paused || self.is_window_full(config)
    }

    /// Whether the limits for appends in flight are reached.
    pub(crate) fn is_window_full(&self, config: &Config) -> bool {
        let window = config.max_inflight.min(self.congestion_window);
        self.state == ProgressState::Replicate
            && (self.in_flight.len() >= window || self.in_flight_bytes >= config.max_inflight_bytes)
    }

    /// Whether the follower's disk is silent, and an empty one responds under its id (fault M10).
    #[must_use]
    pub const fn has_lost_disk(&self) -> bool {
        self.has_lost_disk
    }

    /// The disk that responds as this follower; unknown before its first response.
    pub(crate) const fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// Whether the follower has rejected the last snapshot that was sent to it.
    pub(crate) const fn rejects_snapshots(&self) -> bool {
        self.snapshot_retry > 0 && matches!(self.state, ProgressState::Snapshot { .. })
    }

    /// Whether the follower has responded within the last `ticks`.
    pub(crate) fn has_responded_within(&self, ticks: u32, now: u64) -> bool {
        self.is_reachable && self.last_response.is_some_and(|at| now.saturating_sub(at) < u64::from(ticks))
    }

    /// Returns the challenge, unless the follower has confirmed its round.
    pub(crate) fn unconfirmed_challenge(&self) -> Option<Challenge> {
        self.challenge.filter(|challenge| self.confirmed_round < challenge.round)
    }

    /// Records a response from the follower's own disk, which is `incarnation`.
    pub(crate) const fn record_response(&mut self, incarnation: Incarnation, now: u64) {
        self.incarnation = incarnation;
        self.has_lost_disk = false;
        self.last_active = now;
        self.last_response = Some(now);
        self.is_reachable = true;
    }

    /// Forgets the acknowledgements of a disk that is lost. Should it return after all, the leader probes it from the
    /// entry `next`.
    pub(crate) fn disk_lost(&mut self, next: LogIndex) {
        // The challenge is kept, because more late responses of this disk may follow.
        let Self { incarnation, challenge, last_active, last_response, .. } = *self;
        *self = Self { incarnation, challenge, last_response, has_lost_disk: true, ..Self::new(next, last_active) };
    }

    /// Records that the follower has lost the entries after `last`, although it had acknowledged them. Returns `false`
    /// for an outdated response.
    pub(crate) fn entries_lost(&mut self, last: LogIndex, now: u64) -> bool {
        if last >= self.match_index {
            return false;
        }
        let Self { incarnation, challenge, .. } = *self;
        *self = Self {
            incarnation,
            challenge,
            last_response: Some(now),
            is_reachable: true,
            ..Self::new(last.next(), now)
        };
        true
    }

    /// Records an append whose last entry is `last`. An empty append has `last == next_index - 1`.
    pub(crate) fn sent(&mut self, last: LogIndex, bytes: usize) {
        match self.state {
            // The next probe depends on the response to this one.
            ProgressState::Probe => self.paused = true,
            // Pipelining: assume that the append arrives, and continue after it.
            ProgressState::Replicate if last >= self.next_index => {
                self.in_flight.push_back((last, bytes));
                self.in_flight_bytes = self.in_flight_bytes.saturating_add(bytes);
                self.next_index = last.next();
            }
            // An empty append does not count towards the window.
            ProgressState::Replicate | ProgressState::Snapshot { .. } => {}
        }
    }

    /// Records a message that lets the follower commit the entries up to `index`.
    pub(crate) fn commit_sent(&mut self, index: LogIndex) {
        self.announced_commit = self.announced_commit.max(index);
    }

    /// Whether a heartbeat would let the follower commit more entries than the messages so far.
    pub(crate) fn lacks_commit(&self, commit_index: LogIndex) -> bool {
        self.announced_commit < commit_index.min(self.match_index)
    }

    /// Like [`lacks_commit`](Self::lacks_commit), for an append that follows those in flight.
    pub(crate) fn lacks_commit_of_sent(&self, commit_index: LogIndex) -> bool {
        self.state == ProgressState::Replicate && self.announced_commit < commit_index.min(self.next_index.prev())
    }

    /// Whether the follower waits for the commit of entries that its writes or reads need.
    pub(crate) fn awaits_commit(&self) -> bool {
        self.announced_commit < self.awaited_commit
    }

    /// Records that the follower's log agrees with the leader's up to `index`. `compacted` is the last entry that the
    /// leader's log no longer has. Returns `false` for an outdated response.
    pub(crate) fn accepted(&mut self, index: LogIndex, compacted: LogIndex) -> bool {
        let is_new = index > self.match_index;
        let starts_replicating = match self.state {
            // A probe also succeeds if it only confirms `match_index`, as after lost messages.
            ProgressState::Probe => index >= self.match_index,
            ProgressState::Replicate => false,
            // A snapshot transfer ends as soon as the log can continue, even if the follower got the entries in another
            // way.
            ProgressState::Snapshot { .. } => index >= self.match_index && index >= compacted,
        };
        if !is_new && !starts_replicating {
            return false;
        }

        self.match_index = index;
        self.next_index = self.next_index.max(index.next());
        self.diverged = false;
        self.congestion_window = self.congestion_window.saturating_add(1);

        if starts_replicating {
            if matches!(self.state, ProgressState::Snapshot { .. }) {
                self.failed_snapshots = 0;
                self.snapshot_retry = 0;
                self.last_progress = self.last_active;
                // The first catch-up round is empty, and counts as the longest, so the next acknowledgement starts a
                // real one.
                self.catch_up_round = Some((index, u64::MAX));
                self.chunks.rewind();
            }
            self.state = ProgressState::Replicate;
            self.next_index = index.next();
        }

        // The response ends a pause, except during a snapshot transfer, where the window of chunks decides.
        self.paused &= matches!(self.state, ProgressState::Snapshot { .. });
        // An acknowledgement also covers all earlier appends.
        while let Some((_, bytes)) = self.in_flight.pop_front_if(|(last, _)| *last <= index) {
            self.in_flight_bytes = self.in_flight_bytes.saturating_sub(bytes);
        }
        true
    }

    /// Records the progress of a follower that catches up after a snapshot, and starts the next catch-up round if it
    /// has finished one. Call this after `match_index` has increased. `last` is the end of the leader's log.
    ///
    /// The catch-up rounds get shorter if the link is faster than the writes. As long as they do, the follower counts
    /// as making progress, and the leader keeps its log for it (`needs_log`, fault S14).
    pub(crate) fn continue_catch_up(&mut self, last: LogIndex, now: u64) {
        let Some((end, entries)) = self.catch_up_round else { return };
        self.last_progress = now;
        if self.match_index >= end {
            let lag = last.0.saturating_sub(self.match_index.0);
            let is_shorter_round = (1..entries).contains(&lag);
            self.catch_up_round = if is_shorter_round { Some((last, lag)) } else { None };
        }
    }

    /// Records that a part of a large message has reached the follower.
    pub(crate) fn data_arrives(&mut self, now: u64) {
        self.last_arrival = Some(now);
        if self.catch_up_round.is_some() || matches!(self.state, ProgressState::Snapshot { .. }) {
            self.last_progress = now;
        }
    }

    /// Whether a part of a large message has reached the follower within the last `ticks`.
    pub(crate) fn is_receiving(&self, ticks: u32, now: u64) -> bool {
        self.last_arrival.is_some_and(|at| now.saturating_sub(at) < u64::from(ticks))
    }

    /// Records that the follower has no matching entry at `prev_log_index`. The logs may agree up to `hint`. Returns
    /// `false` for an outdated rejection, which must not undo later progress (fault L6).
    pub(crate) fn rejected(&mut self, prev_log_index: LogIndex, hint: LogIndex) -> bool {
        let next = match self.state {
            // The follower has acknowledged that entry since.
            _ if prev_log_index <= self.match_index => return false,
            // An earlier append was lost or overtaken. Continue after the last acknowledged entry, with a smaller
            // window.
            ProgressState::Replicate => {
                self.congestion_window = (self.in_flight.len() / 2).max(CONGESTION_WINDOW_MIN);
                self.match_index.next()
            }
            // The current probe has failed. Go back to the hint, and by at least one entry.
            ProgressState::Probe if prev_log_index == self.next_index.prev() => prev_log_index.min(hint.next()),
            // The rejection belongs to an earlier probe, or to an append from before the snapshot transfer.
            ProgressState::Probe | ProgressState::Snapshot { .. } => return false,
        };
        self.probe_from(next);
        true
    }

    /// Records that messages to the follower were lost. The leader probes its log before it sends more.
    pub(crate) fn on_unreachable(&mut self) {
        self.is_reachable = false;
        if self.state == ProgressState::Replicate {
            self.probe_from(self.match_index.next());
        }
    }

    /// Stops sending until the next heartbeat response.
    pub(crate) fn pause(&mut self) {
        self.paused = true;
    }

    /// Resumes sending after a heartbeat response. An append or chunk without a response may have been lost. A chunk is
    /// large, so it is sent again only after `ticks` in which no part of it has arrived.
    pub(crate) fn resume(&mut self, now: u64, ticks: u32) {
        let is_sending_snapshot = matches!(self.state, ProgressState::Snapshot { .. });
        let is_recent = now.saturating_sub(self.last_chunk) < u64::from(ticks) || self.is_receiving(ticks, now);
        self.paused &= is_sending_snapshot && is_recent;
        if is_sending_snapshot && !is_recent {
            self.chunks.rewind();
        }
    }

    /// Starts to send the snapshot that ends at `index`, unless that is already in progress.
    pub(crate) fn start_snapshot(&mut self, index: LogIndex, now: u64) {
        if self.state != (ProgressState::Snapshot { index }) {
            mark!(SnapshotSent);
            // The previous snapshot was sent completely, and the follower still needs another one.
            if self.is_snapshot_sent {
                self.is_snapshot_sent = false;
                self.failed_snapshots = self.failed_snapshots.saturating_add(1);
            }
            self.state = ProgressState::Snapshot { index };
            self.paused = false;
            self.clear_in_flight();
            self.restart_snapshot();
            self.catch_up_round = None;
            self.last_progress = now;
        }
    }

    /// Records that the follower cannot restore the snapshot that ends at `index`. It is sent again after `ticks`, with
    /// exponential backoff. Returns `false` for an outdated response.
    pub(crate) fn snapshot_rejected(&mut self, index: LogIndex, now: u64, ticks: u32) -> bool {
        let is_expected = self.is_snapshot_sent && self.state == (ProgressState::Snapshot { index });
        if is_expected {
            self.is_snapshot_sent = false;
            self.restart_snapshot();
            self.snapshot_retry = now.saturating_add(doubled(ticks, self.failed_snapshots));
            self.failed_snapshots = self.failed_snapshots.saturating_add(1);
        }
        is_expected
    }

    /// Whether the next snapshot must wait, because the follower has rejected the previous one.
    pub(crate) const fn must_delay_snapshot(&self, now: u64) -> bool {
        now < self.snapshot_retry
    }

    /// The number of bytes of the snapshot that the follower has, while it receives one.
    #[must_use]
    pub const fn snapshot_offset(&self) -> u64 {
        self.chunks.confirmed()
    }

    pub(crate) const fn chunks(&self) -> &ChunkWindow {
        &self.chunks
    }

    /// Makes the first chunk of the snapshot the next one to send.
    pub(crate) fn restart_snapshot(&mut self) {
        self.chunks = ChunkWindow::at(0);
    }

    /// Records that the next chunk was sent.
    pub(crate) fn chunk_sent(&mut self, now: u64, bytes: usize, is_last: bool, config: &Config) {
        self.chunks.sent(bytes, is_last);
        self.paused = self.chunks.is_full(config);
        self.last_chunk = now;
        self.is_snapshot_sent = is_last;
    }

    /// Records the response to a chunk. Returns `false` for an outdated response.
    pub(crate) fn chunk_received(&mut self, response: InstallSnapshotResponse, now: u64, config: &Config) -> bool {
        let InstallSnapshotResponse { last_included_index: index, offset, next_offset } = response;
        let is_new =
            self.state == (ProgressState::Snapshot { index }) && self.chunks.received(offset, next_offset, now, config);
        if is_new {
            self.paused = self.chunks.is_full(config);
            self.last_chunk = now;
            self.last_progress = now;
        }
        is_new
    }

    /// Whether log compaction must wait for this follower: it receives a snapshot, and has made progress within the
    /// last `ticks`. Once it has a part of the snapshot, it gets more time, so that a new connection does not restart
    /// the transfer (fault S14).
    ///
    /// Restoring the snapshot takes time too. The follower then needs the entries after it, up to `commit_index`.
    /// Without them it would need one snapshot after the other (fault S9). Its time doubles with each snapshot that did
    /// not help.
    pub(crate) fn needs_log(&self, commit_index: LogIndex, now: u64, ticks: u32) -> bool {
        /// In multiples of `ticks`, the election timeout: about 5 s by default. A higher value lets the log grow for
        /// longer if the follower has failed.
        const RESTORE_TIMEOUTS: u32 = 16;

        let is_receiving = matches!(self.state, ProgressState::Snapshot { .. });
        let is_catching_up = self.is_snapshot_sent && self.match_index < commit_index;
        let time_limit = if self.is_snapshot_sent || self.snapshot_offset() > 0 {
            doubled(ticks.saturating_mul(RESTORE_TIMEOUTS), self.failed_snapshots)
        } else {
            u64::from(ticks)
        };
        let makes_progress = now.saturating_sub(self.last_progress) < time_limit;

        // A follower that has rejected its snapshot must not keep the leader from compacting (fault S8).
        (is_receiving || is_catching_up) && !self.must_delay_snapshot(now) && makes_progress
    }

    /// Checks the invariant of the appends in flight.
    #[cfg(debug_assertions)]
    pub(crate) fn is_in_flight_consistent(&self) -> bool {
        let ends = self.in_flight.iter().map(|(last, _)| *last);
        let is_between = ends.clone().all(|last| self.match_index < last && last < self.next_index);
        let bytes = self.in_flight.iter().map(|(_, bytes)| *bytes).fold(0, usize::saturating_add);
        is_between && ends.is_sorted() && bytes == self.in_flight_bytes
    }

    /// Enters the state `Probe` at the entry `next`, but never at an acknowledged one. The appends in flight count as
    /// lost.
    fn probe_from(&mut self, next: LogIndex) {
        self.state = ProgressState::Probe;
        self.next_index = next.max(self.match_index.next());
        self.paused = false;
        self.clear_in_flight();
    }

    fn clear_in_flight(&mut self) {
        self.in_flight.clear();
        self.in_flight_bytes = 0;
    }
}

/// Returns `ticks * 2^times`, with at most ten doublings. For the default election timeout, that is about 5 minutes.
fn doubled(ticks: u32, times: u32) -> u64 {
    u64::from(ticks) << times.min(10)
}

/// The smallest congestion window, in appends. It is above 1, so that appends are still pipelined after many
/// rejections.
const CONGESTION_WINDOW_MIN: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;

    /// A window of two appends or 300 bytes.
    fn window() -> Config {
        Config { max_inflight: 2, max_inflight_bytes: 300, ..Config::new(crate::types::NodeId(1)) }
    }

    fn replicating(match_index: u64) -> Progress {
        let mut progress = Progress::new(LogIndex(match_index + 1), 0);
        assert!(progress.accepted(LogIndex(match_index), LogIndex(0)));
        progress
    }

    #[test]
    fn a_probe_waits_for_the_response() {
        let mut progress = Progress::new(LogIndex(5), 0);
        assert!(!progress.is_paused(&window()));
        progress.sent(LogIndex(9), 100);
        assert!(progress.is_paused(&window()));
        assert_eq!(progress.next_index(), LogIndex(5));
        assert!(progress.accepted(LogIndex(9), LogIndex(0)));
        assert_eq!((progress.state(), progress.next_index()), (ProgressState::Replicate, LogIndex(10)));
        assert!(!progress.is_paused(&window()));
    }

    #[test]
    fn appends_are_pipelined_up_to_the_window() {
        let mut progress = replicating(4);
        progress.sent(LogIndex(5), 100);
        progress.sent(LogIndex(7), 100);
        assert!(progress.is_paused(&window()));
        assert_eq!(progress.next_index(), LogIndex(8));
        assert!(progress.accepted(LogIndex(5), LogIndex(0)));
        assert_eq!(progress.in_flight(), 1);
        assert!(!progress.is_paused(&window()));
    }

    #[test]
    fn the_window_also_limits_bytes() {
        let mut progress = replicating(4);
        progress.sent(LogIndex(5), 299);
        assert_eq!((progress.in_flight_bytes(), progress.is_paused(&window())), (299, false));
        assert!(progress.accepted(LogIndex(5), LogIndex(0)));
        progress.sent(LogIndex(9), 300);
        assert_eq!((progress.in_flight(), progress.in_flight_bytes(), progress.is_paused(&window())), (1, 300, true));
        assert!(progress.accepted(LogIndex(8), LogIndex(0)), "a part of the append");
        assert_eq!(progress.in_flight_bytes(), 300);
        assert!(progress.accepted(LogIndex(9), LogIndex(0)));
        assert_eq!((progress.in_flight_bytes(), progress.is_paused(&window())), (0, false));
        progress.sent(LogIndex(10), 7);
        progress.on_unreachable();
        assert_eq!(progress.in_flight_bytes(), 0);
    }

    #[test]
    fn l6_an_outdated_rejection_changes_nothing() {
        let mut progress = replicating(4);
        progress.sent(LogIndex(6), 100);
        assert!(!progress.rejected(LogIndex(4), LogIndex(1)), "entry 4 is matched, so the rejection is older");
        assert_eq!(progress.next_index(), LogIndex(7));
        assert!(progress.rejected(LogIndex(6), LogIndex(1)));
        assert_eq!((progress.state(), progress.next_index()), (ProgressState::Probe, LogIndex(5)));
        assert!(!progress.rejected(LogIndex(6), LogIndex(0)), "the rejection belongs to an earlier request");
        assert_eq!(progress.next_index(), LogIndex(5));
    }

    #[test]
    fn a_probe_stays_above_the_match_index() {
        let mut progress = replicating(4);
        progress.on_unreachable();
        assert!(!progress.rejected(LogIndex(4), LogIndex(0)));
        assert_eq!(progress.next_index(), LogIndex(5));
    }

    #[test]
    fn an_outdated_acknowledgement_is_ignored() {
        let mut progress = replicating(4);
        assert!(!progress.accepted(LogIndex(3), LogIndex(0)));
        assert!(!progress.accepted(LogIndex(4), LogIndex(0)));
        assert_eq!(progress.match_index(), LogIndex(4));
    }

    #[test]
    fn a_probe_ends_when_the_match_index_is_acknowledged() {
        let mut progress = replicating(4);
        progress.on_unreachable();
        progress.sent(LogIndex(4), 100);
        assert!(!progress.accepted(LogIndex(3), LogIndex(0)));
        assert!(progress.is_paused(&window()));
        assert!(progress.accepted(LogIndex(4), LogIndex(0)));
        assert_eq!((progress.state(), progress.next_index()), (ProgressState::Replicate, LogIndex(5)));
        assert!(!progress.is_paused(&window()));
    }

    #[test]
    fn an_acknowledgement_never_decreases_the_next_index() {
        let mut progress = replicating(4);
        progress.sent(LogIndex(9), 100);
        progress.pause();
        progress.diverged = true;
        assert!(progress.accepted(LogIndex(6), LogIndex(0)));
        assert_eq!((progress.match_index(), progress.next_index()), (LogIndex(6), LogIndex(10)));
        assert_eq!(progress.in_flight(), 1, "the append of 9 is still in flight");
        assert!(!progress.is_paused(&window()) && !progress.diverged);
        assert!(
            progress.accepted(LogIndex(12), LogIndex(0)),
            "the follower may also have entries from an earlier leader"
        );
        assert_eq!((progress.next_index(), progress.in_flight()), (LogIndex(13), 0));
    }

    #[test]
    fn an_empty_append_does_not_count_towards_the_window() {
        let mut progress = replicating(4);
        progress.sent(LogIndex(4), 100);
        assert_eq!((progress.next_index(), progress.in_flight()), (LogIndex(5), 0));
    }

    #[test]
    fn the_window_is_full_only_while_appends_are_in_flight() {
        let mut progress = replicating(4);
        progress.sent(LogIndex(5), 100);
        assert!(!progress.is_window_full(&window()));
        progress.sent(LogIndex(6), 100);
        assert!(progress.is_window_full(&window()));
        progress.on_unreachable();
        assert!(!progress.is_window_full(&window()));
        let none = Config { max_inflight: 0, ..window() };
        assert!(!progress.is_window_full(&none) && !progress.is_paused(&none), "a probe has no window");
    }

    #[test]
    fn a_heartbeat_response_ends_a_pause() {
        let mut progress = replicating(4);
        progress.pause();
        assert!(progress.is_paused(&window()));
        progress.resume(9, 6);
        assert!(!progress.is_paused(&window()));
    }

    #[test]
    fn a_probe_continues_after_lost_messages() {
        let mut progress = Progress::new(LogIndex(5), 0);
        progress.sent(LogIndex(4), 100);
        progress.on_unreachable();
        assert!(progress.is_paused(&window()));
        assert_eq!(progress.next_index(), LogIndex(5));
    }

    #[test]
    fn a_rejected_probe_continues_at_the_hint() {
        let mut progress = Progress::new(LogIndex(9), 0);
        progress.sent(LogIndex(8), 100);
        assert!(!progress.rejected(LogIndex(7), LogIndex(3)), "the probe was at 8");
        assert!(progress.is_paused(&window()));
        assert!(progress.rejected(LogIndex(8), LogIndex(3)));
        assert_eq!(progress.next_index(), LogIndex(4));
        assert!(!progress.is_paused(&window()));
        assert!(progress.rejected(LogIndex(3), LogIndex(7)), "never after the rejected index");
        assert_eq!(progress.next_index(), LogIndex(3));
    }

    #[test]
    fn a_rejection_clears_the_window() {
        let mut progress = replicating(4);
        progress.sent(LogIndex(6), 100);
        progress.sent(LogIndex(8), 100);
        assert!(progress.rejected(LogIndex(6), LogIndex(5)));
        assert_eq!((progress.state(), progress.next_index()), (ProgressState::Probe, LogIndex(5)));
        assert_eq!(progress.in_flight(), 0);
    }

    #[test]
    fn a_rejection_halves_the_window_and_acknowledgements_restore_it() {
        let config = Config { max_inflight: 16, ..window() };
        let mut progress = replicating(4);
        let windows = [false, true, true, true, false, false].map(|is_rejected| {
            assert!(!is_rejected || progress.rejected(progress.next_index().prev(), LogIndex(0)));
            assert!(progress.accepted(progress.match_index().next(), LogIndex(0)));
            while !progress.is_paused(&config) {
                progress.sent(progress.next_index(), 1);
            }
            progress.in_flight()
        });
        assert_eq!(windows, [16, 9, 5, 5, 6, 7]);
    }

    /// A follower with match index 4 that receives the snapshot of entry 9. Its first chunk was sent at tick 20.
    fn receiving_a_snapshot() -> Progress {
        let mut progress = replicating(4);
        progress.sent(LogIndex(6), 100);
        progress.start_snapshot(LogIndex(9), 20);
        assert_eq!((progress.state(), progress.snapshot_offset()), (ProgressState::Snapshot { index: LogIndex(9) }, 0));
        assert_eq!((progress.in_flight(), progress.in_flight_bytes()), (0, 0));
        assert!(!progress.is_paused(&window()));
        progress.chunk_sent(20, 64, false, &window());
        assert!(progress.is_paused(&window()));
        progress
    }

    fn response(index: u64, offset: u64, next_offset: u64) -> InstallSnapshotResponse {
        InstallSnapshotResponse { last_included_index: LogIndex(index), offset, next_offset }
    }

    #[test]
    fn the_next_chunk_is_sent_after_the_response() {
        let mut progress = receiving_a_snapshot();
        assert!(!progress.chunk_received(response(8, 0, 64), 20, &window()), "another snapshot");
        assert!(!progress.chunk_received(response(9, 0, 0), 20, &window()), "no new bytes");
        assert!(!progress.chunk_received(response(9, 32, 64), 20, &window()), "no such chunk was sent");
        assert_eq!((progress.snapshot_offset(), progress.is_paused(&window())), (0, true));
        assert!(progress.needs_log(LogIndex(4), 29, 10));
        assert!(!progress.needs_log(LogIndex(4), 30, 10), "ten ticks without progress");
        assert!(progress.chunk_received(response(9, 0, 64), 25, &window()));
        assert!(progress.needs_log(LogIndex(4), 184, 10));
        assert!(!progress.needs_log(LogIndex(4), 185, 10), "16 timeouts without progress");
        assert_eq!((progress.snapshot_offset(), progress.is_paused(&window())), (64, false));
        progress.chunk_sent(25, 64, false, &window());
        progress.start_snapshot(LogIndex(9), 20);
        assert_eq!(
            (progress.snapshot_offset(), progress.is_paused(&window())),
            (64, true),
            "the transfer is already in progress"
        );
        progress.start_snapshot(LogIndex(12), 30);
        assert_eq!((progress.snapshot_offset(), progress.is_paused(&window())), (0, false));
        assert!(progress.needs_log(LogIndex(4), 39, 10), "a new transfer");
        assert!(progress.accepted(LogIndex(12), LogIndex(12)));
        assert!(!progress.needs_log(LogIndex(4), 39, 10), "the transfer is complete");
    }

    #[test]
    fn m10_the_acknowledgements_of_a_lost_disk_do_not_count() {
        let mut progress = replicating(4);
        progress.record_response(Incarnation(1), 20);
        progress.disk_lost(LogIndex(9));
        assert!(progress.has_lost_disk() && !progress.has_responded_within(15, 21));
        assert_eq!((progress.match_index(), progress.incarnation()), (LogIndex(0), Incarnation(1)));
        progress.record_response(Incarnation(1), 24);
        assert!(!progress.has_lost_disk());
    }

    #[cfg(debug_assertions)]
    #[test]
    fn the_consistency_check_detects_each_violation() {
        let mut correct = replicating(4);
        correct.sent(LogIndex(5), 100);
        correct.sent(LogIndex(7), 50);
        assert!(correct.is_in_flight_consistent());
        let violations: [fn(&mut Progress); 4] = [
            |progress| progress.match_index = LogIndex(5),
            |progress| progress.next_index = LogIndex(7),
            |progress| progress.in_flight.swap(0, 1),
            |progress| progress.in_flight_bytes = 149,
        ];
        for change in violations {
            let mut progress = correct.clone();
            change(&mut progress);
            assert!(!progress.is_in_flight_consistent(), "{progress:?}");
        }
    }

    #[test]
    fn a_chunk_is_sent_again_only_after_a_timeout() {
        let mut progress = receiving_a_snapshot();
        progress.resume(25, 6);
        assert!(progress.is_paused(&window()));
        progress.resume(26, 6);
        assert!(!progress.is_paused(&window()));
        progress.resume(21, 6);
        assert!(!progress.is_paused(&window()), "nothing was paused");
    }

    #[test]
    fn s14_a_chunk_that_arrives_slowly_is_not_sent_again_and_keeps_the_log() {
        let mut progress = receiving_a_snapshot();
        progress.data_arrives(100);
        progress.resume(105, 6);
        assert!(progress.is_paused(&window()) && progress.needs_log(LogIndex(4), 109, 10));
        progress.resume(106, 6);
        assert!(!progress.is_paused(&window()) && !progress.needs_log(LogIndex(4), 110, 10));
    }

    #[test]
    fn s14_the_log_is_kept_after_a_snapshot_while_the_lag_shrinks() {
        let mut progress = receiving_a_snapshot();
        progress.chunk_sent(20, 64, true, &window());
        let acknowledgements = [(9, 50), (30, 99), (50, 80), (80, 120), (90, 130)];
        let is_kept = [0, 1, 2, 3, 4].map(|step| {
            let (index, last) = acknowledgements[step];
            let now = 1000 * (step as u64 + 1);
            assert!(progress.accepted(LogIndex(index), LogIndex(9)));
            progress.continue_catch_up(LogIndex(last), now);
            progress.needs_log(LogIndex(last), now, 10)
        });
        assert_eq!(is_kept, [true, true, true, true, false], "rounds of 41, 30 and 40 entries");
    }

    #[test]
    fn a_snapshot_transfer_ends_when_the_log_can_continue() {
        let mut progress = receiving_a_snapshot();
        assert!(progress.accepted(LogIndex(6), LogIndex(7)), "progress, but the next entry is compacted");
        assert_eq!(progress.state(), ProgressState::Snapshot { index: LogIndex(9) });
        assert!(progress.is_paused(&window()));
        assert!(!progress.accepted(LogIndex(5), LogIndex(0)));
        assert!(progress.accepted(LogIndex(7), LogIndex(7)), "the log continues after entry 7");
        assert_eq!((progress.state(), progress.next_index()), (ProgressState::Replicate, LogIndex(8)));
        assert!(!progress.is_paused(&window()));
    }

    #[test]
    fn a_rejection_or_lost_message_does_not_end_a_snapshot_transfer() {
        let mut progress = receiving_a_snapshot();
        assert!(!progress.rejected(LogIndex(6), LogIndex(5)));
        progress.sent(LogIndex(6), 100);
        progress.on_unreachable();
        assert_eq!((progress.state(), progress.in_flight()), (ProgressState::Snapshot { index: LogIndex(9) }, 0));
        assert!(progress.is_paused(&window()));
    }
}
