//! The application as its own sequential model.

use std::collections::BTreeMap;
use std::fmt::Debug;

use bytes::Bytes;
use raft_core::error::DecodeError;
use raft_core::machine::{CommandNeeds, LogTime, Position, SnapshotReader};
use raft_core::{LogIndex, StateMachine};
use raft_typed::decode;
use raft_typed::internals::{OperationId, reply_hash};
use raft_typed::session::DIRECT_PREFIX;
use serde::de::DeserializeOwned;

/// Applies each write once, when the first server applies it. This is the order of the log.
pub(super) struct Model {
    /// The first one is never restored. The second one is restored from the snapshots of the first, so that an incomplete
    /// snapshot is found without any fault.
    instances: [Box<dyn StateMachine>; 2],
    check_command: fn(&[u8]) -> Result<CommandNeeds, DecodeError>,
    pub(super) show_command: fn(&[u8]) -> String,
    pub(super) show_reply: fn(&[u8]) -> String,
    version: u32,
    replies: BTreeMap<OperationId, Bytes>,
}

/// A database stores this instead of a position in a log.
const POSITION: &[u8] = b"model";

const WRITES_WITH_DIGEST: usize = 256;

impl Model {
    /// `M` has sessions, commands of the type `C`, and replies of the type `R`.
    pub(super) fn new<M: StateMachine + 'static, C: DeserializeOwned + Debug, R: DeserializeOwned + Debug>(
        machine: &dyn Fn() -> M,
    ) -> Self {
        let instances = [(); 2].map(|()| {
            let mut instance: Box<dyn StateMachine> = Box::new(machine());
            // After an error, the servers do not start either.
            drop(instance.durable().map(|database| database.open()));
            instance.adopt_new_rules();
            instance
        });
        let show_command = show::<C>;
        let show_reply = show::<R>;
        Self {
            instances,
            check_command: M::check_command,
            show_command,
            show_reply,
            version: 1,
            replies: BTreeMap::new(),
        }
    }

    /// The version that a command needs.
    pub(super) fn version_of(&self, command: &[u8]) -> Result<u32, String> {
        let version = (self.check_command)(&[DIRECT_PREFIX, command].concat()).map(|needs| needs.version);
        version.map_err(|error| format!("{}: {error}", (self.show_command)(command)))
    }

    pub(super) fn advance(&mut self, index: LogIndex, time: LogTime, migrated_to: Option<u32>) {
        let versions = self.version + 1..=migrated_to.unwrap_or(0);
        self.version = migrated_to.unwrap_or(self.version);
        for instance in &mut self.instances {
            versions.clone().for_each(|version| instance.migrate(version));
            instance.advance(index, time);
        }
    }

    /// Ignores further copies of a write, and a write that its client has abandoned for a later one.
    pub(super) fn apply(&mut self, at: &Position, request: OperationId, command: &[u8]) -> Result<(), String> {
        if self.replies.range(request..=OperationId { number: u64::MAX, ..request }).next().is_some() {
            return Ok(());
        }
        if self.version_of(command)? > self.version {
            return Err(format!("{} is applied in version {}", (self.show_command)(command), self.version));
        }
        // The state may grow with each write, so snapshots become rarer.
        if self.replies.len().is_power_of_two() {
            self.restore().map_err(|error| error.to_string())?;
        }
        let direct = [DIRECT_PREFIX, command].concat();
        let [original, restored] = &mut self.instances;
        let reply = original.apply(at, &direct);
        let other = restored.apply(at, &direct);
        // A digest reads the whole state. After the first writes, it is only compared before each restore.
        let writes = self.replies.len() + 1;
        let compares_states = writes < WRITES_WITH_DIGEST || writes.is_power_of_two();
        if reply_hash(&reply) != reply_hash(&other) || (compares_states && original.digest() != restored.digest()) {
            let command = (self.show_command)(command);
            let [reply, other] = [&reply[..], &other].map(self.show_reply);
            return Err(format!(
                "two instances differ after {command}, with the replies {reply} and {other}: \
                 `apply` is not deterministic, or the snapshot omits a field"
            ));
        }
        self.replies.insert(request, reply);
        Ok(())
    }

    fn restore(&mut self) -> Result<(), Box<dyn std::error::Error>> {
        for database in self.instances.iter_mut().filter_map(|instance| instance.durable()) {
            database.commit(POSITION)?;
        }
        let [original, restored] = &mut self.instances;
        let snapshot = original.snapshot().into_bytes()?;
        Ok(restored.restore(&mut SnapshotReader::from(&snapshot[..]).with_position(POSITION))?)
    }

    /// Checks the reply that a client has received.
    pub(super) fn check(&self, request: OperationId, reply: &[u8]) -> Result<(), String> {
        let expected =
            self.replies.get(&request).ok_or_else(|| format!("{request} has a reply, but was not applied"))?;
        if reply_hash(expected) == reply_hash(reply) {
            return Ok(());
        }
        let [reply, expected] = [reply, expected].map(self.show_reply);
        Err(format!("{request} has the reply {reply} instead of {expected}"))
    }
}

fn show<T: DeserializeOwned + Debug>(encoded: &[u8]) -> String {
    decode::<T>(encoded).map_or_else(|error| error.to_string(), |value| format!("{value:?}"))
}
