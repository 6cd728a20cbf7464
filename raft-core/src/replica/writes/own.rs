//! The writes of which this server is the *origin*: those that it has accepted from its clients. `writes.rs` keeps them
//! here from their submission until their batch is applied.
//!
//! ```text
//!   push ──> unsent batches ── next_payload ──> sent batches ── claim ──> the state machine replies
//!            can be taken back                  have a number, and may apply even if they are abandoned
//! ```
//!
//! A *batch* is a list of commands that becomes one log entry. A sent batch stays here until it applies, because a
//! message may be lost, and a new leader may lack the entry. It is then sent again with the same number, by which all
//! servers skip copies (`origins.rs`). If all its requests are cancelled, it may be *abandoned*: it is not sent again.
//!
//! The numbers begin at 1 with each *start* of the process, and a boot id tells the starts apart.
//!
//! Each command is copied once and pushed once; all other work is per batch.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use bytes::Bytes;

use super::congestion::{CongestionWindow, WriteCounts};
use super::cost::PendingCost;
use super::send_window::SendWindow;
use crate::node::IN_FLIGHT_MAX;
use crate::replica::request::Requests;
use crate::replica::request::{Limits, Outcome, REMOVED, Reply, RequestId};
use crate::traits::state_machine::CommandNeeds;
use crate::types::entry::batch::{Batch, BatchHeader, Commands, Condition, Stamp};
use crate::types::entry::origins::Origins;
use crate::types::error::Refusal;
use crate::types::message::ForwardResponse;
use crate::types::{Entry, LogIndex, NodeId, Payload};

/// The unapplied batches of this server, and the requests that wait for them.
#[derive(Debug)]
pub(super) struct OwnWrites {
    id: NodeId,
    boot_id: u64,
    /// A committed index, which orders this start after the earlier ones: see [`BatchHeader::since`]. `None` until the
    /// first batch is sent.
    since: Option<LogIndex>,
    /// Oldest first. None is empty, and only the last one accepts more commands.
    unsent: VecDeque<UnsentBatch>,
    /// The batches with the consecutive numbers from `floor` on.
    sent: VecDeque<SentBatch>,
    /// The number of the oldest batch in `sent`, or of the next one if that is empty. No earlier batch is sent again.
    floor: u64,
    /// Whether an unsent batch must pass a *trial*, in which a member with an older release decodes it
    /// (`trials.rs`).
    pub(super) needs_trials: bool,
    /// The number of batches at the front of `unsent` whose trial has begun. They accept no more commands.
    trials_begun: usize,
    /// The number of those whose trial has ended. At most `trials_begun`.
    trials_ended: usize,
    /// Size of the commands in `unsent` and `sent`.
    bytes: usize,
    /// The size of all commands that were pushed.
    accepted_bytes: u64,
    /// The size of all entries that were admitted, including those of other origins.
    committed_bytes: u64,
    /// The size of the newest batch. The next one reserves as much, because growing it step by step would copy it.
    last_batch_bytes: usize,
    pub(super) window: SendWindow,
    pub(super) pending_cost: PendingCost,
    pub(super) congestion: CongestionWindow,
}

/// A batch that has not left this server, so its commands can still be taken back.
#[derive(Debug)]
struct UnsentBatch {
    batch: Batch,
    requests: Requests,
    /// The sum over all commands that were pushed, including those that were taken back.
    estimate: Estimate,
}

/// A batch that was proposed or forwarded, and has not applied yet.
#[derive(Debug)]
struct SentBatch {
    /// The header and the commands.
    payload: Bytes,
    requests: Requests,
    cost: u64,
}

/// The estimated work and cost of a command or a batch.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Estimate {
    /// See [`CommandNeeds::work`].
    pub(super) work: usize,
    /// See `cost.rs`.
    pub(super) cost: u64,
}

