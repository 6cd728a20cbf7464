//! The search for an order that explains a history.

use super::SequentialModel;
use super::history::{EventList, OrderedHistory};
use super::seen::{BitSet, SearchConfiguration, VisitedConfigurations};

/// A depth-first search over configurations.
pub(super) struct LinearizationSearch<'a, M: SequentialModel> {
    model: &'a M,
    history: &'a OrderedHistory<'a, M>,
    events: EventList,
    placed_completed: BitSet,
    placed_pending: BitSet,
    state: M::State,
    path: Vec<Placement<M::State>>,
    completed: usize,
    visited: VisitedConfigurations<M::State>,
    entered: u64,
    furthest: FurthestConfiguration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Linearizable,
    /// The search got furthest at the configuration with this number.
    NotLinearizable {
        furthest: u64,
    },
    Undecided,
}

#[derive(Clone, Copy)]
enum NextCall {
    Completed(usize),
    Pending(usize),
}

struct Placement<S> {
    choice: NextCall,
    before: S,
    /// Backtracking tries no alternative to this operation.
    forced: bool,
}

#[derive(Clone, Copy, Default)]
struct FurthestConfiguration {
    end: usize,
    completed: usize,
    number: u64,
}

impl<'a, M: SequentialModel> LinearizationSearch<'a, M> {
    pub(super) fn new(model: &'a M, history: &'a OrderedHistory<'a, M>) -> Self {
        let mut search = Self {
            model,
            history,
            events: history.events(),
            placed_completed: BitSet::new(history.completed.len()),
            placed_pending: BitSet::new(history.pending.len()),
            state: model.initial(),
            path: Vec::new(),
            completed: 0,
            visited: VisitedConfigurations::new(),
            entered: 0,
            furthest: FurthestConfiguration::default(),
        };
        search.enter();
        search.record_furthest();
        search
    }

    pub(super) fn run(&mut self, limit: u64) -> Verdict {
        let mut tried = None;
        while self.events.first_end().is_some() {
            if self.entered >= limit {
                return Verdict::Undecided;
            }
            if self.advance(tried) {
                self.entered += 1;
                self.record_furthest();
                tried = None;
            } else if let Some(choice) = self.backtrack() {
                tried = Some(choice);
            } else {
                return Verdict::NotLinearizable { furthest: self.furthest.number };
            }
        }
        Verdict::Linearizable
    }

    /// Returns indexes into the caller's slice.
    pub(super) fn placed(&self) -> Vec<usize> {
        let index = |placement: &Placement<_>| match placement.choice {
            NextCall::Completed(at) => self.history.completed.get(at).map(|operation| operation.index),
            NextCall::Pending(at) => self.history.pending.get(at).map(|operation| operation.index),
        };
        self.path.iter().filter_map(index).collect()
    }

    /// Returns indexes into the caller's slice. The operation that returns first comes first.
    pub(super) fn candidates(&self) -> Vec<usize> {
        let mut candidates: Vec<_> = self.events.candidates().filter_map(|at| self.history.completed.get(at)).collect();
        candidates.sort_by_key(|operation| operation.returned);
        candidates.into_iter().map(|operation| operation.index).collect()
    }

    /// Places an operation. After backtracking, the search continues behind the one that it has `tried`.
    fn advance(&mut self, tried: Option<NextCall>) -> bool {
        if tried.is_none()
            && let Some((at, state)) = self.next_read()
        {
            return self.place(NextCall::Completed(at), state, true);
        }
        let (mut candidate, first_pending) = match tried {
            None => (self.events.candidate(None), 0),
            Some(NextCall::Completed(at)) => (self.events.candidate(Some(at)), 0),
            Some(NextCall::Pending(at)) => (None, at + 1),
        };
        while let Some(at) = candidate {
            let choice = NextCall::Completed(at);
            if self.state_after(choice).is_some_and(|state| self.place(choice, state, false)) {
                return true;
            }
            candidate = self.events.candidate(Some(at));
        }
        (first_pending..self.pending_begun())
            .any(|at| self.state_after_pending(at).is_some_and(|state| self.place(NextCall::Pending(at), state, false)))
    }

