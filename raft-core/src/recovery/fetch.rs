//! The repair of a log: fetches damaged or missing entries from the other servers.
//!
//! A *gap* is a range of such entries. The storage names one gap after the other, and all peers are asked for it. A
//! peer may send wrong entries, such as uncommitted ones of another term. Only the intact entry after the gap proves
//! that the fetched entries are correct, and a mismatch does not show which of them is wrong. So all entries of a gap
//! come from one peer, the *source*: the first that sends any. If they do not fit, or the source stops responding,
//! another peer starts from the beginning of the gap.
//!
//! The repair is given up if no peer has the entries, either permanently or for [`LACKED_TIMEOUTS`]. This server may
//! then have had the only copy, so the reset that follows waits for a leader (`reset.rs`). A peer that cannot be
//! reached may have the entries, so the repair waits for it without a limit. A damaged log may lack the members' disks,
//! though. So an old machine that responds under the id of an unreachable peer can turn a repair into a reset.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::{DamagedStorage, GapState, Phase, Recovery, RecoveryError, RecoveryOutcome};
use crate::types::message::recovery::{Content, Fetched};
use crate::types::{Entry, LineageId, LogIndex, NodeId};

/// The state of the fetch of one gap. All times are ticks of the recovery.
pub(super) struct GapFetch {
    /// The first and the last entry of the whole gap. The storage has the range that is still missing.
    gap: (LogIndex, LogIndex),
    /// The peers that may have the entries.
    candidates: BTreeMap<NodeId, Candidate>,
    /// While there is a source, no other candidate is asked.
    source: Option<Source>,
    /// When a candidate was last [unavailable](Obstacle::Unavailable). At first, when the fetch began.
    last_unavailable: u64,
    /// The notices about waiting that were logged for this gap, so that retries do not repeat them.
    reported: BTreeSet<String>,
    /// The number of damaged places in the storage, for the outcome.
    places: usize,
    /// The number of entries that each peer has sent for the earlier gaps, for the outcome.
    fetched: BTreeMap<NodeId, u64>,
}

/// A peer that may have the entries of the gap.
#[derive(Default)]
struct Candidate {
    /// The earliest time at which it is asked again.
    next_request: u64,
    /// The time of the oldest request without a response, or of the last part of a response that is still arriving.
    /// `None` if no response is awaited.
    silent_since: Option<u64>,
    /// How often it was the source without filling the gap. Each failure lengthens the pause before its next request,
    /// so that slower peers are tried too, and the time that it has to respond.
    failures: u64,
    /// Why it has not filled the gap. This is logged when it is asked again.
    reason: Option<String>,
}

/// The peer whose entries the storage currently has in the gap, still unverified.
#[derive(Clone, Copy)]
struct Source {
    peer: NodeId,
    /// The number of entries that it has sent.
    entries: u64,
    /// Whether it has reported all of them as committed.
    is_committed: bool,
}

/// Why a peer does not fill the gap. The text is for the operator.
enum Obstacle {
    /// It will never have the entries, so it is not asked again.
    Never(String),
    /// It does not have the entries, but may receive them later.
    NotYet(String),
    /// It has not shown whether it has the entries.
    Unavailable(&'static str),
}

impl<S: DamagedStorage + ?Sized> Recovery<S> {
    /// Begins to fetch the next gap, or completes the repair if none is left. `places` and `fetched` are the totals so
    /// far, for the outcome.
    pub(super) fn fetch_next_gap(
        &mut self,
        places: usize,
        fetched: BTreeMap<NodeId, u64>,
    ) -> Result<(), RecoveryError> {
        let Some(gap @ (first, last)) = self.storage.missing() else {
            self.storage.finish()?;
            self.end(Ok(RecoveryOutcome::Repaired { places, fetched }));
            return Ok(());
        };
        self.check_peers(&format!("blocks {first} to {last} are damaged"))?;

        let candidates = self.peers.keys().map(|peer| (*peer, Candidate::default())).collect();
        let last_unavailable = self.now;
        let reported = BTreeSet::new();
        self.phase =
            Phase::Fetch(GapFetch { gap, candidates, source: None, last_unavailable, reported, places, fetched });
        self.send_due_requests();
        Ok(())
    }

    /// Reports that a part of a message from `peer` has arrived. A large response may take long on a slow link, so the
    /// recovery then waits for the rest, and does not repeat its request (fault N12).
    pub fn receiving(&mut self, peer: NodeId) {
        let now = self.now;
        let retry = self.now.saturating_add(self.timeouts(SILENT_TIMEOUTS));
        if let Phase::Fetch(fetch) = &mut self.phase
            && let Some(candidate) = fetch.candidates.get_mut(&peer)
            && candidate.silent_since.is_some()
        {
            candidate.silent_since = Some(now);
            candidate.next_request = retry;
        }
    }

