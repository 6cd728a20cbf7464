//! The application as its own sequential model.

use std::collections::BTreeMap;
use std::fmt::Debug;

use bytes::Bytes;
use raft_core::session::OperationId;
use raft_core::typed::{Application, Typed, decode};
use raft_core::{Position, StateMachine};

/// Applies each write once, when the first server applies it. This is the order of the log.
pub(super) struct Model<A> {
    /// Never restored from a snapshot.
    original: Typed<A>,
    /// Restored from the snapshots of `original`, so that an incomplete snapshot is found without any fault.
    restored: Typed<A>,
    replies: BTreeMap<OperationId, Bytes>,
}

impl<A: Application<Command: Debug, Reply: Debug>> Model<A> {
    pub(super) fn new(initial: &dyn Fn() -> A) -> Self {
        Self { original: Typed::new(initial()), restored: Typed::new(initial()), replies: BTreeMap::new() }
    }

    /// Ignores further copies of a write.
    pub(super) fn apply(&mut self, at: &Position, request: OperationId, command: &[u8]) -> Result<(), String> {
        if self.replies.contains_key(&request) {
            return Ok(());
        }
        // The state may grow with each write, so snapshots become rarer.
        if self.replies.len().is_power_of_two() {
            let restored = self.original.begin_snapshot().and_then(|snapshot| self.restored.restore(&snapshot));
            restored.map_err(|error| error.to_string())?;
        }
        let (reply, other) = (self.original.apply(at, command), self.restored.apply(at, command));
        if self.original.digest() != self.restored.digest() {
            let (command, reply, other) =
                (show::<A::Command>(command), show::<A::Reply>(&reply), show::<A::Reply>(&other));
            return Err(format!(
                "two instances differ after {command}, with the replies {reply} and {other}: \
                 `apply` is not deterministic, or the snapshot omits a field"
            ));
        }
        self.replies.insert(request, reply);
        Ok(())
    }

    /// Checks the reply that a client has received.
    pub(super) fn check(&self, request: OperationId, reply: &[u8]) -> Result<(), String> {
        let expected =
            self.replies.get(&request).ok_or_else(|| format!("{request} has a reply, but was not applied"))?;
        if expected == reply {
            return Ok(());
        }
        Err(format!("{request} has the reply {} instead of {}", show::<A::Reply>(reply), show::<A::Reply>(expected)))
    }
}

pub(super) fn show<T: serde::de::DeserializeOwned + Debug>(encoded: &[u8]) -> String {
    decode::<T>(encoded).map_or_else(|error| error.to_string(), |value| format!("{value:?}"))
}
