//! Fetches damaged or missing entries from the other servers, one gap after the other.
//!
//! Only the intact entry after a gap proves that the fetched entries are correct. So all entries of a gap come from one
//! peer, the *source*: the first that sends any. If they do not fit, another peer starts from the beginning of the gap.
//!
//! Fetching is impossible if no peer has the entries, either permanently or for [`LACKED_TIMEOUTS`]. Then this server
//! may have had the only copy.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::{DamagedStorage, GapState, Phase, Recovery, RecoveryError, RecoveryOutcome};
use crate::types::message::recovery::{Content, Fetched};
use crate::types::{Entry, LineageId, LogIndex, NodeId};

/// All times are ticks of the recovery.
pub(super) struct GapFetch {
    gap: (LogIndex, LogIndex),
    /// The peers that may have the entries.
    candidates: BTreeMap<NodeId, Candidate>,
    source: Option<Source>,
    /// When a candidate was last unable to tell whether it has the entries.
    last_unavailable: u64,
    reported: BTreeSet<String>,
    /// For the outcome.
    places: usize,
    fetched: BTreeMap<NodeId, u64>,
}

#[derive(Default)]
struct Candidate {
    next_request: u64,
    /// The time of the oldest request without a response.
    silent_since: Option<u64>,
    /// How often it was the source in vain. It waits longer each time, so that slower peers are tried too.
    failures: u64,
    /// Why it has not filled the gap.
    reason: Option<String>,
}

#[derive(Clone, Copy)]
struct Source {
    peer: NodeId,
    entries: u64,
    is_committed: bool,
}

/// Why a peer does not fill the gap.
enum Obstacle {
    Never(String),
    NotYet(String),
    Unavailable(&'static str),
}

impl<S: DamagedStorage + ?Sized> Recovery<S> {
    /// Ends the repair if no gap is left.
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

    /// Reports that a part of a message from `peer` has arrived. The recovery then waits for the rest, and does not repeat its
    /// request (fault N12).
    pub fn receiving(&mut self, peer: NodeId) {
        let now = self.now;
        let retry = self.now.saturating_add(self.timeouts(SILENT_TIMEOUTS));
        if let Phase::Fetch(fetch) = &mut self.phase
            && let Some(candidate) = fetch.candidates.get_mut(&peer).filter(|it| it.silent_since.is_some())
        {
            candidate.silent_since = Some(now);
            candidate.next_request = retry;
        }
    }

    pub(super) fn tick_fetch(&mut self) -> Result<(), RecoveryError> {
        let now = self.now;
        let patience = self.timeouts(SILENT_TIMEOUTS);
        let lacked = self.timeouts(LACKED_TIMEOUTS);
        let Phase::Fetch(fetch) = &self.phase else { return Ok(()) };
        let is_silent = |candidate: &Candidate| {
            let patience = patience.saturating_mul(candidate.failures.saturating_add(1));
            candidate.silent_since.is_some_and(|since| now.saturating_sub(since) > patience)
        };
        let silent: Vec<NodeId> = fetch.candidates.iter().filter(|(_, it)| is_silent(it)).map(|(id, _)| *id).collect();
        for peer in silent {
            self.on_obstacle(peer, Obstacle::Unavailable("it does not respond"))?;
        }
        let Phase::Fetch(fetch) = &self.phase else { return Ok(()) };
        let all_have_responded = fetch.candidates.values().all(|candidate| candidate.silent_since.is_none());
        let is_nowhere =
            fetch.source.is_none() && all_have_responded && now.saturating_sub(fetch.last_unavailable) > lacked;
        if is_nowhere || fetch.candidates.is_empty() {
            let (first, last) = fetch.gap;
            return self.begin_reset(format!("no other server has blocks {first} to {last} any more"));
        }
        self.send_due_requests();
        Ok(())
    }

    /// Asks the source, or all candidates. A request is repeated after an election timeout.
    fn send_due_requests(&mut self) {
        let now = self.now;
        let retry = self.now.saturating_add(self.timeouts(1));
        let (Phase::Fetch(fetch), Some((first, last))) = (&mut self.phase, self.storage.missing()) else { return };
        let mut due = Vec::new();
        for (peer, candidate) in &mut fetch.candidates {
            if candidate.next_request > now || fetch.source.is_some_and(|source| source.peer != *peer) {
                continue;
            }
            candidate.next_request = retry;
            candidate.silent_since.get_or_insert(now);
            due.push(*peer);
            if let Some(reason) = candidate.reason.take() {
                let (first, last) = fetch.gap;
                let waiting = format!("waiting for a server that has them (server {peer}: {reason})");
                let line = format!("blocks {first} to {last} are damaged: {waiting}");
                if fetch.reported.insert(line.clone()) {
                    self.notices.push_back(line);
                }
            }
        }
        for peer in due {
            self.send(peer, self.run(), Content::Fetch { first, last });
        }
    }