    /// Detects peers that do not respond. Then repeats the requests that are due, or changes to a reset if no peer has
    /// the entries.
    pub(super) fn tick_fetch(&mut self) -> Result<(), RecoveryError> {
        for peer in self.silent_candidates() {
            self.on_obstacle(peer, Obstacle::Unavailable("it does not respond"))?;
        }

        let Phase::Fetch(fetch) = &self.phase else { return Ok(()) };
        // A missing response may still bring the entries, and so may a peer that was unavailable a short time ago.
        let all_have_responded = fetch.candidates.values().all(|candidate| candidate.silent_since.is_none());
        let has_waited_long = self.now.saturating_sub(fetch.last_unavailable) > self.timeouts(LACKED_TIMEOUTS);
        let is_nowhere = fetch.source.is_none() && all_have_responded && has_waited_long;
        // Without candidates, each peer has shown that it will never have the entries, so waiting is useless.
        if is_nowhere || fetch.candidates.is_empty() {
            let (first, last) = fetch.gap;
            return self.begin_reset(format!("no other server has blocks {first} to {last} any more"));
        }

        self.send_due_requests();
        Ok(())
    }

    /// Returns the candidates whose response is overdue.
    fn silent_candidates(&self) -> Vec<NodeId> {
        let Phase::Fetch(fetch) = &self.phase else { return Vec::new() };
        let is_silent = |candidate: &Candidate| {
            let limit = self.timeouts(SILENT_TIMEOUTS).saturating_mul(candidate.failures.saturating_add(1));
            candidate.silent_since.is_some_and(|since| self.now.saturating_sub(since) > limit)
        };
        fetch.candidates.iter().filter(|(_, candidate)| is_silent(candidate)).map(|(peer, _)| *peer).collect()
    }

    /// Asks for the entries that the gap still lacks: the source if there is one, and otherwise all candidates. A
    /// request is repeated after an election timeout.
    fn send_due_requests(&mut self) {
        let now = self.now;
        let retry = self.now.saturating_add(self.timeouts(1));
        let (Phase::Fetch(fetch), Some((first, last))) = (&mut self.phase, self.storage.missing()) else { return };

        let mut due = Vec::new();
        for (peer, candidate) in &mut fetch.candidates {
            let has_other_source = fetch.source.is_some_and(|source| source.peer != *peer);
            if candidate.next_request > now || has_other_source {
                continue;
            }
            candidate.next_request = retry;
            candidate.silent_since.get_or_insert(now);
            due.push(*peer);

            // This peer has failed before, and no other one has filled the gap since. Log why the repair is waiting.
            if let Some(reason) = candidate.reason.take() {
                let (first, last) = fetch.gap;
                let waiting = format!("waiting for a server that has them (server {peer}: {reason})");
                let line = format!("blocks {first} to {last} are damaged: {waiting}");
                let is_new = fetch.reported.insert(line.clone());
                if is_new {
                    self.notices.push_back(line);
                }
            }
        }

        for peer in due {
            self.send(peer, self.run_id(), Content::Fetch { first, last });
        }
    }

    /// Handles the response to a request for the entries from `first` on. `lineage` is that of the peer.
    pub(super) fn on_entries(
        &mut self,
        peer: NodeId,
        lineage: LineageId,
        first: LogIndex,
        fetched: Fetched,
    ) -> Result<(), RecoveryError> {
        let Phase::Fetch(fetch) = &mut self.phase else { return Ok(()) };
        let Some(candidate) = fetch.candidates.get_mut(&peer) else { return Ok(()) };
        // Requests are repeated and go to several peers. So a response may be for entries that are no longer missing,
        // or may have lost the race against that of the source.
        let is_next_part = self.storage.missing().is_some_and(|(missing, _)| missing == first);
        let has_other_source = fetch.source.is_some_and(|source| source.peer != peer);
        if !is_next_part || has_other_source {
            return Ok(());
        }
        candidate.silent_since = None;

        let obstacle = match fetched {
            // Its log is not a copy of this one, so the response shows nothing about the entries.
            _ if lineage.is_foreign_to(self.lineage) => {
                Obstacle::Unavailable("the server belongs to another lineage of this cluster: see its log")
            }
            Fetched::Held { entries, commit_index } if entries.first().is_some_and(|entry| entry.index == first) => {
                return self.add_entries(peer, &entries, commit_index);
            }
            Fetched::Compacted { first } => Obstacle::Never(format!("its log begins with block {first}")),
            Fetched::Behind => Obstacle::NotYet("its log does not reach them yet".into()),
            // `Held` gets here only if it is empty, or begins with another entry than the requested one.
            Fetched::Held { .. } | Fetched::Unable => Obstacle::Unavailable("it cannot read them, or has halted"),
        };
        self.on_obstacle(peer, obstacle)
    }

