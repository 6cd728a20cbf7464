//! A state machine with defects that a test can turn on.

use std::cell::Cell;

use raft_core::error::{DecodeError, RestoreError};
use raft_core::machine::{CommandNeeds, FrozenState, MachineUsage, Position, SnapshotReader};
use raft_core::{Bytes, Digest, StateMachine};

use crate::support::cluster::digest;

/// Adds up all commands. Each reply is the sum so far.
#[derive(Default)]
pub struct Sum {
    pub sum: u64,
    /// Whether it adds one too much to each command.
    pub miscounts: Cell<bool>,
    /// Bytes that it wrongly appends to a snapshot.
    pub snapshot_padding: Cell<usize>,
    /// An amount that it wrongly adds to the sum in a snapshot.
    pub snapshot_excess: Cell<u64>,
    /// A part of the state that its digest covers, and that its snapshot wrongly omits.
    pub omitted: Cell<u64>,
    /// Whether it reports its sum as its size.
    pub has_size: Cell<bool>,
    /// The memory that it reports for a running snapshot.
    pub retained: Cell<u64>,
    /// Whether [`COSTLY`] causes none of the work that it may cause.
    pub overestimates: Cell<bool>,
    /// Whether a restore begins by dropping the sum.
    pub discards_state: Cell<bool>,
    pub work_done: u64,
}

/// The only command that cannot grow a [`Sum`]. It sets the sum to 0.
pub const DELETE: &[u8] = b"delete";

/// The command that may cause the most work that is allowed.
pub const COSTLY: &[u8] = b"\x01costly";

/// A command that may cause more.
pub const TOO_COSTLY: &[u8] = b"\x01too costly";

/// The only command that [`Sum`] cannot decode.
pub const UNDECODABLE: &[u8] = b"of another version";

impl StateMachine for Sum {
    fn apply(&mut self, _at: &Position, command: &[u8]) -> Bytes {
        self.sum += u64::from(command[0]) + u64::from(self.miscounts.get());
        if command == COSTLY && !self.overestimates.get() {
            self.work_done += CommandNeeds::WORK_MAX as u64;
        }
        if command == DELETE {
            self.sum = 0;
        }
        Bytes::from(self.sum.to_string())
    }
    fn check_command(command: &[u8]) -> Result<CommandNeeds, DecodeError> {
        let work = match command {
            UNDECODABLE => return Err(DecodeError::new("unknown")),
            COSTLY => CommandNeeds::WORK_MAX,
            TOO_COSTLY => CommandNeeds::WORK_MAX + 1,
            _ => 0,
        };
        let growth = command.first().copied().map_or(0, usize::from);
        let mut needs = CommandNeeds::of_version(1);
        needs.work = work;
        needs.may_grow = command != DELETE;
        needs.growth = growth;
        Ok(needs)
    }
    fn usage(&self) -> MachineUsage {
        let size = self.has_size.get().then_some(self.sum);
        let mut usage = MachineUsage::default();
        usage.size = size;
        usage.retained_size = self.retained.get();
        usage.work_done = self.work_done;
        usage
    }
    fn query(&self, _query: &[u8]) -> Bytes {
        Bytes::from(self.sum.to_string())
    }
    fn snapshot(&self) -> FrozenState {
        let sum = (self.sum + self.snapshot_excess.get()).to_le_bytes();
        FrozenState::from_bytes(self, [&sum[..], &vec![0; self.snapshot_padding.get()]].concat())
    }
    fn restore(&mut self, snapshot: &mut SnapshotReader) -> Result<(), RestoreError> {
        if self.discards_state.get() {
            snapshot.discard_state(&mut self.sum);
        }
        let bytes = snapshot.remaining()?.try_into().map_err(|_| RestoreError::new("not eight bytes"))?;
        self.sum = u64::from_le_bytes(bytes);
        Ok(())
    }
    fn digest(&self) -> Digest {
        digest((self.sum + self.omitted.get()).to_le_bytes())
    }
}
