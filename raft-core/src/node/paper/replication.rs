//! Log replication (§5.3) and commitment (§5.4.2).
//!
//! The leader appends proposals to its log and sends them to its followers. An entry is committed once a quorum has it
//! on disk. A follower whose log differs removes the conflicting entries and takes the leader's.
//!
//! Invariants:
//!
//! * A leader never removes or overwrites entries of its own log (Leader Append-Only).
//! * A follower removes entries only if they conflict with the leader's, and never a committed one (fault L2).
//! * A follower acknowledges only entries that it has compared with the leader's and that are durable (fault L4).
//! * Only an entry of the leader's current term commits by counting replicas. Earlier entries commit with it (Figure 8,
//!   fault L1).
//! * If the storage chains entries by hash, entries with the same index and term but different hashes are never
//!   acknowledged.

use alloc::vec::Vec;

use bytes::Bytes;

use crate::node::Node;
use crate::node::extensions::slow_link::SMALL_BYTES_MAX;
use crate::node::state::log::Log;
use crate::node::state::progress::{Progress, ProgressState};
use crate::node::state::role::Role;
use crate::traits::storage::Storage;
use crate::types::action::Action;
use crate::types::config::Config;
use crate::types::error::{Fault, PeerFault, Refusal, StorageError};
use crate::types::message::{AppendEntries, AppendEntriesResponse, Body, StateDigest};
use crate::types::notice::Notice;
use crate::types::quorum::Configuration;
use crate::types::{Entries, Entry, LogIndex, NodeId, Payload, Term};

/// Result of sending one append.
pub(crate) enum AppendOutcome {
    /// The follower has all entries, or the leader must wait for its response.
    Done,
    /// The follower lacks more entries.
    MoreEntries,
    /// The next entry is compacted: the follower needs a snapshot.
    Compacted,
}

/// An append and the size of its entries. Followers with the same `next_index` share it.
pub(crate) type PreparedAppend = (AppendEntries, usize);

/// Result of comparing a leader's entries with this server's log.
enum Comparison {
    /// The logs agree up to `verified`. The entries from `first_new` on are to be appended, after `first_conflict` and
    /// all later entries are removed.
    Continues { verified: LogIndex, first_new: LogIndex, first_conflict: Option<LogIndex> },
    /// There is no entry at `prev_log_index` with `prev_log_term`.
    NoPreviousEntry,
    /// The paper has no rule for this request.
    Invalid(InvalidAppend),
}

/// An append that is impossible while all servers and their disks work correctly.
#[derive(Clone, Copy)]
enum InvalidAppend {
    Malformed,
    /// The leader has another entry at this index, although it has the same term or is committed here.
    Conflict(LogIndex),
}

// On the leader.
impl<S: Storage> Node<S> {
    /// Leaders 2 (Figure 2): append a client's commands to the log. The caller responds once it has applied them.
    pub(in crate::node) fn on_propose(&mut self, payloads: Vec<Bytes>) -> Result<(), Fault> {
        let bytes = payloads.iter().map(|payload| Entry::counted_bytes_of(payload)).fold(0, usize::saturating_add);
        if let Some(refusal) = self.proposal_refusal(payloads.is_empty(), bytes) {
            self.actions.push(Action::ProposalRefused(refusal));
            return Ok(());
        }
        let first = self.log.last().index.next();
        let term = self.current_term;
        let entries: Entries = payloads
            .into_iter()
            .zip(first.0..)
            .map(|(payload, index)| Entry { index: LogIndex(index), term, payload: Payload::Command(payload) })
            .collect();
        let last = entries.last().map_or(first, |entry| entry.index);
        if let Role::Leader(leader) = &mut self.role {
            leader.uncommitted.add_proposal(&entries, bytes);
        }
        self.emit(|| Action::ProposalAppended { first, last, term });
        self.append_as_leader(entries)
    }

