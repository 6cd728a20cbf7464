//! The key-value machine as a [`SequentialModel`] of a single key.

use std::collections::{BTreeMap, HashSet};
use std::fmt::Debug;

use bytes::Bytes;
use raft_kv::store::{OperationOutcome, Value};

use raft_core_sim::internals::linearizability::{
    CONFIGURATIONS_MAX, ClientOperation, KeyError, SequentialModel, check_simplified,
};

/// One key of the key-value machine. Values are compared by their bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct KvModel;

/// An operation on a key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum KvInput {
    /// Stores a value.
    Put(Bytes),
    /// Deletes the value.
    Delete,
    /// Stores `new` if the current value is `expected`.
    CompareAndSwap {
        /// The expected value.
        expected: Bytes,
        /// The new value.
        new: Bytes,
    },
    /// Reads the value.
    Get,
}

/// The response to an operation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum KvOutput {
    /// [`KvInput::Put`] stored the value.
    Success,
    /// The response to [`KvInput::Delete`].
    Deleted {
        /// Whether the key had a value.
        existed: bool,
    },
    /// [`KvInput::CompareAndSwap`] stored `new`.
    Swapped,
    /// [`KvInput::CompareAndSwap`] changed nothing.
    NotSwapped {
        /// The current value.
        actual: Option<Bytes>,
    },
    /// The response to [`KvInput::Get`].
    Value(Option<Bytes>),
}

/// An operation of one client on one key.
pub type KvOperation = ClientOperation<KvInput, KvOutput>;

/// Checks whether the history of each key is linearizable.
///
/// An operation whose outcome is unknown counts as pending. Leave out operations that were certainly not applied.
///
/// # Errors
/// Returns the first key whose history is not linearizable, or undecided after [`CONFIGURATIONS_MAX`] configurations.
pub fn check_keys<K: Debug>(histories: &BTreeMap<K, Vec<KvOperation>>) -> Result<(), KeyError> {
    for (key, operations) in histories {
        let configurations = CONFIGURATIONS_MAX.saturating_add(operations.len() as u64);
        check_simplified(&KvModel, operations, &simplify(operations), configurations)
            .map_err(|error| KeyError { key: format!("{key:?}"), error })?;
    }
    Ok(())
}

impl SequentialModel for KvModel {
    type State = Option<Bytes>;
    type Input = KvInput;
    type Output = KvOutput;

    fn initial(&self) -> Self::State {
        None
    }

    fn step(&self, state: &Self::State, input: &KvInput, output: Option<&KvOutput>) -> Option<Self::State> {
        let swaps = matches!(input, KvInput::CompareAndSwap { expected, .. } if state.as_ref() == Some(expected));
        let is_possible = output.is_none_or(|output| match (input, output) {
            (KvInput::Put(_), KvOutput::Success) => true,
            (KvInput::Delete, KvOutput::Deleted { existed }) => *existed == state.is_some(),
            (KvInput::CompareAndSwap { .. }, KvOutput::Swapped) => swaps,
            (KvInput::CompareAndSwap { .. }, KvOutput::NotSwapped { actual }) => !swaps && actual == state,
            (KvInput::Get, KvOutput::Value(value)) => value == state,
            _ => false,
        });
        is_possible.then(|| match input {
            KvInput::Put(value) => Some(value.clone()),
            KvInput::Delete => None,
            KvInput::CompareAndSwap { new, .. } if swaps => Some(new.clone()),
            KvInput::CompareAndSwap { .. } | KvInput::Get => state.clone(),
        })
    }

    fn only_reads(&self, input: &KvInput, output: Option<&KvOutput>) -> bool {
        let failed = matches!(output, Some(KvOutput::NotSwapped { .. } | KvOutput::Deleted { existed: false }));
        *input == KvInput::Get || failed
    }
}

/// Converts the outcome of an operation on one key. Returns all other outcomes unchanged.
impl TryFrom<OperationOutcome> for KvOutput {
    type Error = OperationOutcome;

    fn try_from(outcome: OperationOutcome) -> Result<Self, OperationOutcome> {
        Ok(match outcome {
            OperationOutcome::Applied { .. } => Self::Success,
            OperationOutcome::Deleted { existed } => Self::Deleted { existed },
            OperationOutcome::Swapped => Self::Swapped,
            OperationOutcome::NotSwapped { actual } => Self::NotSwapped { actual: actual.map(|Value(bytes)| bytes) },
            other => return Err(other),
        })
    }
}

/// Replaces all written values that appear in no response and no comparison by a single one, which does not change the
/// verdict.
fn simplify(operations: &[KvOperation]) -> Vec<KvOperation> {
    let mut known = HashSet::new();
    for operation in operations {
        if let KvInput::CompareAndSwap { expected, .. } = &operation.input {
            known.insert(expected);
        }
        if let Some((_, KvOutput::NotSwapped { actual: Some(value) } | KvOutput::Value(Some(value)))) =
            &operation.returned
        {
            known.insert(value);
        }
    }
    let mut unknown = None;
    let mut simplified = operations.to_vec();
    for operation in &mut simplified {
        if let KvInput::Put(value) | KvInput::CompareAndSwap { new: value, .. } = &mut operation.input
            && !known.contains(&*value)
        {
            *value = unknown.get_or_insert_with(|| value.clone()).clone();
        }
    }
    simplified
}
