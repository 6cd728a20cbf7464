//! Linearizability: could a single machine have given these responses?
//!
//! # Definition
//!
//! Each operation of a client is *invoked*, takes some time, and *returns* an output. The history of all operations is
//! **linearizable** (Herlihy and Wing, 1990) if each operation can be assigned one instant between its invocation and
//! its return, so that a single machine that executes the operations at these instants would give the same outputs.
//!
//! ```text
//!  client 1   |--- put 1 ---|    |--- put 2 ---|
//!  client 2        |-- get: 1 --|
//!  client 3                          |-- get: 2 --|  |-- get: 1 --|
//! ```
//!
//! The last read is stale: it began after `put 2` had returned, so it had to return 2.
//!
//! Three rules follow from the definition:
//!
//! * An operation that returned before another was invoked comes first. All other pairs may be placed in either order.
//! * An operation without a response is *pending*. It may have taken effect at any time after its invocation, or not at
//!   all.
//! * If every operation touches a single key, the history is linearizable if and only if the history of each key is.
//!   Each key is checked separately, which is faster.
//!
//! # Algorithm
//!
//! The checker places one operation after the other, and backtracks when it is stuck (Wing and Gong, 1993; with Lowe's
//! cache, 2017).
//!
//! 1. All invocations and returns are in a linked list, sorted by time. The operations that are invoked before the
//!    first return are the candidates for the next place. If the [`SequentialModel`] allows a candidate's output in the
//!    current state, the operation is placed and its two events are removed from the list.
//! 2. If no candidate fits, the last operation is put back into the list, and the next candidate is tried instead.
//! 3. Two orders of the same operations that lead to the same state have the same future. The search therefore
//!    remembers each *configuration* (the set of placed operations, and the state) and enters it once.
//!
//! The problem is NP-complete (Gibbons and Korach, 1997). Four rules keep the search short unless many writes overlap:
//!
//! * If a candidate only reads and fits, it is placed at once, and no alternative is tried: placing it later gains
//!   nothing.
//! * Pending operations are tried after all completed ones, and only if the next operation needs their effect.
//! * Of two pending operations with equal inputs, the earlier one is used first.
//! * A configuration is not entered again with the same or more pending operations used.
//!
//! Describe the service as a [`SequentialModel`], record [`ClientOperation`]s, and call [`check`] or [`check_by_key`].

mod history;
mod report;
mod search;
mod seen;

use std::fmt::{Debug, Display};
use std::hash::Hash;

pub use report::NotLinearizable;

use crate::time::Time;
use history::OrderedHistory;
use search::{LinearizationSearch, Verdict};

/// The sequential specification of a service.
pub trait SequentialModel {
    /// The state between two operations.
    type State: Clone + Eq + Hash + Debug;
    /// A request.
    type Input: PartialEq + Debug;
    /// A response.
    type Output: Debug;

    /// The state before the first operation.
    fn initial(&self) -> Self::State;

    /// Returns the state after an operation, or `None` if the operation cannot have this output in this state. For a
    /// pending operation `output` is `None`, and there is always a next state.
    fn step(&self, state: &Self::State, input: &Self::Input, output: Option<&Self::Output>) -> Option<Self::State>;

    /// Returns whether an operation with this output changes no state in which it is possible, such as a read or a
    /// failed compare-and-swap. `false` is always correct; `true` makes the check faster. A write of the current value
    /// is not such an operation, because it would change other states.
    fn only_reads(&self, input: &Self::Input, output: Option<&Self::Output>) -> bool {
        let _ = (input, output);
        false
    }
}

/// One request of a client, and the response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientOperation<I, O> {
    /// The client, for reports only.
    pub client: u32,
    /// The request.
    pub input: I,
    /// When the client sent the request for the first time.
    pub invoked: Time,
    /// When the response arrived, and its content. `None` if the operation is pending.
    pub returned: Option<(Time, O)>,
}

/// An operation with the types of a model.
pub type ModelOperation<M> = ClientOperation<<M as SequentialModel>::Input, <M as SequentialModel>::Output>;

/// Reasons for which a history is not accepted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CheckError {
    /// No order of the operations explains their outputs.
    #[error(transparent)]
    NotLinearizable(Box<NotLinearizable>),
    /// The search reached its limit without a result.
    #[error("undecided after {configurations} configurations: too many operations overlap")]
    Undecided {
        /// The limit.
        configurations: u64,
    },
}