    /// Returns the reason why a proposal of this size cannot be appended now, if there is one.
    pub(crate) fn proposal_refusal(&self, is_empty: bool, bytes: usize) -> Option<Refusal> {
        let Role::Leader(leader) = &self.role else { return Some(Refusal::NotLeader { leader: self.leader() }) };
        if let Some(transfer) = &leader.transfer {
            // The target could never catch up with a log that grows (fault E13).
            mark!(ProposalDuringTransfer);
            return Some(Refusal::TransferInProgress { target: transfer.target });
        }
        if is_empty {
            return Some(Refusal::Empty);
        }
        if !leader.uncommitted.has_capacity(bytes, self.config.max_uncommitted_bytes) {
            mark!(UncommittedLimit);
            return Some(Refusal::Overloaded);
        }
        None
    }

    /// Leaders 3 (Figure 2): send a follower the entries from its `next_index` on, if the flow control allows it.
    /// Appends are pipelined (dissertation §10.2.1). `allow_empty` permits an append without entries, which only
    /// compares the logs. `shared` keeps the request for the next follower.
    pub(in crate::node) fn send_append(
        &mut self,
        to: NodeId,
        allow_empty: bool,
        shared: &mut Option<PreparedAppend>,
    ) -> Result<AppendOutcome, Fault> {
        let Role::Leader(leader) = &mut self.role else { return Ok(AppendOutcome::Done) };
        let Some(progress) = leader.follower_mut(to) else { return Ok(AppendOutcome::Done) };
        let next = progress.next_index();
        let last = self.log.last().index;
        if let Some(outcome) = append_obstacle(progress, &self.log, &self.config, allow_empty) {
            return Ok(outcome);
        }
        let read = |max_bytes| self.log.append_entries(&self.storage, next, max_bytes);
        let (request, bytes) = limit_append(progress, &self.config, shared, read)?;
        let last_sent = request.entries.last().map_or(request.prev_log_index, |entry| entry.index);
        progress.sent(last_sent, bytes);
        progress.commit_sent(request.leader_commit.min(last_sent));
        let has_more = progress.next_index() <= last;
        self.send(to, Body::AppendEntries(request));
        Ok(if has_more { AppendOutcome::MoreEntries } else { AppendOutcome::Done })
    }

    /// Records how much of the log a follower has, or retries from an earlier entry.
    pub(in crate::node) fn on_append_entries_response(
        &mut self,
        from: NodeId,
        response: AppendEntriesResponse,
    ) -> Result<(), Fault> {
        let last = self.log.last().index;
        let Role::Leader(leader) = &mut self.role else { return Ok(()) };
        let Some(progress) = leader.follower_mut(from) else { return Ok(()) };
        match response {
            // Leaders 3 (Figure 2): if successful: update nextIndex and matchIndex for follower.
            AppendEntriesResponse::Accepted { match_index } if match_index <= last => {
                let is_new = match_index > progress.match_index();
                if progress.accepted(match_index, self.log.compacted_index()) {
                    if is_new {
                        progress.continue_catch_up(last, self.now);
                    }
                    return self.settle(match_index, Some(from));
                }
                mark!(AcknowledgementStale);
            }
            // Leaders 3: if AppendEntries fails because of log inconsistency: decrement nextIndex and retry. The hint
            // skips a whole term.
            AppendEntriesResponse::Rejected { prev_log_index, hint_index, hint_term } => {
                let (hint, _) = self.log.last_of_term(&self.storage, hint_index, hint_term)?;
                if progress.rejected(prev_log_index, hint) {
                    mark!(RejectionRewinds);
                    // The next probe is sent even if it has no entries.
                    return self.replicate(from, true, &mut None);
                }
                mark!(RejectionStale);
            }
            _ => return self.on_follower_fault(from, response),
        }
        Ok(())
    }

