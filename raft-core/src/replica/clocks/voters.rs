//! Compares the wall clocks of the voters, so that one wrong clock has no effect on the dates in the log (fault K4).
//!
//! A leader stamps its entries with the median of the voters' clocks. If it has only two readings, the last date in its
//! log decides between them (`last_date.rs`). Even its first entry can expire keys, so unless it's the only
//! voter, it stamps nothing until it has a second reading. That rarely takes any time, because every member tracks all
//! the voters' clocks and keeps the last reading from a voter that has stopped.
//!
//! The voter may have read its clock at any moment during the round trip, so each reading is a *range*. If this
//! server's clock lies within that range, the two count as equal. If all clocks are synchronized, a leader thus uses
//! exactly its own, however slow the network is. The ranges are relative to the monotonic clock, so they stay valid
//! when this server's wall clock jumps.
//!
//! A message may arrive long after the replica last learned the time, so it's queued until the next poll, which
//! has the current time.

use alloc::collections::{BTreeMap, VecDeque};
use core::time::Duration;

use super::last_date::LastDate;
use crate::node::Node;
use crate::replica::effects::Effects;
use crate::traits::storage::Storage;
use crate::types::NodeId;
use crate::types::action::{RoleName, WriteOp};
use crate::types::message::cluster_request::{ClockQuestion, Content};
use crate::types::message::{Body, Message};

/// The wall clocks of the other voters.
#[derive(Debug)]
pub(super) struct VoterClocks {
    voters: BTreeMap<NodeId, VoterClock>,
    /// The messages for the next poll.
    received: VecDeque<(NodeId, Received)>,
    /// Whether the next poll checks which voters to ask.
    is_check_due: bool,
    /// The monotonic time at the last poll.
    time: Duration,
    /// This server's wall clock, since 1970. `None` if its caller doesn't set the time.
    own_unix: Option<Duration>,
    /// The offset of this server's clock when all voters were last asked.
    own_offset: Offset,
    /// The median is this server's offset, limited to this range. `None` while fewer than three clocks are known.
    median: Option<OffsetRange>,
    last_date: LastDate,
}

/// The wall clock of one voter.
#[derive(Debug, Default)]
struct VoterClock {
    offset: Option<OffsetRange>,
    /// The tick from which the voter is asked again.
    ask_at: u64,
    /// The number of attempts since its last response.
    attempts: u32,
    /// The tick of its last response, until its next question.
    responded_at: Option<u64>,
    /// The newest question that it has sent.
    last_question: Option<ClockQuestion>,
}

/// A message about clocks that waits for the next poll.
#[derive(Debug)]
enum Received {
    /// The sender wants to compare clocks (`release_0_5.rs`).
    Opening,
    /// The sender asks for this server's clock. `is_other_disk` is whether its own responses would be ignored.
    Question { question: ClockQuestion, is_other_disk: bool },
    /// The sender's wall clock, since 1970.
    Response(ClockQuestion, Duration),
}

/// A wall clock minus this server's monotonic clock, in nanoseconds.
type Offset = i128;

/// The lowest and the highest value that an offset may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct OffsetRange {
    low: Offset,
    high: Offset,
}

impl Message {
    /// Whether this message is part of a comparison of wall clocks.
    #[must_use]
    #[doc(hidden)]
    pub const fn compares_clocks(&self) -> bool {
        let Body::Cluster(message) = &self.body else { return false };
        matches!(message.content, Content::AskClock(_) | Content::Clock(..)) || self.opens_clock_exchange()
    }
}

impl VoterClocks {
    pub(super) fn new(node: &Node<impl Storage>) -> Self {
        Self {
            voters: BTreeMap::new(),
            received: VecDeque::new(),
            is_check_due: false,
            time: Duration::ZERO,
            own_unix: None,
            own_offset: 0,
            median: None,
            last_date: LastDate::of_log(node),
        }
    }

    fn readings(&self) -> impl Iterator<Item = OffsetRange> + Clone {
        self.voters.values().filter_map(|voter| voter.offset)
    }

    pub(super) const fn monotonic(&self) -> Duration {
        self.time
    }

    /// The time since 1970 by the voters' wall clocks, as of the last poll. It's this server's own
    /// clock while it has no other reading.
    pub(super) fn unix_time(&self) -> Duration {
        let own = self.own_unix.unwrap_or_default();
        let date_within = |range: OffsetRange| {
            let unix = nanos(self.time) + offset(own, self.time).clamp(range.low, range.high);
            Duration::from_nanos(u64::try_from(unix.max(0)).unwrap_or(u64::MAX))
        };
        if let Some(median) = self.median {
            return date_within(median);
        }
        // Only a server that isn't a voter gets here with two other readings, and then its own clock doesn't count.
        let mut dates = self.readings().map(date_within);
        self.last_date.choose(dates.next().unwrap_or(own), dates.next().unwrap_or(own))
    }