impl OwnWrites {
    pub(super) fn new(id: NodeId, boot_id: u64, limits: &Limits) -> Self {
        Self {
            id,
            boot_id,
            since: None,
            unsent: VecDeque::new(),
            sent: VecDeque::new(),
            floor: 1,
            needs_trials: false,
            trials_begun: 0,
            trials_ended: 0,
            bytes: 0,
            accepted_bytes: 0,
            committed_bytes: 0,
            last_batch_bytes: 0,
            window: SendWindow::starting_at(1),
            pending_cost: PendingCost::new(limits),
            congestion: CongestionWindow::default(),
        }
    }

    /// The size of the commands in the unsent and the sent batches.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) const fn counts(&self) -> WriteCounts {
        WriteCounts { accepted: self.accepted_bytes, pending: self.bytes, committed: self.committed_bytes }
    }

    pub(super) fn unsent_commands(&self) -> impl Iterator<Item = &[u8]> {
        self.unsent.iter().flat_map(|unsent| unsent.batch.commands())
    }

    /// Adds a command to the last unsent batch, or to a new one if it does not fit. A new batch accepts any command.
    pub(super) fn push(
        &mut self,
        request: RequestId,
        condition: Option<Condition>,
        command: &[u8],
        Estimate { work, cost }: Estimate,
        max_batch_bytes: usize,
    ) {
        let added_bytes = Batch::counted_bytes(command);
        let has_room = |last: &UnsentBatch| {
            last.batch.len().saturating_add(added_bytes) <= max_batch_bytes
                && last.estimate.work.saturating_add(work) <= BATCH_WORK_MAX
        };
        // A command that joined a batch after the beginning of its trial would enter the log without one.
        let has_open_batch = self.unsent.len() != self.trials_begun;
        let fits = has_open_batch && self.unsent.back().is_some_and(has_room);
        if !fits {
            let batch = Batch::with_capacity(self.last_batch_bytes);
            self.unsent.push_back(UnsentBatch { batch, requests: Vec::new(), estimate: Estimate::default() });
        }

        if let Some(UnsentBatch { batch, requests, estimate: sum }) = self.unsent.back_mut() {
            *sum = Estimate { work: sum.work.saturating_add(work), cost: sum.cost.saturating_add(cost) };
            self.pending_cost.add(cost);
            let before = batch.len();
            batch.push_with(condition, command);
            requests.push(Some(request));
            self.last_batch_bytes = batch.len();
            let pushed_bytes = batch.len() - before;
            self.bytes += pushed_bytes;
            self.accepted_bytes += pushed_bytes as u64;
        }
    }

    /// Closes the first batch that has not passed a trial, and returns its payload and its requests.
    pub(super) fn begin_trial(&mut self) -> Option<(Bytes, Requests)> {
        let UnsentBatch { batch, requests, .. } = self.unsent.get(self.trials_ended)?;
        self.trials_begun = self.trials_ended.saturating_add(1);
        Some((batch.clone().into_payload(), requests.clone()))
    }

    /// Allows the batch of the current trial to be sent.
    pub(super) const fn end_trial(&mut self) {
        self.trials_ended = self.trials_begun;
    }

    /// The number of unsent batches that wait for no trial.
    fn sendable(&self) -> usize {
        if self.needs_trials { self.trials_ended } else { self.unsent.len() }
    }

    /// The sizes of the payloads that [`next_payload`](Self::next_payload) would return.
    pub(super) fn due_sizes(&self) -> impl Iterator<Item = usize> {
        // `None` while the window allows no batch at all.
        let position = self.window.next().map(|number| self.position(number));
        position.into_iter().flat_map(|position| {
            let repeated = self.sent.iter().skip(position).map(|sent| sent.payload.len());
            let sendable = self.unsent.iter().take(self.sendable());
            repeated.chain(sendable.map(|unsent| unsent.batch.len().saturating_add(Batch::header_len(self.id))))
        })
    }

    /// Whether a follower may forward the next batch now. `is_time` says that the previous one is old enough for a
    /// *partial* batch to follow: one that could still grow (`pipelining.rs`).
    pub(super) fn may_forward(&self, max_inflight_bytes: usize, is_time: bool) -> bool {
        /// A partial batch needs no clock while fewer than this many are unapplied. A higher limit would produce more
        /// and smaller entries.
        const UNTIMED_BATCHES_MAX: usize = 2;

        let Some(number) = self.window.next() else { return false };
        // The limits below were checked when this batch was first sent.
        let is_repeated = self.position(number) < self.sent.len();
        if is_repeated {
            return true;
        }

        let unapplied_max = if is_time { IN_FLIGHT_MAX } else { UNTIMED_BATCHES_MAX };
        match self.sendable() {
            0 => false,
            // The last batch waits, so that the commands that arrive meanwhile share it. A batch with a successor
            // accepts no more commands, and gains nothing from waiting.
            1 if self.sent.len() >= unapplied_max => false,
            _ => self.sent.iter().map(|sent| sent.payload.len()).sum::<usize>() < max_inflight_bytes,
        }
    }

    /// Returns the next batch for the leader, and records it as sent: one that must be sent again, or else the oldest
    /// unsent one. Returns `None` if there is none, or if it must wait for a confirmation or a trial.
    pub(super) fn next_payload(&mut self, commit_index: LogIndex, stamp: &Stamp) -> Option<Bytes> {
        let number = self.window.next()?;
        let position = self.position(number);
        // The first batch of this start fixes `since`.
        let since = self.since.unwrap_or(commit_index);
        let header = BatchHeader { origin: self.id, boot_id: self.boot_id, since, number, floor: self.floor };

        let payload = if let Some(SentBatch { payload, .. }) = self.sent.get_mut(position) {
            mark!(BatchResent);
            // `floor`, `since` and the stamp may have changed since the previous copy.
            header.replace_in(payload, stamp);
            payload.clone()
        } else if self.sendable() == 0 {
            return None;
        } else {
            let UnsentBatch { batch, requests, estimate } = self.unsent.pop_front()?;
            // Both count from the front of `unsent`.
            self.trials_begun = self.trials_begun.saturating_sub(1);
            self.trials_ended = self.trials_ended.saturating_sub(1);
            let payload = batch.into_numbered_payload(&header, stamp);
            self.sent.push_back(SentBatch { payload: payload.clone(), requests, cost: estimate.cost });
            payload
        };

        self.since = Some(since);
        self.window.advance();
        Some(payload)
    }

    /// The size of the batches that are sent again after a timeout.
    pub(super) fn unconfirmed_bytes(&self) -> usize {
        let first = self.position(self.window.first_unconfirmed());
        self.sent.iter().skip(first).map(|sent| sent.payload.len()).sum()
    }

    /// Records that the leader's log has the batches up to the one in `response`.
    pub(super) fn confirm(&mut self, response: &ForwardResponse) {
        // A response to an earlier start is about other batches. One with an earlier `since` is about copies that will
        // be skipped.
        if (response.boot_id, Some(response.since)) == (self.boot_id, self.since) {
            self.window.confirm(response.number, self.last_number());
        }
    }

    /// Forgets all confirmations, for example because a new leader may lack the entries.
    pub(super) fn send_all_again(&mut self) {
        self.window = SendWindow::starting_at(self.floor);
    }

    /// Follows a committed entry, after which the table of the origins is `origins`. Returns the requests that wait for
    /// its commands, if it's a batch of this server that `applies`.
    pub(super) fn claim(
        &mut self,
        entry: &Entry,
        applies: bool,
        origins: &Origins,
        replies: &mut VecDeque<Reply>,
    ) -> Requests {
        self.committed_bytes += entry.payload.bytes().len() as u64;
        if matches!(entry.payload, Payload::Configuration(_)) {
            self.refuse_if_removed(entry.index, origins, replies);
        }
        let Some(header) = BatchHeader::of_entry(entry).filter(|header| applies && header.origin == self.id) else {
            return Vec::new();
        };

        if header.boot_id == self.boot_id {
            // The normal case: batches apply in order, so this is the oldest sent one.
            if header.number == self.floor {
                let (requests, cost) = self.pop_sent().map(|sent| (sent.requests, sent.cost)).unwrap_or_default();
                self.pending_cost.begin_applying(header.number, cost);
                return requests;
            }
            // An abandoned batch has reached the log. No request waits for it, and its cost is counted as abandoned.
            self.pending_cost.begin_applying(header.number, 0);
        }

        // If this is a delayed batch of an earlier start, all servers skip the copies that this start has sent so far.
        if self.supersede_other_start(origins) {
            self.send_all_again();
        }
        Vec::new()
    }

    /// Refuses all sent batches if the configuration at `index` has removed this server, because none of them can apply
    /// any more (`origins.rs`).
    fn refuse_if_removed(&mut self, index: LogIndex, origins: &Origins, replies: &mut VecDeque<Reply>) {
        // `opened` is the entry that has last begun or ended a sequence of this server's batches. A configuration ends
        // one only if this server is not among its members.
        let is_removed = origins.state_of(self.id).is_some_and(|origin_state| origin_state.opened == index);
        // A removal at or before `since` is older than the batches of this start, which can therefore still apply.
        if is_removed && self.supersede_other_start(origins) {
            while let Some(SentBatch { requests, cost, .. }) = self.pop_sent() {
                mark!(WriteEndedByRemoval);
                self.pending_cost.remove(cost);
                let refused = |request| Reply { request, outcome: Outcome::Refused(REMOVED) };
                replies.extend(requests.into_iter().flatten().map(refused));
            }
        }
    }

    /// Replies to the sent batches that a received snapshot may cover. This server will never apply their entries, so
    /// their requests would wait forever (fault S7). `origins` is from that snapshot.
    pub(super) fn restored(&mut self, origins: &Origins, replies: &mut VecDeque<Reply>) {
        if self.supersede_other_start(origins) {
            // If two processes run with this id, the state of the origin no longer shows which of these batches have
            // applied.
            self.end_sent(u64::MAX, &Outcome::Unknown, replies);
        } else if let Some(origin_state) =
            origins.state_of(self.id).filter(|origin_state| origin_state.is_of(self.boot_id))
        {
            if origin_state.last >= self.floor {
                mark!(ReplyLost);
            }
            // These batches have applied, but a snapshot has no replies. The later ones keep waiting.
            self.end_sent(origin_state.last, &Outcome::ReplyLost, replies);
        }
    }

    /// Raises `since` if the log has recorded another start of this server, or its removal, after that index. Returns
    /// whether it was raised.
    ///
    /// That happens, for example, if a delayed batch of an earlier start applies. All servers then skip the batches of
    /// this start until they have a later `since`.
    fn supersede_other_start(&mut self, origins: &Origins) -> bool {
        let (Some(since), Some(origin_state)) = (&mut self.since, origins.state_of(self.id)) else { return false };
        let is_raised = !origin_state.is_of(self.boot_id) && origin_state.opened > *since;
        if is_raised {
            *since = origin_state.opened;
        }
        is_raised
    }

    /// Replies to the cancelled requests. Abandons the oldest sent batches if no request waits for them.
    pub(super) fn cancel(&mut self, is_cancelled: impl Fn(RequestId) -> bool, replies: &mut VecDeque<Reply>) {
        // A sent command cannot be taken back, so it may still apply.
        for slot in self.sent.iter_mut().flat_map(|sent| &mut sent.requests) {
            if let Some(request) = slot.take_if(|request| is_cancelled(*request)) {
                mark!(UnknownOutcome);
                replies.push_back(Reply { request, outcome: Outcome::Unknown });
            }
        }

        // Only the oldest batches can be abandoned: `floor` is the only way to tell the other servers about a gap.
        while let Some(oldest) = self.sent.front()
            && oldest.requests.iter().all(Option::is_none)
        {
            let is_abandoned = self.pending_cost.try_abandon(self.floor, oldest.cost);
            if !is_abandoned {
                break;
            }
            self.pop_sent();
        }

        self.refuse_unsent(is_cancelled, Refusal::Cancelled, replies);
    }

    /// Takes back the unsent commands of the requests for which `is_refused` returns `true`, and replies with
    /// `refusal`.
    pub(super) fn refuse_unsent(
        &mut self,
        is_refused: impl Fn(RequestId) -> bool,
        refusal: Refusal,
        replies: &mut VecDeque<Reply>,
    ) {
        for UnsentBatch { batch, requests, estimate } in &mut self.unsent {
            let refused = requests.iter_mut().filter_map(|request| request.take_if(|request| is_refused(*request)));
            replies.extend(refused.map(|request| Reply { request, outcome: Outcome::Refused(refusal) }));

            // The commands of a batch share one buffer, so it is rebuilt without the refused ones.
            if requests.contains(&None) {
                let mut kept = Batch::default();
                let mut commands = batch.commands();
                for ((condition, command), request) in commands.with_conditions().zip(&*requests) {
                    if request.is_some() {
                        kept.push_with(condition, command);
                    }
                }
                self.bytes = self.bytes.saturating_sub(batch.len().saturating_sub(kept.len()));
                *batch = kept;
                requests.retain(Option::is_some);
            }

            // The cost of a single command is not stored, so it counts as long as its batch.
            if batch.is_empty() {
                self.pending_cost.remove(estimate.cost);
            }
        }

        // Empty batches are removed, so the counts of the trials must no longer include them.
        for count in [&mut self.trials_begun, &mut self.trials_ended] {
            *count = self.unsent.iter().take(*count).filter(|unsent| !unsent.batch.is_empty()).count();
        }
        self.unsent.retain(|unsent| !unsent.batch.is_empty());
    }

    /// Replies to all requests, because this server has halted. Sent commands have an unknown outcome: the other
    /// servers may still commit them.
    pub(super) fn halt(&mut self, replies: &mut VecDeque<Reply>) {
        self.end_sent(u64::MAX, &Outcome::Unknown, replies);
        self.refuse_unsent(|_| true, Refusal::Halted, replies);
    }

    /// Removes the sent batches up to the number `last`, and replies to their requests with `outcome`.
    fn end_sent(&mut self, last: u64, outcome: &Outcome, replies: &mut VecDeque<Reply>) {
        while self.floor <= last
            && let Some(SentBatch { payload, requests, cost }) = self.pop_sent()
        {
            self.pending_cost.remove(cost);
            for (request, (condition, _)) in requests.into_iter().zip(Commands::of(&payload).with_conditions()) {
                // A batch may apply without a command that has a condition.
                let outcome = if condition.is_some() { Outcome::Unknown } else { outcome.clone() };
                replies.extend(request.map(|request| Reply { request, outcome }));
            }
        }
    }

    /// Removes the oldest sent batch, and raises `floor`. The caller must account for its cost.
    fn pop_sent(&mut self) -> Option<SentBatch> {
        // The window must not ask for this batch again, even if the leader's confirmation has not arrived.
        self.window.confirm(self.floor, self.last_number());
        let sent = self.sent.pop_front()?;
        self.floor = self.floor.saturating_add(1);
        self.bytes = self.bytes.saturating_sub(sent.payload.len().saturating_sub(Batch::header_len(self.id)));
        Some(sent)
    }

    /// The highest number that a batch has had; 0 before the first one is sent.
    fn last_number(&self) -> u64 {
        self.floor.saturating_add(u64::try_from(self.sent.len()).unwrap_or(u64::MAX)).saturating_sub(1)
    }

    /// The position in `sent` of the batch with this number.
    fn position(&self, number: u64) -> usize {
        usize::try_from(number.saturating_sub(self.floor)).unwrap_or(usize::MAX)
    }
}