    /// The responses for which the paper has no rule: a server or its disk does not work correctly.
    #[cold]
    fn on_follower_fault(&mut self, from: NodeId, response: AppendEntriesResponse) -> Result<(), Fault> {
        let last = self.log.last().index;
        let Role::Leader(leader) = &mut self.role else { return Ok(()) };
        let Some(progress) = leader.follower_mut(from) else { return Ok(()) };
        match response {
            AppendEntriesResponse::EntriesLost { last_log_index } => {
                if last_log_index < last && progress.entries_lost(last_log_index, self.now) {
                    self.notify(Notice::EntriesLost { peer: from, last: last_log_index });
                    return self.replicate(from, true, &mut None);
                }
            }
            AppendEntriesResponse::SnapshotRejected { last_included_index: index } => {
                if progress.snapshot_rejected(index, self.now, self.config.election_timeout_ticks) {
                    self.notify(Notice::SnapshotRejected { peer: from, index });
                }
            }
            AppendEntriesResponse::Diverged { prev_log_index } => {
                progress.pause();
                if !progress.diverged {
                    progress.diverged = true;
                    self.actions.push(Action::Notice(Notice::PeerDiverged { peer: from, index: prev_log_index }));
                }
                // If a quorum reports this, the leader's own log is the damaged one.
                let is_diverged = |id| leader.follower(id).is_some_and(|follower| follower.diverged);
                if self.configurations.current().is_quorum(is_diverged) {
                    return Err(Fault::Diverged { index: prev_log_index });
                }
            }
            // The follower acknowledges entries that this leader does not have.
            _ => self.drop_message(from, PeerFault::Malformed),
        }
        Ok(())
    }

    /// Leaders 4 (Figure 2): if there exists an N such that N > commitIndex, a majority of matchIndex[i] ≥ N, and
    /// log[N].term == currentTerm: set commitIndex = N. Returns whether the commit index has increased.
    pub(in crate::node) fn update_commit_index(&mut self) -> bool {
        let index = self.quorum_match_index();
        let Role::Leader(leader) = &mut self.role else { return false };
        // The entries of the current term are exactly those from the leader's first one on.
        if index < leader.first_index {
            return false;
        }
        leader.uncommitted.remove_committed(index);
        self.log.commit(index)
    }

    /// The last entry that a quorum is known to have.
    fn quorum_match_index(&self) -> LogIndex {
        let Role::Leader(leader) = &self.role else { return self.log.commit_index() };
        let id = self.config.id;
        let own_match_index = self.log.persisted_index();
        self.configurations.current().quorum_value(self.log.commit_index(), |voter| {
            if voter == id {
                own_match_index
            } else {
                leader.follower(voter).map_or(LogIndex(0), |progress| progress.match_index())
            }
        })
    }

    /// The transport has lost messages to this peer.
    pub(in crate::node) fn on_unreachable(&mut self, peer: NodeId) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(progress) = leader.follower_mut(peer)
        {
            progress.on_unreachable();
        }
    }
}

// On a follower.
impl<S: Storage> Node<S> {
    /// `AppendEntries` receiver (Figure 2). Rule 1, "reply false if term < currentTerm", has already been applied
    /// (`term.rs`).
    pub(in crate::node) fn on_append_entries(&mut self, from: NodeId, request: AppendEntries) -> Result<(), Fault> {
        match self.compare(&request)? {
            // AppendEntries receiver 2: Reply false if log doesn't contain an entry at prevLogIndex whose term matches
            // prevLogTerm.
            Comparison::NoPreviousEntry => {
                mark!(GapRefused);
                let prev_log_index = request.prev_log_index;
                let (hint_index, hint_term) =
                    self.log.last_of_term(&self.storage, prev_log_index, request.prev_log_term)?;
                let response = AppendEntriesResponse::Rejected { prev_log_index, hint_index, hint_term };
                self.send(from, Body::AppendEntriesResponse(response));
            }
            Comparison::Continues { verified, first_new, first_conflict } => {
                // AppendEntries receiver 3: If an existing entry conflicts with a new one (same index but different
                // terms), delete the existing entry and all that follow it.
                if let Some(index) = first_conflict {
                    mark!(ConflictTruncated);
                    self.truncate_log(index)?;
                }
                // AppendEntries receiver 4: Append any new entries not already in the log.
                self.append_to_log(from_index(request.entries, first_new));
                // AppendEntries receiver 5: If leaderCommit > commitIndex, set commitIndex = min(leaderCommit, index of
                // last new entry).
                self.log.commit(request.leader_commit.min(verified));
                self.acknowledge(from, verified);
            }
            Comparison::Invalid(reason) => self.refuse_append(from, reason, request.leader_commit)?,
        }
        Ok(())
    }