    fn next_read(&self) -> Option<(usize, M::State)> {
        let only_reads = |at: &usize| self.history.completed.get(*at).is_some_and(|operation| operation.only_reads);
        self.events
            .candidates()
            .filter(only_reads)
            .find_map(|at| Some((at, self.state_after(NextCall::Completed(at))?)))
    }

    /// Returns `None` if there is no reason to place the operation now.
    fn state_after_pending(&self, at: usize) -> Option<M::State> {
        let pending = self.history.pending.get(at)?;
        let is_next = pending.previous_equal.is_none_or(|earlier| self.placed_pending.contains(earlier));
        if self.placed_pending.contains(at) || !is_next {
            return None;
        }
        self.state_after(NextCall::Pending(at)).filter(|state| *state != self.state)
    }

    /// Returns `None` if the output is impossible. Also returns `None` if the last placed operation is pending and this
    /// one would lead to the same state without it: the search tries the shorter order anyway.
    fn state_after(&self, choice: NextCall) -> Option<M::State> {
        let state = self.step(&self.state, choice)?;
        let is_redundant = self.path.last().is_some_and(|last| {
            matches!(last.choice, NextCall::Pending(_)) && self.step(&last.before, choice).as_ref() == Some(&state)
        });
        (!is_redundant).then_some(state)
    }

    fn step(&self, state: &M::State, choice: NextCall) -> Option<M::State> {
        match choice {
            NextCall::Completed(at) => {
                let operation = self.history.completed.get(at)?;
                self.model.step(state, operation.input, Some(operation.output))
            }
            NextCall::Pending(at) => self.model.step(state, self.history.pending.get(at)?.input, None),
        }
    }

    fn pending_begun(&self) -> usize {
        let first_end = self.events.first_end().and_then(|at| self.history.completed.get(at));
        first_end.map_or(0, |first| self.history.pending.partition_point(|pending| pending.invoked <= first.returned))
    }

    fn place(&mut self, choice: NextCall, state: M::State, forced: bool) -> bool {
        match choice {
            NextCall::Completed(at) => {
                self.events.lift(at);
                self.placed_completed.insert(at);
                self.completed += 1;
            }
            NextCall::Pending(at) => self.placed_pending.insert(at),
        }
        let before = std::mem::replace(&mut self.state, state);
        self.path.push(Placement { choice, before, forced });
        if self.enter() {
            return true;
        }
        self.undo();
        false
    }

    fn backtrack(&mut self) -> Option<NextCall> {
        loop {
            let (choice, forced) = self.undo()?;
            if !forced {
                return Some(choice);
            }
        }
    }

    fn undo(&mut self) -> Option<(NextCall, bool)> {
        let Placement { choice, before, forced } = self.path.pop()?;
        self.state = before;
        match choice {
            NextCall::Completed(at) => {
                self.events.unlift(at);
                self.placed_completed.remove(at);
                self.completed -= 1;
            }
            NextCall::Pending(at) => self.placed_pending.remove(at),
        }
        Some((choice, forced))
    }

    /// Returns `false` if the current configuration was entered before.
    fn enter(&mut self) -> bool {
        let floor = self.events.candidate(None).unwrap_or(self.history.completed.len());
        let begun = self.history.completed.get(floor).map_or(floor, |first| first.begun);
        let above = self.placed_completed.range(floor, begun);
        let used = self.placed_pending.range(0, self.history.pending.len());
        self.visited.enter(SearchConfiguration { floor, above, state: self.state.clone() }, used)
    }

    fn record_furthest(&mut self) {
        let end = self.events.first_end().map_or(usize::MAX, |at| self.events.end_of(at));
        if (end, self.completed) > (self.furthest.end, self.furthest.completed) {
            self.furthest = FurthestConfiguration { end, completed: self.completed, number: self.entered };
        }
    }
}