/// The history of one key is not accepted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("key {key}: {error}")]
pub struct KeyError {
    /// The key.
    pub key: String,
    /// The reason.
    pub error: CheckError,
}

/// The number of *configurations* after which [`check`] stops. Each is a set of placed operations, with the state after them.
pub const CONFIGURATIONS_MAX: u64 = 2_000_000;

/// Checks whether these operations are a linearizable history of one object.
///
/// ```
/// use raft_core_sim::Time;
/// use raft_core_sim::internals::linearizability::{CheckError, SequentialModel, ClientOperation, check};
///
/// /// A number that can be written and read.
/// struct Register;
///
/// #[derive(Debug, PartialEq)]
/// enum Request {
///     Write(u64),
///     Read,
/// }
///
/// impl SequentialModel for Register {
///     type State = u64;
///     type Input = Request;
///     /// The value that a read returned; `None` for a write.
///     type Output = Option<u64>;
///
///     fn initial(&self) -> u64 {
///         0
///     }
///
///     fn step(&self, state: &u64, request: &Request, output: Option<&Option<u64>>) -> Option<u64> {
///         match (request, output) {
///             (Request::Write(value), _) => Some(*value),
///             (Request::Read, None) => Some(*state),
///             (Request::Read, Some(value)) => (*value == Some(*state)).then_some(*state),
///         }
///     }
/// }
///
/// let operation = |client, input, invoked, returned, output| ClientOperation {
///     client,
///     input,
///     invoked: Time::millis(invoked),
///     returned: Some((Time::millis(returned), output)),
/// };
/// let mut history = vec![
///     operation(1, Request::Write(7), 0, 10, None),
///     operation(2, Request::Read, 5, 8, Some(7)),
/// ];
/// assert_eq!(check(&Register, &history), Ok(()));
///
/// // The first read returned 7. A read that begins later cannot return the value before it.
/// history.push(operation(3, Request::Read, 9, 12, Some(0)));
/// let Err(CheckError::NotLinearizable(why)) = check(&Register, &history) else { panic!("a stale read is accepted") };
/// assert_eq!(why.stuck, 2);
/// println!("{why}");
/// ```
///
/// # Errors
/// The history is not linearizable, or there is no result after [`CONFIGURATIONS_MAX`] configurations.
pub fn check<M: SequentialModel>(model: &M, operations: &[ModelOperation<M>]) -> Result<(), CheckError> {
    // Without any overlap the search still enters one configuration per operation.
    check_within(model, operations, CONFIGURATIONS_MAX.saturating_add(operations.len() as u64))
}

/// Like [`check`], with a limit on the number of configurations.
///
/// # Errors
/// The history is not linearizable, or there is no result within the limit.
pub fn check_within<M: SequentialModel>(
    model: &M,
    operations: &[ModelOperation<M>],
    configurations: u64,
) -> Result<(), CheckError> {
    check_simplified(model, operations, operations, configurations)
}

/// Like [`check`], for operations on many objects.
///
/// # Errors
/// Returns the first object whose history is not accepted, in the order given.
pub fn check_by_key<'a, M, K>(
    model: &M,
    histories: impl IntoIterator<Item = (K, &'a [ModelOperation<M>])>,
) -> Result<(), KeyError>
where
    M: SequentialModel,
    M::Input: 'a,
    M::Output: 'a,
    K: Display,
{
    for (key, operations) in histories {
        check(model, operations).map_err(|error| KeyError { key: key.to_string(), error })?;
    }
    Ok(())
}

/// Checks `simplified`, and reports `operations`. Both must have the same verdict and the same indexes.
///
/// # Errors
/// The same as those of [`check_within`].
pub fn check_simplified<M: SequentialModel>(
    model: &M,
    operations: &[ModelOperation<M>],
    simplified: &[ModelOperation<M>],
    configurations: u64,
) -> Result<(), CheckError> {
    let history = OrderedHistory::new(model, simplified);
    let mut search = LinearizationSearch::new(model, &history);
    match search.run(configurations) {
        Verdict::Linearizable => Ok(()),
        Verdict::Undecided => Err(CheckError::Undecided { configurations }),
        Verdict::NotLinearizable { furthest } => {
            // The search does not store its best configuration, so it runs again up to that point.
            let mut search = LinearizationSearch::new(model, &history);
            search.run(furthest);
            let report = NotLinearizable::new(model, operations, search.placed(), &search.candidates());
            Err(CheckError::NotLinearizable(Box::new(report)))
        }
    }
}