    /// Passes entries to the storage, and continues according to its result. `peer` is the source from now on, and
    /// `commit_index` is the one that it has reported.
    fn add_entries(&mut self, peer: NodeId, entries: &[Entry], commit_index: LogIndex) -> Result<(), RecoveryError> {
        let (Phase::Fetch(fetch), Some(last)) = (&mut self.phase, entries.last()) else { return Ok(()) };
        let source = fetch.source.get_or_insert(Source { peer, entries: 0, is_committed: true });
        source.entries = source.entries.saturating_add(u64::try_from(entries.len()).unwrap_or(u64::MAX));
        source.is_committed &= last.index <= commit_index;

        match self.storage.add_entries(entries)? {
            GapState::Open => {
                // The responses of the other peers are ignored from now on, so these must not count as silent.
                for candidate in fetch.candidates.values_mut() {
                    candidate.silent_since = None;
                }
                // Ask the source for the next part at once.
                fetch.candidates.entry(peer).or_default().next_request = self.now;
                self.send_due_requests();
                Ok(())
            }
            GapState::Filled => {
                let places = fetch.places;
                let mut fetched = core::mem::take(&mut fetch.fetched);
                let total = fetched.entry(peer).or_default();
                *total = total.saturating_add(source.entries);
                self.fetch_next_gap(places, fetched)
            }
            GapState::Mismatch => {
                let reason = format!("blocks {} to {} do not fit into the chain", fetch.gap.0, last.index);
                // The peer may still replace uncommitted entries with the correct ones.
                let obstacle = if source.is_committed { Obstacle::Never(reason) } else { Obstacle::NotYet(reason) };
                self.on_obstacle(peer, obstacle)
            }
        }
    }

    /// Records that `peer` does not fill the gap. If it was the source, the fetch of this gap begins again.
    fn on_obstacle(&mut self, peer: NodeId, obstacle: Obstacle) -> Result<(), RecoveryError> {
        let timeout = self.timeouts(1);
        let Phase::Fetch(fetch) = &mut self.phase else { return Ok(()) };

        let was_source = fetch.source.is_some_and(|source| source.peer == peer);
        if was_source {
            // The next source must not continue entries that may be wrong.
            fetch.source = None;
            self.storage.discard_entries()?;
            // The peers that have not failed yet are asked at the next tick.
            for other in fetch.candidates.values_mut().filter(|other| other.failures == 0) {
                other.next_request = 0;
            }
        }

        let candidate = fetch.candidates.entry(peer).or_default();
        if was_source {
            // Without a backoff, the fastest peer would win each race, and fail each time.
            candidate.silent_since = None;
            candidate.failures = candidate.failures.saturating_add(1);
            candidate.next_request = self.now.saturating_add(timeout.saturating_mul(candidate.failures));
        }

        match obstacle {
            Obstacle::Never(reason) => {
                fetch.candidates.remove(&peer);
                self.notices.push_back(format!("server {peer}: {reason}"));
            }
            Obstacle::NotYet(reason) => candidate.reason = Some(reason),
            Obstacle::Unavailable(reason) => {
                candidate.reason = Some(reason.into());
                fetch.last_unavailable = self.now;
            }
        }
        Ok(())
    }

    /// Returns the response to another damaged server, of this `lineage`: the intact entries from `first` on, up to
    /// `last` or the size limit of a message. So servers with different damage repair each other (fault D14).
    pub(super) fn intact_entries(&mut self, lineage: LineageId, first: LogIndex, last: LogIndex) -> Fetched {
        if lineage.is_foreign_to(self.lineage) {
            return Fetched::Unable;
        }

        let mut entries = Vec::new();
        let mut bytes = 0_usize;
        for index in (first.0..=last.0).map(LogIndex) {
            let Ok(entry) = self.storage.intact_entry(index) else { return Fetched::Unable };
            // The entries of a response must be consecutive, so it ends before the first one that is not intact here.
            let Some(entry) = entry else { break };
            bytes = bytes.saturating_add(entry.counted_bytes());
            // The first entry is sent whatever its size. Otherwise a large one could never be repaired.
            if bytes > self.config.max_append_bytes && !entries.is_empty() {
                break;
            }
            entries.push(entry);
        }

        // Both responses let the peer ask again. This server may repair a missing entry later, and it has no commit
        // index, so it reports no entry as committed.
        if entries.is_empty() { Fetched::Behind } else { Fetched::Held { entries, commit_index: LogIndex(0) } }
    }
}

/// A peer is unavailable if it has not responded for this number of election timeouts. A request is repeated after each
/// timeout, so a single lost message does not discard the work of a source.
const SILENT_TIMEOUTS: u64 = 4;

/// The repair is given up if all peers respond without the entries for this number of election timeouts: 30 s by
/// default. A peer that is behind needs time to catch up, and a reset costs much more than a repair.
const LACKED_TIMEOUTS: u64 = 100;