/// The most work in one batch: about 20 ms. The state machine applies an entry without a pause, so this bounds how long
/// reads wait for it (fault P6).
const BATCH_WORK_MAX: usize = 2 * CommandNeeds::WORK_MAX;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Term;
    use crate::types::entry::apply_state::ApplyState;

    /// Request `n` has the command `[n]`, and a batch has two commands.
    fn writes(boot_id: u64, requests: u8) -> OwnWrites {
        let mut writes = OwnWrites::new(NodeId(1), boot_id, &Limits::default());
        (1..=requests).for_each(|n| writes.push(RequestId(n.into()), None, &[n], Estimate::default(), 10));
        writes
    }

    fn next_entry(writes: &mut OwnWrites, index: u64) -> Entry {
        let payload = Payload::Command(writes.next_payload(LogIndex(0), &Stamp::default()).unwrap());
        Entry { index: LogIndex(index), term: Term(1), payload }
    }

    /// `None` if the batch is skipped.
    fn admit(writes: &mut OwnWrites, state: &mut ApplyState, entry: &Entry) -> Option<Requests> {
        let batch = state.admit_batch(entry);
        let requests = writes.claim(entry, batch.is_some(), &state.origins, &mut VecDeque::new());
        batch.map(|_| requests)
    }

    fn outcomes(replies: VecDeque<Reply>) -> Vec<(u64, Outcome)> {
        replies.into_iter().map(|reply| (reply.request.0, reply.outcome)).collect()
    }

    #[test]
    fn cancelling_takes_unsent_commands_back_and_raises_the_floor() {
        let mut writes = writes(7, 4);
        let mut replies = VecDeque::new();
        next_entry(&mut writes, 1);
        writes.cancel(|request| request.0 <= 3, &mut replies);
        let cancelled = Outcome::Refused(Refusal::Cancelled);
        assert_eq!(outcomes(replies), [(1, Outcome::Unknown), (2, Outcome::Unknown), (3, cancelled)]);
        let entry = next_entry(&mut writes, 1);
        assert!(Commands::of(entry.payload.bytes()).eq([[4]]));
        assert_eq!(admit(&mut writes, &mut ApplyState::new(), &entry), Some([Some(RequestId(4))].into()));
        assert_eq!(writes.bytes(), 0);
    }

    #[test]
    fn a3_a_trial_releases_only_its_own_commands() {
        let mut writes = OwnWrites { needs_trials: true, ..writes(7, 5) };
        writes.begin_trial().unwrap();
        writes.cancel(|request| request.0 <= 2, &mut VecDeque::new());
        writes.end_trial();
        assert_eq!(writes.due_sizes().count(), 0);
        writes.begin_trial().unwrap();
        writes.end_trial();
        assert!(Commands::of(next_entry(&mut writes, 1).payload.bytes()).eq([[3], [4]]));
        assert_eq!(writes.next_payload(LogIndex(0), &Stamp::default()), None);
    }

    #[test]
    fn a_delayed_batch_of_an_earlier_start_makes_this_one_send_again() {
        let mut earlier = writes(7, 1);
        let mut writes = writes(8, 1);
        let mut state = ApplyState::new();
        let skipped = next_entry(&mut writes, 2);
        writes.window.confirm_sent();
        assert_eq!(admit(&mut writes, &mut state, &next_entry(&mut earlier, 1)), Some(Vec::new()));
        assert_eq!(admit(&mut writes, &mut state, &skipped), None);
        writes.confirm(&ForwardResponse { boot_id: 8, since: LogIndex(0), number: 1 });
        let again = next_entry(&mut writes, 3);
        assert_eq!(admit(&mut writes, &mut state, &again), Some([Some(RequestId(1))].into()));
    }

    #[test]
    fn a_snapshot_ends_the_batches_that_it_may_cover() {
        let mut other = writes(7, 1);
        let mut writes = writes(8, 3);
        let mut state = ApplyState::new();
        let first = next_entry(&mut writes, 1);
        let _ = next_entry(&mut writes, 2);
        let mut replies = VecDeque::new();
        assert!(state.admit(&first));
        writes.restored(&state.origins, &mut replies);
        other.since = Some(LogIndex(1));
        assert!(state.admit(&next_entry(&mut other, 3)));
        writes.restored(&state.origins, &mut replies);
        assert_eq!(outcomes(replies), [(1, Outcome::ReplyLost), (2, Outcome::ReplyLost), (3, Outcome::Unknown)]);
    }

    #[test]
    fn only_full_batches_are_forwarded_while_two_are_unapplied() {
        let forwarded = |requests, max_bytes| {
            let mut writes = writes(7, requests);
            core::iter::from_fn(|| writes.may_forward(max_bytes, false).then(|| next_entry(&mut writes, 1))).count()
        };
        assert_eq!([forwarded(3, 999), forwarded(5, 999), forwarded(9, 999), forwarded(9, 150)], [2, 2, 4, 3]);
    }
}
