//! Limits how many groups of a host do one kind of work at once, such as snapshots.
//!
//! This is a semaphore that works by polling. Each replica has a [`Permit`] field, in which it requests the permit. The
//! scheduler passes that field to [`Permits::poll`] before each tick, which queues the request as a *claim*, and later
//! writes the grant into the field. The replica clears the field when its work begins.
//!
//! No replica has to return a permit. A claim ends when its work is over or makes no progress, or when its group is no
//! longer polled. So a group that hangs or stops cannot block the others. Only a group far back in the queue may rest, and
//! miss some polls.

use alloc::collections::{BTreeMap, VecDeque};

use super::REST_TICKS;
use crate::replica::permit::Permit;
use crate::types::GroupId;

/// Grants `MAX` permits in the order of the requests, except for urgent ones. A value of `P` describes the progress of
/// the work.
///
/// Work that has lost its permit continues, but no longer delays other groups.
#[derive(Debug)]
pub(super) struct Permits<P, const MAX: usize> {
    /// Whether there are more groups than permits.
    is_limited: bool,
    /// The keys of `claims`, in the order of service. The first `MAX` have a permit, or get it at their next poll.
    queue: VecDeque<GroupId>,
    claims: BTreeMap<GroupId, Claim<P>>,
}

/// The request of one group, from the poll that finds it until the end of the work.
#[derive(Debug)]
struct Claim<P> {
    /// The ticks of the host since the last poll of the group.
    unpolled_ticks: u32,
    is_granted: bool,
    /// Whether the claim has moved forward in the queue, which it does only once.
    is_urgent: bool,
    /// The progress at the last poll since the grant. `None` while the group does no such work.
    progress: Option<P>,
    /// The consecutive ticks since the grant in which `progress` has not changed.
    ticks_without_progress: u64,
}

impl<P: PartialEq, const MAX: usize> Permits<P, MAX> {
    /// Begins a tick of a host with this number of open groups. Ends the claims of the groups that are no longer
    /// polled, such as those that have stopped.
    pub(super) fn tick(&mut self, groups: usize) {
        self.is_limited = groups > MAX;
        self.claims.retain(|_, claim| {
            claim.unpolled_ticks = claim.unpolled_ticks.saturating_add(1);
            claim.unpolled_ticks <= if claim.is_granted { 1 } else { REST_TICKS }
        });
        if self.claims.len() < self.queue.len() {
            self.queue.retain(|group| self.claims.contains_key(group));
        }
    }

    /// Whether a group has a permit, or may get one before a rest would end. It then needs a poll at each tick.
    pub(super) fn is_near_front(&self, group: GroupId) -> bool {
        // A permit changes hands at most once per tick.
        self.queue.iter().take(MAX.saturating_mul(REST_TICKS as usize)).any(|other| *other == group)
    }

    /// Queues, grants or ends the claim of a group, according to its `permit`. `progress` is `None` while the group
    /// does no such work. A granted claim ends after `stall_ticks` without progress.
    pub(super) fn poll(&mut self, group: GroupId, permit: &mut Permit, progress: Option<P>, stall_ticks: u64) {
        // There is a permit for each group, so none has to ask and wait for a tick.
        if !self.is_limited {
            *permit = Permit::Unlimited;
            return;
        }
        // The replica is new, or the host has opened more groups. It has to ask from now on.
        if *permit == Permit::Unlimited {
            *permit = Permit::Idle;
        }

        if permit.is_waiting() && !self.claims.contains_key(&group) {
            self.queue.push_back(group);
            self.claims.insert(group, Claim::new());
        }
        let Some(claim) = self.claims.get_mut(&group) else { return };
        // A group may be polled again in the same tick of the host, for example when its replica starts again. Only the
        // first poll counts, because a stall is measured in ticks.
        if claim.unpolled_ticks == 0 {
            return;
        }
        claim.unpolled_ticks = 0;

        let has_ended = if claim.is_granted {
            claim.record(progress);
            // While the field still has the grant, the work has not begun.
            let is_finished = *permit != Permit::Granted && claim.progress.is_none();
            let is_stalled = claim.ticks_without_progress >= stall_ticks;
            is_finished || is_stalled
        } else {
            // The replica may have withdrawn its request.
            !permit.is_waiting()
        };

        if has_ended {
            self.claims.remove(&group);
            self.queue.retain(|other| *other != group);
        } else if !claim.is_granted && self.queue.iter().take(MAX).any(|first| *first == group) {
            claim.is_granted = true;
            *permit = Permit::Granted;
        } else if *permit == Permit::Urgent && !claim.is_urgent {
            claim.is_urgent = true;
            self.move_forward(group);
        }
    }

