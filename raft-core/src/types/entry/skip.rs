//! Calls of the state machine that have panicked, and the decisions of an operator about them (fault A5).
//!
//! A state machine is deterministic. A command that panics therefore does so on every server, and again after each
//! restart. To get the cluster running, an operator can skip that one call, an [`ApplyStep`]. The leader appends a
//! [`SkipDecision`] to the log, so that all servers skip the same step. [`Skipped`] lists the decisions so far.
//!
//! This file has these types and their encodings. `replica/machine/panics.rs` explains the procedure.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Serialize};

use crate::types::entry::batch::Batch;
use crate::types::{Entry, LogIndex, Payload};

/// One call of the state machine for an entry. Its text is `17.0` for the first command of entry 17, or `17.timers`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplyStep {
    /// The entry.
    pub index: LogIndex,
    /// The call.
    pub call: MachineCall,
}

/// The calls that apply an entry, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MachineCall {
    /// [`migrate`](crate::StateMachine::migrate), which cannot be skipped.
    Migrate,
    /// [`advance`](crate::StateMachine::advance). Its timer would panic again in the next entry, so skipping it
    /// suspends all later calls too, until [`ResumeTimers`](crate::replica::ClusterRequest::ResumeTimers).
    Advance,
    /// [`apply`](crate::StateMachine::apply), with the [number](crate::machine::Position::number) of the command.
    Command(u32),
}

/// A panic of the state machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("the state machine has panicked in entry {} (step {step}): {message}", .step.index)]
#[non_exhaustive]
pub struct MachinePanic {
    /// The call that has panicked.
    pub step: ApplyStep,
    /// The message of the panic.
    pub message: String,
}

/// The steps that operators have skipped. This is a part of the replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Skipped {
    /// The skipped steps, oldest first.
    pub steps: Vec<ApplyStep>,
    /// Whether no timers fire, because an operator has skipped a [`MachineCall::Advance`].
    pub are_timers_suspended: bool,
}

/// An entry with the decision of an operator.
///
/// It is encoded as a batch without a number and without commands. The header of that batch begins with the kind of the
/// decision (4 bytes) and the step (12 bytes), and the rest is zero. The leader accepts only numbered batches from
/// others, so no client can forge a decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SkipDecision {
    /// No server applies this step.
    Skip(ApplyStep),
    /// The suspended timers run again.
    ResumeTimers,
}

impl ApplyStep {
    /// Parses the text of a step that can be skipped, such as `17.0` or `17.timers`. Returns `None` for any other text.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (index, call) = text.trim().split_once('.')?;
        let call = if call == "timers" { MachineCall::Advance } else { MachineCall::Command(call.parse().ok()?) };
        Some(Self { index: LogIndex(index.parse().ok()?), call })
    }

    /// Returns a text with the choices of an operator after this step has panicked.
    pub(crate) fn advice(&self) -> String {
        let effect = match self.call {
            MachineCall::Migrate => return "Start a release that corrects `migrate`".into(),
            MachineCall::Advance => "suspend the timers",
            MachineCall::Command(_) => "skip this command",
        };
        format!(
            "Start a corrected release, or {effect} on all servers: run `skip {self}` in a client, or restart them with \
             RAFT_SKIP={self}"
        )
    }

    /// Appends the index (8 bytes) and the number of the command (4 bytes). A migration cannot be skipped, so it has no
    /// encoding of its own.
    fn encode_into(self, bytes: &mut Vec<u8>) {
        let number = match self.call {
            MachineCall::Command(number) => number,
            MachineCall::Advance | MachineCall::Migrate => ADVANCE,
        };
        bytes.put_u64_le(self.index.0);
        bytes.put_u32_le(number);
    }

    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let index = LogIndex(bytes.try_get_u64_le().ok()?);
        let number = bytes.try_get_u32_le().ok()?;
        let call = if number == ADVANCE { MachineCall::Advance } else { MachineCall::Command(number) };
        Some(Self { index, call })
    }
}

impl fmt::Display for ApplyStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.call {
            MachineCall::Migrate => write!(f, "{}.migration", self.index),
            MachineCall::Advance => write!(f, "{}.timers", self.index),
            MachineCall::Command(number) => write!(f, "{}.{number}", self.index),
        }
    }
}

impl Skipped {
    pub(crate) const NONE: Self = Self { steps: Vec::new(), are_timers_suspended: false };

    /// Appends whether the timers are suspended (1 byte), the number of steps (4 bytes), and the steps.
    pub(crate) fn encode_into(&self, bytes: &mut Vec<u8>) {
        bytes.put_u8(self.are_timers_suspended.into());
        bytes.put_u32_le(u32::try_from(self.steps.len()).unwrap_or(u32::MAX));
        self.steps.iter().for_each(|step| step.encode_into(bytes));
    }

    /// Takes the result of [`encode_into`](Self::encode_into) from the front of `bytes`.
    pub(crate) fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let are_timers_suspended = bytes.try_get_u8().ok()? != 0;
        let count = bytes.try_get_u32_le().ok()?;
        let steps = (0..count).map(|_| ApplyStep::decode(bytes)).collect::<Option<_>>()?;
        Some(Self { steps, are_timers_suspended })
    }
}

impl fmt::Display for Skipped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("skipped by an operator:")?;
        self.steps.iter().try_for_each(|step| write!(f, " {step}"))?;
        f.write_str(if self.are_timers_suspended { "; no timer fires until you run `resume` in a client" } else { "" })
    }
}

impl SkipDecision {
    /// Returns the decision in `entry`, or `None` for any other entry.
    #[inline]
    pub(crate) fn of(entry: &Entry) -> Option<Self> {
        let Payload::Command(payload) = &entry.payload else { return None };
        Self::from_payload(payload)
    }

    /// Decodes the bytes of a [`Payload::Command`]. Returns `None` for a batch of commands.
    #[inline]
    #[must_use]
    pub fn from_payload(payload: &[u8]) -> Option<Self> {
        // A longer payload has commands.
        if payload.len() != Batch::HEADER_LEN {
            return None;
        }
        // A batch without commands may still have a number or a stamp. A decision has neither.
        let mut fields = payload.strip_suffix(&PADDING)?;
        match fields.try_get_u32_le().ok()? {
            SKIP => ApplyStep::decode(&mut fields).map(Self::Skip),
            RESUME_TIMERS => Some(Self::ResumeTimers),
            _ => None,
        }
    }

    /// Encodes the decision as the bytes of a [`Payload::Command`].
    pub(crate) fn into_payload(self) -> Bytes {
        let mut bytes = Vec::new();
        match self {
            Self::Skip(step) => {
                bytes.put_u32_le(SKIP);
                step.encode_into(&mut bytes);
            }
            Self::ResumeTimers => bytes.put_u32_le(RESUME_TIMERS),
        }
        bytes.resize(Batch::HEADER_LEN, 0);
        bytes.into()
    }
}

// The kinds of decisions. They begin at 1, because a header of zeros is an ordinary batch without an origin.
const SKIP: u32 = 1;
const RESUME_TIMERS: u32 = 2;

/// The header after the 16 bytes of the kind and the step. It includes the number of the batch, and the stamp.
const PADDING: [u8; Batch::HEADER_LEN - 16] = [0; _];

/// Encodes [`MachineCall::Advance`] in place of the number of a command. No batch has that many commands.
const ADVANCE: u32 = u32::MAX;
