//! A cluster that starts from the oldest logs that we still open: a no-op, and a configuration that lacks the disk of
//! the last voter.

use raft_core::storage::{HardState, LineageId, WriteOp};
use raft_core::{Configuration, Entry, LogIndex, Payload, Storage, Term};

use super::World;
use crate::plan::{FirstStart, number_of};
use crate::report::Failure;

impl<S: Storage> World<'_, S> {
    /// Writes the first entries to the disks of the recorded voters, in plans that begin with such logs.
    pub(super) fn write_old_logs(&mut self) -> Result<(), Failure> {
        let shape = &self.plan.shape;
        if shape.first_start != FirstStart::UnrecordedDisk {
            return Ok(());
        }
        // Such a log records at least a quorum.
        let recorded = if shape.voters >= 3 { shape.voters - 1 } else { shape.voters };
        let mut members = Configuration::new(shape.first_servers(shape.voters));
        for server in self.servers.iter().filter(|server| number_of(server.id) <= recorded) {
            members = members.with_incarnation(server.id, server.incarnation);
        }

        let term = Term(1);
        let payloads = [Payload::Noop, Payload::Configuration(members.to_bytes().into())];
        let entries: Vec<Entry> =
            (1..).zip(payloads).map(|(index, payload)| Entry { index: LogIndex(index), term, payload }).collect();
        let hard_state = HardState { current_term: term, lineage: LineageId(1), ..HardState::default() };
        for id in shape.first_servers(recorded) {
            let append = WriteOp::Append { entries: entries.clone().into(), digests: None };
            self.write_offline(id, [WriteOp::HardState(hard_state), append]).map_err(|error| {
                Failure::new("starts", format!("the disk of server {id} cannot be written: {error}"))
            })?;
        }
        Ok(())
    }
}
