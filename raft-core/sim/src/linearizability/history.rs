//! The history in the form that the search needs: sorted operations, and a list of their invocations and returns. An
//! operation is *placed* once the search has given it a position in the sequential order.

use super::{ModelOperation, SequentialModel};
use crate::time::Time;

/// All operations, sorted by invocation, without pending reads, which constrain nothing.
pub(super) struct OrderedHistory<'a, M: SequentialModel> {
    pub(super) completed: Vec<CompletedCall<'a, M>>,
    pub(super) pending: Vec<PendingCall<'a, M>>,
}

pub(super) struct CompletedCall<'a, M: SequentialModel> {
    pub(super) index: usize,
    pub(super) input: &'a M::Input,
    pub(super) output: &'a M::Output,
    pub(super) invoked: Time,
    /// Invariant: not before `invoked`.
    pub(super) returned: Time,
    /// Invariant: while this operation is not placed, no operation from this index on can be placed.
    pub(super) begun: usize,
    pub(super) only_reads: bool,
}

pub(super) struct PendingCall<'a, M: SequentialModel> {
    pub(super) index: usize,
    pub(super) input: &'a M::Input,
    pub(super) invoked: Time,
    /// The last earlier operation with an equal input, as an index into [`OrderedHistory::pending`].
    pub(super) previous_equal: Option<usize>,
}

/// The events of all completed operations that are not placed, sorted by time. This is a doubly linked ring with event
/// 0 as the sentinel.
pub(super) struct EventList {
    events: Vec<HistoryEvent>,
    positions: Vec<(usize, usize)>,
}

#[derive(Clone, Copy)]
struct HistoryEvent {
    before: usize,
    after: usize,
    kind: EventKind,
}

#[derive(Clone, Copy)]
enum EventKind {
    Sentinel,
    Invoked(usize),
    Returned(usize),
}

impl<'a, M: SequentialModel> OrderedHistory<'a, M> {
    pub(super) fn new(model: &M, operations: &'a [ModelOperation<M>]) -> Self {
        let mut order: Vec<_> = operations.iter().enumerate().collect();
        order.sort_by_key(|(_, operation)| operation.invoked);
        let mut completed = Vec::with_capacity(order.len());
        let mut pending: Vec<PendingCall<'a, M>> = Vec::new();
        for (index, operation) in order {
            let input = &operation.input;
            let invoked = operation.invoked;
            if let Some((returned, output)) = &operation.returned {
                let returned = invoked.max(*returned);
                let only_reads = model.only_reads(input, Some(output));
                completed.push(CompletedCall { index, input, output, invoked, returned, begun: 0, only_reads });
            } else if !model.only_reads(input, None) {
                let previous_equal = pending.iter().rposition(|earlier| earlier.input == input);
                pending.push(PendingCall { index, input, invoked, previous_equal });
            }
        }
        let begun: Vec<_> = completed
            .iter()
            .map(|operation| completed.partition_point(|other| other.invoked <= operation.returned))
            .collect();
        for (operation, begun) in completed.iter_mut().zip(begun) {
            operation.begun = begun;
        }
        Self { completed, pending }
    }

    /// At equal times invocations come first, so that the operations overlap.
    pub(super) fn events(&self) -> EventList {
        let begins = self.completed.iter().enumerate().map(|(at, one)| (one.invoked, false, at));
        let ends = self.completed.iter().enumerate().map(|(at, one)| (one.returned, true, at));
        let mut order: Vec<_> = begins.chain(ends).collect();
        order.sort_unstable();
        let last = order.len();
        let mut events = vec![HistoryEvent { before: last, after: usize::from(last > 0), kind: EventKind::Sentinel }];
        let mut positions = vec![(0, 0); self.completed.len()];
        for (at, (_, ends, operation)) in (1..).zip(order) {
            let after = if at == last { 0 } else { at + 1 };
            let kind = if ends { EventKind::Returned(operation) } else { EventKind::Invoked(operation) };
            events.push(HistoryEvent { before: at - 1, after, kind });
            if let Some((begin, end)) = positions.get_mut(operation) {
                *(if ends { end } else { begin }) = at;
            }
        }
        EventList { events, positions }
    }
}

impl EventList {
    /// Returns the first candidate after `behind`.
    pub(super) fn candidate(&self, behind: Option<usize>) -> Option<usize> {
        let at = behind.and_then(|operation| self.positions.get(operation)).map_or(0, |(begin, _)| *begin);
        match self.event(self.event(at).after).kind {
            EventKind::Invoked(operation) => Some(operation),
            EventKind::Returned(_) | EventKind::Sentinel => None,
        }
    }

    pub(super) fn candidates(&self) -> impl Iterator<Item = usize> {
        std::iter::successors(self.candidate(None), |behind| self.candidate(Some(*behind)))
    }

    pub(super) fn first_end(&self) -> Option<usize> {
        let mut at = self.event(0).after;
        loop {
            let event = self.event(at);
            match event.kind {
                EventKind::Invoked(_) => at = event.after,
                EventKind::Returned(operation) => return Some(operation),
                EventKind::Sentinel => return None,
            }
        }
    }

    pub(super) fn end_of(&self, operation: usize) -> usize {
        self.positions.get(operation).map_or(0, |(_, end)| *end)
    }

    pub(super) fn lift(&mut self, operation: usize) {
        let Some((begin, end)) = self.positions.get(operation).copied() else { return };
        for at in [begin, end] {
            let HistoryEvent { before, after, .. } = self.event(at);
            self.join(before, after);
        }
    }

    /// Operations must be restored in the reverse order of their removal.
    pub(super) fn unlift(&mut self, operation: usize) {
        let Some((begin, end)) = self.positions.get(operation).copied() else { return };
        for at in [end, begin] {
            let HistoryEvent { before, after, .. } = self.event(at);
            self.join(before, at);
            self.join(at, after);
        }
    }

    fn join(&mut self, before: usize, after: usize) {
        if let Some(event) = self.events.get_mut(before) {
            event.after = after;
        }
        if let Some(event) = self.events.get_mut(after) {
            event.before = before;
        }
    }

    fn event(&self, at: usize) -> HistoryEvent {
        self.events.get(at).copied().unwrap_or(HistoryEvent { before: 0, after: 0, kind: EventKind::Sentinel })
    }
}