    /// Lets an urgent claim pass the routine ones that wait before it.
    fn move_forward(&mut self, group: GroupId) {
        let Some(from) = self.queue.iter().position(|other| *other == group) else { return };
        let is_urgent = |other| self.claims.get(other).is_some_and(|claim| claim.is_urgent);
        let previous_urgent = self.queue.iter().take(from).rposition(is_urgent);

        // One routine claim stays between this one and the previous urgent one, so that routine work does not starve.
        let earliest = previous_urgent.map_or(0, |position| position.saturating_add(2));
        // The claim displaces none that has a permit, and never moves backwards.
        let to = earliest.max(MAX).min(from);
        self.queue.remove(from);
        self.queue.insert(to, group);
    }
}

impl<P: PartialEq> Claim<P> {
    const fn new() -> Self {
        Self { unpolled_ticks: 1, is_granted: false, is_urgent: false, progress: None, ticks_without_progress: 0 }
    }

    /// Records the progress of the work at one tick.
    fn record(&mut self, progress: Option<P>) {
        let is_unchanged = progress == self.progress;
        self.ticks_without_progress = if is_unchanged { self.ticks_without_progress.saturating_add(1) } else { 0 };
        self.progress = progress;
    }
}

impl<P, const MAX: usize> Default for Permits<P, MAX> {
    fn default() -> Self {
        Self { is_limited: false, queue: VecDeque::new(), claims: BTreeMap::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Permit::{Granted, Idle, Requested, Unlimited, Urgent};

    /// One tick of a host with three groups and one permit, which polls the given groups.
    fn tick<const N: usize>(permits: &mut Permits<u8, 1>, groups: [(u64, Permit, Option<u8>); N]) -> [Permit; N] {
        permits.tick(3);
        groups.map(|(group, mut permit, progress)| {
            permits.poll(GroupId(group), &mut permit, progress, 2);
            permit
        })
    }

    #[test]
    fn permits_follow_the_order_of_the_requests() {
        let permits = &mut Permits::default();
        let first = tick(permits, [(1, Requested, None), (2, Unlimited, None), (3, Requested, None)]);
        assert_eq!(first, [Granted, Idle, Requested]);
        let all = [1, 2, 3].map(|group| (group, Requested, None));
        assert_eq!(tick(permits, all), [Requested, Requested, Granted]);
    }

    #[test]
    fn urgent_requests_get_every_second_permit() {
        let permits = &mut Permits::default();
        tick(permits, [1, 2, 3, 4, 5, 6].map(|group| (group, if group < 5 { Requested } else { Urgent }, None)));
        assert_eq!(permits.queue, [1, 5, 2, 6, 3, 4].map(GroupId));
    }

    #[test]
    fn work_without_progress_loses_its_permit() {
        let permits = &mut Permits::default();
        tick(permits, [(1, Requested, None)]);
        let second = [1, 2, 3, 3, 3].map(|done| tick(permits, [(1, Idle, Some(done)), (2, Requested, None)])[1]);
        assert_eq!(second, [Requested, Requested, Requested, Requested, Granted]);
    }

    #[test]
    fn a_waiting_group_keeps_its_place_during_a_rest_but_not_longer() {
        let permits = &mut Permits::default();
        tick(permits, [1, 2, 3, 4, 5, 6, 7].map(|group| (group, Requested, None)));
        assert_eq!([6, 7].map(|group| permits.is_near_front(GroupId(group))), [true, false]);
        let lengths = [0, 1, 2, 3, 4, 5, 6].map(|done| {
            tick(permits, [(1, Idle, Some(done))]);
            permits.queue.len()
        });
        assert_eq!(lengths, [7, 7, 7, 7, 7, 7, 1]);
    }

    #[test]
    fn a_stopped_group_loses_its_permit() {
        let permits = &mut Permits::default();
        tick(permits, [(1, Requested, None)]);
        assert_eq!([(); 2].map(|()| tick(permits, [(2, Requested, None)])), [[Requested], [Granted]]);
    }
}