    pub(super) fn on_entries(
        &mut self,
        peer: NodeId,
        lineage: LineageId,
        first: LogIndex,
        fetched: Fetched,
    ) -> Result<(), RecoveryError> {
        let Phase::Fetch(fetch) = &mut self.phase else { return Ok(()) };
        let Some(candidate) = fetch.candidates.get_mut(&peer) else { return Ok(()) };
        let is_awaited = self.storage.missing().is_some_and(|(missing, _)| missing == first)
            && fetch.source.is_none_or(|source| source.peer == peer);
        if !is_awaited {
            return Ok(());
        }
        candidate.silent_since = None;
        let obstacle = match fetched {
            _ if lineage.is_foreign_to(self.lineage) => {
                Obstacle::Unavailable("the server belongs to another lineage of this cluster: see its log")
            }
            Fetched::Held { entries, commit_index } if entries.first().is_some_and(|entry| entry.index == first) => {
                return self.add_entries(peer, &entries, commit_index);
            }
            Fetched::Compacted { first } => Obstacle::Never(format!("its log begins with block {first}")),
            Fetched::Behind => Obstacle::NotYet("its log does not reach them yet".into()),
            Fetched::Held { .. } | Fetched::Unable => Obstacle::Unavailable("it cannot read them, or has halted"),
        };
        self.on_obstacle(peer, obstacle)
    }

    fn add_entries(&mut self, peer: NodeId, entries: &[Entry], commit_index: LogIndex) -> Result<(), RecoveryError> {
        let (Phase::Fetch(fetch), Some(last)) = (&mut self.phase, entries.last()) else { return Ok(()) };
        let source = fetch.source.get_or_insert(Source { peer, entries: 0, is_committed: true });
        source.entries = source.entries.saturating_add(u64::try_from(entries.len()).unwrap_or(u64::MAX));
        source.is_committed &= last.index <= commit_index;
        match self.storage.add_entries(entries)? {
            GapState::Open => {
                // The other peers have been asked for entries that are no longer awaited.
                for candidate in fetch.candidates.values_mut() {
                    candidate.silent_since = None;
                }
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

    fn on_obstacle(&mut self, peer: NodeId, obstacle: Obstacle) -> Result<(), RecoveryError> {
        let timeout = self.timeouts(1);
        let Phase::Fetch(fetch) = &mut self.phase else { return Ok(()) };
        let was_source = fetch.source.take_if(|source| source.peer == peer).is_some();
        if was_source {
            self.storage.discard_entries()?;
            fetch.candidates.values_mut().filter(|other| other.failures == 0).for_each(|other| other.next_request = 0);
        }
        let candidate = fetch.candidates.entry(peer).or_default();
        if was_source {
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

    /// The response to another damaged server (fault D14).
    pub(super) fn intact_entries(&mut self, lineage: LineageId, first: LogIndex, last: LogIndex) -> Fetched {
        if lineage.is_foreign_to(self.lineage) {
            return Fetched::Unable;
        }
        let mut entries = Vec::new();
        let mut bytes = 0_usize;
        for index in (first.0..=last.0).map(LogIndex) {
            let Ok(entry) = self.storage.intact_entry(index) else { return Fetched::Unable };
            let Some(entry) = entry else { break };
            bytes = bytes.saturating_add(entry.counted_bytes());
            if bytes > self.config.max_append_bytes && !entries.is_empty() {
                break;
            }
            entries.push(entry);
        }
        // This server may repair the entry later. It does not know which of its entries are committed.
        if entries.is_empty() { Fetched::Behind } else { Fetched::Held { entries, commit_index: LogIndex(0) } }
    }
}

/// A peer is unavailable if it has not responded for this number of election timeouts.
const SILENT_TIMEOUTS: u64 = 4;

const LACKED_TIMEOUTS: u64 = 100;