    /// Whether this server must not stamp an entry yet, because it has no reading from any of the other voters.
    pub(super) fn awaits_second_clock(&self, node: &Node<impl Storage>) -> bool {
        self.readings().next().is_none() && !node.is_only_voter()
    }

    /// Records the dates in a write to the log.
    pub(super) fn record_dates(&mut self, write: &WriteOp) {
        self.last_date.record_write(write);
    }

    /// Records this server's clocks.
    pub(super) fn set_time(&mut self, monotonic: Duration, unix: Duration) {
        self.time = monotonic;
        self.own_unix = Some(unix);
        // The other clocks may have jumped too, for example because all servers run on a machine that was suspended.
        let own_offset = offset(unix, self.time);
        if own_offset.abs_diff(self.own_offset) > JUMP_MIN.as_nanos() {
            self.own_offset = own_offset;
            self.renew();
        }
    }

    /// Makes the next poll ask all voters. A change of the leader or the members calls this, so that a new leader has
    /// recent results.
    pub(super) fn renew(&mut self) {
        self.is_check_due = true;
        for voter in self.voters.values_mut() {
            voter.ask_at = 0;
            voter.attempts = 0;
        }
    }

    /// Once per election timeout, makes the next poll check which voters are due.
    pub(super) fn tick(&mut self, node: &Node<impl Storage>) {
        self.is_check_due |= node.now().is_multiple_of(node.election_timeouts(1));
        // Writes are waiting, so a lost message is repeated without backoff.
        if node.role() == RoleName::Leader && self.awaits_second_clock(node) && node.is_heartbeat_due() {
            self.renew();
        }
    }

    /// Keeps a message that [compares clocks](Message::compares_clocks) for the next poll.
    pub(super) fn receive(&mut self, node: &Node<impl Storage>, message: &Message) {
        let Body::Cluster(body) = &message.body else { return };
        // A process with the id of a member but another disk must not report in its name.
        let is_other_disk = !node.incarnation_of(message.from).matches(message.from_incarnation);
        let received = match body.content {
            Content::AskClock(question) => Received::Question { question, is_other_disk },
            Content::Clock(..) if is_other_disk => return,
            Content::Clock(question, unix) => Received::Response(question, unix),
            _ => Received::Opening,
        };
        let is_for_this_server = message.to == node.id() && message.from != message.to;
        if is_for_this_server && self.own_unix.is_some() && self.received.len() < RECEIVED_MAX {
            self.received.push_back((message.from, received));
        }
    }

    /// Handles the received messages, and asks the voters that are due. The time must be current.
    pub(super) fn poll(&mut self, node: &Node<impl Storage>, effects: &mut Effects) {
        let Some(own_unix) = self.own_unix else { return };
        if self.is_check_due {
            self.is_check_due = false;
            self.follow_voters(node);
            self.ask_due_voters(node, effects);
        }
        while let Some((from, message)) = self.received.pop_front() {
            match message {
                Received::Opening => self.ask_for_clock(node, from, effects),
                Received::Question { question, is_other_disk } => {
                    effects.send(from, Content::Clock(question, own_unix));
                    if !is_other_disk {
                        self.ask_in_return(node, from, question, effects);
                    }
                }
                Received::Response(question, unix) => self.record_clock(node, from, question, unix),
            }
        }
    }

    /// Adds the new voters, and forgets the former ones.
    fn follow_voters(&mut self, node: &Node<impl Storage>) {
        let id = node.id();
        let members = node.configuration();
        let voters = &mut self.voters;
        // The members may have no connection to any other server. A leader stamps entries until its removal is committed.
        let needs_clocks = members.is_member(id) || node.role() == RoleName::Leader;
        let is_tracked = |voter: NodeId| voter != id && members.is_voter(voter) && needs_clocks;
        voters.retain(|voter, _| is_tracked(*voter));
        for voter in members.voters().iter().chain(members.voters_outgoing()).filter(|voter| is_tracked(**voter)) {
            voters.entry(*voter).or_default();
        }
        self.update_median(node);
    }

    /// Begins an exchange with each voter that is due. Retries use exponential backoff, because a voter that has
    /// restarted begins one itself.
    fn ask_due_voters(&mut self, node: &Node<impl Storage>, effects: &mut Effects) {
        let now = node.now();
        let timeout = node.election_timeouts(1);
        while let Some((id, voter)) = self.voters.iter_mut().find(|(_, voter)| voter.ask_at <= now) {
            voter.ask_at = now + timeout * (1 << voter.attempts).min(INTERVAL_TIMEOUTS);
            voter.attempts = (voter.attempts + 1).min(INTERVAL_TIMEOUTS.ilog2());
            let id = *id;
            self.ask_for_clock(node, id, effects);
        }
    }