    /// Responds that the logs are equal up to `verified`, once that entry is durable.
    fn acknowledge(&mut self, leader: NodeId, verified: LogIndex) {
        self.diverged_leader = None;
        let response = AppendEntriesResponse::Accepted { match_index: verified };
        let write = self.log.write_for(verified);
        self.send_after(write, leader, Body::AppendEntriesResponse(response));
    }

    /// Handles our further reasons to refuse an append.
    #[cold]
    fn refuse_append(&mut self, from: NodeId, reason: InvalidAppend, leader_commit: LogIndex) -> Result<(), Fault> {
        match reason {
            InvalidAppend::Malformed => self.drop_message(from, PeerFault::Malformed),
            InvalidAppend::Conflict(index) => self.on_conflict(from, index, leader_commit)?,
        }
        Ok(())
    }

    /// Reports that the leader has another entry at `index`, although it has the same term or is committed here.
    pub(in crate::node) fn on_conflict(
        &mut self,
        leader: NodeId,
        index: LogIndex,
        leader_commit: LogIndex,
    ) -> Result<(), Fault> {
        self.report_divergence(leader, index);
        // Each side has committed its own entry, so a majority has lost this one. Following the leader would remove the
        // last copy, and carrying on would serve a state that the cluster doesn't have (fault D10).
        if index <= self.log.commit_index() && index <= leader_commit {
            return Err(Fault::CommittedEntryLost { index });
        }
        Ok(())
    }

    /// Finds the entries that this log lacks. Entries that are committed or compacted here must equal the leader's.
    fn compare(&self, request: &AppendEntries) -> Result<Comparison, StorageError> {
        if !is_well_formed(request, self.current_term) {
            return Ok(Comparison::Invalid(InvalidAppend::Malformed));
        }
        let commit = self.log.commit_index();
        let last = self.log.last().index;
        let prev = request.prev_log_index;
        // Compacted entries are committed, so they equal the leader's and need no comparison (fault L8).
        let start = self.log.compacted_index();
        if prev >= start {
            let own = if prev <= last { Some(self.log.entry_meta(&self.storage, prev)?) } else { None };
            match own.filter(|own| own.term == request.prev_log_term) {
                // Every leader has all committed entries (§5.4.3), so a mismatch here is no ordinary conflict.
                None if prev <= commit => return Ok(Comparison::Invalid(InvalidAppend::Conflict(prev))),
                None => return Ok(Comparison::NoPreviousEntry),
                Some(own) => {
                    let expected = request.prev_log_hash.as_deref();
                    if own.digest.zip(expected).is_some_and(|(own, expected)| own != *expected) {
                        return Ok(Comparison::Invalid(InvalidAppend::Conflict(prev)));
                    }
                }
            }
        }

        // Skip the entries that this log already has, up to the first one with another term.
        let mut verified = prev.max(start);
        let mut first_conflict = None;
        let mut digest = self.log.entry_meta(&self.storage, verified)?.digest;
        for entry in request.entries.iter().filter(|entry| entry.index > start).take_while(|entry| entry.index <= last)
        {
            let own = self.log.entry_meta(&self.storage, entry.index)?;
            if own.term != entry.term {
                if entry.index <= commit {
                    return Ok(Comparison::Invalid(InvalidAppend::Conflict(entry.index)));
                }
                first_conflict = Some(entry.index);
                break;
            }
            // The request has no digests for its entries, so compute the leader's by continuing the hash chain.
            digest = digest.and_then(|prev| self.storage.link(&prev, entry));
            if own.digest.zip(digest).is_some_and(|(own, expected)| own != expected) {
                return Ok(Comparison::Invalid(InvalidAppend::Conflict(entry.index)));
            }
            verified = entry.index;
        }
        let end = request.entries.last().map_or(verified, |entry| entry.index.max(verified));
        Ok(Comparison::Continues { verified: end, first_new: verified.next(), first_conflict })
    }
}

