//! The explanation of why a history is not linearizable.

use std::fmt::Write as _;

use super::{ModelOperation, SequentialModel};

/// Explains why the history is not linearizable. Operations are given as indexes into the slice that was checked.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct NotLinearizable {
    /// The longest order that was found. It contains all operations that returned before [`stuck`](Self::stuck) did.
    pub order: Vec<usize>,
    /// The state after this order.
    pub state: String,
    /// The operation that cannot be placed.
    pub stuck: usize,
    /// Operations that overlap with it and cannot come next either.
    pub unplaced: Vec<usize>,
    text: String,
}

impl NotLinearizable {
    pub(super) fn new<M: SequentialModel>(
        model: &M,
        operations: &[ModelOperation<M>],
        order: Vec<usize>,
        candidates: &[usize],
    ) -> Self {
        let mut state = model.initial();
        for operation in order.iter().filter_map(|at| operations.get(*at)) {
            let output = operation.returned.as_ref().map(|(_, output)| output);
            state = model.step(&state, &operation.input, output).unwrap_or(state);
        }
        let state = short(format!("{state:?}"));
        let (stuck, unplaced) =
            candidates.split_first().map_or((0, Vec::new()), |(first, rest)| (*first, rest.to_vec()));
        let line = |at: &usize| operations.get(*at).map_or_else(String::new, |operation| line::<M>(*at, operation));

        let mut text = format!("not linearizable: no order explains\n{}", line(&stuck));
        if order.is_empty() {
            let _ = write!(text, "as the first operation, in the state {state}.");
        } else {
            let shown = order.len().min(LINES);
            let _ = writeln!(
                text,
                "The last {shown} of the {} operations before it, in an order that is possible:",
                order.len()
            );
            text.extend(order.iter().skip(order.len() - shown).map(line));
            let _ = write!(text, "The state after them is {state}.");
        }
        if !unplaced.is_empty() {
            text.push_str("\nThese operations overlap with it and cannot come next either:\n");
            text.extend(unplaced.iter().take(LINES).map(line));
        }
        Self { order, state, stuck, unplaced, text: text.trim_end().into() }
    }
}

fn line<M: SequentialModel>(at: usize, operation: &ModelOperation<M>) -> String {
    let client = operation.client;
    let invoked = operation.invoked;
    let input = short(format!("{:?}", operation.input));
    match &operation.returned {
        Some((returned, output)) => {
            let output = short(format!("{output:?}"));
            format!("  #{at} client {client}, {invoked} to {returned} s: {input} -> {output}\n")
        }
        None => format!("  #{at} client {client}, from {invoked} s: {input}, no response\n"),
    }
}

fn short(mut text: String) -> String {
    if let Some((end, _)) = text.char_indices().nth(CHARS) {
        text.truncate(end);
        text.push_str("...");
    }
    text
}

const LINES: usize = 12;

const CHARS: usize = 100;