    /// Asks a voter that has just asked this server, because it may have restarted or its clock may have jumped. A
    /// question that follows the voter's response is itself a return question, and ends the exchange.
    fn ask_in_return(&mut self, node: &Node<impl Storage>, id: NodeId, question: ClockQuestion, effects: &mut Effects) {
        let now = node.now();
        let interval = u64::from(node.config().heartbeat_ticks);
        let Some(voter) = self.voters.get_mut(&id) else { return };
        // If each copy of a question caused another one, a network that duplicates messages would never fall silent.
        if voter
            .last_question
            .is_some_and(|last| last.boot_id == question.boot_id && last.asked_at >= question.asked_at)
        {
            return;
        }
        voter.last_question = Some(question);
        let responded_at = voter.responded_at.take();
        if responded_at.is_none_or(|tick| now >= tick + interval) {
            self.ask_for_clock(node, id, effects);
        }
    }

    fn ask_for_clock(&mut self, node: &Node<impl Storage>, id: NodeId, effects: &mut Effects) {
        let question = ClockQuestion { boot_id: node.config().boot_id.unwrap_or_default(), asked_at: self.time };
        effects.send(id, Content::AskClock(question));
    }

    /// Records that a voter's clock has shown `unix` at some moment since `question` was sent.
    fn record_clock(&mut self, node: &Node<impl Storage>, from: NodeId, question: ClockQuestion, unix: Duration) {
        // An earlier process had another monotonic clock.
        if question.boot_id != node.config().boot_id.unwrap_or_default() || question.asked_at > self.time {
            return;
        }
        let now = node.now();
        let ask_at = now + node.election_timeouts(INTERVAL_TIMEOUTS);
        let Some(voter) = self.voters.get_mut(&from) else { return };
        let measured = OffsetRange { low: offset(unix, self.time), high: offset(unix, question.asked_at) };
        // A slow response must not blur a precise result. One that contradicts it shows that the clock has changed.
        let offset = voter.offset.and_then(|known| known.intersection(measured)).unwrap_or(measured);
        *voter = VoterClock { offset: Some(offset), ask_at, attempts: 0, responded_at: Some(now), ..*voter };
        self.update_median(node);
    }

    fn update_median(&mut self, node: &Node<impl Storage>) {
        let is_voter = node.configuration().is_voter(node.id());
        let own = if is_voter { Some(OffsetRange { low: Offset::MIN, high: Offset::MAX }) } else { None };
        let ranges = self.readings().chain(own);
        // Limiting one value to each range and taking the median is the same as limiting it to the medians of the ends.
        let low = median(ranges.clone().map(|range| range.low));
        let high = median(ranges.map(|range| range.high));
        self.median = low.zip(high).map(|(low, high)| OffsetRange { low, high });
    }
}

impl OffsetRange {
    fn intersection(self, other: Self) -> Option<Self> {
        let low = self.low.max(other.low);
        let high = self.high.min(other.high);
        if low <= high { Some(Self { low, high }) } else { None }
    }
}

/// Returns the middle value, or the lower of the two. Returns `None` for fewer than three, which can't outvote a wrong
/// one.
fn median(values: impl Iterator<Item = Offset> + Clone) -> Option<Offset> {
    let count = values.clone().count();
    if count < 3 {
        return None;
    }
    // An idle group must not allocate, so the values aren't sorted.
    values.clone().filter(|value| 2 * values.clone().filter(|other| other <= value).count() >= count).min()
}

fn offset(unix: Duration, monotonic: Duration) -> Offset {
    nanos(unix) - nanos(monotonic)
}

/// A duration has fewer than 95 bits of nanoseconds, so neither this nor a sum of a few results overflows.
const fn nanos(time: Duration) -> Offset {
    time.as_nanos().cast_signed()
}

/// The election timeouts between two comparisons with one voter: about ten seconds by default. Clocks drift apart by
/// less than a millisecond in that time, and the messages are few against the heartbeats.
const INTERVAL_TIMEOUTS: u64 = 32;

/// A wall clock has jumped if it has gained or lost this much against the monotonic clock. The two are read one after
/// the other, so a smaller difference may just be a pause in between.
const JUMP_MIN: Duration = Duration::from_secs(1);

/// Bounds the memory of the messages between two polls. An exchange that loses one is repeated.
const RECEIVED_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_needs_three_values() {
        let lists: [&[Offset]; 5] = [&[5, 7], &[9, -4, 5], &[5, 5, 9], &[9, 1, 7, 3], &[9, 1, 7, 3, 8]];
        assert_eq!(lists.map(|values| median(values.iter().copied())), [None, Some(5), Some(5), Some(3), Some(7)]);
    }
}