/// Our reasons to send no append to a follower now.
fn append_obstacle(progress: &Progress, log: &Log, config: &Config, allow_empty: bool) -> Option<AppendOutcome> {
    let next = progress.next_index();
    let needs_snapshot = matches!(progress.state(), ProgressState::Snapshot { .. });
    if next > log.last().index && !allow_empty && !needs_snapshot {
        return Some(AppendOutcome::Done);
    }
    // An empty append may pass a full window: its response shows whether the appends in flight were lost.
    if progress.is_paused(config) && !(allow_empty && progress.is_window_full(config)) {
        return Some(AppendOutcome::Done);
    }
    if needs_snapshot || next.prev() < log.compacted_index() { Some(AppendOutcome::Compacted) } else { None }
}

/// Our limits on the size of an append. `read` takes the limit in bytes, or `None` for an append without entries.
fn limit_append(
    progress: &Progress,
    config: &Config,
    shared: &mut Option<PreparedAppend>,
    read: impl FnOnce(Option<usize>) -> Result<PreparedAppend, StorageError>,
) -> Result<PreparedAppend, StorageError> {
    Ok(match shared {
        // A probe, which searches for the last entry that both logs share, may be rejected, and is repeated after each
        // heartbeat. So it is small (fault N12).
        _ if progress.state() == ProgressState::Probe => {
            let max_bytes = config.max_append_bytes.min(SMALL_BYTES_MAX);
            match read(Some(max_bytes))? {
                (request, bytes) if bytes > SMALL_BYTES_MAX => {
                    mark!(ProbeWithoutEntries);
                    (AppendEntries { entries: Entries::default(), ..request }, 0)
                }
                probe => probe,
            }
        }
        // The append that was built for another follower begins at the same entry.
        Some((shared, bytes)) if shared.prev_log_index == progress.next_index().prev() => (shared.clone(), *bytes),
        _ => {
            let max_bytes = if progress.is_window_full(config) { None } else { Some(config.max_append_bytes) };
            shared.insert(read(max_bytes)?).clone()
        }
    })
}

/// Whether the entries are consecutive, their terms never decrease or exceed the leader's term, and their payloads can
/// be decoded.
fn is_well_formed(request: &AppendEntries, term: Term) -> bool {
    let mut last = (request.prev_log_index, request.prev_log_term);
    let is_consecutive = request.entries.iter().all(|entry| {
        let is_decodable = match &entry.payload {
            Payload::Configuration(bytes) => Configuration::from_bytes(bytes).is_some(),
            Payload::StateDigest(bytes) => StateDigest::from_bytes(bytes).is_some(),
            Payload::Noop | Payload::Command(_) => true,
        };
        let follows = entry.index.0.checked_sub(1) == Some(last.0.0) && entry.term >= last.1 && is_decodable;
        last = (entry.index, entry.term);
        follows
    });
    is_consecutive && last.1 <= term
}

/// The entries from `first` on. Shared without a copy if these are all.
fn from_index(entries: Entries, first: LogIndex) -> Entries {
    match entries.first() {
        Some(entry) if entry.index < first => entries.iter().filter(|entry| entry.index >= first).cloned().collect(),
        _ => entries,
    }
}
