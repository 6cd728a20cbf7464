//! Limits how many groups do one kind of work at once.

use alloc::collections::{BTreeMap, VecDeque};

use crate::replica::shares::Permit;
use crate::types::GroupId;

/// Grants `MAX` permits in the order of the requests, except for urgent ones. A value of `P` describes the progress of the work.
///
/// Work that has lost its permit continues, but no longer delays other groups.
#[derive(Debug)]
pub(super) struct Permits<P, const MAX: usize> {
    /// Whether there are more groups than permits.
    is_limited: bool,
    /// The groups with a claim. The first `MAX` have a permit.
    queue: VecDeque<GroupId>,
    claims: BTreeMap<GroupId, Claim<P>>,
}

#[derive(Debug)]
struct Claim<P> {
    was_polled: bool,
    is_granted: bool,
    is_urgent: bool,
    progress: Option<P>,
    ticks_without_progress: u64,
}

impl<P: PartialEq, const MAX: usize> Permits<P, MAX> {
    pub(super) fn tick(&mut self, groups: usize) {
        self.is_limited = groups > MAX;
        self.claims.retain(|_, claim| core::mem::take(&mut claim.was_polled));
        self.queue.retain(|group| self.claims.contains_key(group));
    }

    /// `progress` is `None` while the group does no such work. Only the first poll of a claim in each tick counts.
    pub(super) fn poll(&mut self, group: GroupId, permit: &mut Permit, progress: Option<P>, stall_ticks: u64) {
        if !self.is_limited {
            *permit = Permit::Unlimited;
            return;
        }
        if *permit == Permit::Unlimited {
            *permit = Permit::Idle;
        }
        if permit.is_waiting() && !self.claims.contains_key(&group) {
            self.queue.push_back(group);
            let claim = Claim {
                was_polled: false,
                is_granted: false,
                is_urgent: false,
                progress: None,
                ticks_without_progress: 0,
            };
            self.claims.insert(group, claim);
        }
        let Some(claim) = self.claims.get_mut(&group) else { return };
        if core::mem::replace(&mut claim.was_polled, true) {
            return;
        }
        let has_ended = if claim.is_granted {
            claim.record(progress);
            (*permit != Permit::Granted && claim.progress.is_none()) || claim.ticks_without_progress >= stall_ticks
        } else {
            !permit.is_waiting()
        };
        if has_ended {
            self.claims.remove(&group);
            self.queue.retain(|other| *other != group);
        } else if !claim.is_granted && self.queue.iter().take(MAX).any(|first| *first == group) {
            claim.is_granted = true;
            *permit = Permit::Granted;
        } else if *permit == Permit::Urgent && !core::mem::replace(&mut claim.is_urgent, true) {
            self.move_forward(group);
        }
    }

    /// One routine claim stays behind the previous urgent one, so that routine work does not starve.
    fn move_forward(&mut self, group: GroupId) {
        let Some(from) = self.queue.iter().position(|other| *other == group) else { return };
        let is_urgent = |other| self.claims.get(other).is_some_and(|claim| claim.is_urgent);
        let previous = self.queue.iter().take(from).rposition(is_urgent);
        let to = previous.map_or(0, |position| position.saturating_add(2)).max(MAX).min(from);
        self.queue.remove(from);
        self.queue.insert(to, group);
    }
}

impl<P: PartialEq> Claim<P> {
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
    fn a_stopped_group_loses_its_permit() {
        let permits = &mut Permits::default();
        tick(permits, [(1, Requested, None)]);
        assert_eq!([(); 2].map(|()| tick(permits, [(2, Requested, None)])), [[Requested], [Granted]]);
    }
}
